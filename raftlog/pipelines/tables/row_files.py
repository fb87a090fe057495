"""The rows of the files that `produce --file` takes as tables: Parquet, Arrow and Avro."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from typing import Any, BinaryIO, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.base.text.file_kinds import ARROW, AVRO
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.formats.avro_container import Container
from raftlog.clients.records.formats.avro_unions import Types
from raftlog.clients.records.formats.values import json_of, parsed
from raftlog.clients.records.schemas.codec import Schema
from raftlog.clients.registry.formats.avro_types import AvroType

from .avro_numbers import is_beyond_arrow, with_json_numbers
from .files import READ_ROWS, read_parquet
from .formats.avro import wide_decimal_of
from .formats.nested_casts import cast_array
from .formats.shapes import Columns, struct_shape
from .formats.types import JSON, VALUE, Type
from .origin import shape_of
from .pandas_index import with_index


class RowFile(NamedTuple):
    """The rows of a file, and the file's own schema if a registry can store it."""

    rows: pa.RecordBatchReader
    schema: Schema | None = None


def read_rows(file: BinaryIO, kind: str) -> RowFile:
    """Open a Parquet, Arrow or Avro file. Raises ClientError, and so do the rows."""
    if kind == AVRO:
        return _read_avro(file)
    return RowFile(_read_arrow(file) if kind == ARROW else read_parquet(file))


def _read_arrow(file: BinaryIO) -> pa.RecordBatchReader:
    """Read Arrow's IPC file format, which is also Feather, or its IPC stream format."""
    is_stream = file.read(1) == b"\xff"

    def opened() -> pa.RecordBatchReader:
        file.seek(0)
        if is_stream:
            return pa.ipc.open_stream(file)
        reader = pa.ipc.open_file(file)
        return pa.RecordBatchReader.from_batches(
            reader.schema, map(reader.get_batch, range(reader.num_record_batches))
        )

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
    """Read an Avro container file into the columns that a topic with its schema would have."""
    with _reading(file, "Avro"):
        container = Container(file)
        shape = shape_of(container.schema)
    has_fields = types.is_struct(shape.type)
    if has_fields and not shape.type.num_fields:
        raise ClientError(f"{file.name} can't be read as Avro: its records have no fields")

    row_shape = shape if has_fields else struct_shape({VALUE: shape})
    root = container.schema.root
    known = container.schema.types
    kind = _exact_type(root, shape.type, known)
    has_long_decimals = any(is_beyond_arrow(avro, known) for avro in list(known.logical))
    schema = pa.schema(kind if has_fields else {VALUE: kind})
    columns = Columns(row_shape, pa.struct(schema))

    def json_value(value: Any) -> Any:
        text = json_of(value)
        # The conversion is slow, and few values need it.
        if has_long_decimals or b"NaN" in text or b"Infinity" in text:
            return with_json_numbers(root, parsed(text), known)
        return parsed(text)

    def batches() -> Iterator[pa.RecordBatch]:
        count = 0
        with _reading(file, "Avro"):
            values = map(json_value, container.values())
            while chunk := list(islice(values, READ_ROWS)):
                if has_fields and None in chunk:
                    raise ValueError(
                        f"row {count + chunk.index(None) + 1} is null, and not a record"
                    )
                rows = [shape.parse(value) if has_fields else {VALUE: value} for value in chunk]
                found, problems = columns.of(rows)
                if problems:
                    raise ValueError(f"row {count + min(problems) + 1}: {problems[min(problems)]}")
                count += len(rows)
                yield pa.RecordBatch.from_struct_array(cast_array(found, pa.struct(schema)))

    return RowFile(
        pa.RecordBatchReader.from_batches(schema, batches()),
        Schema("AVRO", container.schema_text, {}),
    )


def _exact_type(avro: AvroType, kind: Type, known: Types) -> Type:
    """Return a type that keeps all digits of decimals, and the union branch of each value."""
    branches = [branch for branch in avro.branches if branch.kind != "null"]
    if len(branches) > 1 or is_beyond_arrow(avro, known):
        return JSON
    if branches:
        return _exact_type(branches[0], kind, known)
    if types.is_struct(kind):
        return pa.struct(
            {
                field.name: _exact_type(field.type, kind.field(field.name).type, known)
                for field in avro.fields
            }
        )
    if types.is_map(kind):
        return pa.map_(kind.key_type, _exact_type(avro.items, kind.item_type, known))
    if types.is_list(kind):
        return pa.list_(_exact_type(avro.items, kind.value_type, known))
    wide = wide_decimal_of(avro, known)
    return kind if wide is None else wide


@contextmanager
def _reading(file: BinaryIO, name: str) -> Iterator[None]:
    try:
        yield
    except (OSError, ValueError, RecursionError, pa.ArrowException) as error:
        raise ClientError(f"{file.name} can't be read as {name}: {error}") from None
