"""Writes the rows of a table as JSON objects, a column at a time.

Each text is what `exact_json.dumps` writes for the row of `json_rows`.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import accumulate
from typing import Final

import msgspec
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.base.text import exact_json

from .formats.types import TEXTS, Type, is_one_of
from .rows import converted_columns, json_values

TEXT: Final = pa.large_binary()
ESCAPED: Final = r'["\\\x00-\x1f]'
# Their JSON has no commas or colons outside strings, so it needs no layout.
SCALARS: Final = (*TEXTS, types.is_floating, types.is_decimal, types.is_temporal)
_encode_lines: Final = msgspec.json.Encoder().encode_lines


def json_objects(batch: pa.RecordBatch, wanted: Type, *, is_avro: bool) -> list[bytes]:
    """Return the JSON of each row. The arguments are those of `json_values`.

    Raises InvalidArgument.
    """
    columns = converted_columns(batch, wanted, _texts, is_avro=is_avro)
    if not columns:
        return [b"{}"] * len(batch)
    parts: list[pa.Array | bytes] = []
    for name, column in zip(batch.schema.names, columns, strict=True):
        before = b"%b%b: " % (b", " if parts else b"{", exact_json.dumps(name))
        parts += before, column.fill_null(_array_of([b"null"])[0])
    return list(_joined(*parts, b"}").to_pylist())


def _texts(array: pa.Array, wanted: Type, *, is_avro: bool) -> pa.Array:
    """Return the JSON of each value. A null may stay null."""
    kind = array.type
    if types.is_integer(kind) or types.is_boolean(kind):
        return array.cast(pa.large_string()).view(TEXT)
    if kind in (pa.string(), pa.large_string()):
        array.validate(full=True)  # Arrow does not check the UTF-8 of imported data.
        if not pc.match_substring_regex(array, ESCAPED).true_count:
            return _joined(b'"', array.cast(TEXT), b'"')
    values = json_values(array, wanted, is_avro=is_avro)
    if is_one_of(kind, SCALARS):
        return pc.split_pattern(_array_of([_encode_lines(values)]), b"\n").values[:-1]
    return _array_of(list(map(exact_json.dumps, values)))


def _array_of(texts: Sequence[bytes]) -> pa.Array:
    """`pa.array` and `pa.scalar` would import pandas if it is installed, which takes 0.4 s."""
    offsets = struct.pack(f"={len(texts) + 1}q", 0, *accumulate(map(len, texts)))
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(texts))]
    return pa.Array.from_buffers(TEXT, len(texts), buffers)


def _joined(*parts: pa.Array | bytes) -> pa.Array:
    typed = [_array_of([part])[0] if isinstance(part, bytes) else part for part in (*parts, b"")]
    return pc.binary_join_element_wise(*typed)  # The last argument is the separator.
