"""Builds a copy again in a temporary file, and then overwrites a Delta or Iceberg table with it.

The file is a SQLite database without a name, so a crash leaves nothing behind, and memory does
not grow with the table. It has the rows of each chunk as one part, and the place of each key's
newest row.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import lru_cache
from itertools import groupby
from operator import itemgetter
from typing import Final

import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.tables.changes.arrow_rows import arrow_type, retyped, table_of
from raftlog.tables.changes.change import Change, NetChanges, Refusal, RowId, completed
from raftlog.tables.changes.layout import ChangeLayout

from ..bad_records.replaced_records import RecordId
from ..stores.store import LakeStore, State
from .migrations import Migration

SCHEMA: Final = """
PRAGMA journal_mode = OFF;
CREATE TABLE parts (number INTEGER PRIMARY KEY, rows BLOB);
CREATE TABLE newest (partition, key, part, position, PRIMARY KEY (partition, key)) WITHOUT ROWID;
"""
COMPRESSED: Final = pa.ipc.IpcWriteOptions(compression="lz4")
PARTS_CACHED: Final = 4


class LakeStage:
    """`layout` returns the current columns. A decimal may take another scale on the way."""

    unfinished: str | None = None

    def __init__(
        self, store: LakeStore, layout: Callable[[], ChangeLayout], migration: Migration
    ) -> None:
        self._store = store
        self._layout = layout
        self._migration = migration
        self._file = sqlite3.connect("")
        self._file.executescript(SCHEMA)
        self._stored = lru_cache(PARTS_CACHED)(self._read_part)

    def add(self, changes: list[Change]) -> None:
        net = NetChanges(changes)
        run = self._file.executemany
        with self._errors():
            run("DELETE FROM newest WHERE partition = ?", [(each,) for each in net.truncated])
            run("DELETE FROM newest WHERE partition = ? AND key = ?", net.deleted)
            rows = [
                self._completed(row_id, change) if change.unavailable else change
                for row_id, change in net.rows.items()
            ]
            part = self._write_part(table_of(rows, self._layout()))
            places = [(*row_id, part, position) for position, row_id in enumerate(net.rows)]
            run("REPLACE INTO newest VALUES (?, ?, ?, ?)", places)

    def _completed(self, row_id: RowId, change: Change) -> Change:
        query = "SELECT part, position FROM newest WHERE partition = ? AND key = ?"
        for part, position in self._file.execute(query, row_id):
            (row,) = self._rows(part, [position]).to_pylist()
            return completed(
                change, {each.field: row[each.name] for each in self._layout().columns}
            )
        return change

    def tables(self) -> Iterator[pa.Table]:
        """Yield the newest row of each key, in parts."""
        with self._errors():
            places = self._file.execute("SELECT part, position FROM newest ORDER BY 1, 2")
            for part, found in groupby(places, itemgetter(0)):
                yield self._rows(part, [position for _, position in found])

    def prepare(self) -> Mapping[RecordId, Refusal]:
        return {}

    def commit(self, state: State) -> None:
        migration = self._migration
        gone = [old.name for old in (*migration.dropped, *dict(migration.renamed))]
        self._store.overwrite(state, table_of([], self._layout()).schema, gone, self.tables)

    def close(self) -> None:
        self._file.close()

    def _write_part(self, rows: pa.Table) -> int | None:
        data = pa.BufferOutputStream()
        with pa.ipc.new_stream(data, rows.schema, options=COMPRESSED) as stream:
            stream.write_table(rows)
        blob = memoryview(data.getvalue())
        return self._file.execute("INSERT INTO parts (rows) VALUES (?)", [blob]).lastrowid

    def _read_part(self, part: int) -> pa.Table:
        ((data,),) = self._file.execute("SELECT rows FROM parts WHERE number = ?", [part])
        return pa.ipc.open_stream(data).read_all()

    def _rows(self, part: int, positions: Sequence[int]) -> pa.Table:
        rows = self._stored(part).take(positions)
        for index, column in enumerate(self._layout().columns):
            if rows.schema.field(index).type != arrow_type(column.arrow_kind):
                rows = rows.set_column(index, column.name, retyped(rows[index], column))
        return rows

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            raise ClientError(
                f"{self._store.place}: can't build it again in a temporary file: {error}; "
                "set TMPDIR to a directory with room for the table"
            ) from None
