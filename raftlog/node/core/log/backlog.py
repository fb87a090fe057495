"""Decides whether the cleaner's backlog keeps growing."""

from __future__ import annotations

from typing import Final, NamedTuple

PERIOD_MS: Final = 300_000
RISES_MIN: Final = 2


class Growth(NamedTuple):
    size_bytes: int
    duration_ms: int


class BacklogTrend:
    """Follows the lowest backlog of each period.

    The backlog of a healthy cleaner rises with each new segment, and falls with each round. It
    keeps growing if its lowest value has risen RISES_MIN times, and has not fallen in between.
    """

    def __init__(self) -> None:
        self.size_bytes = 0
        self._period_end_ms = 0
        self._lowest_bytes = 0  # In this period.
        self._floor_bytes = 0  # The lowest value of the last period. Zero before the first.
        self._rises = 0
        self._first_bytes = 0
        self._first_ms: int | None = None  # When the backlog appeared, or fell below its floor.

    def note(self, size_bytes: int, *, now_ms: int) -> None:
        self.size_bytes = size_bytes
        if self._first_ms is None or not size_bytes or size_bytes < self._floor_bytes:
            self._first_ms = now_ms if size_bytes else None
            self._first_bytes = self._lowest_bytes = size_bytes
            self._floor_bytes = self._rises = 0
            self._period_end_ms = now_ms + PERIOD_MS
        elif now_ms < self._period_end_ms:
            self._lowest_bytes = min(self._lowest_bytes, size_bytes)
        else:
            if 0 < self._floor_bytes < self._lowest_bytes:
                self._rises += 1
            self._floor_bytes = min(self._lowest_bytes, size_bytes)
            self._lowest_bytes = size_bytes
            self._period_end_ms = now_ms + PERIOD_MS

    def growth(self, *, now_ms: int) -> Growth | None:
        """Return by how much and for how long the backlog has grown, if it keeps growing."""
        grown_bytes = self.size_bytes - self._first_bytes
        if self._first_ms is None or self._rises < RISES_MIN or grown_bytes <= 0:
            return None
        return Growth(grown_bytes, now_ms - self._first_ms)
