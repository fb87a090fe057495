"""PURE: gives each value one text, however a table has stored it.

Two cells are equal if their texts are. The type of the source's column decides how a cell is read.
The text is valid input for that type, so that a key can be looked up in PostgreSQL.

This shares no code with captures and sinks on purpose. Their converters would hide their own
faults.
"""

from __future__ import annotations

import base64
import json
import re
import struct
from collections.abc import Callable, Sequence
from decimal import Decimal
from functools import partial
from typing import Any, Final

type Normalize = Callable[[Any], str]

MOMENT: Final = re.compile(
    r"([+-]?\d{4,})(-\d\d-\d\d)(?:[ T](\d\d:\d\d:\d\d)(\.\d+)?)?(?:Z|\+00(?::?00)?)?( BC)?"
)
TIME: Final = re.compile(r"(\d\d:\d\d:\d\d)(\.\d+)?(Z|[+-][\d:]+)?")
ZERO_PART: Final = re.compile(r"(?<=[A-Z])0[YMDHS]")  # Of an interval in ISO 8601.
BOUNDS: Final = re.compile(r"(?:\[-?\d+:-?\d+\])+=")
NOT_FINITE: Final = {
    "NAN": "NaN",
    "POSITIVE_INFINITY": "Infinity",
    "NEGATIVE_INFINITY": "-Infinity",
}
BOOLEANS: Final = {"true": "t", "false": "f", "True": "t", "False": "f"}
UNREADABLE: Final = (ValueError, TypeError, ArithmeticError, LookupError, RecursionError)


def normalized(values: Sequence[Any], kind: str, delimiter: str | None) -> list[str | None]:
    """Return the text of each value of a column, or None for a null.

    `kind` is the name in `pg_type` of the source's type. For an array, it is that of the elements,
    and `delimiter` separates them.
    """
    normalize = BY_KIND.get(kind, str)
    if delimiter is not None:
        normalize = partial(_array, normalize, delimiter)
    try:
        return [None if value is None else normalize(value) for value in values]
    except UNREADABLE:
        return [None if value is None else _or_as_it_is(normalize, value) for value in values]


def _or_as_it_is(normalize: Normalize, value: Any) -> str:
    """A value that is not of the source's type keeps its own text, so it differs."""
    try:
        return normalize(value)
    except UNREADABLE:
        return str(value)


def _number(value: Any) -> str:
    text = str(value)
    if text.isdigit():
        return text
    text = f"{Decimal(NOT_FINITE.get(text, text)):f}"
    if "." in text:
        text = text.rstrip("0").removesuffix(".")
    return "0" if text == "-0" else text


def _money(value: Any) -> str:
    return _number(re.sub("[$,]", "", str(value)))


def _double(value: Any) -> str:
    return repr(float(value) + 0.0)  # The sum turns -0 into 0, which SQL calls equal.


def _real(value: Any) -> str:
    """A copy may have the double that is nearest to the text, or the exact value of the float."""
    return _double(*struct.unpack("f", struct.pack("f", float(value))))


def _boolean(value: Any) -> str:
    text = str(value)
    return BOOLEANS.get(text, text)


def _bytes(value: Any) -> str:
    if isinstance(value, bytes):
        return f"\\x{value.hex()}"
    return value if value[:2] == "\\x" else _bytes(base64.b64decode(value, validate=True))


def _moment(value: Any) -> str:
    """Read a date or a timestamp in UTC, as PostgreSQL, Arrow or ISO 8601 writes it."""
    found = MOMENT.fullmatch(value)
    if found is None:
        return str(value)
    year, day, time, fraction, era = found.groups("")
    if int(year) <= 0:  # ISO 8601 calls 1 BC the year 0.
        year, era = str(1 - int(year)), " BC"
    time += fraction.rstrip(".0")
    time = "" if time in ("", "00:00:00") else f" {time}"
    return f"{int(year):04}{day}{time}{era}"


def _time(value: Any) -> str:
    found = TIME.fullmatch(value)
    if found is None:
        return str(value)
    time, fraction, zone = found.groups("")
    zone = zone.removesuffix(":00").removesuffix(":00")
    return time + fraction.rstrip(".0") + ("" if zone in ("Z", "+00") else zone)


def _interval(value: Any) -> str:
    text = ZERO_PART.sub("", value).removesuffix("T")
    return "PT0S" if text == "P" else text


def _array(normalize: Normalize, delimiter: str, value: Any) -> str:
    """Read a list, or its text in PostgreSQL's syntax or in JSON."""
    bounds = ""
    if isinstance(value, str):
        if found := BOUNDS.match(value):
            bounds = found[0]
        if bounds or value.startswith("{"):
            value = _parse_array(value.removeprefix(bounds), delimiter)
        else:
            value = json.loads(value, parse_float=str)
    return bounds + _array_text(normalize, delimiter, value)


def _array_text(normalize: Normalize, delimiter: str, value: Any) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, list):
        return "{" + delimiter.join(_array_text(normalize, delimiter, one) for one in value) + "}"
    return '"' + re.sub(r'["\\]', r"\\\g<0>", normalize(value)) + '"'


def _parse_array(text: str, delimiter: str) -> Any:
    """Translate PostgreSQL's text of an array to JSON, and parse that."""

    def translated(found: re.Match[str]) -> str:
        quoted, bare, sign = found.groups()
        if sign is not None:
            return {"{": "[", "}": "]"}.get(sign, ",")
        if bare is not None:
            return "null" if bare == "NULL" else json.dumps(bare)
        return json.dumps(re.sub(r"(?s)\\(.)", r"\1", quoted))

    word = rf'(?s)"((?:[^"\\]+|\\.)*+)"|([^{{}}{re.escape(delimiter)}]+)|(.)'
    return json.loads(re.sub(word, translated, text))


BY_KIND: Final[dict[str, Normalize]] = {
    **dict.fromkeys(("int2", "int4", "int8", "oid", "numeric"), _number),
    **dict.fromkeys(("date", "timestamp", "timestamptz"), _moment),
    **dict.fromkeys(("time", "timetz"), _time),
    "money": _money,
    "float4": _real,
    "float8": _double,
    "bool": _boolean,
    "bytea": _bytes,
    "interval": _interval,
}
