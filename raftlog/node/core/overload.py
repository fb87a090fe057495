"""Tells whether this process runs on an overloaded machine, by how late its ticks come.

A timer of a healthy process is late by a millisecond or two. On a machine that is short of CPU time
it is late by tens of milliseconds again and again, even if the process has little to do.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from raftlog.node.core.progress import TICK_MS, WINDOW_MS

LATE_TICK_MS: Final = 20  # More than the resolution of timers on Windows.
TICKS_COMPARED: Final = 8  # Half of them must be late. So one pause is no overload.


class Overload:
    """The lateness of the latest ticks. An overload counts for WINDOW_MS after its last sign."""

    def __init__(self) -> None:
        self._were_late: deque[bool] = deque(maxlen=TICKS_COMPARED)
        self._until_ms: int | None = None

    def note_tick(self, *, slept_ms: int, now_ms: int) -> None:
        """Note how long a sleep of TICK_MS has really taken."""
        self._were_late.append(slept_ms >= TICK_MS + LATE_TICK_MS)
        if 2 * sum(self._were_late) >= TICKS_COMPARED:
            self._until_ms = now_ms + WINDOW_MS

    def is_present(self, *, now_ms: int) -> bool:
        return self._until_ms is not None and now_ms < self._until_ms
