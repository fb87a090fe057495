"""Readers of a compacted topic that move on only as real clients do.

A fetch below the end must give them a record.

A Java consumer moves on by the last offset of a batch, as the other readers here do. kafkajs and
librdkafka need more.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from raftlog.node.network.peers import PeerUnreachable
from tests.simulation.cluster.clients import Consumer, Gone
from tests.simulation.cluster.records import seen_in
from tests.simulation.cluster.tables import TOPIC

STAYS_MAX: Final = 5
FETCH_BYTES: Final = 100  # Clients begin with about 1 MiB. These segments are small, too.
DOUBLINGS_MAX: Final = 2  # librdkafka gives up after ten, but the runs are short.
PAUSE_MS_MAX: Final = 100


class StrictReader(Consumer):
    """Reads the table from start to end, again and again."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args, topic=TOPIC, partition=0)
        self.partition_bytes_max = FETCH_BYTES

    async def run(self, *, until_s: float) -> None:
        while asyncio.get_running_loop().time() < until_s:
            if await self._step():
                self.start_again()
            await self.pause(PAUSE_MS_MAX)

    async def read_to_end(self) -> None:
        self.start_again()
        is_done = False
        while not is_done:
            is_done = await self._step()

    def start_again(self) -> None:
        self.position = 0
        self.isolation_level = self.rng.randrange(2)

    async def _step(self) -> bool:
        """Fetch once. Return whether the end is reached."""
        try:
            found = await self.fetch_from(await self.leader_port(self.topic, self.partition))
        except Gone, PeerUnreachable:
            self.forget_leader(self.topic, self.partition)
            await self.pause()
            return False
        if self.position >= (
            found.last_stable_offset if self.isolation_level else found.high_watermark
        ):
            return True
        records, end_offset = seen_in(bytes(found.records or b""))
        self.move(
            [record.offset for record in records if record.offset >= self.position], end_offset
        )
        return False

    def move(self, offsets: list[int], end_offset: int) -> None:
        """Move on after a fetch below the end.

        `offsets` are those of its records, `end_offset` is behind its last batch.
        """
        raise NotImplementedError


class StayingReader(StrictReader):
    """Stays where it is after a fetch without a record, as kafkajs does."""

    stays = 0

    def move(self, offsets: list[int], end_offset: int) -> None:
        if offsets:
            self.position = offsets[-1] + 1
            self.stays = 0
            return
        self.stays += 1
        if self.stays == STAYS_MAX:
            self.recorder.report(
                f"a reader that needs records is stuck at offset {self.position} of {self.name}"
            )
            # So that the run ends.
            self.position = end_offset
            self.stays = 0


class DoublingReader(StrictReader):
    """Doubles its fetch size after a fetch without a record, up to an error, as librdkafka does."""

    def move(self, offsets: list[int], end_offset: int) -> None:
        if not offsets:  # The size never goes back.
            self.partition_bytes_max *= 2
            if self.partition_bytes_max > FETCH_BYTES << DOUBLINGS_MAX:
                self.recorder.report(
                    "a reader that doubles its fetch size gives up at offset "
                    f"{self.position} of {self.name}"
                )
                self.partition_bytes_max = FETCH_BYTES  # So that the run ends.
        self.position = max(self.position, end_offset)
