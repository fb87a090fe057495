"""Reads a sink's table, in any of the three formats."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.client.errors import ClientError
from raftlog.postgres.connections import database_errors

from ..columns import OFFSET
from ..sinks.postgres_store import PostgresStore
from ..sinks.store import Store
from .database_table import Batch, DatabaseTable, Key

BATCH_ROWS: Final = 2000


class Copy:
    """A table whose store is loaded, and has a state. All methods raise ClientError."""

    def __init__(self, store: Store, topic: str) -> None:
        assert store.state is not None
        if store.state.topic_name not in (None, topic):
            raise ClientError(f"it has the records of the topic {store.state.topic_name}")
        layout = store.state.layout.changes
        if layout is None or not layout.is_upsert:
            raise ClientError("it has a row for each event; only --upsert makes a copy of a table")
        self._store = store
        self._layout = layout

    def columns(self) -> dict[str, str]:
        """Return the name that the sink has given each field, if the table has that column."""
        store = self._store
        if isinstance(store, PostgresStore):
            with database_errors():
                found = set(store.column_types())
        else:
            found = set(store.column_names())
        return {
            column.field: column.name
            for column in self._layout.columns
            if store.column_name(column.name) in found
        }

    def batches(
        self, columns: Sequence[str], key_count: int, keys: Sequence[Key] | None
    ) -> Iterator[Batch]:
        """Yield at least the rows with these keys, or all. The first columns are the key."""
        store = self._store
        if isinstance(store, PostgresStore):
            table = DatabaseTable(store.database.connection, store.sql_name, columns, key_count)
            yield from table.batches(keys)
            return
        for rows in store.tables([*columns, OFFSET]):
            for part in rows.to_batches(BATCH_ROWS):
                *values, offsets = map(_values_of, part.columns)
                yield Batch(values, offsets)


def _values_of(column: pa.Array) -> list[object]:
    """Return dates and timestamps as text, because Python has only the years 1 to 9999."""
    if types.is_temporal(column.type):
        column = column.cast(pa.string())
    elif hasattr(column.type, "value_type") and types.is_temporal(column.type.value_type):
        column = column.cast(pa.list_(pa.string()))
    values: list[object] = column.to_pylist()
    return values
