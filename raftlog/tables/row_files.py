"""The rows of the files that `produce --file` takes as tables: Parquet, Arrow and Avro."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import BinaryIO, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.client.errors import ClientError
from raftlog.records.codec import Schema
from raftlog.records.formats.avro_container import Container
from raftlog.records.formats.values import json_of, parsed
from raftlog.registry.formats.avro_types import AvroType
from raftlog.text.file_kinds import ARROW, AVRO

from .decoding import shape_of
from .files import READ_ROWS, read_parquet
from .formats.shapes import Columns, struct_shape
from .formats.types import JSON, VALUE, Type
from .pandas_index import with_index


class RowFile(NamedTuple):
    """`schema` is the file's own, if a registry can take it."""

    rows: pa.RecordBatchReader
    schema: Schema | None = None


def read_rows(file: BinaryIO, kind: str) -> RowFile:
    """Raises ClientError, and so do the rows."""
    if kind == AVRO:
        return _read_avro(file)
    return RowFile(_read_arrow(file) if kind == ARROW else read_parquet(file))


def _read_arrow(file: BinaryIO) -> pa.RecordBatchReader:
    """Read Arrow's format for files, which is also Feather's, or that for streams."""
    is_stream = file.read(1) == b"\xff"

    def opened() -> pa.RecordBatchReader:
        file.seek(0)
        if is_stream:
            return pa.ipc.open_stream(file)
        reader = pa.ipc.open_file(file)
        return pa.RecordBatchReader.from_batches(reader.schema, map(reader.get_batch, range(reader.num_record_batches)))

    def batches() -> Iterator[pa.RecordBatch]:
        with _reading(file, "Arrow"):
            for batch in opened():
                batch.validate(full=True)  # Arrow itself trusts the offsets in a file.
                yield batch

    with _reading(file, "Arrow"):
        schema = opened().schema
    row_count = sum(map(len, batches())) if b"pandas" in (schema.metadata or ()) else None
    return with_index(pa.RecordBatchReader.from_batches(schema, batches()), row_count)


def _read_avro(file: BinaryIO) -> RowFile:
    """The rows have the columns that a topic with this schema has."""
    with _reading(file, "Avro"):
        container = Container(file)
        shape = shape_of(container.schema)
    has_fields = types.is_struct(shape.type)
    if has_fields and not shape.type.num_fields:
        raise ClientError(f"{file.name} can't be read as Avro: its records have no fields")
    row_shape = shape if has_fields else struct_shape({VALUE: shape})
    kind = _with_json_unions(container.schema.root, shape.type)
    schema = pa.schema(kind if has_fields else {VALUE: kind})
    columns = Columns(row_shape, pa.struct(schema))

    def batches() -> Iterator[pa.RecordBatch]:
        count = 0
        with _reading(file, "Avro"):
            values = (parsed(json_of(value)) for value in container.values())
            while chunk := list(islice(values, READ_ROWS)):
                if has_fields and None in chunk:
                    raise ValueError(f"row {count + chunk.index(None) + 1} is null, and not a record")
                rows = [shape.parse(value) if has_fields else {VALUE: value} for value in chunk]
                found, problems = columns.of(rows)
                if problems:
                    raise ValueError(f"row {count + min(problems) + 1}: {problems[min(problems)]}")
                count += len(rows)
                yield pa.RecordBatch.from_struct_array(found).cast(schema)

    return RowFile(pa.RecordBatchReader.from_batches(schema, batches()), Schema("AVRO", container.schema_text, {}))


def _with_json_unions(avro: AvroType, kind: Type) -> Type:
    """Return the type with JSON for each union of several types, in which each value keeps its branch."""
    branches = [branch for branch in avro.branches if branch.kind != "null"]
    if branches:
        return _with_json_unions(branches[0], kind) if len(branches) == 1 else JSON
    if types.is_struct(kind):
        return pa.struct({field.name: _with_json_unions(field.type, kind.field(field.name).type) for field in avro.fields})
    if types.is_map(kind):
        return pa.map_(kind.key_type, _with_json_unions(avro.items, kind.item_type))
    return pa.list_(_with_json_unions(avro.items, kind.value_type)) if types.is_list(kind) else kind


@contextmanager
def _reading(file: BinaryIO, name: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, RecursionError, pa.ArrowException) as error:
        raise ClientError(f"{file.name} can't be read as {name}: {error}") from None
