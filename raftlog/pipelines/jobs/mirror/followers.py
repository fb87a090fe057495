"""Copies schemas before the records, and ACLs and group offsets after them."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from raftlog.base.ids import Offset, TopicName
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.jobs.runtime.work import Obstacle

from .groups import LATE_S, GroupCopier
from .options import MirrorOptions
from .schema_ids import SchemaIdCheck
from .target import Chunk
from .topics import MirroredPartition, MirroredTopic

if TYPE_CHECKING:
    from .acls import AclCopier
    from .schemas import SchemaCopier


class Followers:
    """The copiers that the options ask for. Call `close` at the end."""

    def __init__(
        self, source: Brokers, target: Brokers, options: MirrorOptions, say: Callable[[str], object]
    ) -> None:
        self._groups = GroupCopier(source, target, say) if options.copies_groups else None
        self._waiting_s: float | None = None
        self._schemas: SchemaCopier | None = None
        self._schemas_lock = threading.Lock()
        self._topics: Collection[TopicName] = ()
        self._acls: AclCopier | None = None
        self._id_check: SchemaIdCheck | None = None
        if options.copies_schemas:
            from . import schemas

            self._schemas = schemas.SchemaCopier(source.session, target.session, options)
        elif source.session is not target.session:
            self._id_check = SchemaIdCheck(source.session, target.session, options)
        if options.copies_acls:
            from . import acls

            self._acls = acls.AclCopier(source, target, options)
        self._warnings: dict[str, Sequence[str | Problem]] = {
            "schemas": (),
            "groups": (),
            "acls": (),
        }

    def close(self) -> None:
        if self._schemas is not None:
            self._schemas.close()
        if self._id_check is not None:
            self._id_check.close()

    @property
    def warnings(self) -> list[str | Problem]:
        return [text for texts in self._warnings.values() for text in texts]

    def before_topics(self) -> None:
        """Read the groups, so that the topics and ends that are read next have their output."""
        if self._groups is not None:
            self._groups.read()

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
        if self._id_check is not None:
            self._id_check.refresh()

    def safe_part(self, chunk: Chunk) -> tuple[Chunk, Obstacle | None]:
        """After `before_write`, cut a chunk before a record that the target would misread."""
        return (chunk, None) if self._id_check is None else self._id_check.safe_part(chunk)

    def _copy_schemas(self) -> None:
        if self._schemas is not None:
            with self._schemas_lock:
                self._warnings["schemas"] = self._schemas.copy(self._topics)

    def after_records(
        self, topics: Sequence[MirroredTopic], stopped: Collection[TopicName]
    ) -> None:
        """Copy the ACLs and the group offsets of the active `topics`. Raises ClientError."""
        if self._acls is not None:
            self._warnings["acls"] = self._acls.copy([topic.source.name for topic in topics])
        if self._groups is not None:
            self._warnings["groups"] = self._groups.copy(topics, stopped)

    def moment_age_s(self) -> float | None:
        """Return how old the target's group offsets can be, or None if that is unknown."""
        moment = None if self._groups is None else self._groups.reached
        return None if moment is None else time.monotonic() - moment.time_s

    def is_waiting(self) -> bool:
        """True if a mirror that has its records should not end yet, for the sake of the groups."""
        if self._groups is None or self._groups.reached or not self._groups.next:
            return False
        self._waiting_s = self._waiting_s or time.monotonic()
        is_early = time.monotonic() - self._waiting_s <= LATE_S
        return is_early and bool(self._groups.next.waits_for())

    def source_start(self, partition: MirroredPartition) -> Offset:
        """Return the source's start at the moment. Its groups may still need later records."""
        bounds = partition.bounds
        if self._groups is not None:
            moment = self._groups.reached
            bounds = None if moment is None else moment.bounds.get(partition)
        return bounds.start if bounds else 0
