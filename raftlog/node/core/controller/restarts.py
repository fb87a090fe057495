"""Remembers the replicas that restarted after a crash, while their partition can't commit.

Such a replica leaves the ISR and the ELR (the eligible leader replicas of KIP-966). It can't enter
`last_known_elr`, which must stay empty while the partition has a leader. So the metadata no longer
shows that the replica had all committed records. That matters if the leader has crashed too, and is
not fenced yet.

The active controller therefore keeps this fact, a *proof*, in memory. When the leader is removed
and the partition gets no new one, the remembered replicas are added to `last_known_elr` (see
`_last_known` in elections.py). A failover of the controller forgets all proofs.

Invariant: as in the ELR, a replica is remembered only while the ISR has been too small to commit
ever since it left, under the same `min.insync.replicas`. Missing heartbeats do not prove that the
leader has stopped committing: it may only be cut off from the controller, and still read the
metadata.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence

from raftlog.base.config.node import Settings
from raftlog.base.ids import NodeId, TopicName
from raftlog.node.core.controller.elections import isr_min_of
from raftlog.node.core.decision import ITEMS_PER_STEP
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage, Partition, Topic


class Restarts:
    """The restarted replicas that had all committed records. Call `follow` for every decision."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        # The proofs: the remembered replicas, by topic and partition.
        self._by_topic: dict[TopicName, dict[int, tuple[NodeId, ...]]] = {}

    def complete_replicas(self, topic: Topic, partition_id: int) -> Sequence[NodeId]:
        """Return the restarted replicas that had all committed records when they crashed."""
        return self._by_topic.get(topic.name, {}).get(partition_id, ())

    def clear(self) -> None:
        self._by_topic.clear()

    def follow(
        self, before: MetadataImage, after: MetadataImage, delta: MetadataDelta
    ) -> Generator[None]:
        """Add and drop proofs for one decision, before it is committed."""
        for name in delta.deleted_topics.values():
            self._by_topic.pop(name, None)
        if delta.changed_configs or delta.changed_features:
            self._by_topic = {
                name: proofs
                for name, proofs in self._by_topic.items()
                if isr_min_of(before, self._settings, name)
                == isr_min_of(after, self._settings, name)
            }

        # A new broker epoch means a new process.
        restarted = {
            node_id
            for node_id in delta.changed_brokers
            if node_id in before.brokers
            and node_id in after.brokers
            and before.brokers[node_id].epoch != after.brokers[node_id].epoch
        }
        changed = (
            (name, partition_id)
            for name, partition_ids in delta.changed_partitions.items()
            if restarted or name in self._by_topic
            for partition_id in partition_ids
        )
        for count, (name, partition_id) in enumerate(changed, 1):
            old = (
                before.topics[name].partitions.get(partition_id) if name in before.topics else None
            )
            if old is not None:
                self._follow_partition(old, after, name, partition_id, restarted)
            if count % ITEMS_PER_STEP == 0:
                yield

    def _follow_partition(
        self,
        old: Partition,
        image: MetadataImage,
        name: TopicName,
        partition_id: int,
        restarted: set[NodeId],
    ) -> None:
        new = image.topics[name].partitions[partition_id]
        proofs = self._by_topic.setdefault(name, {})
        remembered = proofs.pop(partition_id, ())

        eligible = (*old.isr, *old.elr)
        # Drop the proofs after an unclean election, and if there is no leader. In the second case,
        # `last_known_elr` has these replicas now.
        has_clean_leader = new.leader in eligible
        if has_clean_leader and not _can_commit(new, isr_min_of(image, self._settings, name)):
            complete = {*remembered, *restarted.intersection(eligible)} - {*new.isr, *new.elr}
            if kept := tuple(node_id for node_id in new.replicas if node_id in complete):
                proofs[partition_id] = kept
        if not proofs:
            del self._by_topic[name]


def _can_commit(partition: Partition, isr_min: int | None) -> bool:
    """True if the ISR may be large enough to commit. Without the ELR feature, assume that it is."""
    if isr_min is None:
        return True
    return len(partition.isr) >= min(isr_min, len(partition.replicas) - len(partition.adding))
