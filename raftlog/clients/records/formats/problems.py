"""Why a record can't be converted, and the limits of depth and work."""

from __future__ import annotations

import json
from typing import Any, Final

from msgspec import Raw

# The limit for nested records, messages, lists and maps. Each level takes three of Python's 1,000
# stack frames.
DEPTH_MAX: Final = 200
VALUES_MAX: Final = 1_000_000  # In one key or value.
# Some values take no bytes. A record may have this many values, and VALUES_PER_BYTE more for each
# of its bytes.
VALUES_FREE: Final = 20_000
VALUES_PER_BYTE: Final = 32
OBJECT_COST: Final = 3  # An object takes the memory of several simple values.
CHARS_PER_VALUE: Final = 32  # Names come from the schema, so long ones count as several values.
QUOTED_CHARS_MAX: Final = 60
PATH_PARTS_MAX: Final = 12


class Mismatch(ValueError):
    """A value does not fit its type.

    `path` has the fields and indexes that lead to it, from the outside.
    """

    def __init__(self, reason: str, *path: str | int) -> None:
        super().__init__(reason)
        self.reason = reason
        self.path = path

    def inside(self, part: str | int) -> Mismatch:
        """Return the same problem, with the enclosing field or index at the start of its path."""
        return Mismatch(self.reason, part, *self.path)

    def __str__(self) -> str:
        place = "".join(
            f"[{part}]" if isinstance(part, int) else f".{part[:QUOTED_CHARS_MAX]}"
            for part in self.path[:PATH_PARTS_MAX]
        )
        more = "…" if len(self.path) > PATH_PARTS_MAX else ""
        return f"{place.removeprefix('.')}{more}: {self.reason}" if place else self.reason


class NotJson(Mismatch):
    """The text is not JSON."""


class UnclearNumber(Mismatch):
    """A cell is a number, but its decimal mark is in doubt."""


class BeyondLimit(ValueError):
    """A record is nested too deeply, or needs too much work."""


def too_deep() -> BeyondLimit:
    return BeyondLimit(f"it is nested more than {DEPTH_MAX} levels deep")


def lacks_zone(value: Any, kind: str) -> Mismatch:
    return Mismatch(f"the type {kind} needs times with a time zone, and {quoted(value)} has none")


def ends_early() -> Mismatch:
    return Mismatch("the bytes end in the middle of a value")


class Budget:
    """Limits the work for one record, which is counted in simple values."""

    __slots__ = ("_size_bytes", "_total", "left")

    def __init__(self, size_bytes: int) -> None:
        self._size_bytes = size_bytes
        self.left = self._total = min(VALUES_MAX, VALUES_FREE + VALUES_PER_BYTE * size_bytes)

    def spend(self, count: int) -> None:
        """Use up a part of the budget. Raises BeyondLimit if none is left."""
        self.left -= count
        if self.left < 0:
            raise BeyondLimit(
                f"it has more than {self._total:,} values, "
                f"which is the limit for {self._size_bytes:,} bytes"
            )


def quoted(value: Any) -> str:
    """Return a JSON value as text that is short enough for an error message."""
    if isinstance(value, (dict, list)):
        return "an object" if isinstance(value, dict) else "a list"
    if isinstance(value, str):
        text = repr(str(value[: QUOTED_CHARS_MAX + 1]))
    else:
        text = bytes(value).decode() if isinstance(value, Raw) else json.dumps(value)
    return text if len(text) <= QUOTED_CHARS_MAX else text[:QUOTED_CHARS_MAX] + "…"


def is_not(value: Any, kind: str) -> Mismatch:
    """Return the usual error, such as `'tea' is not of type double`."""
    return Mismatch(f"{quoted(value)} is not of type {kind}")
