"""Counts, sizes, times and names as text for people."""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Final

from .times import TIMESTAMP_MS_MAX

_EPOCH: Final = datetime(1970, 1, 1)

CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")  # All but tab and newline.
ESCAPES: Final = {
    code: f"\\u{code:04x}" for code in range(0xA0) if CONTROL_CHARACTERS.match(chr(code))
}


def printable(text: str) -> str:
    """The text with control characters as `\\u001b`, so that names and records can't send commands
    to a terminal.
    """
    return text.translate(ESCAPES) if CONTROL_CHARACTERS.search(text) else text


def counted(count: int, noun: str) -> str:
    """`1 partition`, `2 partitions`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def size_text(size_bytes: float) -> str:
    """`1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} B" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def offsets_text(start_offset: int, end_offset: int) -> str:
    """The first and the last offset of a range, such as `100 to 199`. `end_offset` is exclusive."""
    return f"{start_offset} to {end_offset - 1}"


def iso_time(timestamp_ms: int) -> str:
    """The time in UTC, such as 2026-01-31T12:00:00.000Z; the number if it is outside of the years
    1970 to 9999.
    """
    if not 0 <= timestamp_ms < TIMESTAMP_MS_MAX:
        return str(timestamp_ms)
    # The gmtime of Windows ends in 3000.
    return (_EPOCH + timedelta(milliseconds=timestamp_ms)).isoformat(timespec="milliseconds") + "Z"


def duration_text(seconds: float) -> str:
    """`45s`, `2m 5s`, `3h 10m`, `2d 4h`."""
    left = round(seconds)
    for unit, size, smaller, smaller_size in (
        ("d", 86400, "h", 3600),
        ("h", 3600, "m", 60),
        ("m", 60, "s", 1),
    ):
        if left >= size:
            return f"{left // size}{unit} {left % size // smaller_size}{smaller}"
    return f"{left}s"
