"""The machine's real clocks, and its time zone.

These clocks keep working while a test has replaced `time.time` and `time.monotonic`.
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
    _kernel: Final = ctypes.PyDLL("kernel32")  # These calls never wait, so they keep the GIL.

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
    """Attach the machine's time zone to a naive datetime.

    Python can't look up the zone on the first and last days of its range, and on Windows only
    between 1970 and 3000. For such a date, the zone of a similar day is used.
    """
    if sys.platform == "win32" and not 1970 < moment.year < 3000:
        similar = moment.replace(year=1972)  # A leap year, so every date exists in it.
    elif moment.year in (datetime.min.year, datetime.max.year):
        similar = moment.replace(day=15)
    else:
        return moment.astimezone()
    return moment.replace(tzinfo=similar.astimezone().tzinfo)
