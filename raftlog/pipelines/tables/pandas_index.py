"""Makes the index of a pandas frame a column.

Arrow keeps a RangeIndex only in its metadata. Other indexes are columns, which may have generated
names.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument

MADE_UP: Final = "__index_level_"


def with_index(stream: pa.RecordBatchReader, row_count: int | None) -> pa.RecordBatchReader:
    """Return the rows with each named index as a column, and without an unnamed index of integers.

    Raises InvalidArgument.
    """
    try:
        described = stream.schema.pandas_metadata or {}
        names = {each.get("field_name"): each["name"] for each in described.get("columns", ())}
        regular = [
            each
            for each in described.get("index_columns", ())
            if isinstance(each, dict) and each["name"] is not None
        ]
        ranges = {
            str(each["name"]): range(each["start"], each["stop"], each["step"]) for each in regular
        }
        stale = [name for name, numbers in ranges.items() if len(numbers) != row_count]
    except ValueError, TypeError, KeyError, AttributeError, OverflowError:
        raise InvalidArgument("the table has metadata of pandas that can't be read") from None
    if stale:
        raise InvalidArgument(
            f"the pandas index {stale[0]!r} can't be matched with the rows; "
            "make it a column with reset_index()"
        )

    kept = {}
    for place, field in enumerate(stream.schema):
        if not field.name.startswith(MADE_UP):
            kept[place] = field
        elif names.get(field.name) not in (None, field.name):  # A column has the same name.
            kept[place] = field.with_name(str(names[field.name]))
        elif not (types.is_integer(field.type) or types.is_null(field.type)):
            raise InvalidArgument(
                f"the pandas index of type {field.type} has no name; name it with rename_axis(), "
                "or use reset_index(drop=True)"
            )
    # Keep the metadata, because it also describes the pandas types of the columns.
    metadata = {"pandas": json.dumps(described | {"index_columns": []})} if described else None
    schema = pa.schema([*kept.values(), *((name, pa.int64()) for name in ranges)], metadata)

    def batches() -> Iterator[pa.RecordBatch]:
        start = 0
        for batch in stream:
            found = batch.select(list(kept)).rename_columns([field.name for field in kept.values()])
            for name, numbers in ranges.items():
                found = found.append_column(
                    name, pa.array(numbers[start : start + len(batch)], pa.int64())
                )
            start += len(batch)
            yield found

    if schema.names == stream.schema.names:
        return stream
    return pa.RecordBatchReader.from_batches(schema, batches())
