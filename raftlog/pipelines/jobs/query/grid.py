"""PURE: where windows begin. They are counted from 1970-01-01 in the query's time zone."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final, NamedTuple
from zoneinfo import ZoneInfo

import numpy as np

from .options import UTC

HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS
EPOCH: Final = datetime(1970, 1, 1)
# Short windows keep the offset that their zone had on 2025-01-01. Stored rows depend on this.
REFERENCE_MS: Final = 1_735_689_600_000
DATETIME_MS_MAX: Final = 253_402_214_400_000  # 9999-12-31


class Grid(NamedTuple):
    """Windows of up to an hour all have the same length, even while clocks are changed.

    Longer ones follow the local clock, so a day may have 23 or 25 hours.
    """

    size_ms: int
    shift_ms: int = 0
    zone: str | None = None  # Only if the windows follow its clock.

    @classmethod
    def of(cls, size_ms: int, zone: str | None) -> Grid:
        if zone is None or zone == UTC:
            return cls(size_ms)
        if size_ms > HOUR_MS:
            return cls(size_ms, zone=zone)
        return cls(size_ms, shift_ms=_offset_ms(zone, REFERENCE_MS) % size_ms)

    def starts_of(self, times_ms: np.ndarray) -> np.ndarray:
        """Return the start of the window of each time."""
        if self.zone is None:
            return times_ms - (times_ms + self.shift_ms) % self.size_ms
        times_ms = times_ms.clip(-1, 2**62)  # The sums below must not overflow.
        # List the starts near these times on the local clock, and convert only those to UTC.
        reach = DAY_MS // self.size_ms + 1  # A local clock is less than a day from UTC.
        nearby = np.add.outer(np.unique(times_ms // self.size_ms), np.arange(-reach, reach + 1))
        local_ms = (np.unique(nearby) * self.size_ms).tolist()
        starts_ms = np.sort([each - _offset_ms(self.zone, each) for each in local_ms])
        return starts_ms[np.searchsorted(starts_ms, times_ms, side="right") - 1]


def _offset_ms(zone: str, local_ms: int) -> int:
    """A local time that is skipped or repeated has the offset from before that change."""
    local = EPOCH + timedelta(milliseconds=min(max(local_ms, 0), DATETIME_MS_MAX))
    return (ZoneInfo(zone).utcoffset(local) or timedelta()) // timedelta(milliseconds=1)
