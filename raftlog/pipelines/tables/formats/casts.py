"""Converts a simple value of one schema for the column of another version. Nothing is rounded."""

from __future__ import annotations

import math
from decimal import Decimal
from functools import partial
from typing import Any, Final

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch, is_not
from raftlog.clients.records.formats.values import integer_of, string_of, utf_8_of

from .simple_values import INT64, Convert, exact_double, fitting, in_unit
from .types import PER_SECOND, Type, integers_of, is_number

DAY_S: Final = 86_400
USUAL_DAYS: Final = range(-719_162, 2_932_897)  # From the year 1 to 9999.


def cast_for(source: Type, target: Type) -> Convert | None:
    """Return the function that converts Arrow values to `target`, or None if none can be.

    A time is treated as its stored number, because Avro resolves schemas without their logical
    types.
    """
    if source == pa.string() and target == pa.binary():
        # The parser of JSON's strings has encoded them already.
        return lambda text: text if isinstance(text, bytes) else utf_8_of(text)
    if source == pa.binary() and target == pa.string():
        return string_of
    if is_same_time(source, target):
        return partial(_rescaled, source, target)
    if types.is_integer(source) and types.is_temporal(target):
        return partial(_count, target)
    has_number = is_number(source) or types.is_temporal(source) or source == pa.bool_()
    if is_number(target) and has_number:
        return partial(_number, target)
    return None


def is_same_time(first: Type, second: Type) -> bool:
    """True for two timestamps, and for two times of day."""
    both = (first, second)
    return all(map(types.is_timestamp, both)) or all(map(types.is_time, both))


def days_of(count: int) -> int:
    """Return a number of days since 1970. Raises Mismatch for a number such as 20260131."""
    if count not in USUAL_DAYS:
        raise Mismatch(f"{count} is not of type date: it does not seem to count days since 1970")
    return count


def _rescaled(source: Type, target: Type, count: int) -> int:
    found = in_unit(count * 10**9 // PER_SECOND[source.unit], target)
    if found is None:
        raise Mismatch(f"{count} {source.unit} is not of type {target}")
    return found


def _count(target: Type, count: int) -> int:
    """Return an integer as the stored number of a date or time. Raises Mismatch if out of range."""
    allowed = INT64 if target.bit_width == 64 else integers_of(pa.int32())
    if types.is_time(target):
        allowed = range(DAY_S * PER_SECOND[target.unit])
    return integer_of(count, allowed, str(target))


def _number(target: Type, number: Any) -> Any:
    if isinstance(number, float) and types.is_floating(target):
        return _narrowed(number, target)
    if isinstance(number, float) and not math.isfinite(number):
        raise is_not(number, str(target))
    digits = Raw(str(number).encode()) if isinstance(number, float | Decimal) else int(number)
    if types.is_integer(target):
        return integer_of(digits, integers_of(target), str(target))
    if types.is_decimal(target):
        return fitting(Decimal(str(number) if isinstance(number, float) else number), target)
    return _narrowed(exact_double(digits), target)


def _narrowed(number: float, target: Type) -> float:
    """Return the number if a float of the target's width holds it exactly. Raises Mismatch."""
    if (
        target != pa.float64()
        and not math.isnan(number)
        and pa.scalar(number, target).as_py() != number
    ):
        raise Mismatch(f"a float can't keep the digits of {number}")
    return number
