"""Steps through the offsets of a partition in windows, backwards or forwards.

Compaction, aborted transactions and filters leave gaps, so a reader does not know how many offsets
it must read to get a number of records. It reads one window of offsets in order. If that has too
few records, it reads the next window, which is longer.
"""

from __future__ import annotations

from typing import Final

STEP_GROWTH: Final = 4  # Each window is this many times as long as the last one.


class Unread:
    """The offsets of one partition that have not been in a window yet."""

    def __init__(self, start: int, end: int, *, is_newest_first: bool) -> None:
        self.start = start
        self.end = end
        self.is_newest_first = is_newest_first

    def next_window(self, size: int) -> tuple[int, int]:
        """Return the start and the end of the next `size` offsets, which will be read now."""
        if self.is_newest_first:
            start = max(self.start, self.end - size)
            end = self.end
            self.end = start
        else:
            start = self.start
            end = min(self.end, self.start + size)
            self.start = end
        return start, end
