"""Spreads the work of uploads over time, so that clients hardly notice it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from raftlog.environment import Clock

REST_S: Final = 0.001  # The shortest time that all event loops can wait.
STEP_MS: Final = 100  # After each such time of work, one more slice runs between two rests.
BEHIND_MS: Final = 2000  # After so much work, each upload gets a slice in each turn, and none rests.
BREAK_MS: Final = 100  # A longer time between two slices is a break.
BREAK_FACTOR: Final = 2  # A break makes up for so many times as much work. So a steady load is uploaded in two thirds of the time.


class Pace:
    """All uploads of a broker share one. They get one slice in a turn of the event loop, and rests that leave the core to others.

    The rests become rarer while there is work, and more frequent after a break. So uploads are as slow as they can be without falling behind.
    """

    def __init__(self, clock: Clock, is_urgent: Callable[[], bool]) -> None:
        self._clock = clock
        self._is_urgent = is_urgent
        self._turn = asyncio.Lock()
        self._noted_ms = clock.monotonic_ms()
        self._busy_ms = self._slice_count = self._pause_count = 0

    async def pause(self) -> None:
        """Wait between two slices, each of about a tenth of a millisecond."""
        self._note_time()
        self._pause_count += 1
        try:
            if self._busy_ms < BEHIND_MS and not self._is_urgent():
                async with self._turn:
                    await self._yield_turn()
            else:
                await asyncio.sleep(0)
            self._note_time()
        finally:
            self._pause_count -= 1

    async def _yield_turn(self) -> None:
        self._slice_count = self._slice_count + 1 if self._slice_count < self._busy_ms // STEP_MS else 0
        await asyncio.sleep(0 if self._slice_count else REST_S)

    def _note_time(self) -> None:
        """A pause is never a break, however long an overloaded event loop makes it."""
        now_ms = self._clock.monotonic_ms()
        passed_ms, self._noted_ms = now_ms - self._noted_ms, now_ms
        is_break = passed_ms > BREAK_MS and not self._pause_count
        self._busy_ms = max(self._busy_ms - BREAK_FACTOR * passed_ms, 0) if is_break else min(self._busy_ms + passed_ms, BEHIND_MS)
