"""The machine's clocks, also while a test has replaced `time.time` and `time.monotonic`, and its
time zone.
"""

from __future__ import annotations

import sys
import time
from datetime import datetime
from typing import Final

if sys.platform == "win32":
    import ctypes
    from collections.abc import Callable

    _UNIX_EPOCH_100_NS: Final = 116_444_736_000_000_000  # Windows counts from the year 1601.
    _kernel: Final = ctypes.PyDLL("kernel32")  # These calls never wait, so they keep Python's lock.

    def _number_from(function: Callable[[object], object]) -> int:
        number = ctypes.c_int64()
        function(ctypes.byref(number))
        return number.value

    _TICKS_PER_S: Final = _number_from(_kernel.QueryPerformanceFrequency)

    def monotonic_ns() -> int:
        return _number_from(_kernel.QueryPerformanceCounter) * 1_000_000_000 // _TICKS_PER_S

    def wall_ns() -> int:
        return (_number_from(_kernel.GetSystemTimePreciseAsFileTime) - _UNIX_EPOCH_100_NS) * 100

else:

    def monotonic_ns() -> int:
        return time.clock_gettime_ns(time.CLOCK_MONOTONIC)

    def wall_ns() -> int:
        return time.clock_gettime_ns(time.CLOCK_REALTIME)


def monotonic_s() -> float:
    return monotonic_ns() / 1e9


def with_local_zone(moment: datetime) -> datetime:
    """Return a time without a zone as one in the machine's zone.

    Python can't ask for the zone on its first and last days, and Windows only between 1970 and
    3000. A similar day answers for those.
    """
    near = (
        moment.replace(day=15) if moment.year in (datetime.min.year, datetime.max.year) else moment
    )
    if sys.platform == "win32" and not 1970 < moment.year < 3000:
        near = moment.replace(year=1972)  # It has the 29th of February.
    return (
        moment.replace(tzinfo=near.astimezone().tzinfo)
        if near is not moment
        else moment.astimezone()
    )
