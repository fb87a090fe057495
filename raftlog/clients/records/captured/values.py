"""PURE: converts PostgreSQL's text of a value to the value in an event.

The forms are those of Debezium with decimals, times and intervals as strings, except where these
would change a value. The text must come from a session with the capture's settings.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, Final, Literal, NamedTuple

# No `type` statement, because `get_args` reads it.
Format = Literal["json", "avro"]
type Convert = Callable[[str], Any]
type Values = list[str | None]  # The text of each column, or None for NULL.

# Debezium's stand-in for a large value that an UPDATE has not changed, and has not sent.
PLACEHOLDER: Final = "__debezium_unavailable_value"
# The header with the type of each column. JSON would otherwise not tell a date from a string.
COLUMNS_HEADER: Final = "raftlog.columns"
SPECIAL_DECIMALS: Final = {
    "NaN": "NAN",
    "Infinity": "POSITIVE_INFINITY",
    "-Infinity": "NEGATIVE_INFINITY",
}
INTERVAL: Final = re.compile(r"P(-?\d+Y)?(-?\d+M)?(-?\d+D)?T?(-?\d+H)?(-?\d+M)?(-?[\d.]+S)?")
COPY_ESCAPES: Final = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
ESCAPE: Final = re.compile(r"\\(.)", re.DOTALL)


class ValueType(NamedTuple):
    """A type, with each domain replaced by its base type."""

    name: str  # As in SQL, such as `numeric(12,2)[]`. It is `text` for types that users define.
    kind: str  # The name in `pg_type` of the type or its elements, such as `numeric`.
    delimiter: str | None = None  # What separates the elements, if this is an array.
    enum_oid: int = 0  # It is 0 unless the type, or that of its elements, is an enum.

    @property
    def avro_name(self) -> str:
        """The Avro type of a value, or of the elements of an array."""
        return AVRO_NAMES.get(self.kind, "string")

    @property
    def placeholder(self) -> object:
        """The placeholder in a form that fits the type, as in Debezium."""
        if self.delimiter is None:
            return PLACEHOLDER.encode() if self.kind == "bytea" else PLACEHOLDER
        if self.kind in ("int4", "int8"):
            return list(PLACEHOLDER.encode())
        return [PLACEHOLDER] if self.avro_name == "string" else PLACEHOLDER


def converter_of(
    value_type: ValueType, format: Format, on_label: Callable[[int, str], object] | None = None
) -> Convert | None:
    """Return the function that converts the text of a type, or None if the text is the value.

    `on_label` gets the OID of an enum, and each of its labels when that first occurs.
    """
    convert = CONVERTERS.get(value_type.kind)
    if value_type.enum_oid and on_label is not None:
        convert = cache(partial(_label, on_label, value_type.enum_oid))
    if format == "avro" and convert is _json_float:
        convert = float
    if value_type.delimiter is None:
        return convert
    delimiter = re.escape(value_type.delimiter)
    token = re.compile(rf'[{{}}]|"(?:[^"\\]+|\\.)*+"|[^{{}}"{delimiter}]+', re.DOTALL)
    # A list has no lower bound. In Avro, the schema also fixes the number of dimensions.
    text_starts = ("[", "{{") if format == "avro" else ("[",)
    return partial(_array, token, convert or str, text_starts)


def parse_copy_line(line: bytes) -> Values:
    """Return the values in a line of COPY's text format."""
    text = line[:-1].decode()
    values: list[Any] = text.split("\t")
    if "\\" in text:
        return [_unescaped(value) if "\\" in value else value for value in values]
    return values


def _unescaped(value: str) -> str | None:
    if value == r"\N":
        return None
    return ESCAPE.sub(lambda found: COPY_ESCAPES.get(found[1], found[1]), value)


def _array(
    token: re.Pattern[str], convert: Convert, text_starts: tuple[str, ...], text: str
) -> list[Any] | str:
    if text.startswith(text_starts):
        return text
    open_lists: list[list[Any]] = [[]]
    for word in token.findall(text):
        if word == "{":
            open_lists.append([])
        elif word == "}":
            closed = open_lists.pop()
            open_lists[-1].append(closed)
        elif word[0] == '"':
            open_lists[-1].append(convert(ESCAPE.sub(r"\1", word[1:-1])))
        else:
            open_lists[-1].append(None if word == "NULL" else convert(word))
    whole: list[Any] = open_lists[0][0]
    return whole


def _label(on_label: Callable[[int, str], object], enum_oid: int, text: str) -> str:
    on_label(enum_oid, text)
    return text


def _json_float(text: str) -> float | str:
    """JSON has no number for NaN and the infinities, so these stay text."""
    number = float(text)
    return number if math.isfinite(number) else text


def _decimal(text: str) -> str:
    return SPECIAL_DECIMALS.get(text, text)


def _money(text: str) -> str:
    return text.replace("$", "").replace(",", "")


def _bytes(text: str) -> bytes:
    return bytes.fromhex(text[2:])


def _date_or_timestamp(text: str) -> str:
    if text.endswith("infinity"):
        return text
    if text[4] != "-" or text[-1] == "C":
        text = _with_iso_year(text)
    return text.replace(" ", "T") + "Z"


def _timestamptz(text: str) -> str:
    # Most values look like `2026-02-01 03:04:05.123456+00`, and take this shortcut.
    if text[26:] == "+00" and text[19] == ".":
        return f"{text[:10]}T{text[11:26]}Z"
    if text.endswith("infinity"):
        return text
    if text[4] != "-" or text[-1] == "C":
        text = _with_iso_year(text)
    seconds, _, fraction = text[: -len("+00")].replace(" ", "T").partition(".")
    return f"{seconds}.{fraction:0<6}Z"


def _with_iso_year(text: str) -> str:
    """ISO 8601 gives a sign to years after 9999, and calls 1 BC the year 0."""
    year, _, rest = text.partition("-")
    if not rest.endswith(" BC"):
        return f"+{text}"
    before_zero = int(year) - 1
    sign = "-" if before_zero else ""
    return f"{sign}{before_zero:04}-{rest.removesuffix(' BC')}"


def _time(text: str) -> str:
    return text + "Z"


def _timetz(text: str) -> str:
    if text.endswith("+00"):
        return text.removesuffix("+00") + "Z"
    return text + ":00" if text[-3] in "+-" else text


def _interval(text: str) -> str:
    found = INTERVAL.fullmatch(text)
    if found is None:  # It is infinite.
        return text
    parts = [part or f"0{unit}" for part, unit in zip(found.groups(), "YMDHMS", strict=True)]
    return "P{}{}{}T{}{}{}".format(*parts)


CONVERTERS: Final[Mapping[str, Convert]] = {
    "bool": "t".__eq__,
    "int2": int,
    "int4": int,
    "int8": int,
    "oid": int,
    "float4": _json_float,
    "float8": _json_float,
    "numeric": _decimal,
    "money": _money,
    "bytea": _bytes,
    "date": _date_or_timestamp,
    "timestamp": _date_or_timestamp,
    "timestamptz": _timestamptz,
    "time": _time,
    "timetz": _timetz,
    "interval": _interval,
}
AVRO_NAMES: Final = {
    "bool": "boolean",
    "int2": "int",
    "int4": "int",
    "int8": "long",
    "oid": "long",
    "float4": "float",
    "float8": "double",
    "bytea": "bytes",
}
