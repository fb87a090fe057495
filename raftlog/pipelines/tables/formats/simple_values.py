"""Parses simple JSON values for a column. A parser never rounds; it raises Mismatch instead.

A strict parser accepts only JSON's own form for its type. A lenient parser is for a type that the
user has declared. It also accepts a number in a string, and a number for a column of text.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.problems import Mismatch, is_not, quoted
from raftlog.clients.records.formats.time_digits import is_usual_count
from raftlog.clients.records.formats.values import (
    NOT_FINITE_NAMES,
    Cell,
    boolean_of,
    decimal_of,
    float_of,
    integer_of,
    utf_8_of,
)

from .types import PER_SECOND, Type, integers_of

type Convert = Callable[[Any], Any]  # It never gets None, and raises Mismatch.

DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
CLOCK: Final = r"[0-9]{2}:[0-9]{2}:[0-9]{2}"
FRACTION: Final = r"(?:\.(?P<fraction>[0-9]{1,9}))?"
TIME: Final = re.compile(rf"({DATE.pattern}[Tt ]{CLOCK}){FRACTION}([Zz]|[+-][0-9]{{2}}:[0-9]{{2}})")
DURATION: Final = re.compile(r"-?[0-9]{1,12}(?:\.[0-9]{1,9})?s")
# A string with leading zeros is a code, not a number.
PLAIN_NUMBER: Final = re.compile(r"[+-]?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
JSON_NUMBER: Final = re.compile(r"-?(0|[1-9][0-9]*)(\.[0-9]+)?([eE][+-]?[0-9]+)?")
# Each string that computes as a number. Python and RE2 read this pattern alike.
SPELLED_NUMBER: Final = re.compile(r" *[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,9})? *")
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
INT64: Final = integers_of(pa.int64())
DOUBLE_WHOLE_MAX: Final = 2**53
SAFE_DIGITS: Final = 15  # A double keeps every number with this many digits.


def strict_parser(kind: Type) -> Convert | None:
    """Return the strict parser for a type, or None if JSON has no form of its own for it."""
    if types.is_integer(kind):
        allowed = integers_of(kind)
        name = str(kind)
        return lambda value: integer_of(_number(value, name), allowed, name)
    if types.is_decimal(kind):  # The codec writes decimals as strings.
        return lambda value: fitting(decimal_of(value, "decimal"), kind)
    if types.is_timestamp(kind):
        return partial(_timestamp_of, kind)
    if kind == pa.bool_():
        return partial(instance_of, bool, "bool")
    parsers = {
        pa.float64(): exact_double,
        pa.string(): utf_8_of,
        pa.binary(): lambda value: value if type(value) is bytes else utf_8_of(value),
        pa.date32(): _date_of,
    }
    return parsers.get(kind)


def lenient_parser(kind: Type) -> Convert:
    """Return the parser for a declared type."""
    if kind in (pa.string(), pa.binary()):
        return as_text
    if types.is_timestamp(kind):
        parse: Convert = partial(_timestamp_or_count_of, kind)
    elif types.is_integer(kind):
        parse = partial(integer_of, allowed=integers_of(kind), kind=str(kind))
    elif types.is_floating(kind):
        parse = partial(float_of, kind=str(kind), is_exact=True)
    elif types.is_time(kind):
        parse = partial(_time_of_day_of, kind)
    elif types.is_duration(kind):
        parse = partial(_duration_of, kind)
    elif kind == pa.bool_():
        parse = _boolean_of
    else:
        parse = strict_parser(kind) or partial(refuse, kind)
    # An empty cell of a CSV has no value.
    return lambda value: None if value == "" else parse(value)


def refuse(kind: Type, value: Any) -> None:
    raise is_not(value, str(kind))


def instance_of(wanted: type, name: str, value: Any) -> Any:
    if type(value) is not wanted:
        raise is_not(value, name)
    return value


def as_json(value: Any) -> bytes:
    if type(value) is Raw and (name := bytes(value).decode()) in NOT_FINITE_NAMES:
        value = name  # As `write` sends the numbers that JSON lacks.
    try:
        return exact_json.dumps(value)
    except ValueError, RecursionError:
        raise Mismatch(
            "it has a value that JSON does not allow, such as NaN, or it is nested too deeply"
        ) from None


def as_text(value: Any) -> bytes:
    """Return a string without quotes, and anything else as JSON."""
    if type(value) is Raw:
        return bytes(value)
    return utf_8_of(value) if isinstance(value, str) else as_json(value)


def fitting(number: Decimal, kind: Type) -> Decimal:
    """Return a number with the scale of a decimal type.

    Raises Mismatch if it has too many digits.
    """
    sign, digits, exponent = number.as_tuple()
    significant = "".join(map(str, digits)).rstrip("0")
    zeros = len(digits) - len(significant) + int(exponent) + kind.scale if significant else 0
    if zeros < 0 or len(significant) + zeros > kind.precision:
        raise Mismatch(f"{quoted(str(number))} has more digits than {kind}")
    return Decimal(f"{'-' * sign}{significant or 0}{'0' * zeros}e-{kind.scale}")


def _number(value: Any, name: str) -> Any:
    return value if type(value) is Raw else instance_of(int, name, value)


def exact_double(value: Any) -> float:
    """Return a number as a double if that prints with the same digits. Raises Mismatch."""
    if type(value) is Raw:
        text = bytes(value).decode()
        found = float(text)
        is_short = len(text) <= SAFE_DIGITS and "e" not in text and "E" not in text
        if is_short or repr(found) == text:
            return found
        exact = decimal_of(value, "double")
        # The text may be this double, printed with more digits than `repr` needs.
        is_longer_form = abs(found) <= DOUBLE_WHOLE_MAX and exact == Decimal(
            f"{found:.{len(exact.as_tuple().digits) - 1}e}"
        )
        if is_longer_form or exact == Decimal(repr(found)):
            return found
    elif type(value) is str and value in NOT_FINITE_NAMES:
        # `write` sends strings for the numbers that JSON lacks.
        return float(value)
    else:
        if abs(instance_of(int, "double", value)) <= DOUBLE_WHOLE_MAX:
            return float(value)
        # `float` would overflow for a longer integer.
        if value.bit_length() < 1024 and float(value) == value == Decimal(repr(float(value))):
            return float(value)
    raise Mismatch(f"a double can't keep the digits of {quoted(value)}")


def in_unit(nanoseconds: int, kind: Type) -> int | None:
    """Return nanoseconds in the unit of a type, or None if that would round or overflow."""
    count, rest = divmod(nanoseconds, 10**9 // PER_SECOND[kind.unit])
    return count if not rest and count in INT64 else None


def _nanoseconds_of(text: str) -> int | None:
    """Return the nanoseconds since 1970 of an RFC 3339 time, or None if it is invalid."""
    parts = TIME.fullmatch(text)
    if parts is None:
        return None
    moment, fraction, zone = parts.groups("")
    try:
        seconds = (datetime.fromisoformat((moment + zone).upper()) - EPOCH) // timedelta(seconds=1)
    except ValueError:
        return None
    return seconds * 10**9 + int(fraction.ljust(9, "0"))


def _count_of(kind: Type, value: Any, nanoseconds: int | None) -> int:
    count = None if nanoseconds is None else in_unit(nanoseconds, kind)
    if count is None:
        raise is_not(value, str(kind))
    return count


def _timestamp_of(kind: Type, value: Any) -> int:
    """Parse a time, which must have a zone if and only if the type has one."""
    text = value if type(value) is str else ""
    return _count_of(kind, value, _nanoseconds_of(text if kind.tz else f"{text}Z"))


def _timestamp_or_count_of(kind: Type, value: Any) -> int:
    try:
        count = integer_of(value, INT64, str(kind))
    except Mismatch:
        return _timestamp_of(kind, value)
    if not is_usual_count(count, per_second=PER_SECOND[kind.unit]):
        raise Mismatch(
            f"{count} is not of type {kind}: it is an unusual time, "
            "for which you can declare long, or it has another unit"
        )
    return count


def _time_of_day_of(kind: Type, value: Any) -> int:
    return _count_of(kind, value, _nanoseconds_of(f"1970-01-01T{value}Z"))


def _duration_of(kind: Type, value: Any) -> int:
    if type(value) is not str or not DURATION.fullmatch(value):
        raise is_not(value, str(kind))
    return _count_of(kind, value, int(Decimal(value.removesuffix("s")).scaleb(9)))


def _boolean_of(value: Any) -> bool:
    return boolean_of(Cell(value) if type(value) in (str, int) else value, "bool")


def _date_of(value: Any) -> date:
    with suppress(ValueError):
        if type(value) is str and DATE.fullmatch(value):
            return date.fromisoformat(value)
    raise is_not(value, "date")
