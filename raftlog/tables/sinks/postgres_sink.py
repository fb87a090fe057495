"""Appends changes to a table in PostgreSQL, or applies them by key.

A commit first tries the net effect of all its changes at once. The database may refuse that because
of one row, or because two rows have swapped a unique value. The changes are then split in halves
recursively, and applied in order. A single change that is still refused is a bad record: the
transaction is rolled back, and the sink reads the records again.

A backlog that only writes whole rows takes a shortcut: each chunk is converted to the table's texts
at once, without changes. The shortcut handles no problem. If there is any, the chunks become
changes after all.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import psycopg
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.postgres.connections import reason_of

from ..changes.change import (
    DELETE,
    NO_HORIZON,
    TOMBSTONE,
    TRUNCATE,
    Change,
    NetChanges,
    split_key_warning,
    unavailable_warning,
)
from ..changes.kinds import BIGINT, TIMESTAMPTZ, parts_of
from ..changes.layout import EVENT_US, UNAVAILABLE, ChangeLayout, Column
from ..columns import KEY, PARTITION
from .change_sink import ChangeSink, size_as_changes
from .last_records import last_records_of
from .postgres_rows import newest_rows, rows_of_changes, rows_of_columns, wanted_columns
from .postgres_store import NAMING, PostgresStore, quote
from .postgres_text import Unfit, as_csv, sql_type
from .store import RowsRefused

# The classes of SQLSTATE that the values of a row cause: wrong data, constraints, check options,
# limits such as the size of an index entry, and exceptions of triggers.
ROW_STATES: Final = ("22", "23", "44", "54", "P0")
# The input functions of some types, such as tsvector, report a syntax error.
SYNTAX_ERROR: Final = "42601"
STAGE: Final = "pg_temp.raftlog_stage"
COPY_ROWS: Final = 16_384
# For fewer records, the shortcut costs more than it saves.
BACKLOG_RECORDS_MIN: Final = 500
SAME_ROW: Final = f"t.{KEY} = s.{KEY} AND t.{PARTITION} = s.{PARTITION}"


class _Converted(NamedTuple):
    """A chunk on the shortcut: its records, and their rows for columns of these `types`."""

    raw: pa.RecordBatch
    rows: pa.Table
    types: Mapping[str, str]


class _NeedsChanges(Exception):
    """The shortcut has met a problem, and has written no row."""


class PostgresSink(ChangeSink):
    NAMING = NAMING
    _store: PostgresStore
    # The types of the table's columns in the last transaction. The user may change them any time.
    _types: Mapping[str, str] = {}

    # --- the shortcut ---

    def _add(self, raw: pa.RecordBatch) -> bool:
        converted = self._convert(raw) if self._may_take_shortcut(len(raw)) else None
        if converted is None:
            return super()._add(raw)
        self._rows.append(converted)
        self._size_bytes += size_as_changes(raw, len(raw) * len(self._changes_layout.columns))
        self._last_records |= last_records_of(raw)
        return True

    def _may_take_shortcut(self, record_count: int) -> bool:
        # In these cases, what a record does depends on more than its content.
        if self._refused or self._bad_ahead or self._changes_layout.horizon != NO_HORIZON:
            return False
        if self._rows:
            return isinstance(self._rows[-1], _Converted)
        return record_count >= BACKLOG_RECORDS_MIN

    def _convert(self, raw: pa.RecordBatch) -> _Converted | None:
        layout = self._changes_layout
        if any(column.name not in self._types for column in layout.columns):
            return None
        whole = self._parser.parse_whole_rows(raw)
        if whole is None or not layout.fits(whole.form, NAMING):
            return None
        try:
            return _Converted(raw, rows_of_columns(raw, whole, layout, self._types), self._types)
        except Unfit:
            return None

    def _commit_rows(self, parts: list[Any]) -> int:
        if parts and all(isinstance(part, _Converted) for part in parts):
            with suppress(_NeedsChanges):
                self._store.write(self._state(), partial(self._write_converted, parts))
                return sum(len(part.raw) for part in parts)
        return super()._commit_rows(
            [
                self._parser.parse(part.raw) if isinstance(part, _Converted) else part
                for part in parts
            ]
        )

    def _write_converted(self, parts: list[_Converted]) -> None:
        writer = self._new_writer()
        if any(part.types != writer.types for part in parts):
            raise _NeedsChanges
        if not writer.try_whole_rows(pa.concat_tables(part.rows for part in parts)):
            raise _NeedsChanges
        self._warn_of_findings(writer)

    # --- columns ---

    def _commit_layout(self, before: ChangeLayout | None) -> None:
        self._store.write(self._state(), partial(self._alter, before))

    def _alter(self, before: ChangeLayout | None) -> None:
        layout = self._changes_layout
        run = self._store.database.run
        table = self._store.sql_name
        is_new = self._store.ensure_columns(wanted_columns(layout))
        if before is None and layout.is_upsert:
            if run("SELECT 1 FROM pg_partitioned_table WHERE partrelid = to_regclass($1)", table):
                raise ClientError(
                    f"{self._store.place} is partitioned, so it can't have the unique key that "
                    "--upsert needs; choose an ordinary table"
                )
            constraint = "PRIMARY KEY" if is_new else "UNIQUE"
            run(f"ALTER TABLE {table} ADD {constraint} ({KEY}, {PARTITION})")
        actual = self._store.column_types()
        for old, new in layout.retyped_since(before or layout):
            # A type that the user has given the column stays, unless another one is declared.
            is_ours = actual[old.name] == sql_type(old.kind)
            if (is_ours or new.is_declared) and actual[old.name] != sql_type(new.kind):
                self._retype(new, actual[old.name])
        self._types = self._store.base_types()

    def _retype(self, column: Column, actual: str) -> None:
        run = self._store.database.run
        table = self._store.sql_name
        name = quote(column.name)
        wanted = sql_type(column.kind)
        value = f"{name}::text::{wanted}"
        base, sizes, _ = parts_of(column.kind)
        if actual == BIGINT and base == TIMESTAMPTZ and sizes:
            seconds = f"({name} * 1e-{sizes[0]}) || ' seconds'"
            value = f"timestamptz 'epoch' + ({seconds})::interval"
        elif actual == BIGINT and wanted == "date":
            value = f"date 'epoch' + {name}::integer"
        elif column.is_declared and wanted != "text":
            exact = {"numeric": "numeric", "double precision": "numeric", "date": TIMESTAMPTZ}
            plain = exact.get(base, base) + "[]" * wanted.endswith("[]")
            differs = f"{value}::text::{plain} <> {name}::text::{plain}"
            if run(f"SELECT 1 FROM {table} WHERE {differs} LIMIT 1"):
                raise ClientError(
                    f"{self._store.place}: the column {column.name} can't become {wanted}, which "
                    "would change a value in the table; declare another type, or fill a new table"
                )
        try:
            run(f"ALTER TABLE {table} ALTER {name} TYPE {wanted} USING {value}")
        except psycopg.errors.FeatureNotSupported as error:
            raise ClientError(
                f"{self._store.place}: the column {column.name} must become {wanted}, but "
                f"{error.diag.message_detail or reason_of(error)}; drop that, start the sink, and "
                "create it again"
            ) from None

    # --- rows ---

    def _commit_empty(self) -> None:
        # Unlike TRUNCATE, this follows foreign keys and fires the triggers of rows.
        def delete() -> None:
            self._store.database.run(f"DELETE FROM {self._store.sql_name}")

        self._store.write(self._state(), delete)

    def _commit_changes(self, changes: list[Change]) -> None:
        self._store.write(self._state(), partial(self._write, changes))

    def _write(self, changes: list[Change]) -> None:
        if not changes:
            return
        writer = self._new_writer()
        writer.apply_in_order(changes)
        if writer.refused:
            raise RowsRefused(writer.refused)
        self._warn_of_findings(writer)

    def _new_writer(self) -> _Writer:
        layout = self._changes_layout
        self._store.ensure_columns(wanted_columns(layout))  # Somebody may have dropped one.
        writer = _Writer(self._store, layout)
        writer.looks_for_split_keys = len(self._offsets) > 1 and not self._has_split_keys
        self._types = writer.types
        return writer

    def _warn_of_findings(self, writer: _Writer) -> None:
        if writer.has_unavailable:
            self._warn_once(unavailable_warning(self._store.place))
        if writer.split_key is not None:
            self._has_split_keys = True
            self._events.warn(split_key_warning(self._store.place, writer.split_key))


class _Writer:
    """Writes the changes of one transaction."""

    def __init__(self, store: PostgresStore, layout: ChangeLayout) -> None:
        self._database = store.database
        self._run = store.database.run
        self._table = store.sql_name
        self._place = store.place
        self._layout = layout
        self.types: Mapping[str, str] = store.base_types()
        self._names = [quote(name) for name in wanted_columns(layout)]
        self._listed = ", ".join(self._names)
        self.refused: dict[tuple[int, int], str] = {}
        self.has_unavailable = False
        self.looks_for_split_keys = False
        self.split_key: str | None = None
        self._refuse_generated_columns()
        if layout.is_upsert:
            self._run(
                f"CREATE TEMPORARY TABLE IF NOT EXISTS {STAGE} ON COMMIT DROP AS "
                f"SELECT {self._listed} FROM {self._table} WITH NO DATA"
            )

    def _refuse_generated_columns(self) -> None:
        """Raise ClientError if the sink would write a generated column.

        An identity column counts only with upserts, because COPY may fill it, but UPDATE may not.
        """
        for name, is_identity in self._run(
            "SELECT attname::text, attidentity = 'a' FROM pg_attribute WHERE NOT attisdropped "
            "AND attrelid = to_regclass($1) AND (attgenerated <> '' OR (attidentity = 'a' AND $2))",
            self._table,
            self._layout.is_upsert,
        ):
            if quote(name) in self._names:
                change = "SET GENERATED BY DEFAULT" if is_identity else "DROP EXPRESSION"
                raise ClientError(
                    f"{self._place}: the sink may not update the column {name}; allow it with "
                    f"ALTER TABLE {self._table} ALTER {quote(name)} {change};"
                )

    def try_whole_rows(self, rows: pa.Table) -> bool:
        """Write rows that lack no value. If one is refused, write none and return False."""
        if self._layout.is_upsert:
            return self._refusal_of(lambda: self._upsert([newest_rows(rows)], set())) is None
        return self._refusal_of(lambda: self._copy(self._table, [rows])) is None

    def apply_in_order(self, changes: Sequence[Change]) -> None:
        reason = self._refusal_of(lambda: self._apply(changes))
        if reason is None:
            return
        if len(changes) > 1:
            half = len(changes) // 2
            self.apply_in_order(changes[:half])
            self.apply_in_order(changes[half:])
            return
        (change,) = changes
        if self._layout.is_upsert and (change.error or change.op in (DELETE, TOMBSTONE, TRUNCATE)):
            # To skip this would leave a row that looks current.
            raise ClientError(
                f"{self._place}: can't remove the row for partition {change.partition}, "
                f"offset {change.offset}: {reason}"
            )
        self.refused[change.record_id] = reason
        self.apply_in_order([msgspec.structs.replace(change, error=reason)])

    def _refusal_of(self, write: Callable[[], None]) -> str | None:
        """Call `write`. If a row is refused, undo all that it has written, and return why."""
        try:
            with self._database.connection.transaction():
                write()
        except Unfit as problem:
            return str(problem)
        except psycopg.Error as error:
            state = error.sqlstate or ""
            is_in_copy = (error.diag.context or "").startswith("COPY")
            if not state.startswith(ROW_STATES) and not (state == SYNTAX_ERROR and is_in_copy):
                raise
            return f"PostgreSQL has refused the row: {reason_of(error)}"
        return None

    def _apply(self, changes: Sequence[Change]) -> None:
        table = self._table
        if not self._layout.is_upsert:
            self._copy(table, self._rows_of([each for each in changes if each.error is None]))
            return
        net = NetChanges(changes, horizon=self._layout.horizon)
        if net.truncated:
            self._run(
                f"DELETE FROM {table} WHERE {PARTITION} = ANY($1::int[]) "
                f"OR ({EVENT_US} < $2 AND {PARTITION} <> $3)",
                list(net.truncated),
                net.truncated_before.time_us or None,
                net.truncated_before.partition,
            )
        if net.deleted:
            self._run(
                f"DELETE FROM {table} t USING ROWS FROM (json_array_elements_text($1::json), "
                f"json_array_elements_text($2::json)) AS s(number, {KEY}) "
                f"WHERE t.{KEY} = s.{KEY} AND t.{PARTITION} = s.number::int",
                *(msgspec.json.encode(each).decode() for each in zip(*net.deleted, strict=True)),
            )
        if net.rows:
            newest = list(net.rows.values())
            unavailable = {field for change in newest for field in change.unavailable}
            self._upsert(self._rows_of(newest), unavailable)

    def _upsert(self, parts: Iterable[pa.Table], unavailable_fields: set[str]) -> None:
        table = self._table
        self._copy(STAGE, parts)
        self._complete(unavailable_fields)
        updates = ", ".join(f"{name} = excluded.{name}" for name in self._names)
        self._run(
            f"INSERT INTO {table} ({self._listed}) "
            f"SELECT {self._listed} FROM {STAGE} "
            f"ON CONFLICT ({KEY}, {PARTITION}) DO UPDATE SET {updates}"
        )
        if self.looks_for_split_keys and self.split_key is None:
            found = self._run(
                f"SELECT s.{KEY} FROM {STAGE} s, LATERAL (SELECT FROM {table} t WHERE "
                f"t.{KEY} = s.{KEY} AND t.{PARTITION} <> s.{PARTITION} LIMIT 1) other LIMIT 1"
            )
            self.split_key = found[0][0] if found else None
        self._run(f"DELETE FROM {STAGE}")

    def _complete(self, fields: set[str]) -> None:
        """Give the staged rows the values that they lack, from the rows that they replace."""
        for column in self._layout.columns:
            if column.field in fields:
                name = quote(column.name)
                self._run(
                    f"UPDATE {STAGE} s SET {name} = t.{name}, "
                    f"{UNAVAILABLE} = nullif(array_remove(s.{UNAVAILABLE}, $1::text), '{{}}') "
                    f"FROM {self._table} t WHERE {SAME_ROW} AND $1 = ANY(s.{UNAVAILABLE}) "
                    f"AND num_nonnulls(t.{name}) = 1",
                    column.name,
                )
        if fields and self._run(f"SELECT 1 FROM {STAGE} WHERE {UNAVAILABLE} IS NOT NULL LIMIT 1"):
            self.has_unavailable = True

    def _rows_of(self, changes: Sequence[Change]) -> Iterable[pa.Table]:
        for start in range(0, len(changes), COPY_ROWS):
            yield rows_of_changes(changes[start : start + COPY_ROWS], self._layout, self.types)

    def _copy(self, table: str, parts: Iterable[pa.Table]) -> None:
        statement = f"COPY {table} ({self._listed}) FROM STDIN (FORMAT csv)"
        for rows in parts:
            # Convert first, because no timeout ends a sink that freezes during COPY.
            data = as_csv(rows.columns)
            with self._database.connection.cursor() as cursor, cursor.copy(statement) as copy:
                copy.write(data)
