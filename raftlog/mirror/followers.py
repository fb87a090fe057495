"""Copies schemas before the records, and ACLs and group offsets after them."""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from raftlog.client.brokers import Brokers
from raftlog.ids import TopicName, TopicPartition

from .groups import Ends, GroupCopier
from .options import MirrorOptions
from .topics import MirroredTopic

if TYPE_CHECKING:
    from .acls import AclCopier
    from .schemas import SchemaCopier


class Followers:
    """The copiers that the options ask for. Call `close` at the end."""

    def __init__(self, source: Brokers, target: Brokers, options: MirrorOptions) -> None:
        self._options = options
        self._groups = GroupCopier(source, target) if options.copies_groups else None
        self._schemas: SchemaCopier | None = None
        self._schemas_lock = threading.Lock()
        self._topics: Collection[TopicName] = ()
        self._acls: AclCopier | None = None
        if options.copies_schemas:
            from . import schemas

            self._schemas = schemas.SchemaCopier(source.session, target.session, options)
        if options.copies_acls:
            from . import acls

            self._acls = acls.AclCopier(source, target, options)
        self._warnings: dict[str, Sequence[str]] = {"schemas": (), "groups": (), "acls": ()}

    def close(self) -> None:
        if self._schemas is not None:
            self._schemas.close()

    @property
    def warnings(self) -> list[str]:
        return [text for texts in self._warnings.values() for text in texts]

    def before_records(self, topics: Collection[TopicName]) -> None:
        """Copy the schemas. Raises ClientError, and PossibleLoss for conflicting ids."""
        self._topics = topics
        self._copy_schemas()

    def before_write(self) -> None:
        """Copy the schemas that records fetched so far may name. Only the copier calls this.

        A record that is earlier than its schema would be read with another site's schema of that
        id, or not at all. Raises like `before_records`.
        """
        # Records without a new schema must not wait for the surveyor, which may compare all
        # subjects for minutes.
        if self._schemas is not None and self._schemas.has_news():
            self._copy_schemas()
            self._schemas.clear_news()

    def _copy_schemas(self) -> None:
        if self._schemas is not None:
            with self._schemas_lock:
                self._warnings["schemas"] = self._schemas.copy(self._topics)

    def after_records(self, topics: Sequence[MirroredTopic]) -> None:
        """Copy the ACLs and the group offsets. Raises ClientError."""
        if self._acls is not None:
            self._warnings["acls"] = self._acls.copy([topic.source.name for topic in topics])
        if self._groups is not None:
            self._warnings["groups"] = self._groups.copy(ends_of(topics))


def ends_of(topics: Sequence[MirroredTopic]) -> Ends:
    """Return the target's end of each partition that is known to be a prefix of its source."""
    return {
        partition.key: (TopicPartition(topic.target_name, partition.key.partition), offset)
        for topic in topics
        for partition in topic.partitions
        if (offset := partition.offset) is not None and partition.has_reached(offset)
    }
