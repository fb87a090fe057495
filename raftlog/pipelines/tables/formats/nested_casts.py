"""Casts nested arrays that may contain the type null.

Arrow's own cast can give the inner array of nulls a wrong length, even if the type stays the same.
The use of its result then raises an error, or aborts the process.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from .types import LISTS, UNKNOWN, Type, is_one_of


def cast_rows[Rows: (pa.Table, pa.RecordBatch)](rows: Rows, schema: pa.Schema) -> Rows:
    """Do what `rows.cast(schema)` should."""
    if not any(map(_contains_unknown, schema.types)):
        return rows.cast(schema)
    if rows.schema.names != schema.names:
        raise ValueError(f"the columns are {rows.schema.names}, and not {schema.names}")
    columns = list(map(cast_array, rows.columns, schema.types, strict=True))
    return type(rows).from_arrays(columns, schema=schema)


def cast_array(array: pa.Array | pa.ChunkedArray, kind: Type) -> pa.Array | pa.ChunkedArray:
    """Do what `array.cast(kind)` should."""
    if not _contains_unknown(kind):
        return array.cast(kind)
    if array.type == kind:
        return array
    if isinstance(array, pa.ChunkedArray):
        return pa.chunked_array([cast_array(chunk, kind) for chunk in array.chunks], kind)

    both = array.type, kind
    mask = array.is_null()
    if all(map(types.is_struct, both)):
        columns = {name: array.field(name) for name in array.type.names}
        missing = pa.nulls(len(array))
        fields = [cast_array(columns.get(field.name, missing), field.type) for field in kind]
        return pa.StructArray.from_arrays(fields, fields=list(kind), mask=mask)
    if all(map(types.is_map, both)):
        entries = as_entries(array)
        keys, items = map(
            cast_array, entries.flatten().flatten(), (kind.key_type, kind.item_type), strict=True
        )
        return pa.MapArray.from_arrays(offsets_of(entries), keys, items, type=kind, mask=mask)
    if is_one_of(array.type, LISTS) and types.is_list(kind):
        items = cast_array(array.flatten(), kind.value_type)
        return pa.ListArray.from_arrays(offsets_of(array), items, type=kind, mask=mask)
    if is_one_of(kind, LISTS) and array.type.id == kind.id:
        return _with_items(array, kind, cast_array(array.values, kind.value_type))
    found = array.cast(kind)
    found.validate()  # An error is better than an abort.
    return found


def as_entries(maps: pa.Array) -> pa.Array:
    """Return each map as a list of structs with the fields `key` and `value`."""
    entries = pa.StructArray.from_arrays(maps.values.flatten(), ["key", "value"])
    return _with_items(maps, pa.list_(entries.type), entries)


def offsets_of(lists: pa.Array) -> pa.Array:
    """Return where each list begins in `lists.flatten()`, and where the last one ends."""
    lengths = pc.list_value_length(lists).fill_null(0).to_numpy()
    return pa.array(np.concatenate(([0], np.cumsum(lengths))), pa.int32())


def _with_items(lists: pa.Array, kind: Type, items: pa.Array) -> pa.Array:
    """Return lists with the same bounds and nulls, in which `items` replaces `lists.values`."""
    buffers = lists.buffers()[: kind.num_buffers]
    return pa.Array.from_buffers(kind, len(lists), buffers, offset=lists.offset, children=[items])


def _contains_unknown(kind: Type) -> bool:
    parts = (kind.field(index).type for index in range(kind.num_fields))
    return any(part == UNKNOWN or _contains_unknown(part) for part in parts)
