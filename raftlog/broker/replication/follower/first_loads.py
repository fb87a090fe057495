"""Keeps a restarted broker out of the ISR of a coordinator's partition until it has loaded the log,
if it is the preferred leader.

Only a member of the ISR can be elected. So leadership does not return to a broker that would let
its clients wait.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.broker.replication.partitions.hosted import HostedPartitions
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.environment import Clock, Timer
from raftlog.ids import INTERNAL_TOPICS, NO_NODE, TopicPartition

DELAY_MS_MAX: Final = 10_000  # The partition has one replica fewer in sync meanwhile.
ISR_SIZE_MIN: Final = 2  # A single copy of new records is a greater risk than a slow coordinator.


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
        """The replica has got a role. If it is its first one, a delay may begin."""
        if partition.name.topic in INTERNAL_TOPICS and partition.name not in self._seen:
            self._seen.add(partition.name)
            if partition.log.log_start_offset < partition.high_watermark and self._may_wait(
                partition
            ):
                self._delayed[partition] = self._clock.call_later(
                    DELAY_MS_MAX, lambda: self.end(partition)
                )

    def end(self, partition: Partition) -> None:
        """The load has ended or failed, or takes too long."""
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
            self._delayed.popitem()[1].cancel()

    def _may_wait(self, partition: Partition) -> bool:
        """During a move, two members of the ISR may share a machine and count as one.

        So no replica waits then.
        """
        state = self._hosted.image.partition(partition.name)
        node_id = self._hosted.node_id
        if (
            state is None
            or state.leader == NO_NODE
            or state.adding
            or state.preferred_leader != node_id
            or node_id in state.isr
        ):
            return False
        return len(state.isr) >= max(ISR_SIZE_MIN, partition.min_insync_replicas)
