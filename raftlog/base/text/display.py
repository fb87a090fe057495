"""Formats counts, sizes, times and names for people."""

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
    """Return the text with control characters escaped, as in `\\u001b`.

    This keeps names and records from sending commands to a terminal.
    """
    return text.translate(ESCAPES) if CONTROL_CHARACTERS.search(text) else text


def on_one_line(text: str) -> str:
    """Like `printable`, but also escape tabs and newlines, as `\\t` and `\\n`."""
    return printable(text).replace("\n", "\\n").replace("\t", "\\t")


def counted(count: int, noun: str) -> str:
    """Return a count with its noun: `1 partition`, `2 partitions`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def size_text(size_bytes: float) -> str:
    """Return a size such as `1.5 MiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if size_bytes < 1024:
            return f"{size_bytes:.0f} B" if unit == "B" else f"{size_bytes:.1f} {unit}"
        size_bytes /= 1024
    return f"{size_bytes:.1f} TiB"


def offsets_text(start_offset: int, end_offset: int) -> str:
    """Return the first and last offset, such as `100 to 199`. `end_offset` is exclusive."""
    return f"{start_offset} to {end_offset - 1}"


def iso_time(timestamp_ms: int) -> str:
    """Return the time in UTC, such as 2026-01-31T12:00:00.000Z.

    Outside the years 1970 to 9999, return the number itself.
    """
    if not 0 <= timestamp_ms < TIMESTAMP_MS_MAX:
        return str(timestamp_ms)
    # Add to the epoch, because gmtime on Windows supports only the years up to 3000.
    return (_EPOCH + timedelta(milliseconds=timestamp_ms)).isoformat(timespec="milliseconds") + "Z"


def duration_text(seconds: float) -> str:
    """Return a duration such as `45s`, `2m 5s`, `3h 10m` or `2d 4h`."""
    left = round(seconds)
    for unit, size, smaller, smaller_size in (
        ("d", 86400, "h", 3600),
        ("h", 3600, "m", 60),
        ("m", 60, "s", 1),
    ):
        if left >= size:
            return f"{left // size}{unit} {left % size // smaller_size}{smaller}"
    return f"{left}s"
