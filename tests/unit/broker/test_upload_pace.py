"""The pace of uploads."""

from __future__ import annotations

import asyncio

from raftlog.broker.tiering.pace import BEHIND_MS, BREAK_MS, Pace
from raftlog.testing.simulation.virtual_time import VirtualClock, run


async def duration_ms(pace: Pace, slice_count: int, *, upload_count: int = 1) -> int:
    async def upload() -> None:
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


def test_an_overloaded_loop_is_no_break() -> None:
    class SlowClock(VirtualClock):
        turn_count = 0

        def monotonic_ms(self) -> int:
            return self.turn_count * 2 * BREAK_MS

    async def main() -> None:
        clock = SlowClock(asyncio.get_running_loop())
        pace = Pace(clock, lambda: False)
        for _ in range(BEHIND_MS // BREAK_MS):
            asyncio.get_running_loop().call_soon(setattr, clock, "turn_count", clock.turn_count + 1)
            await pace.pause()
        assert await duration_ms(pace, 100) == 0

    run(main())
