"""Measures how long records have been waiting for the archive.

The records' timestamps are of no use for that, because producers choose them.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.ids import Offset

MARKS_MAX: Final = 32  # Beyond that, every second one is dropped, and the answers are less exact.
_OFFSET: Final = 0  # Its position in a mark.


class Waiting:
    """Samples of a log's growth. Each *mark* is an end offset and the time at which it was seen."""

    __slots__ = ("_marks", "_since_ms")

    def __init__(self, since_ms: int | None) -> None:
        """`since_ms` is the answer for records from before the first mark."""
        self._since_ms = since_ms
        self._marks: list[tuple[Offset, int]] = []

    def note(self, end_offset: Offset, *, archived_end: Offset, now_ms: int) -> None:
        """Add a mark, and drop those that the archive has passed, so that the others stay dense."""
        marks = self._marks
        while len(marks) > 1 and marks[1][_OFFSET] <= archived_end:
            del marks[0]
        while marks and marks[-1][_OFFSET] >= end_offset:
            marks.pop()
        if len(marks) == MARKS_MAX:
            del marks[1::2]
        marks.append((end_offset, now_ms))

    def offsets_per_s(self) -> float:
        """Return how fast the log has grown since the first mark."""
        if not self._marks:
            return 0.0
        first_offset, first_ms = self._marks[0]
        last_offset, last_ms = self._marks[-1]
        if last_ms <= first_ms:
            return 0.0
        return 1000 * (last_offset - first_offset) / (last_ms - first_ms)

    def since_ms(self, offset: Offset) -> int | None:
        """Return the last known time at which the log had no record from `offset` on."""
        since_ms = self._since_ms
        for end_offset, time_ms in self._marks:
            if end_offset > offset:
                break
            since_ms = time_ms
        return since_ms
