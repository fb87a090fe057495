"""The machine's real clocks, and its time zone.

They keep working while a test has stopped or moved the time, with freezegun or time-machine.
Clients, workers and the test kit use them for deadlines and timestamps.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from datetime import datetime, tzinfo
from functools import partial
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

    def monotonic_s() -> float:
        return monotonic_ns() / 1e9

    def wall_ns() -> int:
        return (_number_from(_kernel.GetSystemTimePreciseAsFileTime) - _UNIX_EPOCH_100_NS) * 100

else:

    def monotonic_ns() -> int:
        return time.clock_gettime_ns(time.CLOCK_MONOTONIC)

    # It has no Python frame, because one call of `Admin.produce` reads the clock about 20 times.
    monotonic_s: Final = partial(time.clock_gettime, time.CLOCK_MONOTONIC)

    def wall_ns() -> int:
        if "time_machine" not in sys.modules:
            return time.clock_gettime_ns(time.CLOCK_REALTIME)
        # time-machine replaces even that function, and another thread may start it at any moment.
        import ctypes

        timespec = (ctypes.c_long * 2)()
        ctypes.pythonapi.clock_gettime(time.CLOCK_REALTIME, timespec)
        return int(timespec[0] * 1_000_000_000 + timespec[1])


def wall_ms() -> int:
    return wall_ns() // 1_000_000


@contextmanager
def real_datetime_class() -> Iterator[None]:
    """Undo freezegun's replacement of `datetime`, from which kio can't derive its classes."""
    names = vars(sys.modules["datetime"])
    current = names["datetime"]
    names["datetime"] = getattr(sys.modules.get("freezegun.api"), "real_datetime", current)
    try:
        yield
    finally:
        names["datetime"] = current


_LOCAL_ZONE: Final[ContextVar[tzinfo | None]] = ContextVar("local zone", default=None)


@contextmanager
def as_local_zone(zone: tzinfo) -> Iterator[None]:
    """Make `with_local_zone` attach this zone in the current thread, for a remote user's input."""
    token = _LOCAL_ZONE.set(zone)
    try:
        yield
    finally:
        _LOCAL_ZONE.reset(token)


def with_local_zone(moment: datetime) -> datetime:
    """Attach the machine's time zone to a naive datetime.

    Python can't look up the zone on the first and last days of its range, and on Windows only
    between 1970 and 3000. For such a date, the zone of a similar day is used.
    """
    if (zone := _LOCAL_ZONE.get()) is not None:
        return moment.replace(tzinfo=zone)
    if sys.platform == "win32" and not 1970 < moment.year < 3000:
        similar = moment.replace(year=1972)  # A leap year, so every date exists in it.
    elif moment.year in (datetime.min.year, datetime.max.year):
        similar = moment.replace(day=15)
    else:
        return moment.astimezone()
    return moment.replace(tzinfo=similar.astimezone().tzinfo)
