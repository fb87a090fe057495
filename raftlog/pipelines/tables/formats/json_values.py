"""Converts JSON for columns of given types.

No schema guarantees the type of a value, so each value is checked.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from decimal import Decimal
from functools import partial
from math import isfinite
from typing import Annotated, Any, Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from msgspec import Raw
from msgspec.structs import astuple
from pyarrow import types

from raftlog.clients.records.formats.problems import is_not

from .places import Places, simple_types
from .shapes import NO_SKIPS, Columns, Problems, Shape, Skips, list_shape, map_shape, struct_shape
from .simple_values import INT64, SAFE_DIGITS, Convert, exact_double, instance_of, strict_parser
from .types import JSON, MIXED, UNKNOWN, Type, is_number, stored, struct_of

# This many rows fit into the processor's cache, and stay below the 700 new objects that start
# Python's garbage collector.
STEP_ROWS: Final = 640
CHECKED_BY_PARSER: Final = {
    pa.int64(): Annotated[int, msgspec.Meta(ge=INT64[0], le=INT64[-1])],
    pa.string(): str,
    pa.bool_(): bool,
}
PARSER_ERRORS: Final = (ValueError, RecursionError)
# A double holds each number that has up to 15 digits and no exponent.
LONG_NUMBER: Final = r"[:,\[]\s*-?([0-9.]{16}|[0-9.]+[eE])"


def json_shape(kind: Type) -> Shape:
    """Return the shape of JSON that is meant for a column of this type."""
    if types.is_struct(kind):
        return struct_shape(
            {field.name: json_shape(field.type) for field in kind},
            partial(instance_of, dict, "object"),
        )
    if types.is_map(kind):
        return map_shape(
            json_shape(pa.string()),
            json_shape(kind.item_type),
            partial(instance_of, dict, "object"),
        )
    if types.is_list(kind):
        return list_shape(json_shape(kind.value_type), partial(instance_of, list, "list"))
    parse = strict_parser(kind)
    if parse is None:
        return Shape(UNKNOWN)
    if kind == pa.float64():
        return Shape(kind, _double_of)
    if is_number(kind):
        own_types = (int, Raw) if getattr(kind, "scale", 0) else (int,)
        return Shape(kind, partial(_number_of, parse, own_types))
    return Shape(kind, parse)


def _number_of(parse: Convert, own_types: tuple[type, ...], value: Any) -> Any:
    """Refuse the forms that a cell would not give back, such as 1.0 among integers."""
    number = parse(value)
    if type(value) not in own_types:
        raise is_not(value, "number")
    return number


def _double_of(value: Any) -> float:
    """Refuse a double with more digits than it needs, because a cell would not give them back."""
    if type(value) is not Raw:
        return exact_double(value)
    text = bytes(value)
    if len(text) <= SAFE_DIGITS and not text.strip(b"-.0123456789"):  # The usual case is fast.
        return float(text)
    written = text.decode()
    if written == repr(number := float(written)):  # Most programs write the shortest digits.
        return number
    number = exact_double(value)
    if isfinite(number) and Decimal(written) != Decimal(repr(number)):
        raise is_not(value, "double")
    return number


def surely_fit(texts: pa.BinaryArray, kind: Type) -> bool:
    """True if the parser alone can tell that all texts fit a type. That is faster than decoding."""
    has_doubles = any(each == pa.float64() for _, each in simple_types(kind))
    if has_doubles and pc.match_substring_regex(texts, LONG_NUMBER).true_count:
        return False
    try:
        decode = msgspec.json.Decoder(_parser_type(kind)).decode
        deque(map(decode, texts.drop_null().to_numpy(zero_copy_only=False)), maxlen=0)
    except PARSER_ERRORS:
        return False
    return True


def _parser_type(kind: Type) -> Any:
    """Return the annotation for msgspec. It allows only null if msgspec can't check the type."""
    if kind in (JSON, MIXED):
        return Raw
    found: Any
    if types.is_struct(kind):
        fields = [(f"f{index}", _parser_type(each.type), None) for index, each in enumerate(kind)]
        names = {f"f{index}": each.name for index, each in enumerate(kind)}
        found = msgspec.defstruct("Row", fields, rename=names, forbid_unknown_fields=True, gc=False)
    elif types.is_list(kind):
        found = list.__class_getitem__(_parser_type(kind.value_type))
    else:
        found = float if kind == pa.float64() else CHECKED_BY_PARSER.get(kind)
    return None if found is None else found | None


class FastObjects:
    """The fast path for JSON objects: the parser itself checks names and simple types.

    It parses each record alone, so none can affect another.
    """

    def __init__(self, target: Type, declared: Places, skips: Skips = NO_SKIPS) -> None:
        """Raises ValueError for names that the parser does not support."""
        self._columns = Columns(json_shape(target), target, declared, skips, is_json=True)
        self._type = stored(target)
        self._checked = [CHECKED_BY_PARSER.get(field.type) for field in target]
        fields: Any = [
            (f"f{index}", Any if kind is None else kind | None, None)  # type: ignore[operator]
            for index, kind in enumerate(self._checked)
        ]
        names = {f"f{index}": field.name for index, field in enumerate(target)}
        row = msgspec.defstruct(
            "Row", fields, rename=names, forbid_unknown_fields=not skips.outer, gc=False
        )
        self._decode = msgspec.json.Decoder(
            row, float_hook=lambda digits: Raw(digits.encode())
        ).decode

    def read(self, texts: pa.BinaryArray) -> tuple[np.ndarray, pa.StructArray, Problems]:
        """Return a mask of the texts that were read, and the rows and problems of those texts.

        The caller must read the other texts with the general path.
        """
        problems: Problems = {}
        is_read = np.ones(len(texts), bool)
        parts = []
        count = 0
        for start in range(0, len(texts), STEP_ROWS):
            step = slice(start, start + STEP_ROWS)
            rows = self._rows_of(texts[step].to_numpy(zero_copy_only=False), is_read[step])
            own: Problems = {}
            parts.append(self._struct_of(rows, own))
            problems |= {count + index: problem for index, problem in own.items()}
            count += len(rows)
        return is_read, pa.concat_arrays(parts), problems

    def _rows_of(self, texts: np.ndarray, is_read: np.ndarray) -> list[tuple[Any, ...]]:
        """Return the rows of the texts that the parser accepts. Clear `is_read` for the others."""
        # Usually it accepts all. Without a loop in Python, that takes a tenth less time.
        with suppress(*PARSER_ERRORS):
            return list(map(astuple, map(self._decode, texts)))
        rows = []
        for index, text in enumerate(texts):
            try:
                rows.append(astuple(self._decode(text)))
            except PARSER_ERRORS:
                is_read[index] = False
        return rows

    def _struct_of(self, rows: list[tuple[Any, ...]], problems: Problems) -> pa.StructArray:
        """Return the rows as an array, and add to the problems.

        If the parser has checked all fields, Arrow takes whole rows. That saves a quarter of the
        time of `read`.
        """
        if not rows or None not in self._checked:
            return pa.array(rows, self._type)
        columns = [
            self._columns.column(field, cells, problems)
            if kind is None
            else pa.array(cells, field.type)
            for field, kind, cells in zip(
                self._type, self._checked, zip(*rows, strict=True), strict=True
            )
        ]
        return struct_of(columns, self._type, len(rows))
