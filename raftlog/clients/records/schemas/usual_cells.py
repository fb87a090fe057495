"""Shortcuts for the cells that programs write: `-12`, `3.50`, `2026-01-31T12:00:00Z`.

They take a fifth of the time of the rules in typed_cells.py, and give the same values. A shortcut
refuses nothing: it returns None for any other cell, and the rules decide.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import UTC
from typing import Any, Final

from raftlog.base.system.clocks import with_local_zone
from raftlog.base.text import exact_json
from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.base.text.times import usual_moment

from .declared_types import ColumnType

type Shortcut = Callable[[str, DecimalMarks | None], Any]

LONG: Final = re.compile(r"-?[0-9]{1,18}")
FRACTION: Final = re.compile(r"-?[0-9]{1,15}(?:[.,][0-9]{1,30})?")


def _long_of(text: str, _marks: DecimalMarks | None) -> int | None:
    return int(text) if LONG.fullmatch(text) else None


def _double_of(text: str, marks: DecimalMarks | None) -> float | None:
    if not FRACTION.fullmatch(text):
        return None
    try:
        return exact_json.nearest(text if marks is None else marks.plain(text))
    except ValueError, exact_json.LostDigits:
        return None


def _timestamp_of(text: str, _marks: DecimalMarks | None) -> str | None:
    moment = usual_moment(text)
    if moment is None:
        return None
    try:
        in_utc = (moment if moment.tzinfo else with_local_zone(moment)).astimezone(UTC)
    except ValueError, OverflowError, OSError:
        return None
    return in_utc.isoformat().removesuffix("+00:00") + "Z"


SHORTCUTS: Final[dict[ColumnType, Shortcut]] = {
    ColumnType("long"): _long_of,
    ColumnType("double"): _double_of,
    ColumnType("timestamp"): _timestamp_of,
}
