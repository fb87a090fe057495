"""Moves leaders and shrinks ISRs, so that no partition depends on a fault that judge.py has found.

1. A faulty broker is *demoted*: it gives up the partitions that another replica can lead. If a
   link is broken, one of its two brokers is demoted, because transactions and share groups need all
   leaders to reach each other. If a disk is bad, only the replicas on that disk are affected.
2. A follower leaves the ISR if it has a fault, or can't reach its leader.

Neither rule takes an ISR below `min.insync.replicas`, and each new leader comes from the ISR. So a
wrong report can cause a needless failover, but can't lose a committed record. A demoted broker is
not fenced: it keeps its unreplicated partitions, and follows the other leaders as well as it can.

Two separate faults can stop writes until one is repaired: for example, one node has lost the
controller, and the link between the other two brokers is broken.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from raftlog.base.config.node import Settings
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.node.core.controller.elections import (
    change_partition,
    isr_min_of,
    may_lead,
    min_insync_replicas_of,
    replica_fault,
)
from raftlog.node.core.controller.judge import Verdict
from raftlog.node.core.decision import ITEMS_PER_STEP, Deciding, Decision
from raftlog.node.core.metadata import records as r
from raftlog.node.core.metadata.conversions import fault_records
from raftlog.node.core.metadata.entities import Fault, separate_copies
from raftlog.node.core.metadata.image import MetadataImage, Partition, Topic


def decide_demotions(
    image: MetadataImage, verdict: Verdict, *, settings: Settings
) -> Deciding[r.MetadataRecord, None]:
    """Record the faults that have begun or ended, and apply the two rules to all partitions."""
    brokers = dict(image.brokers)
    records: list[r.MetadataRecord] = []
    for node_id in sorted(verdict.live):
        broker = brokers.get(node_id)
        faults = verdict.faults.get(node_id, ())
        # A broker that has been fenced since the verdict may be a new process.
        if broker is not None and not broker.fenced and faults != broker.faults:
            brokers[node_id] = replace(broker, faults=faults)
            records.append(
                r.BrokerRegistrationChangeRecord(
                    broker_id=node_id, broker_epoch=broker.epoch, faults=fault_records(faults)
                )
            )
    judged = replace(image, brokers=brokers)

    leaders_to_check = verdict.demoted_for_links | {target for _, target in verdict.broken}
    faulty = frozenset(verdict.faults)
    changes: list[r.PartitionChangeRecord] = []
    for topic in image.topics.values():
        for number, (partition_id, partition) in enumerate(topic.partitions.items()):
            if number % ITEMS_PER_STEP == 0:
                yield
            has_faulty_member = not faulty.isdisjoint(partition.isr)
            # A leader whose heartbeat is late is left to fencing.
            if partition.leader in verdict.live and (
                partition.leader in leaders_to_check or has_faulty_member
            ):
                record = _change(judged, topic, partition_id, verdict, settings)
                if record is not None:
                    changes.append(record)
    if changes:
        records += _broken_link_records(image, verdict)
    return Decision([*records, *changes], None)


def _broken_link_records(image: MetadataImage, verdict: Verdict) -> list[r.MetadataRecord]:
    """Name the ends of the broken links, so that the history can give the reason."""
    ends = {node_id for link in verdict.broken for node_id in link}
    return [
        r.BrokerRegistrationChangeRecord(
            broker_id=node_id, broker_epoch=image.brokers[node_id].epoch, has_broken_link=True
        )
        for node_id in sorted(ends & image.brokers.keys())
    ]


def _change(
    image: MetadataImage, topic: Topic, partition_id: int, verdict: Verdict, settings: Settings
) -> r.PartitionChangeRecord | None:
    partition = topic.partitions[partition_id]
    min_insync_replicas = min_insync_replicas_of(image, settings, topic.name)
    choice = _Choice(image, partition, verdict, min_insync_replicas)
    leader = choice.leader()
    if leader == NO_NODE:
        return None
    record = change_partition(
        partition,
        topic_id=topic.topic_id,
        partition_id=partition_id,
        acceptable=lambda node_id: node_id == leader,
        isr_min=isr_min_of(image, settings, topic.name),
        brokers=image.brokers,
        isr=choice.isr_under(leader),
    )
    # The change may also complete a reassignment that removes this leader.
    return None if record is None or record.leader == NO_NODE else record


class _Rank(NamedTuple):
    """How well a replica would lead. An earlier field outweighs all later ones."""

    can_write: bool  # It has no fault, or is only slow.
    has_min_isr: bool
    has_follower: bool
    # The leader and the followers that reach it also have the newest records with acks=1.
    has_newest_records: bool
    is_not_demoted_for_links: bool
    has_no_fault: bool
    is_current: bool
    live_count: int


class _Choice(NamedTuple):
    """Chooses the leader and the ISR of one partition."""

    image: MetadataImage
    partition: Partition
    verdict: Verdict
    min_insync_replicas: int

    def leader(self) -> NodeId:
        """Return the best member of the ISR, or NO_NODE if too few replicas reach any of them."""
        partition = self.partition
        candidates = [
            node_id
            for node_id in partition.replicas
            if node_id in partition.isr
            and node_id in self.verdict.live
            and may_lead(self.image, partition, node_id)
            and self._is_enough(self._reaching(node_id, partition.replicas))
        ]
        return max(candidates, key=self._rank, default=NO_NODE)

    def isr_under(self, leader: NodeId) -> Sequence[NodeId]:
        """Return the new ISR. It stays as it is until enough other replicas have joined."""
        members = self._reaching(leader, self.partition.isr)
        if not self._is_enough(members):
            return self.partition.isr
        # A leader of Kafka or of an older release ignores faults, and would add the replica back.
        if self.image.brokers[leader].reports_faults:
            for node_id in tuple(members):
                if node_id != leader and self._can_spare(node_id, members):
                    members.remove(node_id)
        return members

    def _can_spare(self, node_id: NodeId, members: Sequence[NodeId]) -> bool:
        """True if a member has a fault, and the others are enough without it."""
        fault = self._fault_of(node_id)
        return fault is not None and fault.allows_isr_removal(
            other_member_count=self._copies(self.verdict.live.intersection(members) - {node_id}),
            min_insync_replicas=self.min_insync_replicas,
            is_reassigning=self.partition.reassigning,
        )

    def _fault_of(self, node_id: NodeId) -> Fault | None:
        return replica_fault(self.image, self.partition, node_id)

    def _rank(self, leader: NodeId) -> _Rank:
        members = self._reaching(leader, self.partition.isr)
        live_count = len(self.verdict.live.intersection(members))
        fault = self._fault_of(leader)
        return _Rank(
            can_write=fault is None or fault.is_mild,
            has_min_isr=self._is_enough(members),
            has_follower=live_count > 1,
            has_newest_records=(leader, self.partition.leader) not in self.verdict.broken,
            is_not_demoted_for_links=leader not in self.verdict.demoted_for_links,
            has_no_fault=fault is None,
            is_current=leader == self.partition.leader,
            live_count=live_count,
        )

    def _reaching(self, leader: NodeId, replicas: Iterable[NodeId]) -> list[NodeId]:
        return [each for each in replicas if (each, leader) not in self.verdict.broken]

    def _is_enough(self, replicas: Iterable[NodeId]) -> bool:
        # A broker without recent heartbeats may be fenced in a moment.
        live = self.verdict.live.intersection(replicas)
        return self._copies(live) >= min(self.min_insync_replicas, self._copies(self.partition.isr))

    def _copies(self, replicas: Collection[NodeId]) -> int:
        return separate_copies(replicas, adding=self.partition.adding, brokers=self.image.brokers)
