"""Steps through the records of a partition, from the newest back or from the oldest on.

Compacted records, aborted transactions and records that were filtered out leave gaps. So it is not
known how many offsets must be read for some records. They are read in windows: the records of one
come in order, and the next window is longer.
"""

from __future__ import annotations

from typing import Final

STEP_GROWTH: Final = 4  # Each window is this many times as long as the last one.


class Unread:
    """The offsets of one partition that no window had yet."""

    def __init__(self, start: int, end: int, *, is_newest_first: bool) -> None:
        self.start = start
        self.end = end
        self.is_newest_first = is_newest_first

    def next_window(self, size: int) -> tuple[int, int]:
        """Return the start and the end of the next `size` offsets, which will be read now."""
        if self.is_newest_first:
            window = max(self.start, self.end - size), self.end
            self.end = window[0]
        else:
            window = self.start, min(self.end, self.start + size)
            self.start = window[1]
        return window
