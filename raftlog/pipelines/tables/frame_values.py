"""Converts any Arrow column to one of the few types that Avro has, and back, without loss.

The stored types are those with which the reader decodes Avro. So SQL and the sink, which do not
convert back, also get useful columns.

The functions raise ValueError, OverflowError and ArrowException.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from decimal import Decimal
from functools import partial
from typing import Final
from uuid import UUID

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from .columns import distinct
from .formats.nested_casts import as_entries, offsets_of
from .formats.types import BYTES, DECIMAL_DIGITS_MAX, LISTS, TEXTS, Type, is_one_of
from .rows import SECONDS

UNIT_DIGITS: Final = {"s": 0, "ms": 3, "us": 6, "ns": 9}
INT64_DIGITS: Final = 19
INTERVAL: Final = pa.struct({"months": pa.int32(), "days": pa.int32(), "nanoseconds": pa.int64()})
WIDER: Final = {
    **dict.fromkeys((pa.int8(), pa.int16(), pa.uint8(), pa.uint16()), pa.int32()),
    pa.uint32(): pa.int64(),
    pa.uint64(): pa.decimal128(20, 0),
    pa.float16(): pa.float32(),
    pa.date64(): pa.date32(),
    pa.time32("s"): pa.time32("ms"),
}
NOT_IN_NAMES: Final = re.compile(r"^[0-9]|[^A-Za-z0-9_]")


def avro_names(names: Iterable[str], *, reserved: Iterable[str] = ()) -> list[str]:
    """Return names that Avro and SQL accept.

    For example, `unit price` becomes `unit_x20price`, as in Iceberg.
    """
    return distinct(
        (NOT_IN_NAMES.sub(lambda found: f"_x{ord(found[0]):X}", name) for name in names),
        reserved=reserved,
    )


def to_stored(array: pa.Array, *, keeps_times: bool = False) -> pa.Array:
    """Return the values in a type that Avro has. A column that has such a type stays as it is.

    With `keeps_times`, durations and times of day also stay as they are. The schema that they are
    written with then decides whether they become SECONDS.
    """
    kind = array.type
    inner = partial(to_stored, keeps_times=keeps_times)
    if kind == pa.uuid():
        return pa.array(
            [None if value is None else str(value) for value in array.to_pylist()], pa.string()
        )
    if isinstance(kind, pa.BaseExtensionType):
        return inner(array.storage)
    if types.is_dictionary(kind):
        return inner(array.dictionary).take(array.indices)
    if types.is_run_end_encoded(kind):
        return inner(pc.run_end_decode(array))
    if types.is_struct(kind) and not kind.num_fields:  # Tables have no empty structs.
        return pc.if_else(array.is_valid(), True, None)
    if types.is_struct(kind):
        return pa.StructArray.from_arrays(
            list(map(inner, array.flatten())), avro_names(kind.names), mask=array.is_null()
        )
    if types.is_map(kind):
        entries = inner(as_entries(array))
        keys, items = entries.values.flatten()
        if keys.type != pa.string():  # The keys of an Avro map must be strings.
            return entries
        return pa.MapArray.from_arrays(entries.offsets, keys, items, mask=array.is_null())
    if is_one_of(kind, LISTS):
        return pa.ListArray.from_arrays(
            offsets_of(array), inner(array.flatten()), mask=array.is_null()
        )
    if types.is_interval(kind):
        return pa.array(
            [None if span is None else tuple(span) for span in array.to_pylist()], INTERVAL
        )
    if _is_in_seconds(kind) and not keeps_times:
        # Viewing the digits with another scale moves the decimal point without rounding.
        counts = array.view(pa.int64()).cast(pa.decimal128(INT64_DIGITS))
        return counts.view(_in_unit(kind)).cast(SECONDS)
    if types.is_decimal(kind):
        return _stored_decimals(array)
    return array.cast(_stored_type(kind))


def _stored_type(kind: Type) -> Type:
    if is_one_of(kind, TEXTS):
        return pa.string()
    if is_one_of(kind, BYTES):
        return pa.binary()
    if types.is_timestamp(kind):
        return pa.timestamp("ms" if kind.unit == "s" else kind.unit, "UTC" if kind.tz else None)
    if types.is_union(kind):
        raise ValueError(f"the type {kind} is not supported")
    return WIDER.get(kind, kind)


def _stored_decimals(array: pa.Array) -> pa.Array:
    """Return decimals without a negative scale, which Avro does not allow.

    Tables have no decimals with more than 38 digits, so these become strings.
    """
    scale = max(0, array.type.scale)
    precision = max(0, array.type.precision - array.type.scale) + scale
    if precision > DECIMAL_DIGITS_MAX:
        return pa.array(
            [None if number is None else f"{number:f}" for number in array.to_pylist()], pa.string()
        )
    return array.cast(pa.decimal128(precision, scale))


def from_stored(array: pa.Array, kind: Type) -> pa.Array:
    """Convert the result of `to_stored` back to its original type.

    A value that does not fit raises one of the module's errors.
    """
    if types.is_null(kind):
        if array.null_count < len(array):
            raise ValueError("it is not null")
        return pa.nulls(len(array))
    if kind == pa.uuid():
        return pa.array(
            [None if text is None else UUID(text).bytes for text in array.to_pylist()],
            kind.storage_type,
        ).cast(kind)
    if isinstance(kind, pa.BaseExtensionType):
        return pa.ExtensionArray.from_storage(kind, from_stored(array, kind.storage_type))
    if types.is_dictionary(kind):
        return with_categories(array, kind, pc.unique(array.drop_null()))
    if types.is_run_end_encoded(kind):
        return pc.run_end_encode(
            from_stored(array, kind.value_type), run_end_type=kind.run_end_type
        )
    if types.is_struct(kind) and not kind.num_fields:
        return pa.array([{} if is_valid else None for is_valid in array.to_pylist()], kind)
    if types.is_struct(kind):
        fields = [
            from_stored(column, field.type)
            for column, field in zip(array.flatten(), kind, strict=True)
        ]
        return pa.StructArray.from_arrays(fields, fields=list(kind), mask=array.is_null())
    if types.is_map(kind):
        entries = as_entries(array) if types.is_map(array.type) else array
        keys, items = map(
            from_stored, entries.flatten().flatten(), (kind.key_type, kind.item_type), strict=True
        )
        return pa.MapArray.from_arrays(
            offsets_of(entries), keys, items, type=kind, mask=array.is_null()
        )
    if is_one_of(kind, LISTS):
        return _lists_from_stored(array, kind)
    return _scalars_from_stored(array, kind)


def _scalars_from_stored(array: pa.Array, kind: Type) -> pa.Array:
    if types.is_interval(kind):
        return pa.array(
            [None if span is None else tuple(span.values()) for span in array.to_pylist()], kind
        )
    if _is_in_seconds(kind):
        counts = array.cast(_in_unit(kind)).view(pa.decimal128(INT64_DIGITS))
        return counts.cast(pa.int64()).view(kind)
    if types.is_decimal(kind) and array.type == pa.string():
        return pa.array(
            [None if text is None else Decimal(text) for text in array.to_pylist()], kind
        )
    found = array.cast(kind)
    if kind == pa.float16() and not np.array_equal(
        found.to_numpy(False), array.to_numpy(False), equal_nan=True
    ):
        raise ValueError("it would be rounded")
    return found


def with_categories(array: pa.Array, kind: Type, categories: pa.Array) -> pa.Array:
    """Return stored values as a dictionary type.

    Those that are not among the stored `categories` become null.
    """
    indices = pc.index_in(array, categories).cast(kind.index_type)
    return pa.DictionaryArray.from_arrays(
        indices, from_stored(categories, kind.value_type), ordered=kind.ordered
    )


def _lists_from_stored(array: pa.Array, kind: Type) -> pa.Array:
    offsets = offsets_of(array)
    items = array.flatten()
    mask = array.is_null()
    if types.is_fixed_size_list(kind):
        if pc.not_equal(pc.list_value_length(array), kind.list_size).true_count:
            raise ValueError(f"a list does not have {kind.list_size} items")
        # In an array of fixed-size lists, a null also occupies `list_size` items.
        is_missing = np.repeat(mask.to_numpy(zero_copy_only=False), kind.list_size)
        items = items.take(pa.array(np.cumsum(~is_missing) - 1, mask=is_missing))
        return pa.Array.from_buffers(
            kind,
            len(array),
            array.is_valid().buffers()[1:],
            children=[from_stored(items, kind.value_type)],
        )
    items = from_stored(items, kind.value_type)
    if types.is_list(kind) or types.is_large_list(kind):
        lists = pa.ListArray if types.is_list(kind) else pa.LargeListArray
        return lists.from_arrays(offsets, items, type=kind, mask=mask)
    views = pa.ListViewArray if types.is_list_view(kind) else pa.LargeListViewArray
    return views.from_arrays(offsets[:-1], np.diff(offsets), items, type=kind, mask=mask)


def _is_in_seconds(kind: Type) -> bool:
    return bool(types.is_duration(kind) or kind == pa.time64("ns"))


def _in_unit(kind: Type) -> Type:
    """Return the decimal type whose scale turns the integer of a duration or time into seconds."""
    return pa.decimal128(INT64_DIGITS, UNIT_DIGITS[kind.unit])
