"""Names and compares the time zones of databases and of queries."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from functools import cache
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

HOUR_S: Final = 3600
# From 1970 to 2038. The odd step also meets each hour of the day.
COMPARED_TIMES_S: Final = range(0, 2**31, 49 * HOUR_S)
OF_THE_MACHINE: Final = "localtime"  # It is another zone on each machine.


def is_named(zone: str) -> bool:
    """True if a query can compute in this zone. PostgreSQL also takes rules such as `UTC+2`."""
    try:
        ZoneInfo(zone)
    except ZoneInfoNotFoundError, ValueError, OSError:
        return False
    return zone != OF_THE_MACHINE


def name_for(zone: str, offsets_s: Sequence[int]) -> str:
    """Return a name for a zone of PostgreSQL that has these offsets in a year, or else the zone."""
    if is_named(zone) or len(offsets_s) > 1 or offsets_s[0] % HOUR_S:
        return zone
    hours = offsets_s[0] // HOUR_S
    name = f"Etc/GMT{-hours:+}" if hours else "UTC"  # These names have the opposite sign.
    return name if is_named(name) else zone


@cache
def is_same_zone(one: str, other: str) -> bool:
    """True also for two names of one zone, such as UTC and Etc/UTC."""
    if one == other or not (is_named(one) and is_named(other)):
        return one == other
    zones = ZoneInfo(one), ZoneInfo(other)
    return all(
        len({datetime.fromtimestamp(time_s, zone).utcoffset() for zone in zones}) == 1
        for time_s in COMPARED_TIMES_S
    )
