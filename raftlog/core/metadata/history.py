"""What this node has seen in the metadata log, beyond the present state: doubtful elections, and
topics that were deleted by request.

Replicas need it to tell whether records that they remove may have been committed. A controller's
snapshots have it in tagged fields, which Kafka and earlier releases skip. Their snapshots lack it,
and so does that of a recovered quorum. So two nodes can know different parts of the history, and it
does not count when images are compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from raftlog.core.metadata.persistent import PersistentMap
from raftlog.ids import NO_LEADER_EPOCH, LeaderEpoch, NodeId, TopicId

DELETIONS_KEPT_MIN: Final = 50_000  # Up to twice as many are kept.


@dataclass(frozen=True, slots=True)
class Elections:
    """The past elections of one partition.

    All elections after the leader epoch `known_since` were seen. `doubted_in` is the last one whose
    winner may have lacked committed records. `restarted` are members of the ISR or ELR whose broker
    has restarted since they were in sync: their disk may have changed.
    """

    known_since: LeaderEpoch = field(default=0, compare=False)
    doubted_in: LeaderEpoch = field(default=NO_LEADER_EPOCH, compare=False)
    restarted: tuple[NodeId, ...] = field(default=(), compare=False)

    def are_clean_after(self, epoch: LeaderEpoch) -> bool:
        """True if each later leader certainly had all records that were committed in this leader
        epoch and since.
        """
        return epoch >= max(self.known_since, self.doubted_in)


@dataclass(frozen=True, slots=True)
class Deletions:
    """The ids of the topics that were deleted lately."""

    newer: PersistentMap[TopicId, bool] = field(default_factory=PersistentMap, compare=False)
    older: PersistentMap[TopicId, bool] = field(default_factory=PersistentMap, compare=False)

    def __contains__(self, topic_id: TopicId) -> bool:
        return topic_id in self.newer or topic_id in self.older

    def __iter__(self) -> Iterator[TopicId]:
        return chain(self.older, self.newer)

    def added(self, topic_ids: Iterable[TopicId]) -> Deletions:
        newer = self.newer.changed(dict.fromkeys(topic_ids, True), ())
        return (
            Deletions(newer, self.older)
            if len(newer) < DELETIONS_KEPT_MIN
            else Deletions(older=newer)
        )


NO_ELECTIONS: Final = Elections()
NO_DELETIONS: Final = Deletions()
