"""Writes tables to Parquet and CSV files, and reads Parquet files.

A new file gets its name only when it is complete, and never replaces another file. The rows are
written under a temporary name, flushed to disk, and then linked to the final name.
"""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

import pyarrow as pa
from pyarrow import types

from raftlog.base.text.formulas import MAY_NEED_GUARD
from raftlog.clients.connection.errors import ClientError, InvalidArgument, file_errors
from raftlog.clients.records.text.csv_output import CellGuard

from .formats.types import is_one_of
from .intervals import with_durations
from .pandas_index import with_index
from .rows import texts_of

SUFFIXES: Final = (".parquet", ".csv")
GROUP_BYTES: Final = 32 * 2**20  # One row group of a Parquet file is held in memory.
READ_ROWS: Final = 4096
READ_BUFFER_BYTES: Final = 2**20


def check_new(path: Path) -> None:
    """Raise ClientError unless a table can be saved under this name."""
    if path.suffix.lower() not in SUFFIXES:
        raise InvalidArgument(f"{path}: the name must end in {' or '.join(SUFFIXES)}")
    if os.path.lexists(path):
        raise ClientError(f"{path} exists already; delete it, or choose another name")


def save(
    path: Path, schema: pa.Schema, batches: Iterable[pa.RecordBatch], guard: CellGuard | None = None
) -> int:
    """Write a new file, and return the number of rows. `guard` is for CSV. Raises ClientError."""
    check_new(path)
    with file_errors(path, pa.ArrowException), _new_file(path) as file:
        if path.suffix.lower() == ".csv":
            return write_csv(file, schema, batches, guard or CellGuard())
        return _write_parquet(file, schema, batches)


@contextmanager
def _new_file(path: Path) -> Iterator[BinaryIO]:
    unfinished = path.with_name(f".{path.name[:100]}.{secrets.token_hex(4)}.partial")
    try:
        with unfinished.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        try:
            # Unlike renaming, this fails if the name was taken meanwhile.
            os.link(unfinished, path)
        except OSError:  # Some file systems have no links.
            check_new(path)
            unfinished.rename(path)
    finally:
        unfinished.unlink(missing_ok=True)


def _write_parquet(file: BinaryIO, schema: pa.Schema, batches: Iterable[pa.RecordBatch]) -> int:
    import pyarrow.parquet as pq

    empty = pa.record_batch([pa.nulls(0, kind) for kind in schema.types], schema=schema)
    schema = _for_parquet(empty).schema
    group = []
    size_bytes = 0
    count = 0
    with pq.ParquetWriter(file, schema, compression="zstd") as writer:
        for batch in batches:
            group.append(_for_parquet(batch))
            size_bytes += batch.nbytes
            count += len(batch)
            if size_bytes >= GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(group, schema))
                group = []
                size_bytes = 0
        if group:
            writer.write_table(pa.Table.from_batches(group, schema))
    return count


def _for_parquet(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Replace intervals with durations, because Arrow writes no intervals to Parquet.

    Raises InvalidArgument.
    """
    for place, (name, column) in enumerate(zip(batch.schema.names, batch.columns, strict=True)):
        try:
            if (changed := with_durations(column)) is not column:
                batch = batch.set_column(place, name, changed)
        except (ValueError, OverflowError) as error:
            raise InvalidArgument(f"column {name}: {error}") from None
    return batch


def write_csv(
    file: BinaryIO,
    schema: pa.Schema,
    batches: Iterable[pa.RecordBatch],
    guard: CellGuard,
    *,
    has_header: bool = True,
) -> int:
    """Write a header and the rows, and return their number.

    Strings are quoted, so that only null is an empty cell. Raises InvalidArgument.
    """
    import pyarrow.csv as csv

    as_is = [
        is_one_of(kind, (types.is_integer, types.is_floating, types.is_boolean, types.is_string))
        for kind in schema.types
    ]
    shown = pa.schema(
        [
            (
                guard(field.name) if has_header else field.name,
                field.type if is_kept else pa.string(),
            )
            for field, is_kept in zip(schema, as_is, strict=True)
        ]
    )
    count = 0
    with csv.CSVWriter(
        file, shown, write_options=csv.WriteOptions(include_header=has_header)
    ) as writer:
        for batch in batches:
            columns = [
                column if is_kept else pa.array(texts_of(column), pa.string())
                for column, is_kept in zip(batch.columns, as_is, strict=True)
            ]
            guarded = [_guarded(column, guard) for column in columns]
            writer.write_batch(pa.record_batch(guarded, schema=shown))
            count += len(batch)
    return count


def _guarded(column: pa.Array, guard: CellGuard) -> pa.Array:
    """Return a column without formulas. Only the few texts that may be one go through Python."""
    import pyarrow.compute as pc

    if not types.is_string(column.type):
        return column
    pattern = "'" if guard.is_exact else MAY_NEED_GUARD
    is_suspect = pc.match_substring_regex(column, pattern).fill_null(False)
    texts = [guard(text) for text in column.filter(is_suspect).to_pylist()]
    return (
        pc.replace_with_mask(column, is_suspect, pa.array(texts, pa.string())) if texts else column
    )


def read_parquet(file: BinaryIO) -> pa.RecordBatchReader:
    """Return the rows of a Parquet file. Raises ClientError, and so does the reader."""
    import pyarrow.parquet as pq

    def batches() -> Iterator[pa.RecordBatch]:
        with _reading(file):
            yield from parquet.iter_batches(READ_ROWS, use_threads=False)

    def opened(unit: str) -> Any:
        return pq.ParquetFile(
            file,
            buffer_size=READ_BUFFER_BYTES,
            pre_buffer=False,
            page_checksum_verification=True,
            coerce_int96_timestamp_unit=unit,
        )

    with _reading(file):
        parquet = opened("us")
        intervals = [
            column.path for column in parquet.schema if column.converted_type == "INTERVAL"
        ]
        if intervals:
            raise InvalidArgument(
                f"column {intervals[0]}: Parquet's type INTERVAL is not supported; "
                "convert the file with `raftlog sql --output`"
            )
        if times := [column.path for column in parquet.schema if column.physical_type == "INT96"]:
            parquet = _with_exact_times(parquet, opened("ns"), times)
        return with_index(
            pa.RecordBatchReader.from_batches(parquet.schema_arrow, batches()),
            parquet.metadata.num_rows,
        )


def _with_exact_times(in_us: Any, in_ns: Any, columns: list[str]) -> Any:
    """Choose the unit in which the INT96 times of a file, as Spark writes them, are read exactly.

    `in_us` and `in_ns` are the same file, opened with each unit. In microseconds, Arrow silently
    truncates the times. In nanoseconds, they overflow outside the years 1677 to 2262.

    Raises InvalidArgument if neither unit is exact.
    """
    too_fine = too_far = ""  # The names of such columns.
    for column in columns:
        coarse_batches = in_us.iter_batches(READ_ROWS, columns=[column], use_threads=False)
        fine_batches = in_ns.iter_batches(READ_ROWS, columns=[column], use_threads=False)
        for coarse, fine in zip(coarse_batches, fine_batches, strict=True):
            # This cast overflows in the same way.
            if not coarse.cast(fine.schema, safe=False).equals(fine):
                too_fine = column
            try:
                coarse.cast(fine.schema)
            except pa.ArrowInvalid:
                too_far = column
    if too_fine and too_far:
        raise InvalidArgument(
            f"column {too_far}: its INT96 times outside the years 1677 to 2262 can't be read with "
            f"the nanoseconds of {too_fine}"
        )
    return in_ns if too_fine else in_us


@contextmanager
def _reading(file: BinaryIO) -> Iterator[None]:
    try:
        yield
    except (OSError, pa.ArrowException) as error:
        raise ClientError(f"{file.name} can't be read as Parquet: {error}") from None
