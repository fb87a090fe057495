"""Reads the columns that give a record its timestamp, headers and partition.

Each column may have several types, such as text or numbers for a timestamp. The functions raise
InvalidArgument.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.text.record_types import Headers

from .columns import HEADERS, PARTITION, RAW_KEY, RAW_VALUE, TIMESTAMP, TOMBSTONE
from .formats.types import PER_SECOND, TEXTS, Type, is_one_of

# As milliseconds, these numbers would be in the first months of 1970, or after the year 5000.
SECONDS: Final = range(10**8, 10**10)
FINER_UNITS_MIN: Final = 10**14


class RecordParts(NamedTuple):
    """What each row says about its record, besides the key and the value."""

    times_ms: list[int | None]
    headers: list[Headers]
    partitions: list[int | None]
    are_tombstones: list[bool | None]
    raw_keys: list[bytes | None]
    raw_values: list[bytes | None]


def parts_of(batch: pa.RecordBatch, warn: Callable[[str], None]) -> RecordParts:
    """Return the parts of the rows. Columns that the table lacks are null."""

    def column(name: str) -> pa.Array:
        if name not in batch.schema.names:
            return pa.nulls(len(batch))
        array = batch[name]
        return array.dictionary_decode() if types.is_dictionary(array.type) else array

    simple = {
        PARTITION: pa.int32(),
        TOMBSTONE: pa.bool_(),
        RAW_KEY: pa.binary(),
        RAW_VALUE: pa.binary(),
    }
    others = [_listed(_cast(column(name), name, kind)) for name, kind in simple.items()]
    return RecordParts(_times_ms(column(TIMESTAMP), warn), _all_headers(column(HEADERS)), *others)


def _listed(column: pa.Array) -> list[Any]:
    return [None] * len(column) if column.null_count == len(column) else list(column.to_pylist())


def _cast(column: pa.Array, name: str, kind: Type) -> pa.Array:
    try:
        return column.cast(kind)
    except pa.ArrowException as error:
        raise InvalidArgument(f"column {name} must have the type {kind}: {error}") from None


def _times_ms(column: pa.Array, warn: Callable[[str], None]) -> list[int | None]:
    """Return the timestamps in milliseconds.

    Finer times are truncated, as every producer does with its clock.
    """
    if is_one_of(column.type, TEXTS):
        column = _cast(column, TIMESTAMP, pa.timestamp("us", "UTC"))
    elif types.is_integer(column.type) or types.is_floating(column.type):
        column = _cast(column, TIMESTAMP, pa.int64())
        _warn_of_unit(column, warn)
    if not types.is_timestamp(column.type):
        column = _cast(column, TIMESTAMP, pa.timestamp("ms", "UTC"))
    if column.null_count == len(column):
        return _listed(column)
    per_second = PER_SECOND[column.type.unit]
    return [
        None if number is None else number * 1000 // per_second
        for number in _listed(column.view(pa.int64()))
    ]


def _warn_of_unit(numbers: pa.Array, warn: Callable[[str], None]) -> None:
    """Warn if the numbers seem not to be milliseconds. They are valid, so they are still sent."""
    for number in numbers.drop_null().to_pylist():
        if number in SECONDS or number >= FINER_UNITS_MIN:
            unit = "seconds" if number in SECONDS else "microseconds or nanoseconds"
            warn(
                f"column {TIMESTAMP}: numbers are sent as milliseconds, "
                f"but some seem to be {unit}; cast the column to a timestamp"
            )
            return


def _all_headers(column: pa.Array) -> list[Headers]:
    if column.null_count == len(column):
        return [[]] * len(column)
    rows = column.to_pylist()
    # A struct has a field for each header of any row, so null means that this row lacks the header.
    if types.is_struct(column.type):
        rows = [
            row and {name: value for name, value in row.items() if value is not None}
            for row in rows
        ]
    return [headers_of(row) for row in rows]


def headers_of(given: Any) -> Headers:
    """Return the headers of one row.

    They are a mapping, or a list of pairs or of objects with `key` and `value`.
    """
    if given is None:
        return []
    if isinstance(given, Mapping):
        return [_header(pair) for pair in given.items()]
    if not isinstance(given, list | tuple | np.ndarray):
        raise _no_headers(given)
    return [_header(entry) for entry in given]


def _header(entry: Any) -> tuple[str, bytes | None]:
    if isinstance(entry, Mapping) and "key" in entry and ("value" in entry or len(entry) == 1):
        name = entry["key"]
        value = entry.get("value")
    elif isinstance(entry, list | tuple | np.ndarray) and len(entry) == 2:
        name, value = entry
    else:
        raise _no_headers(entry)
    try:
        name = name.decode() if isinstance(name, bytes) else name
        if isinstance(value, bool):
            value = str(value).lower().encode()
        elif isinstance(value, str | int | float):
            value = str(value).encode()
    except UnicodeError:
        raise _no_headers(entry) from None
    if not isinstance(name, str) or "\0" in name:
        raise InvalidArgument(
            f"column {HEADERS}: librdkafka can't send a header without a name, "
            "or with a zero byte in its name"
        )
    if not isinstance(value, bytes | None):
        raise InvalidArgument(
            f"column {HEADERS}: the header {name!r} must be text, bytes, a number or null, "
            f"not {type(value).__name__}"
        )
    return name, value


def _no_headers(given: Any) -> InvalidArgument:
    forms = "a dict, a list of pairs, or a list of structs with the fields key and value"
    return InvalidArgument(
        f"column {HEADERS}: each row must have {forms}, but one has {given!r:.100}"
    )
