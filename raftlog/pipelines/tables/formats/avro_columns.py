"""The fast path for Avro, which reads one field of all records at a time.

A record with anything unusual or invalid is marked in `Cursor.is_bad`, and left to the codec.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import numpy as np
import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.registry.formats.avro_types import AvroType

from ..cursor import Cursor
from .avro import AvroShapes, simple_shape
from .casts import is_same_time
from .evolution import Default
from .shapes import converter
from .types import JSON, MIXED, PER_SECOND, Type, common_type, fields_of, stored, struct_of

# Reads one value of each record. Raises ArrowInvalid if a value does not fit its column.
type Read = Callable[[Cursor], pa.Array]

ITEMS_MAX: Final = 100  # Each item of the longest list takes a pass over the records.
# The passes of lists within lists multiply. This is the limit for all levels together.
PASSES_MAX: Final = 1000
DECIMAL_BYTES: Final = 16
DAY_S: Final = 86_400


class Unsupported(Exception):
    """The fast path can't read this type into this column."""


def reader_of(avro: AvroType, target: Type, shapes: AvroShapes) -> Read:
    """Return the function that reads a value of each record into a column. Raises Unsupported."""
    storage = stored(target)
    if avro.kind == "null":
        return lambda cursor: pa.nulls(len(cursor), storage)
    if target in (JSON, MIXED):
        raise Unsupported
    if avro.kind == "union":
        return _optional(avro, target, shapes)
    if avro.kind == "record" and types.is_struct(target):
        return _record(avro, target, shapes)
    if avro.kind == "array" and types.is_list(target):
        return _items(None, reader_of(avro.items, target.value_type, shapes))
    if avro.kind == "map" and types.is_map(target) and target.key_type == pa.string():
        return _items(Cursor.strings, reader_of(avro.items, target.item_type, shapes))
    if avro.kind in ("record", "array", "map"):
        raise Unsupported
    kind = simple_shape(avro, shapes.known).type
    is_logical_text = kind == pa.string() and avro.kind not in ("string", "enum")
    if not _casts_exactly(kind, target) or is_logical_text:
        raise Unsupported
    if types.is_decimal(kind) and kind.scale != avro.properties.get("scale", 0):
        raise Unsupported
    return lambda cursor: _simple(cursor, avro, kind).cast(target)


def _casts_exactly(kind: Type, target: Type) -> bool:
    """True if Arrow's cast keeps each value or fails."""
    if types.is_temporal(kind) or types.is_temporal(target):
        return kind == target or (
            is_same_time(kind, target) and common_type(target, kind) == target
        )
    if types.is_decimal(kind) and not types.is_decimal(target):
        return False
    return bool(common_type(target, kind) == target)


def _constant(default: Default, target: Type) -> Read:
    try:
        value = converter(default.shape, target, frozenset())(default.value)
    except Mismatch:
        raise Unsupported from None
    column = pa.array([value], stored(target))
    return lambda cursor: column.take(np.zeros(len(cursor), np.int32))


def _record(avro: AvroType, target: Type, shapes: AvroShapes) -> Read:
    wanted = fields_of(target)
    storage = stored(target)
    changes = shapes.changes.get(avro)
    if changes is None:
        raise Unsupported
    names, defaults = changes
    if not wanted.keys() >= {*names.values(), *defaults}:
        raise Unsupported
    readers = {
        names[field.name]: reader_of(field.type, wanted[names[field.name]], shapes)
        for field in avro.fields
    }
    readers |= {name: _constant(default, wanted[name]) for name, default in defaults.items()}

    def read(cursor: Cursor) -> pa.Array:
        found = {name: reader(cursor) for name, reader in readers.items()}
        columns = [
            found[field.name] if field.name in found else pa.nulls(len(cursor), field.type)
            for field in storage
        ]
        return struct_of(columns, storage, len(cursor))

    return read


def _optional(avro: AvroType, target: Type, shapes: AvroShapes) -> Read:
    """Return the reader for a union of null and one other type."""
    others = [index for index, branch in enumerate(avro.branches) if branch.kind != "null"]
    if len(others) != 1:
        raise Unsupported
    (value_branch,) = others
    reader = reader_of(avro.branches[value_branch], target, shapes)

    def read(cursor: Cursor) -> pa.Array:
        is_present = cursor.numbers(range(len(avro.branches))) == value_branch
        if is_present.all():
            return reader(cursor)
        values = cursor.among(np.flatnonzero(is_present), reader)
        # Spread the values over all records. A masked index gives a null.
        return values.take(pa.array(np.cumsum(is_present) - 1, mask=~is_present))

    return read


def _items(read_key: Read | None, read_item: Read) -> Read:
    """Return the reader for a list, or for a map if `read_key` is given.

    It reads only collections that have one block, as nearly all programs write them.
    """

    def read(cursor: Cursor) -> pa.Array:
        counts = cursor.numbers(range(min(ITEMS_MAX, PASSES_MAX // cursor.passes) + 1))
        cursor.is_bad |= counts > cursor.ends - cursor.at

        # Pass N reads item N of each record that has that many items.
        passes = []
        keys = []
        items = []
        longest = int(counts[~cursor.is_bad].max(initial=1))
        for index in range(longest):
            passes.append(np.flatnonzero((counts > index) & ~cursor.is_bad))
            if read_key is not None:
                keys.append(cursor.among(passes[-1], read_key))
            items.append(cursor.among(passes[-1], read_item, passes=longest))
        # The count of the next block must be 0, which ends the collection.
        cursor.among(np.flatnonzero(counts), lambda ending: ending.numbers(range(1)))

        # Sort the items from the order of the passes into the order of their records.
        owners = np.concatenate(passes)
        order = np.argsort(owners, kind="stable")
        offsets = pa.array(
            np.concatenate(([0], np.cumsum(np.bincount(owners, minlength=len(cursor))))), pa.int32()
        )
        if read_key is None:
            return pa.ListArray.from_arrays(offsets, pa.concat_arrays(items).take(order))
        names = pa.concat_arrays(keys)
        # Pack each record's index and key into one number, to find maps with a duplicate key.
        pairs, repeats = np.unique(
            owners << 32 | names.dictionary_encode().indices.to_numpy(), return_counts=True
        )
        cursor.is_bad[pairs[repeats > 1] >> 32] = True
        return pa.MapArray.from_arrays(
            offsets, names.take(order), pa.concat_arrays(items).take(order)
        )

    return read


def _simple(cursor: Cursor, avro: AvroType, kind: Type) -> pa.Array:
    match avro.kind:
        case "string":
            return cursor.strings()
        case "int" | "long" if types.is_time(kind):
            counts = cursor.numbers(range(DAY_S * PER_SECOND[kind.unit]))
            return pa.array(counts.astype(f"i{kind.byte_width}")).view(kind)
        case "int":
            return pa.array(cursor.numbers(range(-(2**31), 2**31)).astype(np.int32)).view(kind)
        case "long":
            return pa.array(cursor.numbers()).view(kind)
        case "float" | "double":
            return pa.array(cursor.fixed(kind.byte_width).view(f"<f{kind.byte_width}").ravel())
        case "boolean":
            found = cursor.fixed(1).ravel()
            cursor.is_bad |= found > 1
            return pa.array(found == 1)
        case "enum":
            return pa.array([*avro.symbols, ""], kind).take(
                cursor.numbers(range(len(avro.symbols)))
            )
    sizes = np.full(len(cursor), avro.size) if avro.kind == "fixed" else cursor.numbers()
    return _decimals(cursor, sizes, kind) if types.is_decimal(kind) else cursor.take(sizes)


def _decimals(cursor: Cursor, sizes: np.ndarray, kind: Type) -> pa.Array:
    """Read decimals: reverse their big-endian bytes, and extend the sign to 16 bytes."""
    cursor.is_bad |= (sizes < 1) | (sizes > DECIMAL_BYTES)
    starts, sizes = cursor.skip(sizes)
    places = np.arange(DECIMAL_BYTES)
    signs = np.where(cursor.data.take(starts, mode="clip") >> 7, 0xFF, 0).astype(np.uint8)
    found = np.where(
        places < sizes[:, None],
        cursor.data.take((starts + sizes - 1)[:, None] - places, mode="clip"),
        signs[:, None],
    )
    decimals = pa.Array.from_buffers(kind, len(cursor), [None, pa.py_buffer(found.ravel())])
    decimals.validate(full=True)  # This checks the number of digits.
    return decimals
