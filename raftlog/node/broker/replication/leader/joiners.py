"""Advances high watermarks that have waited in vain for a follower outside the ISR.

That needs a timer. The producers wait for their acknowledgements, so no other event comes.
"""

from __future__ import annotations

import asyncio
from typing import Final

from raftlog.base.background import OccasionalWork
from raftlog.base.environment import Clock
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition

CHECK_EVERY_S: Final = 0.25
PARTITIONS_PER_SLICE: Final = 200


class Joiners(OccasionalWork):
    """Rechecks the partitions whose high watermark waits for a follower outside the ISR."""

    def __init__(self, hosted: HostedPartitions, clock: Clock) -> None:
        super().__init__(self._check, "waiting for followers outside the ISR")
        self._hosted = hosted
        self._clock = clock
        self._partitions: dict[Partition, None] = {}

    def watch(self, partition: Partition) -> None:
        self._partitions[partition] = None
        self.wake()

    async def _check(self) -> None:
        while self._partitions:
            await asyncio.sleep(CHECK_EVERY_S)
            for number, partition in enumerate(list(self._partitions), 1):
                if number % PARTITIONS_PER_SLICE == 0:
                    await asyncio.sleep(0)
                self._release_if_due(partition)

    def _release_if_due(self, partition: Partition) -> None:
        now_ms = self._clock.monotonic_ms()
        partition.advance_high_watermark(now_ms=now_ms, brokers=self._hosted.image.brokers)
        if partition.leading is None or not partition.leading.expects_joiner(now_ms=now_ms):
            del self._partitions[partition]
