"""Remembers which uncommitted records a leader has accepted with acks=1."""

from __future__ import annotations

from collections import deque
from typing import Final

from raftlog.base.ids import Offset

RANGES_MAX: Final = 10_000  # For each partition. Beyond this, the oldest are not counted.


class EarlyAcks:
    """The offsets of those records, so that a truncation can say how many it drops."""

    __slots__ = ("_ranges",)

    def __init__(self) -> None:
        self._ranges: deque[tuple[Offset, Offset]] = deque(maxlen=RANGES_MAX)

    def add(self, first_offset: Offset, end_offset: Offset, high_watermark: Offset) -> None:
        ranges = self._ranges
        if ranges and ranges[-1][1] == first_offset:
            ranges[-1] = (ranges[-1][0], end_offset)
            return
        while ranges and ranges[0][1] <= high_watermark:
            ranges.popleft()
        ranges.append((first_offset, end_offset))

    def truncate_to(self, offset: Offset) -> int:
        """Forget the records from `offset` on, and return their number."""
        count = 0
        while self._ranges and self._ranges[-1][1] > offset:
            first_offset, end_offset = self._ranges.pop()
            count += end_offset - max(first_offset, offset)
            if first_offset < offset:
                self._ranges.append((first_offset, offset))
        return count
