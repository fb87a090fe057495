"""The pace of uploads."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.node.broker.archive.pace import BEHIND_MS, SHARE_MS_MAX, SLICES_PER_MS, Pace
from raftlog.testing.simulation.virtual_time import VirtualClock, run

pytestmark = pytest.mark.failover


async def duration_ms(pace: Pace, slice_count: int, *, upload_count: int = 1) -> int:
    async def upload() -> None:
        with pace.uploading():
            for _ in range(slice_count):
                await pace.pause()

    clock = VirtualClock(asyncio.get_running_loop())
    began_ms = clock.monotonic_ms()
    await asyncio.gather(*(upload() for _ in range(upload_count)))
    return clock.monotonic_ms() - began_ms


def test_uploads_rest_together_until_they_are_behind_or_urgent() -> None:
    async def main() -> None:
        urgent = []
        pace = Pace(VirtualClock(asyncio.get_running_loop()), lambda: bool(urgent))
        assert 49 <= await duration_ms(pace, 10, upload_count=5) <= 51
        assert await duration_ms(pace, 25_000) <= BEHIND_MS
        assert await duration_ms(pace, 100) == 0
        await asyncio.sleep(BEHIND_MS / 1000)
        assert await duration_ms(pace, 50) >= 49
        urgent.append(True)
        assert await duration_ms(pace, 100) == 0

    run(main())


def test_waiting_for_the_store_is_no_break() -> None:
    async def main() -> None:
        pace = Pace(VirtualClock(asyncio.get_running_loop()), lambda: False)
        with pace.uploading():
            await asyncio.sleep(2 * BEHIND_MS / 1000)
        assert await duration_ms(pace, 100) == 0

    run(main())


@pytest.mark.parametrize("turn_ms", [0, 2, 50], ids="turn_ms={}".format)
def test_uploads_that_are_behind_get_as_much_time_as_the_clients(turn_ms: int) -> None:
    class BusyClock(VirtualClock):
        turn_count = 0

        def monotonic_ms(self) -> int:
            return self.turn_count * turn_ms

    async def main() -> None:
        clock = BusyClock(asyncio.get_running_loop())

        async def serve() -> None:
            while True:
                clock.turn_count += 1
                await asyncio.sleep(0)

        clients = asyncio.create_task(serve())
        pace = Pace(clock, lambda: True)
        for _ in range(100 * (1 + SLICES_PER_MS * min(turn_ms, SHARE_MS_MAX))):
            await pace.pause()
        clients.cancel()
        assert clock.turn_count == 100

    run(main())


def test_uploads_do_not_take_each_other_for_clients() -> None:
    class WorkClock(VirtualClock):
        slice_count = 0

        def monotonic_ms(self) -> int:
            return self.slice_count // SLICES_PER_MS

    async def main() -> None:
        clock = WorkClock(asyncio.get_running_loop())
        pace = Pace(clock, lambda: True)

        async def upload() -> None:
            for _ in range(200):
                clock.slice_count += 1
                await pace.pause()

        uploads = asyncio.gather(*(upload() for _ in range(20)))
        while not uploads.done():
            began_ms = clock.monotonic_ms()
            await asyncio.sleep(0)
            assert clock.monotonic_ms() - began_ms <= SHARE_MS_MAX

    run(main())
