"""Reads a sink's table, in any of the three formats.

A source without a key can also be compared with a table that has a row for each event. That stands
for the rows that were inserted since its last truncation, less those that were deleted.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.capture.connections import database_errors
from raftlog.pipelines.jobs.sink.postgres.store import PostgresStore
from raftlog.pipelines.jobs.sink.stores.store import Store
from raftlog.pipelines.tables.changes.layout import OP
from raftlog.pipelines.tables.columns import OFFSET

from .database_table import Batch, DatabaseTable, Key

BATCH_ROWS: Final = 2000
# The members of an envelope in a lake. Each has a row for these operations, with this weight.
ENVELOPE_OP: Final = "op"
ENVELOPE_ROWS: Final = {"after": ("rcu", 1), "before": ("ud", -1)}


class Copy:
    """A table whose store is loaded, and has a state. All methods raise ClientError."""

    def __init__(self, store: Store, topic: str, *, has_key: bool) -> None:
        assert store.state is not None
        if store.state.topic_name not in (None, topic):
            raise ClientError(f"it has the records of the topic {store.state.topic_name}")
        self._store = store
        self._layout = store.state.layout.changes
        self._is_upsert = self._layout is not None and self._layout.is_upsert
        if has_key and not self._is_upsert:
            raise ClientError("it has a row for each event; only --upsert makes a copy of a table")

    def columns(self) -> dict[str, str]:
        """Return the name that the sink has given each field, if the table has that column."""
        store = self._store
        if self._layout is None:
            schema = store.schema()
            row = schema.field("after").type if "after" in schema.names else None
            return {field.name: field.name for field in row} if row and types.is_struct(row) else {}
        if isinstance(store, PostgresStore):
            with database_errors():
                found = set(store.column_types())
        else:
            found = set(store.schema().names)
        return {
            column.field: column.name
            for column in self._layout.columns
            if store.column_name(column.name) in found
        }

    def batches(
        self, columns: Sequence[str], key_count: int, keys: Sequence[Key] | None
    ) -> Iterator[Batch]:
        """Yield at least the rows with these keys, or all. The first columns are the key."""
        if self._is_upsert:
            return self._rows(columns, key_count, keys)
        return self._envelopes(columns) if self._layout is None else self._changes(columns)

    def _rows(
        self, columns: Sequence[str], key_count: int = 0, keys: Sequence[Key] | None = None
    ) -> Iterator[Batch]:
        store = self._store
        if isinstance(store, PostgresStore):
            table = DatabaseTable(store.database.connection, store.sql_name, columns, key_count)
            yield from table.batches(keys)
            return
        for part in self._lake_parts([*columns, OFFSET]):
            *values, offsets = map(_values_of, part.columns)
            yield Batch(values, offsets)

    def _lake_parts(self, columns: Sequence[str]) -> Iterator[pa.RecordBatch]:
        names = [self._store.column_name(column) for column in columns]
        for rows in self._store.tables(list(dict.fromkeys(columns))):
            yield from rows.select(names).to_batches(BATCH_ROWS)

    def _first_offset(self, op_column: str) -> int:
        """Return the offset after the last truncation. Such a topic has one partition."""
        batches = self._rows([op_column, OFFSET])
        events = (event for batch in batches for event in zip(*batch.columns, strict=True))
        return max((int(offset) + 1 for op, offset in events if op == "t"), default=0)

    def _changes(self, columns: Sequence[str]) -> Iterator[Batch]:
        """Read the events of a table in PostgreSQL."""
        start = self._first_offset(OP)
        for batch in self._rows([*columns, OP, OFFSET]):
            *values, all_ops, offsets = batch.columns
            ops = [op if int(at) >= start else "" for op, at in zip(all_ops, offsets, strict=True)]
            if "u" in ops:
                raise ClientError(
                    "the source has no key, so the copy does not tell which row an update "
                    "replaces; fill a new table with --upsert"
                )
            weights = [{"r": 1, "c": 1, "d": -1}.get(op, 0) for op in ops]
            yield Batch(values, batch.versions, weights)

    def _envelopes(self, fields: Sequence[str]) -> Iterator[Batch]:
        """Read the events of a table in a lake."""
        start = self._first_offset(ENVELOPE_OP)
        names = self._store.schema().names
        for member, (wanted_ops, weight) in ENVELOPE_ROWS.items():
            for part in self._lake_parts([member, ENVELOPE_OP, OFFSET]) if member in names else ():
                rows, ops, offsets = part.columns
                weights = [
                    weight if op and op in wanted_ops and offset >= start else 0
                    for op, offset in zip(ops.to_pylist(), offsets.to_pylist(), strict=True)
                ]
                values = [_field_of(rows, field) for field in fields]
                yield Batch(values, offsets.to_pylist(), weights)


def _field_of(rows: pa.Array, name: str) -> list[object]:
    if types.is_struct(rows.type) and name in rows.type.names:
        return _values_of(rows.field(name))
    return [None] * len(rows)


def _values_of(column: pa.Array) -> list[object]:
    """Return dates and timestamps as text, because Python has only the years 1 to 9999."""
    if types.is_temporal(column.type):
        column = column.cast(pa.string())
    elif hasattr(column.type, "value_type") and types.is_temporal(column.type.value_type):
        column = column.cast(pa.list_(pa.string()))
    values: list[object] = column.to_pylist()
    return values
