"""Times and durations as arguments."""

from __future__ import annotations

from raftlog.base.text import times

from .errors import as_invalid_argument


def parse_timestamp(text: str, option: str) -> int:
    """Parse a time, see `raftlog.base.text.times.parse_time`.

    Returns milliseconds. Raises InvalidArgument.
    """
    with as_invalid_argument(option):
        return times.parse_time(text)


def parse_duration(text: str, option: str) -> int:
    """Parse `90s`, `1h30m`, `2d` or ISO 8601's `P1DT2H`.

    Returns milliseconds. Raises InvalidArgument.
    """
    with as_invalid_argument(option):
        return times.parse_duration(text)
