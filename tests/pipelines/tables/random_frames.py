"""Random columns of all ordinary types of Arrow, with their extreme and special values."""

from __future__ import annotations

import math
from decimal import Decimal
from random import Random
from typing import Any

import pyarrow as pa
from pyarrow import types

NAMES = ("id", "ID", "unit price", "größe", "1st", "a.b", "value", "null", "_Key", "Row")
TEXTS = ("", "tea", '"quoted"', "NaN", "12", "null", "map", "é😀\n\0", "{}")
FLOATS = (0.0, -0.0, 1.5, math.nan, math.inf, -math.inf)
EXTREME_FLOATS = {
    16: (65504.0, 2.0**-24),
    32: (0.1, 3.4028234e38, 1e-45, 16777216.0),
    64: (0.1, 1.7976931348623157e308, 5e-324, 2.0**63),
}
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}
SIMPLE_TYPES = (
    *(
        pa.null(),
        pa.bool_(),
        pa.float16(),
        pa.float32(),
        pa.float64(),
        pa.date32(),
        pa.date64(),
        pa.month_day_nano_interval(),
    ),
    *(pa.type_for_alias(f"{sign}int{bits}") for sign in ("", "u") for bits in (8, 16, 32, 64)),
    *(
        pa.decimal32(5, 2),
        pa.decimal64(18, 0),
        pa.decimal128(38, 38),
        pa.decimal128(5, -2),
        pa.decimal256(76, 38),
    ),
    *(
        pa.string(),
        pa.large_string(),
        pa.string_view(),
        pa.binary(),
        pa.large_binary(),
        pa.binary_view(),
        pa.binary(3),
    ),
    *(pa.time32("s"), pa.time32("ms"), pa.time64("us"), pa.time64("ns"), pa.uuid(), pa.json_()),
    *(pa.timestamp(unit, zone) for unit in PER_SECOND for zone in (None, "UTC", "Europe/Berlin")),
    *(pa.duration(unit) for unit in PER_SECOND),
    *(pa.dictionary(pa.int8(), pa.string()), pa.dictionary(pa.uint32(), pa.int64(), ordered=True)),
)


def random_type(rng: Random, depth: int = 0) -> pa.DataType:
    if depth > 2 or rng.random() < 0.5:
        return rng.choice(SIMPLE_TYPES)
    inner = random_type(rng, depth + 1)
    fields = {name: random_type(rng, depth + 1) for name in rng.sample(NAMES, rng.randrange(4))}
    key = rng.choice((pa.string(), pa.large_string(), pa.int16()))
    lists = (pa.list_(inner), pa.large_list(inner), pa.list_(inner, 2), pa.list_view(inner))
    return rng.choice((*lists, pa.struct(fields), pa.struct(fields), pa.map_(key, inner)))


def random_array(rng: Random, kind: pa.DataType, count: int) -> pa.Array:
    """Return a random array. About a fifth of the values are null, at each level."""
    is_null = [rng.random() < 0.2 for _ in range(count)]
    mask = pa.array(is_null, pa.bool_())
    if isinstance(kind, pa.BaseExtensionType):
        values = [
            rng.choice(('{"a": 1.50}', '"x"', "null")) if kind == pa.json_() else rng.randbytes(16)
            for _ in is_null
        ]
        return pa.ExtensionArray.from_storage(kind, pa.array(values, kind.storage_type))
    if types.is_dictionary(kind):
        categories = pa.array(["b", "a", "unused"] if kind.value_type == pa.string() else [2, 1, 7])
        indices = pa.array(
            [None if null else rng.randrange(2) for null in is_null], kind.index_type
        )
        return pa.DictionaryArray.from_arrays(indices, categories, ordered=kind.ordered)
    if types.is_struct(kind):
        fields = [random_array(rng, field.type, count) for field in kind]
        if fields:
            return pa.StructArray.from_arrays(fields, fields=list(kind), mask=mask)
        return pa.array([None if null else {} for null in is_null], kind)
    if types.is_fixed_size_list(kind):
        return pa.FixedSizeListArray.from_arrays(
            random_array(rng, kind.value_type, count * kind.list_size), type=kind, mask=mask
        )
    if types.is_nested(kind):
        return _random_lists(rng, kind, is_null)
    if types.is_temporal(kind) and not types.is_interval(kind):
        numbers = [None if null else _random_time(rng, kind) for null in is_null]
        return pa.array(numbers, pa.int32() if kind.bit_width == 32 else pa.int64()).view(kind)
    return pa.array([None if null else _random_value(rng, kind) for null in is_null], kind)


def _random_lists(rng: Random, kind: pa.DataType, is_null: list[bool]) -> pa.Array:
    sizes = [0 if null else rng.randrange(3) for null in is_null]
    offsets = [sum(sizes[:row]) for row in range(len(sizes) + 1)]
    mask = pa.array(is_null, pa.bool_())
    if types.is_map(kind):
        keys = [
            key
            for size in sizes
            for key in rng.sample(range(-2, 9) if kind.key_type == pa.int16() else TEXTS, size)
        ]
        return pa.MapArray.from_arrays(
            offsets,
            pa.array(keys, kind.key_type),
            random_array(rng, kind.item_type, len(keys)),
            type=kind,
            mask=mask,
        )
    items = random_array(rng, kind.value_type, sum(sizes))
    if types.is_list_view(kind):
        return pa.ListViewArray.from_arrays(
            pa.array(offsets[:-1], pa.int32()),
            pa.array(sizes, pa.int32()),
            items,
            type=kind,
            mask=mask,
        )
    return (pa.ListArray if types.is_list(kind) else pa.LargeListArray).from_arrays(
        offsets, items, type=kind, mask=mask
    )


def _random_integer(rng: Random, least: int, most: int) -> int:
    return rng.choice((least, most, 0, rng.randint(least, most), rng.randint(0, min(most, 2**31))))


def _random_time(rng: Random, kind: pa.DataType) -> int:
    if types.is_time(kind):
        return _random_integer(rng, 0, 86_400 * PER_SECOND[kind.unit] - 1)
    if types.is_date(kind):
        return _random_integer(rng, -(2**31), 2**31 - 1) * (
            1 if kind == pa.date32() else 86_400_000
        )
    bits = 53 if types.is_timestamp(kind) and kind.unit == "s" else 63  # Avro has milliseconds.
    return _random_integer(rng, -(2**bits), 2**bits - 1)


def _random_value(rng: Random, kind: pa.DataType) -> Any:
    if types.is_integer(kind):
        least = 0 if types.is_unsigned_integer(kind) else -(2 ** (kind.bit_width - 1))
        return _random_integer(rng, least, least + 2**kind.bit_width - 1)
    if types.is_floating(kind):
        return rng.choice((*FLOATS, *EXTREME_FLOATS[kind.bit_width], rng.uniform(-1000, 1000)))
    if types.is_decimal(kind):
        return Decimal(
            f"{_random_integer(rng, 1 - 10**kind.precision, 10**kind.precision - 1)}e{-kind.scale}"
        )
    if types.is_interval(kind):
        return rng.randint(-99, 99), rng.randint(-99, 99), _random_integer(rng, -(2**63), 2**63 - 1)
    if "binary" in str(kind):
        return rng.randbytes(3 if types.is_fixed_size_binary(kind) else rng.randrange(20))
    if "string" in str(kind):
        return rng.choice(TEXTS)
    return rng.random() < 0.5 if types.is_boolean(kind) else None


def exact_values(array: pa.Array | pa.ChunkedArray) -> str:
    """Return a string that differs whenever the values differ.

    This includes -0.0, and times that Python cannot represent.
    """
    return repr([_exact(cell) for cell in array])


def _exact(cell: pa.Scalar) -> Any:
    kind = cell.type
    if not cell.is_valid:
        return None
    if types.is_struct(kind):
        return [_exact(cell[index]) for index in range(kind.num_fields)]
    if types.is_nested(kind):
        return [_exact(item) for item in cell.values]
    return cell.value if types.is_temporal(kind) else cell.as_py()
