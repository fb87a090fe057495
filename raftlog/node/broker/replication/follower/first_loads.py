"""Delays the fetches of a restarted preferred leader until its coordinator has loaded the log.

A replica that does not fetch stays out of the ISR, and so is not elected. This keeps leadership
from returning to a broker whose clients would have to wait for the load.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Clock, Timer
from raftlog.base.ids import INTERNAL_TOPICS, NO_NODE, NodeId, TopicPartition
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.metadata.image import Partition as PartitionImage

DELAY_MS_MAX: Final = 10_000  # The partition has one replica fewer in sync meanwhile.
# A single replica of new records is a greater risk than a slow coordinator.
ISR_SIZE_MIN: Final = 2


class FirstLoads:
    """Decides which replicas do not fetch yet.

    A replica is delayed at most once, from the moment at which it gets its first role.
    """

    def __init__(
        self, clock: Clock, hosted: HostedPartitions, on_ended: Callable[[Partition], None]
    ) -> None:
        """`on_ended` is called when a delay has ended for another reason than a new image."""
        self._clock = clock
        self._hosted = hosted
        self._on_ended = on_ended
        self._seen: set[TopicPartition] = set()
        self._delayed: dict[Partition, Timer] = {}

    def __contains__(self, partition: Partition) -> bool:
        return partition in self._delayed

    def note(self, partition: Partition) -> None:
        """Note that a replica has got a role. If this is its first role, a delay may begin."""
        if partition.name.topic in INTERNAL_TOPICS and partition.name not in self._seen:
            self._seen.add(partition.name)
            has_records = partition.log.local_start_offset < partition.high_watermark
            if has_records and self._may_wait(partition):
                self._delayed[partition] = self._clock.call_later(
                    DELAY_MS_MAX, lambda: self.end(partition)
                )

    def end(self, partition: Partition) -> None:
        """End the delay, because the load has finished, has failed or takes too long."""
        if partition in self._delayed:
            self._delayed.pop(partition).cancel()
            self._on_ended(partition)

    def take_needed(self) -> list[Partition]:
        """End the delays that the latest image forbids, and return their replicas."""
        needed = [partition for partition in self._delayed if not self._may_wait(partition)]
        for partition in needed:
            self._delayed.pop(partition).cancel()
        return needed

    def close(self) -> None:
        while self._delayed:
            _, timer = self._delayed.popitem()
            timer.cancel()

    def _may_wait(self, partition: Partition) -> bool:
        """True if this replica is the preferred leader, and the ISR is large enough without it."""
        state = self._hosted.image.partition(partition.name)
        node_id = self._hosted.node_id
        if state is None or state.preferred_leader != node_id:
            return False
        return is_dispensable(partition, state, node_id)


def is_dispensable(partition: Partition, state: PartitionImage, node_id: NodeId) -> bool:
    """True if a replica is outside an ISR that is large enough without it, so that it may wait.

    No replica waits during a reassignment, because two members of the ISR may then share a machine
    and count as one.
    """
    if state.leader == NO_NODE or state.adding or node_id in state.isr:
        return False
    return len(state.isr) >= max(ISR_SIZE_MIN, partition.min_insync_replicas)
