"""When the records of a partition have reached its leader.

Producers choose the timestamps of their records, so those do not tell how long a record has waited.
"""

from __future__ import annotations

from array import array
from typing import Final

from raftlog.base.ids import Offset
from raftlog.base.protocol.log_report import Arrival

STEP_MS: Final = 10_000  # The time between two marks.
MARKS_MAX: Final = 128
MARKS_KEPT_MAX: Final = 112  # By a thinning, so that the next one is not due at once.
PRECISION: Final = 1 / 4  # A record may look older by this share of its age, or by STEP_MS.


class Arrivals:
    """Marks of an offset and its time. The older the marks are, the fewer are kept."""

    __slots__ = ("_offsets", "_times_ms")

    def __init__(self) -> None:
        self._offsets = array("q")
        self._times_ms = array("q")

    def note(self, offset: Offset, *, now_ms: int) -> int:
        """Note that the record at `offset` arrives. Return when the next mark is due."""
        self._offsets.append(offset)
        self._times_ms.append(now_ms)
        if len(self._offsets) >= MARKS_MAX:
            self._thin(now_ms)
        return now_ms + STEP_MS

    def report(self, *, now_ms: int) -> tuple[Arrival, ...]:
        marks = zip(self._offsets, self._times_ms, strict=True)
        return tuple(Arrival(offset, now_ms - time_ms) for offset, time_ms in marks)

    def _thin(self, now_ms: int) -> None:
        times_ms = self._times_ms
        kept = [0]
        for place in range(1, len(times_ms) - 1):
            # Without this mark, its records get the time of the previous one. They have arrived
            # before the next one.
            latest_ms = times_ms[place + 1]
            if latest_ms - times_ms[kept[-1]] > PRECISION * (now_ms - latest_ms):
                kept.append(place)
        kept.append(len(times_ms) - 1)
        # After years, the oldest marks are dropped. Their records are then judged by timestamps.
        kept = kept[-MARKS_KEPT_MAX:]
        self._offsets = array("q", (self._offsets[place] for place in kept))
        self._times_ms = array("q", (times_ms[place] for place in kept))
