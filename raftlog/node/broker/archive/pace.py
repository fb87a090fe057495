"""Spreads the work of uploads over time, so that clients hardly notice it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raftlog.base.environment import Clock

REST_S: Final = 0.001  # The shortest time that all event loops can wait.
STEP_MS: Final = 100  # For each such time of work, one more slice runs between two rests.
# After this much work, uploads are behind. They stop resting, and together get up to as much of the
# event loop's time as the clients.
BEHIND_MS: Final = 2000
# Idle time cancels this many times as much work. So a steady load is uploaded in two thirds of the
# time.
BREAK_FACTOR: Final = 2
SLICES_PER_MS: Final = 10
SHARE_MS_MAX: Final = 3  # The most that uploads get in one turn of the event loop.


class Pace:
    """Limits the CPU time of uploads. All uploads of a broker share one object.

    Together they get one slice of work in each turn of the event loop, and rest between slices to
    leave the core to other processes.

    The rests become rarer while there is work, and more frequent after idle time. So uploads are as
    slow as they can be without falling behind.
    """

    def __init__(self, clock: Clock, is_urgent: Callable[[], bool]) -> None:
        self._clock = clock
        self._is_urgent = is_urgent
        self._turn = asyncio.Lock()
        self._noted_ms = clock.monotonic_ms()
        self._busy_ms = 0  # Grows while any upload runs, and shrinks otherwise.
        self._slice_count = 0  # Since the last rest.
        self._upload_count = 0
        self._share_count = 0  # The slices that may still run in this turn of the event loop.

    @contextmanager
    def uploading(self) -> Iterator[None]:
        """Count this time as work, also while the upload waits for the store or the event loop."""
        self._note_time()
        self._upload_count += 1
        try:
            yield
        finally:
            self._note_time()
            self._upload_count -= 1

    async def pause(self) -> None:
        """Wait between two slices, each of about a tenth of a millisecond."""
        self._note_time()
        is_behind = self._busy_ms >= BEHIND_MS or self._is_urgent()
        if is_behind and self._share_count:
            self._share_count -= 1
            return
        async with self._turn:  # The other uploads wait, so that they do not count as clients.
            if is_behind:
                # Measure how long the other tasks take in one turn, and take as much time.
                began_ms = self._note_time()
                await asyncio.sleep(0)
                self._share_count = SLICES_PER_MS * min(self._note_time() - began_ms, SHARE_MS_MAX)
            else:
                self._slice_count = (
                    self._slice_count + 1 if self._slice_count < self._busy_ms // STEP_MS else 0
                )
                await asyncio.sleep(0 if self._slice_count else REST_S)

    def _note_time(self) -> int:
        now_ms = self._clock.monotonic_ms()
        passed_ms = now_ms - self._noted_ms
        self._noted_ms = now_ms
        if self._upload_count:
            self._busy_ms = min(self._busy_ms + passed_ms, BEHIND_MS)
        else:
            self._busy_ms = max(self._busy_ms - BREAK_FACTOR * passed_ms, 0)
        return now_ms
