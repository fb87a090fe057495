"""Ends the turn of a sink that shares its thread with the other sinks of a pattern."""

from __future__ import annotations

import time
from threading import Semaphore
from typing import Final

from raftlog.pipelines.jobs.runtime.work import Stopped

LONG_TURN_RECORDS_MIN: Final = 50_000  # Fewer take about as long as a usual turn.


class TurnOver(Stopped):
    """The sink makes way for the other sinks of a pattern."""


class Turn:
    """One run of a sink. Without `duration_s`, the sink has its own thread, and never makes way.

    Work that can't be divided into turns needs one of the `long_turns`.
    """

    def __init__(
        self, duration_s: float | None = None, long_turns: Semaphore | None = None
    ) -> None:
        self._end_s = None if duration_s is None else time.monotonic() + duration_s
        self._long_turns = long_turns or Semaphore()
        self._is_long = False

    @property
    def is_limited(self) -> bool:
        return self._end_s is not None

    @property
    def is_over(self) -> bool:
        return self._end_s is not None and time.monotonic() >= self._end_s

    def prolong(self) -> None:
        """Make it a long turn. End it at once if other sinks have all of those."""
        self._is_long = self._is_long or self._long_turns.acquire(blocking=False)
        if not self._is_long:
            raise TurnOver

    def close(self) -> None:
        if self._is_long:
            self._long_turns.release()
