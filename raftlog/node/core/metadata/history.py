"""The history that this node has seen in the metadata log: risky elections and topic deletions.

A replica needs it to tell whether the records that it removes may have been committed.

A controller's snapshots store the history in tagged fields, which Kafka and earlier releases skip.
Their snapshots lack it, and so does the snapshot of a recovered quorum. So two nodes can know
different parts of the history, and it is ignored when images are compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, NodeId, TopicId
from raftlog.node.core.metadata.persistent import PersistentMap

DELETIONS_KEPT_MIN: Final = 50_000  # Up to twice as many are kept.


@dataclass(frozen=True, slots=True)
class Elections:
    """The past elections of one partition."""

    # This node has seen all elections after this leader epoch.
    known_since: LeaderEpoch = field(default=0, compare=False)
    # The last leader epoch whose leader may have lacked committed records.
    doubted_in: LeaderEpoch = field(default=NO_LEADER_EPOCH, compare=False)
    # Members of the ISR or ELR whose broker has restarted since they were in sync. Their disk may
    # have changed.
    restarted: tuple[NodeId, ...] = field(default=(), compare=False)

    def are_clean_after(self, epoch: LeaderEpoch) -> bool:
        """True if no later leader can have lacked a record committed in or after `epoch`."""
        return epoch >= max(self.known_since, self.doubted_in)


@dataclass(frozen=True, slots=True)
class Deletions:
    """The ids of recently deleted topics, in two generations.

    When `newer` is full, it replaces `older`. That bounds the memory.
    """

    newer: PersistentMap[TopicId, bool] = field(default_factory=PersistentMap, compare=False)
    older: PersistentMap[TopicId, bool] = field(default_factory=PersistentMap, compare=False)

    def __contains__(self, topic_id: TopicId) -> bool:
        return topic_id in self.newer or topic_id in self.older

    def __iter__(self) -> Iterator[TopicId]:
        return chain(self.older, self.newer)

    def added(self, topic_ids: Iterable[TopicId]) -> Deletions:
        newer = self.newer.changed(dict.fromkeys(topic_ids, True), ())
        if len(newer) < DELETIONS_KEPT_MIN:
            return Deletions(newer, self.older)
        return Deletions(older=newer)


NO_ELECTIONS: Final = Elections()
NO_DELETIONS: Final = Deletions()
