"""Reads the rows of a frame as Arrow batches.

A column is refused if its library would change the values while it exports them.
"""

from __future__ import annotations

import json
import math
import sys
from collections.abc import Iterator, Sized
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.record_reader.reader import Events

from .columns import HEADERS, HEADERS_TYPE, TOMBSTONE
from .duckdb_types import check_exportable, with_json
from .formats.nested_casts import cast_rows
from .formats.types import DECIMAL_DIGITS_MAX, JSON, TEXTS, is_one_of, stored
from .pandas_index import with_index
from .record_columns import headers_of

JSON_COLUMNS: Final = "raftlog.json_columns"  # The key in `attrs` of a pandas frame.
COMPARED_ROWS: Final = 4096


def marked_for_pandas(schema: pa.Schema) -> pa.Schema:
    """Add metadata from which a pandas frame gets the names of the JSON columns.

    By default, pandas makes them plain strings.
    """
    # A name maps to False if the column is not JSON itself, but has JSON nested in it.
    names = {field.name: field.type == JSON for field in schema if stored(field.type) != field.type}
    if not names:
        return schema
    described = schema.pandas_metadata or {"index_columns": [], "columns": []}
    return schema.with_metadata(
        {"pandas": json.dumps(described | {"attributes": {JSON_COLUMNS: names}})}
    )


@contextmanager
def stream_of(frame: Any) -> Iterator[pa.RecordBatchReader]:
    """Yield the rows of a frame as an Arrow stream. Raises ClientError, and so does the stream.

    It is closed at the end, because DuckDB runs no other query while a result is open.
    """
    if not hasattr(frame, "__arrow_c_stream__") and not _is_a(frame, "polars", "LazyFrame"):
        raise InvalidArgument(
            "frame must be a table of pyarrow, Polars, pandas or DuckDB, "
            f"or another Arrow stream, not {type(frame).__name__}"
        )
    is_relation = _is_a(frame, "duckdb", "DuckDBPyRelation")
    is_pandas = _is_a(frame, "pandas", "DataFrame")
    with ExitStack() as stack:
        try:
            if is_relation:
                check_exportable(frame)
            elif is_pandas:
                frame = _with_plain_headers(frame)
                _check_objects(frame)
            elif _is_a(frame, "polars", "DataFrame") or _is_a(frame, "polars", "LazyFrame"):
                frame = _exportable_polars(frame)
            if isinstance(frame, pa.RecordBatchReader):
                stream = frame
            else:
                stream = stack.enter_context(pa.RecordBatchReader.from_stream(frame))
        except ClientError:
            raise
        except Exception as error:  # Each library has its own types of errors.
            raise InvalidArgument(f"the frame can't be read as an Arrow table: {error}") from None

        schema = stream.schema
        if is_relation:
            schema = pa.schema(
                zip(
                    schema.names,
                    map(with_json, schema.types, frame.types, strict=True),
                    strict=True,
                )
            )
        elif is_pandas:
            _check_json(frame, schema)

        def batches() -> Iterator[pa.RecordBatch]:
            try:
                for batch in stream:
                    yield cast_rows(batch, schema) if is_relation else batch
            except (OSError, pa.ArrowException) as error:
                raise ClientError(f"the frame can't be read: {error}") from None

        has_pandas_metadata = b"pandas" in (schema.metadata or ())
        row_count = len(frame) if isinstance(frame, Sized) and has_pandas_metadata else None
        yield with_index(pa.RecordBatchReader.from_batches(schema, batches()), row_count)


def _is_a(frame: Any, package: str, name: str) -> bool:
    """True if the frame is an instance of `package.name`.

    This imports nothing: a frame can't come from a package that is not imported yet.
    """
    return isinstance(frame, getattr(sys.modules.get(package), name, ()))


def _exportable_polars(frame: Any) -> Any:
    """Compute a LazyFrame, and make decimals of the integers that Arrow does not have.

    Raises InvalidArgument, and errors of Polars.
    """
    polars = sys.modules["polars"]
    frame = frame.collect() if isinstance(frame, polars.LazyFrame) else frame
    for name, kind in frame.schema.items():
        if kind.is_object():
            raise InvalidArgument(
                f"column {name}: Polars can't export the type Object; convert it, "
                "for example to text"
            )
        if str(kind) in ("Int128", "UInt128"):
            decimals = frame[name].cast(polars.Decimal(DECIMAL_DIGITS_MAX, 0), strict=False)
            if decimals.null_count() > frame[name].null_count():
                raise InvalidArgument(
                    f"column {name}: a number has more than {DECIMAL_DIGITS_MAX} digits; "
                    "convert the column to text"
                )
            frame = frame.with_columns(decimals)
        elif "Int128" in str(kind):
            raise InvalidArgument(
                f"column {name}: Arrow has no type for the Int128 in {kind}; "
                "cast it to Decimal(38, 0)"
            )
    return frame


def _with_plain_headers(frame: Any) -> Any:
    """Convert the headers of a pandas frame to HEADERS_TYPE.

    Arrow's own conversion would merge the keys of all dicts into one struct, and would turn a name
    into bytes if its value is bytes.
    """
    if list(frame.columns).count(HEADERS) != 1 or frame[HEADERS].dtype.name != "object":
        return frame
    given = [
        None if is_null else row
        for row, is_null in zip(frame[HEADERS], frame[HEADERS].isna(), strict=True)
    ]
    rows = [[{"key": name, "value": value} for name, value in headers_of(row)] for row in given]
    return frame.assign(
        **{HEADERS: sys.modules["pandas"].arrays.ArrowExtensionArray(pa.array(rows, HEADERS_TYPE))}
    )


def _check_json(frame: Any, schema: pa.Schema) -> None:
    """Raise InvalidArgument if a column was JSON when it was read, and is text now.

    Only warn if pandas may have dropped that mark.
    """
    marked = frame.attrs.get(JSON_COLUMNS, {})
    for field in schema:
        is_parsed = marked.get(field.name) and pa.types.is_nested(field.type)
        has_strings = "string" in str(field.type) and JSON.extension_name not in str(field.type)
        if field.name in marked and not is_parsed and has_strings:
            raise InvalidArgument(
                f"column {field.name}: pandas has made strings of its JSON; "
                "read it with read_pandas(types_mapper=pandas.ArrowDtype), "
                "or call frame.attrs.clear() to send strings"
            )
        if (
            TOMBSTONE in schema.names
            and field.name in frame
            and is_one_of(field.type, TEXTS)
            and _seems_json(frame[field.name].dropna())
        ):
            Events().warn(
                f"column {field.name} is sent as strings; if it was JSON, "
                "read it with read_pandas(types_mapper=pandas.ArrowDtype)"
            )


def _seems_json(texts: Any) -> bool:
    return any(
        str(text).startswith(("{", "[", '"')) and str(text).endswith(("}", "]", '"'))
        for text in texts.head(COMPARED_ROWS)
    )


def _check_objects(frame: Any) -> None:
    """Raise InvalidArgument unless Arrow keeps all Python objects of a pandas frame.

    Arrow converts all objects of a column to one type.
    """
    levels = [frame.index.get_level_values(level) for level in range(frame.index.nlevels)]
    for column in (*(column for _, column in frame.items()), *levels):
        values = column.dtype.categories if column.dtype.name == "category" else column
        if values.dtype.name != "object":
            continue
        try:
            converted = pa.array(values, from_pandas=True)
        except (TypeError, ValueError, OverflowError, pa.ArrowException) as error:
            raise InvalidArgument(f"column {column.name}: {error}") from None
        for start in range(0, len(values), COMPARED_ROWS):
            rows = slice(start, start + COMPARED_ROWS)
            for given, sent in zip(values.array[rows], converted[rows].to_pylist(), strict=True):
                if _differs(given, sent):
                    change = " ".join(f"{given!r:.100} would become {sent!r:.100}".split())
                    raise InvalidArgument(
                        f"column {column.name}: {change}; convert the column, for example to text"
                    )


def _differs(given: Any, sent: Any) -> bool:
    """True if the conversion to Arrow has changed a value."""
    if sent is None:  # pandas has several values that mean null.
        return False
    if isinstance(sent, dict):
        return not isinstance(given, dict) or any(
            _differs(each, sent.get(name)) for name, each in given.items()
        )
    if isinstance(sent, list):
        # Embeddings are long, and Arrow keeps or widens their floats.
        if type(given) is np.ndarray and given.dtype.kind == "f":
            return not np.array_equal(given, np.array(sent, np.float64), equal_nan=True)
        return any(map(_differs, given, sent, strict=False))
    if given is np.ma.masked:
        return True
    if isinstance(given, datetime) and isinstance(sent, datetime) and given.tzinfo and sent.tzinfo:
        # During the repeated hour of a clock change, Python finds no time equal to one in another
        # zone.
        return given.astimezone(UTC) != sent.astimezone(UTC)
    if isinstance(sent, float) and math.isnan(sent):
        return False
    # True equals 1 in Python, so also compare the types.
    return bool(given != sent or isinstance(given, bool | np.bool_) != isinstance(sent, bool))
