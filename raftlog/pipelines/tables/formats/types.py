"""Arrow's types for columns, and the type that holds the values of two others."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import DECIMAL_DIGITS_MAX as DECIMAL_DIGITS_MAX

type Type = pa.DataType

JSON: Final = pa.json_()  # The type of all values that no other type holds.
# The type of a field that has both text and other simple values. Its column has strings without
# quotes.
MIXED: Final = pa.large_string()
UNKNOWN: Final = pa.null()  # No value of the column is known yet.
NO_FIELDS: Final = pa.struct([])
# The digits of Arrow's 256-bit decimals, which are used only for files.
WIDE_DECIMAL_DIGITS_MAX: Final = 76
# A decimal with too many digits gives up whole digits to keep up to this many after its point.
SHARED_SCALE_MAX: Final = 20
DEPTH_MAX: Final = 12  # Values that are nested more deeply become JSON.
FIELDS_MAX: Final = 2000  # The limit for one schema, with nested fields. Further objects are JSON.
NESTED_FIELDS_MAX: Final = 200  # An object with more names probably uses them as keys.
PER_SECOND: Final = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
VALUE: Final = "value"  # The column of a value that has no fields.
TEXTS: Final = (types.is_string, types.is_large_string, types.is_string_view)
BYTES: Final = (
    types.is_binary,
    types.is_large_binary,
    types.is_binary_view,
    types.is_fixed_size_binary,
)
LISTS: Final = (
    types.is_list,
    types.is_large_list,
    types.is_fixed_size_list,
    types.is_list_view,
    types.is_large_list_view,
)


def is_one_of(kind: Type, tests: tuple[Callable[[Type], bool], ...]) -> bool:
    return any(test(kind) for test in tests)


def fields_of(struct: Type) -> dict[str, Type]:
    return {field.name: field.type for field in struct}


def common_type(first: Type, second: Type) -> Type:
    """Return the type for the values of both. The fields of `first` come first."""
    if first == second or second == UNKNOWN:
        return first
    if first == UNKNOWN:
        return second
    both = (first, second)
    if all(map(types.is_struct, both)):
        own = fields_of(first)
        other = fields_of(second)
        return pa.struct(
            {
                name: common_type(own.get(name, UNKNOWN), other.get(name, UNKNOWN))
                for name in own | other
            }
        )
    if all(map(types.is_list, both)):
        return pa.list_(common_type(first.value_type, second.value_type))
    if all(map(types.is_map, both)) and first.key_type == second.key_type:
        return pa.map_(first.key_type, common_type(first.item_type, second.item_type))
    has_same_zone = all(map(types.is_timestamp, both)) and first.tz == second.tz
    if has_same_zone or all(map(types.is_time, both)):
        return max(both, key=lambda each: PER_SECOND[each.unit])
    if all(each in (pa.string(), pa.binary()) for each in both):
        return pa.binary()
    if all(map(is_number, both)):
        return _common_number(first, second)
    if any(types.is_nested(each) or each == JSON for each in both):
        return JSON
    is_text = all(each == pa.string() or types.is_temporal(each) for each in both)
    return pa.string() if is_text else MIXED


def is_number(kind: Type) -> bool:
    return bool(types.is_integer(kind) or types.is_floating(kind) or types.is_decimal(kind))


def _common_number(*both: Type) -> Type:
    if any(map(types.is_floating, both)):
        return pa.float64()
    if all(map(types.is_integer, both)) and pa.uint64() not in both:
        return pa.int64()
    digits = [
        (each.precision - each.scale, each.scale)
        if types.is_decimal(each)
        else (len(str(integers_of(each)[-1])), 0)
        for each in both
    ]
    whole, scale = map(max, zip(*digits, strict=True))
    return decimal_for(whole_digits=whole, scale=scale)


def decimal_for(*, whole_digits: int, scale: int) -> Type:
    """Return a decimal with these digits. If they are too many, extreme values will not fit it."""
    if whole_digits + scale <= DECIMAL_DIGITS_MAX:
        return pa.decimal128(whole_digits + scale, scale)
    room = max(SHARED_SCALE_MAX, DECIMAL_DIGITS_MAX - whole_digits)
    return pa.decimal128(DECIMAL_DIGITS_MAX, min(scale, room))


def integers_of(kind: Type) -> range:
    """Return all values of an integer type."""
    if types.is_unsigned_integer(kind):
        return range(2**kind.bit_width)
    return range(-(2 ** (kind.bit_width - 1)), 2 ** (kind.bit_width - 1))


def finished(kind: Type, *, unknown: Type) -> Type:
    """Replace UNKNOWN with `unknown`, and structs that other programs can't use with JSON.

    Parquet has no empty struct, and DuckDB ignores the case of names.
    """
    if types.is_struct(kind):
        distinct_names = {field.name.lower() for field in kind if field.name}
        if not distinct_names or len(distinct_names) != kind.num_fields:
            return JSON
        return pa.struct({field.name: finished(field.type, unknown=unknown) for field in kind})
    if types.is_map(kind):
        return pa.map_(kind.key_type, finished(kind.item_type, unknown=unknown))
    if types.is_list(kind):
        return pa.list_(finished(kind.value_type, unknown=unknown))
    return unknown if kind == UNKNOWN else kind


def stored(kind: Type) -> Type:
    """Return the type with strings in place of JSON and MIXED.

    Arrow builds nested arrays only from such types.
    """
    if types.is_struct(kind):
        return pa.struct({field.name: stored(field.type) for field in kind})
    if types.is_map(kind):
        return pa.map_(kind.key_type, stored(kind.item_type))
    if types.is_list(kind):
        return pa.list_(stored(kind.value_type))
    return pa.string() if kind in (JSON, MIXED) else kind


def unmixed(kind: Type) -> Type:
    """Return the type that a column has for a simple type."""
    return pa.string() if kind == MIXED else kind


def width_of(kind: Type) -> int:
    """Return the number of cells that a value takes even if it is null.

    This does not count the items of lists and maps.
    """
    return max(1, sum(width_of(field.type) for field in kind)) if types.is_struct(kind) else 1


def item_width_max(kind: Type) -> int:
    """Return the width of the widest list or map item within a type, or 0 if it has none."""
    if types.is_list(kind) or types.is_map(kind):
        item = kind.item_type if types.is_map(kind) else kind.value_type
        return max(width_of(item), item_width_max(item))
    if types.is_struct(kind):
        return max((item_width_max(field.type) for field in kind), default=0)
    return 0


def struct_of(columns: list[pa.Array], kind: Type, count: int) -> pa.StructArray:
    """Return `count` rows with these columns, of which there may be none."""
    if not columns:
        return pa.array([{}] * count, kind)
    return pa.StructArray.from_arrays(columns, [field.name for field in kind])
