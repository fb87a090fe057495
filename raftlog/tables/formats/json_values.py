"""JSON in columns of given types. JSON does not say what type a value has, so each one is checked."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import numpy as np
import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.records.formats.problems import Mismatch, is_not, quoted
from raftlog.records.formats.values import NOT_FINITE_NAMES, decimal_of, integer_of, utf_8_of

from .shapes import Columns, Problems, Shape, fitting, list_shape, map_shape, struct_shape
from .types import PER_SECOND, UNKNOWN, Type, integers_of, stored, struct_of

DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-[0-9]{2}")
TIME: Final = re.compile(rf"({DATE.pattern}[Tt ][0-9]{{2}}:[0-9]{{2}}:[0-9]{{2}})(?:\.([0-9]{{1,9}}))?([Zz]|[+-][0-9]{{2}}:[0-9]{{2}})")
EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
INT64: Final = integers_of(pa.int64())
DOUBLE_WHOLE_MAX: Final = 2**53
SAFE_DIGITS: Final = 15  # A double keeps every number with so many digits.
STEP_ROWS: Final = 640  # So many rows stay in the processor's cache, and do not start Python's garbage collector, which 700 would.
CHECKED_BY_PARSER: Final = {pa.int64(): Annotated[int, msgspec.Meta(ge=INT64[0], le=INT64[-1])], pa.string(): str, pa.bool_(): bool}


def json_shape(kind: Type) -> Shape:
    """Return the shape of JSON that is meant for a column of this type."""
    if types.is_struct(kind):
        return struct_shape({field.name: json_shape(field.type) for field in kind}, partial(_instance, dict, "object"))
    if types.is_map(kind):
        return map_shape(json_shape(pa.string()), json_shape(kind.item_type), partial(_instance, dict, "object"))
    if types.is_list(kind):
        return list_shape(json_shape(kind.value_type), partial(_instance, list, "list"))
    if kind == pa.float64():  # `write` sends strings for the numbers that JSON lacks.
        return Shape(kind, lambda value: float(value) if type(value) is str and value in NOT_FINITE_NAMES else exact_double(value))
    if types.is_integer(kind):
        allowed, name = integers_of(kind), str(kind)
        return Shape(kind, lambda value: integer_of(_number(value, name), allowed, name))
    if types.is_decimal(kind):
        return Shape(kind, lambda value: fitting(decimal_of(_number(value, "decimal"), "decimal"), kind))
    if types.is_timestamp(kind) and kind.tz:
        return Shape(kind, partial(_timestamp_of, kind))
    parse = {pa.string(): utf_8_of, pa.binary(): utf_8_of, pa.date32(): _date_of}.get(kind)
    return Shape(kind, partial(_instance, bool, "bool")) if kind == pa.bool_() else Shape(UNKNOWN) if parse is None else Shape(kind, parse)


def _instance(wanted: type, name: str, value: Any) -> Any:
    if type(value) is not wanted:
        raise is_not(value, name)
    return value


def _number(value: Any, name: str) -> Any:
    return value if type(value) is Raw else _instance(int, name, value)


def exact_double(value: Any) -> float:
    """Return a number if the double has the same digits when it is printed. Raises Mismatch."""
    if type(value) is Raw:
        text = bytes(value).decode()
        found = float(text)
        if (len(text) <= SAFE_DIGITS and "e" not in text and "E" not in text) or repr(found) == text:
            return found
        exact = decimal_of(value, "double")
        is_longer_form = abs(found) <= DOUBLE_WHOLE_MAX and exact == Decimal(f"{found:.{len(exact.as_tuple().digits) - 1}e}")
        if is_longer_form or exact == Decimal(repr(found)):
            return found
    elif abs(_instance(int, "double", value)) <= DOUBLE_WHOLE_MAX or (
        value.bit_length() < 1024 and float(value) == value == Decimal(repr(float(value)))
    ):
        return float(value)
    raise Mismatch(f"a double can't keep the digits of {quoted(value)}")


def _timestamp_of(kind: Type, value: Any) -> int:
    """Return a time of RFC 3339 in the unit of the type."""
    parts = TIME.fullmatch(value) if type(value) is str else None
    try:
        if parts is not None:
            seconds = (datetime.fromisoformat((parts[1] + parts[3]).upper()) - EPOCH) // timedelta(seconds=1)
            found, rest = divmod(seconds * 10**9 + int((parts[2] or "").ljust(9, "0")), 10**9 // PER_SECOND[kind.unit])
            if not rest and found in INT64:
                return found
    except ValueError:
        pass
    raise is_not(value, str(kind))


def _date_of(value: Any) -> date:
    try:
        if type(value) is str and DATE.fullmatch(value):
            return date.fromisoformat(value)
    except ValueError:
        pass
    raise is_not(value, "date")


class FastObjects:
    """The fast path for JSON objects: the parser itself checks names and simple types. It parses each record alone, so none can affect another."""

    def __init__(self, target: Type) -> None:
        """Raises ValueError for names that the parser does not support."""
        self._columns, self._type = Columns(json_shape(target), target), stored(target)
        self._checked = [CHECKED_BY_PARSER.get(field.type) for field in target]
        fields: Any = [(f"f{index}", Any if kind is None else kind | None, None) for index, kind in enumerate(self._checked)]  # type: ignore[operator]
        names = {f"f{index}": field.name for index, field in enumerate(target)}
        row = msgspec.defstruct("Row", fields, rename=names, forbid_unknown_fields=True, gc=False)
        self._decode = msgspec.json.Decoder(row, float_hook=lambda digits: Raw(digits.encode())).decode

    def read(self, texts: pa.BinaryArray) -> tuple[np.ndarray, pa.StructArray, Problems]:
        """Return for each text whether it was read, and the rows and problems of those. The others are left to the general path."""
        problems: Problems = {}
        is_read, parts, count = np.ones(len(texts), bool), [], 0
        decode, as_tuple = self._decode, msgspec.structs.astuple
        for start in range(0, len(texts), STEP_ROWS):
            rows = []
            for index, text in enumerate(texts[start : start + STEP_ROWS].to_pylist(), start):
                try:
                    rows.append(as_tuple(decode(text)))
                except (ValueError, RecursionError):
                    is_read[index] = False
            own: Problems = {}
            parts.append(self._struct_of(rows, own))
            problems |= {count + index: problem for index, problem in own.items()}
            count += len(rows)
        return is_read, pa.concat_arrays(parts), problems

    def _struct_of(self, rows: list[tuple[Any, ...]], problems: Problems) -> pa.StructArray:
        """Arrow takes whole rows if the parser has checked all fields. That saves a quarter of the time of `read`."""
        if not rows or None not in self._checked:
            return pa.array(rows, self._type)
        columns = [
            self._columns.column(field, cells, problems) if kind is None else pa.array(cells, field.type)
            for field, kind, cells in zip(self._type, self._checked, zip(*rows, strict=True), strict=True)
        ]
        return struct_of(columns, self._type, len(rows))
