"""Pipelined writes to a partition whose follower does not fetch. They must end as in Kafka."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from replica_harness import Broker, Controller, batch
from test_gathered_produce import Wire

from raftlog.base.errors import ErrorCode
from raftlog.node.network.connection import REQUESTS_IN_FLIGHT_MAX
from raftlog.testing.simulation import virtual_time
from raftlog.testing.simulation.simulated_network import SimulatedNetwork

TIMEOUT_S = 30
OK = ErrorCode.none
TIMED_OUT = ErrorCode.request_timed_out

pytestmark = [
    pytest.mark.failover,
    pytest.mark.parametrize("path", ["fast", "fast, two partitions", "general"]),
]


class Stall:
    """A leader whose writes wait until `end`, and one producer."""

    def __init__(self, leader: Broker, path: str) -> None:
        self.leader = leader
        self.wire = Wire(leader, is_fast_path=path != "general", may_stall=True)
        self._partitions = (0, 1) if "two" in path else (0,)

    def write(self, count: int = 1) -> None:
        batches = dict.fromkeys(self._partitions, batch("a"))
        self.wire.send(
            *(self.wire.produce(batches, timeout_ms=1000 * TIMEOUT_S) for _ in range(count))
        )

    async def write_slowly(self, count: int) -> None:
        for _ in range(count):
            self.write()
            await asyncio.sleep(0.1)

    async def set_isr(self, *isr: int) -> None:
        for index in (0, 1):
            self.leader.controller.change(index, isr=isr)
        await asyncio.sleep(0.01)

    async def end(self) -> None:
        await self.set_isr(1)

    def codes(self) -> list[int]:
        return [max(code for code, _ in answer) for answer in self.wire.answers()]

    @property
    def appended(self) -> int:
        return self.leader.log().log_end_offset


@contextlib.asynccontextmanager
async def stalled(directory: Path, path: str) -> AsyncIterator[Stall]:
    controller = Controller()
    controller.silent = True  # So only the test changes the ISR.
    leader = Broker(directory, 1, controller)
    network = SimulatedNetwork(asyncio.get_running_loop(), random.Random(1))
    leader.environment = dataclasses.replace(leader.environment, network=network.view(1))
    await leader.join(epoch=1)
    try:
        controller.register(2, 1, epoch=2)
        controller.create_topic("t", (1, 2), (1, 2))
        await leader.manager.wait_until_created()
        yield Stall(leader, path)
    finally:
        await leader.kill()


def test_nothing_is_appended_behind_a_stalled_write(tmp_path: Path, path: str) -> None:
    async def main() -> None:
        async with stalled(tmp_path, path) as stall:
            await stall.write_slowly(20)
            assert stall.appended == 1
            await stall.end()
            assert stall.codes() == [OK] * 20

    virtual_time.run(main())


def test_pipelined_writes_time_out_one_after_the_other(tmp_path: Path, path: str) -> None:
    async def main() -> None:
        async with stalled(tmp_path, path) as stall:
            stall.write(5)
            await asyncio.sleep(1)
            assert stall.appended == 5
            for count in (1, 2):
                await asyncio.sleep(TIMEOUT_S)
                assert stall.codes() == [TIMED_OUT] * count
            await stall.end()
            assert stall.codes() == [TIMED_OUT] * 2 + [OK] * 3

    virtual_time.run(main())


def test_after_a_timeout_pipelining_begins_slowly(tmp_path: Path, path: str) -> None:
    async def main() -> None:
        async with stalled(tmp_path, path) as stall:
            await stall.write_slowly(20)
            await asyncio.sleep(TIMEOUT_S)
            assert (stall.codes(), stall.appended) == ([TIMED_OUT], 2)
            await stall.end()
            for _ in range(REQUESTS_IN_FLIGHT_MAX):
                await stall.set_isr(1, 2)
                await stall.write_slowly(1)
                await stall.end()
            await stall.set_isr(1, 2)
            stall.write(REQUESTS_IN_FLIGHT_MAX)
            assert stall.wire.connection.requests_in_flight == REQUESTS_IN_FLIGHT_MAX

    virtual_time.run(main())


def test_writes_that_are_always_slow_stay_pipelined(tmp_path: Path, path: str) -> None:
    async def main() -> None:
        async with stalled(tmp_path, path) as stall:
            await stall.write_slowly(10)
            await stall.end()
            for appended in (20, 30, 40):
                await stall.set_isr(1, 2)
                await stall.write_slowly(10)
                assert stall.appended == appended
                await stall.end()

    virtual_time.run(main())


def test_the_waits_of_a_closed_connection_end(tmp_path: Path, path: str) -> None:
    async def main() -> None:
        async with stalled(tmp_path, path) as stall:
            stall.write(5)
            await asyncio.sleep(1)
            waits = stall.leader.manager.partitions_of("t")[0].ack_waits
            assert len(waits) > 0
            stall.wire.connection.connection_lost(None)
            await asyncio.sleep(TIMEOUT_S)
            assert len(waits) == 0

    virtual_time.run(main())
