"""PURE. Replays the events of the metadata log, to know the leaders and ISRs at each time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from raftlog.base.protocol.history import ClusterEvent, Kind


class Placement(NamedTuple):
    """The state of one partition."""

    leader: int | None
    isr: Sequence[int]
    replicas: Sequence[int]
    leader_epoch: int = 0


class Placements:
    """The partitions, and how many of them each node leads, hosts and is in sync for."""

    def __init__(self) -> None:
        self.by_topic: dict[str, dict[int, Placement]] = {}
        self.leads: Counter[int | None] = Counter()  # None counts those without a leader.
        self.in_sync: Counter[int] = Counter()
        self.hosted: Counter[int] = Counter()

    def place(self, topic: str, partition: int, placement: Placement | None) -> None:
        """Set the state of a partition. None removes it."""
        partitions = self.by_topic.setdefault(topic, {})
        if (former := partitions.pop(partition, None)) is not None:
            self.leads[former.leader] -= 1
            self.in_sync.subtract(former.isr)
            self.hosted.subtract(former.replicas)
        if placement is not None:
            partitions[partition] = placement
            self.leads[placement.leader] += 1
            self.in_sync.update(placement.isr)
            self.hosted.update(placement.replicas)

    def apply(self, event: ClusterEvent) -> None:
        if event.topic is None:
            return
        if event.partition is not None:
            placement = Placement(event.leader, event.isr, event.replicas, event.leader_epoch or 0)
            self.place(event.topic, event.partition, placement)
        elif event.kind == Kind.TOPIC_DELETED:
            for partition in list(self.by_topic.get(event.topic, ())):
                self.place(event.topic, partition, None)

    def undo(self, event: ClusterEvent) -> None:
        """Return a partition to its state before an event. A deleted topic stays deleted."""
        if event.topic is not None and event.partition is not None:
            former = Placement(event.former_leader, event.former_isr, event.former_replicas)
            is_new = event.kind == Kind.PARTITION_CREATED
            self.place(event.topic, event.partition, None if is_new else former)
