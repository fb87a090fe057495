"""Appends changes to a table in PostgreSQL, or applies them by key.

If the database refuses a row, the transaction is rolled back. The sink then reads the records
again, and treats that one as a bad record.

A backlog of inserts and updates that lack no value takes a fast path: each chunk is converted
column by column, without a `Change` for each record. The records are kept until the commit. If a
row is refused, a column's type has changed, or another chunk of the commit can't take the fast
path, all records are parsed again into changes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, cast

import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.capture.connections import reason_of
from raftlog.pipelines.tables.changes.change import NO_HORIZON, Change, Refusal, RowId
from raftlog.pipelines.tables.changes.kinds import BIGINT, NUMBER, NUMERIC, TEXT
from raftlog.pipelines.tables.changes.layout import UNAVAILABLE, Column
from raftlog.pipelines.tables.columns import KEY, PARTITION, RAW_VALUE

from ..stores.store import Overtaken, RowsRefused
from ..upserts.builder import size_as_changes
from ..upserts.migrations import Migration
from ..upserts.table import ChangeTable
from .columns import Columns, ensure_index, ensure_unavailable_index
from .constraints import (
    advice_for_emptying,
    refuse_foreign_keys,
    refuse_source_table,
    refuse_unfilled_columns,
)
from .decoding_again import decode_again, restore_bytes
from .locks import TableLock
from .rows import rows_of_chunk, wanted_columns
from .stage import PostgresStage
from .store import NAMING, PostgresStore, quote
from .text import Unfit
from .writer import REFERENCES, StillReferenced, Writer

# For fewer records, the fast path costs more than it saves.
BACKLOG_RECORDS_MIN: Final = 500
# A trigger may filter rows on purpose. If it discards so many in a row, that is reported.
DISCARDED_ROWS_MIN: Final = 20
NUMBER_KINDS: Final = {BIGINT, NUMBER, NUMERIC}


class _Converted(NamedTuple):
    """A chunk on the fast path: its records, and their rows for columns of these `types`."""

    raw: pa.RecordBatch
    rows: pa.Table
    types: Mapping[str, str]


class _NeedsChanges(Exception):
    """The fast path has failed and written no row. The records must be parsed into changes."""


class PostgresTable(ChangeTable):
    NAMING = NAMING
    # The types of the table's columns in the last transaction. The user may change them any time.
    _types: Mapping[str, str] = {}
    # The delete that a foreign key has refused, by partition. The next scan ends before it.
    held: Mapping[int, StillReferenced] = {}
    _discarded_count = 0  # The rows that were sent since the table has last taken one.

    @property
    def store(self) -> PostgresStore:
        return cast(PostgresStore, self._output.store)

    # --- the fast path ---

    def read_types(self) -> None:
        self._types = self.store.base_types()

    def take_whole(self, raw: pa.RecordBatch) -> bool:
        converted = self._convert(raw) if self._may_take_fast_path(len(raw)) else None
        if converted is None:
            return False
        size_bytes = size_as_changes(raw, len(raw) * len(self._output.changes_layout.columns))
        # Unlike changes, the chunk keeps its headers.
        self._output.add(converted, size_bytes + raw["headers"].nbytes)
        return True

    def _may_take_fast_path(self, record_count: int) -> bool:
        # The fast path can't skip records: those known to be bad, or older than a truncation.
        if (
            self._output.refused
            or self._output.bad_ahead
            or self._output.changes_layout.horizon != NO_HORIZON
        ):
            return False
        if self._output.parts:  # A commit takes the fast path with all its chunks, or with none.
            return isinstance(self._output.parts[-1], _Converted)
        return record_count >= BACKLOG_RECORDS_MIN

    def _convert(self, raw: pa.RecordBatch) -> _Converted | None:
        layout = self._output.changes_layout
        if any(column.name not in self._types for column in layout.columns):
            return None
        whole = self.parser.parse_whole_rows(raw)
        if whole is None or not layout.fits(whole.form, NAMING):
            return None
        try:
            return _Converted(raw, rows_of_chunk(raw, whole, layout, self._types), self._types)
        except Unfit:
            return None

    def commit_parts(self, parts: list[Any]) -> int:
        if parts and all(isinstance(part, _Converted) for part in parts):
            with suppress(_NeedsChanges):
                self.store.write(self._output.state(), partial(self._write_converted, parts))
                return sum(len(part.raw) for part in parts)
        changes = [change for part in parts for change in self._changes_of(part)]
        self.store.write(self._output.state(), partial(self._write, changes))
        return len([change for change in changes if change.error is None])

    def _changes_of(self, part: _Converted | list[Change]) -> list[Change]:
        if not isinstance(part, _Converted):
            return part
        changes = self.parser.parse(part.raw)
        # How deeply JSON may be nested depends on the stack, so a record can fail only now.
        if reasons := {each.record_id: Refusal(each.error) for each in changes if each.error}:
            raise RowsRefused(reasons)
        return changes

    def _write_converted(self, parts: list[_Converted]) -> None:
        writer = self.new_writer()
        if any(part.types != writer.types for part in parts):
            raise _NeedsChanges
        if not writer.try_whole_rows(pa.concat_tables(part.rows for part in parts)):
            raise _NeedsChanges
        self._warn_of_rows(writer)

    # --- columns ---

    def new_stage(self, migration: Migration) -> PostgresStage:
        return PostgresStage(self.store, self._output.changes_layout, migration, self._output.warn)

    def existing(self, names: Iterable[str]) -> set[str]:
        with self.store.transaction():
            return self.store.column_types().keys() & names

    def may_keep_bytes(self) -> bool:
        with self.store.transaction():
            found = self.store.column_types()
        return not found or RAW_VALUE in found

    def has_values(self, name: str) -> bool:
        query = f"SELECT 1 FROM {self.store.sql_name} WHERE num_nonnulls({quote(name)}) = 1"
        with self.store.transaction():
            return bool(self.store.database.run(f"{query} LIMIT 1"))

    def type_name_of(self, column: Column) -> str:
        return NUMERIC if column.kind in (NUMBER, NUMERIC) else super().type_name_of(column)

    def keeps_spelling(self, column: Column) -> bool:
        # The user may have made the column with another type.
        actual = self._types.get(column.name, NUMERIC)
        return column.kind in (NUMBER, NUMERIC) and actual in (NUMERIC, TEXT)

    def commit_layout(self, migration: Migration) -> None:
        self.store.write(self._output.state(), partial(self._alter, migration))

    def _alter(self, migration: Migration) -> None:
        store = self.store
        layout = self._output.changes_layout
        wanted = wanted_columns(layout)
        is_new = not store.column_types()
        if store.state is None and not is_new:
            refuse_source_table(store, self._cursor.client.definitions.of(self._cursor.topic.name))
        columns = Columns(store, migration, self._output.warn)
        # A wider number changes no value. PostgreSQL converts it much faster by itself.
        numbers = [new for old, new in migration.retyped if {old.kind, new.kind} <= NUMBER_KINDS]
        again = [each for each in columns.plain if layout.keeps_bytes and each not in numbers]
        if again:
            (columns.needed_lock(wanted) or TableLock(store.database, store.sql_name)).take()
            store.ensure_columns({RAW_VALUE: wanted[RAW_VALUE]})
            restore_bytes(store, migration, again)
        with columns.migrated(wanted, keeps_values=True):
            if again:
                decode_again(store, again, self.decoded_again)
            if store.state is None and layout.is_upsert:
                self._add_key(is_primary=is_new)
            ensure_index(store, migration.new_key)
        if layout.is_upsert:
            refuse_foreign_keys(store)
        if self._output.layout.origin is not None:
            refuse_unfilled_columns(store, wanted)
        self._types = store.base_types()

    def _add_key(self, *, is_primary: bool) -> None:
        run = self.store.database.run
        table = self.store.sql_name
        if run("SELECT 1 FROM pg_partitioned_table WHERE partrelid = to_regclass($1)", table):
            raise ClientError(
                f"{self.store.place} is partitioned, so it can't have the unique key that "
                "--upsert needs; choose an ordinary table"
            )
        if not is_primary:
            TableLock(self.store.database, table).take()
        constraint = "PRIMARY KEY" if is_primary else "UNIQUE"
        run(f"ALTER TABLE {table} ADD {constraint} ({KEY}, {PARTITION})")

    # --- rows ---

    def _rows_lacking(self, names: Sequence[str], count: int) -> list[tuple[RowId, list[str]]]:
        if not self.has_column(UNAVAILABLE):  # The next commit adds it again.
            return []
        query = (
            f"SELECT {PARTITION}, {KEY}, {UNAVAILABLE} FROM {self.store.sql_name} "
            f"WHERE {UNAVAILABLE} && $1::text[] LIMIT $2"
        )
        with self.store.transaction():
            ensure_unavailable_index(self.store)
            # Because of the LIMIT, the planner may expect a scan to end early.
            self.store.database.run("SET LOCAL enable_seqscan = off")
            rows = self.store.database.run(query, list(names), count)
        return [((partition, key), lacking) for partition, key, lacking in rows]

    def _count_surplus_rows(self) -> int:
        query = f"SELECT count({KEY}) - count(DISTINCT {KEY}) FROM {self.store.sql_name}"
        with self.store.transaction():
            return int(self.store.database.run(query)[0][0])

    def commit_empty(self) -> None:
        # Unlike TRUNCATE, this follows foreign keys and fires the triggers of rows.
        def delete() -> None:
            advice = advice_for_emptying(self.store)
            try:
                self.store.database.run(f"DELETE FROM {self.store.sql_name}")
            except REFERENCES as error:
                if advice is None:
                    raise
                raise ClientError(f"{self.store.place}: {reason_of(error)}. {advice}") from None
            self.store.sample.forget()

        self.held = {}
        self.store.write(self._output.state()._replace(records_ahead={}), delete)

    def advice_for_emptying(self) -> str | None:
        with self.store.transaction():
            return advice_for_emptying(self.store)

    def _write(self, changes: list[Change]) -> None:
        if not changes:
            return
        writer = self.new_writer()
        try:
            writer.apply_in_order(changes)
        except StillReferenced as error:
            if self._output.is_repairing:
                raise
            self.held = {**self.held, error.change.partition: error}
            # Even without a refused row, this rolls back and makes the sink read the records again.
            raise RowsRefused(writer.refused) from None
        if writer.refused:
            raise RowsRefused(writer.refused)
        self._warn_of_rows(writer)

    def new_writer(self) -> Writer:
        layout = self._output.changes_layout
        names = {column.name for column in layout.columns}
        if self._output.layout.origin and names - self.existing(names):
            raise Overtaken  # After the next load, the sink builds the table again.
        self.store.ensure_columns(wanted_columns(layout))  # Somebody may have dropped one.
        if layout.is_upsert:
            refuse_foreign_keys(self.store)
        writer = Writer(self.store, layout)
        writer.looks_for_split_keys = (
            len(self._cursor.offsets) > 1 and not self.split_keys.surplus_count
        )
        self._types = writer.types
        return writer

    def _warn_of_rows(self, writer: Writer) -> None:
        if writer.has_unavailable:
            self._note_lacking_value()
        self._note_split_key(writer.split_key)
        self._note_discarded(writer)

    def _note_discarded(self, writer: Writer) -> None:
        store = self.store
        count = 0 if writer.has_stored else self._discarded_count + writer.sent_count
        self._discarded_count = count
        if count < DISCARDED_ROWS_MIN or self._may_route_rows():
            store.problem = None
            return
        detail = f"a trigger of {store.place} discards all new rows"
        store.problem = Problem(Cause.ROWS_DISCARDED, store.place, detail, {"system": "postgres"})
        self._output.warn_once(detail)

    def _may_route_rows(self) -> bool:
        """True if other tables inherit from it. Its trigger then usually moves the rows there."""
        query = (
            "SELECT 1 FROM pg_class "
            "WHERE oid = to_regclass($1) AND relhassubclass AND relkind = 'r'"
        )
        return bool(self.store.database.run(query, self.store.sql_name))
