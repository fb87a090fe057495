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
OFFSET: Final = struct.Struct("=q")  # Where a value of that type begins in its buffer.
UNESCAPED: Final = bytes(byte for byte in range(0x20, 0x100) if byte not in b'"\\')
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
    before = b"{"
    for name, (texts, quote) in zip(batch.schema.names, columns, strict=True):
        if texts.null_count:
            texts = _joined(quote, texts, quote) if quote else texts
            texts = texts.fill_null(_array_of([b"null"])[0])
            quote = b""
        parts += b"%b%b: %b" % (before, exact_json.dumps(name), quote), texts
        before = quote + b", "
    return list(_joined(*parts, quote + b"}").to_pylist())


def _texts(array: pa.Array, wanted: Type, *, is_avro: bool) -> tuple[pa.Array, bytes]:
    """Return the JSON of each value, and the quotation mark that it still lacks, if any.

    A null may stay null.
    """
    kind = array.type
    if types.is_integer(kind) or types.is_boolean(kind):
        return array.cast(pa.large_string()).view(TEXT), b""
    if kind in (pa.string(), pa.large_string()):
        array.validate(full=True)  # Arrow does not check the UTF-8 of imported data.
        texts = array.cast(TEXT)
        if not _may_need_escapes(texts):
            return texts, b'"'
    values = json_values(array, wanted, is_avro=is_avro)
    if is_one_of(kind, SCALARS):
        return pc.split_pattern(_array_of([_encode_lines(values)]), b"\n").values[:-1], b""
    return _array_of(exact_json.dump_all(values)), b""


def _may_need_escapes(texts: pa.Array) -> bool:
    """Search all texts at once, which is ten times faster than Arrow's search in each."""
    _, offsets, data = texts.buffers()
    if not len(texts) or data is None:
        return False
    bounds = (texts.offset, texts.offset + len(texts))
    start, end = (OFFSET.unpack_from(offsets, OFFSET.size * index)[0] for index in bounds)
    return bool(data[start:end].to_pybytes().translate(None, UNESCAPED))


def _array_of(texts: Sequence[bytes]) -> pa.Array:
    """`pa.array` and `pa.scalar` would import pandas if it is installed, which takes 0.4 s."""
    offsets = struct.pack(f"={len(texts) + 1}q", 0, *accumulate(map(len, texts)))
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(b"".join(texts))]
    return pa.Array.from_buffers(TEXT, len(texts), buffers)


def _joined(*parts: pa.Array | bytes) -> pa.Array:
    typed = [_array_of([part])[0] if isinstance(part, bytes) else part for part in (*parts, b"")]
    return pc.binary_join_element_wise(*typed)  # The last argument is the separator.
