"""Remembers the replicas that restarted after a crash while their leader was silent.

Such a replica leaves the ISR and the ELR, and `last_known_elr` must stay empty while the partition
has a leader. If that leader is dead, the metadata has lost the only proof that the replica had all
committed records. So the active controller keeps the proof until it hears from the leader.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import NamedTuple

from raftlog.config.node import Settings
from raftlog.core.controller.elections import isr_min_of, may_commit
from raftlog.core.decision import ITEMS_PER_STEP
from raftlog.core.metadata import records as r
from raftlog.core.metadata.image import MetadataImage, Topic
from raftlog.ids import NO_NODE, NodeId, TopicId


class _Restart(NamedTuple):
    node_id: NodeId
    partition_epoch: int  # The epoch after the replica's removal.


class Restarts:
    """The last restart of each partition that left too few replicas to commit, by leader."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._by_leader: dict[NodeId, dict[tuple[TopicId, int], _Restart]] = {}

    def remember(
        self, image: MetadataImage, node_id: NodeId, records: Iterable[r.MetadataRecord]
    ) -> Generator[None, None, None]:
        """Note the replicas that a broker's registration removes. `image` precedes `records`."""
        for count, record in enumerate(records, 1):
            if count % ITEMS_PER_STEP == 0:
                yield
            if not isinstance(record, r.PartitionChangeRecord):
                continue
            topic = image.topic_by_id(record.topic_id)
            assert topic is not None
            before = topic.partitions[record.partition_id]
            leader = before.leader if record.leader == r.NO_LEADER_CHANGE else record.leader
            isr_min = isr_min_of(image, self._settings, topic.name)
            if leader != NO_NODE and not may_commit(before, isr_min, restarted=node_id):
                restarts = self._by_leader.setdefault(leader, {})
                restart = _Restart(node_id, before.partition_epoch + 1)
                restarts[topic.topic_id, record.partition_id] = restart

    def forget(self, leader: NodeId) -> None:
        """Drop the proofs for the partitions of a leader that is alive."""
        self._by_leader.pop(leader, None)

    def clear(self) -> None:
        self._by_leader.clear()

    def complete_replicas(
        self, image: MetadataImage, topic: Topic, partition_id: int
    ) -> Sequence[NodeId]:
        """Return the restarted replica, if the partition has been unable to commit without it."""
        partition = topic.partitions[partition_id]
        restart = self._by_leader.get(partition.leader, {}).get((topic.topic_id, partition_id))
        if restart is None or restart.partition_epoch != partition.partition_epoch:
            return ()
        # A lower `min.insync.replicas` does not change the partition epoch.
        isr_min = isr_min_of(image, self._settings, topic.name)
        return () if may_commit(partition, isr_min, restarted=None) else (restart.node_id,)
