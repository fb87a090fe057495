"""Appends changes to a table in PostgreSQL, or applies them by key.

A commit first tries the net effect of all its changes at once. The database may refuse that because
of one row, or because two rows have swapped a unique value. The changes are then split in halves
recursively, and applied in order. A single change that is still refused is a bad record: the
transaction is rolled back, and the sink reads the records again.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import repeat
from typing import Final

import msgspec
import numpy as np
import psycopg
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.postgres.connections import reason_of

from ..changes.change import (
    DELETE,
    TOMBSTONE,
    TRUNCATE,
    Change,
    NetChanges,
    split_key_warning,
    unavailable_warning,
)
from ..changes.kinds import BIGINT, TIMESTAMPTZ, parts_of
from ..changes.layout import EVENT_US, OP, UNAVAILABLE, ChangeLayout, Column
from ..columns import KEY, OFFSET, PARTITION, TIMESTAMP
from ..table import NO_TIME
from .change_sink import ChangeSink
from .postgres_store import NAMING, PostgresStore, quote
from .postgres_text import Unfit, as_csv, quoted_item, sql_type, texts_of
from .store import RowsRefused

# The classes of SQLSTATE that the values of a row cause: wrong data, constraints, check options,
# limits such as the size of an index entry, and exceptions of triggers.
ROW_STATES: Final = ("22", "23", "44", "54", "P0")
# The input functions of some types, such as tsvector, report a syntax error.
SYNTAX_ERROR: Final = "42601"
STAGE: Final = "pg_temp.raftlog_stage"
COPY_ROWS: Final = 16_384
OWN_COLUMNS: Final = {
    PARTITION: "integer",
    OFFSET: "bigint",
    TIMESTAMP: TIMESTAMPTZ,
    KEY: "text",
    UNAVAILABLE: "text[]",
}
SAME_ROW: Final = f"t.{KEY} = s.{KEY} AND t.{PARTITION} = s.{PARTITION}"


def _wanted_columns(layout: ChangeLayout) -> dict[str, str]:
    columns = {column.name: sql_type(column.kind) for column in layout.columns}
    return columns | OWN_COLUMNS | ({EVENT_US: "bigint"} if layout.is_upsert else {OP: "text"})


class PostgresSink(ChangeSink):
    NAMING = NAMING
    _store: PostgresStore

    def _commit_layout(self, before: ChangeLayout | None) -> None:
        self._store.write(self._state(), partial(self._alter, before))

    def _alter(self, before: ChangeLayout | None) -> None:
        layout = self._changes_layout
        run = self._store.database.run
        table = self._store.sql_name
        is_new = self._store.ensure_columns(_wanted_columns(layout))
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
        layout = self._changes_layout
        self._store.ensure_columns(_wanted_columns(layout))  # Somebody may have dropped one.
        writer = _Writer(self._store, layout)
        writer.looks_for_split_keys = len(self._offsets) > 1 and not self._has_split_keys
        writer.apply_in_order(changes)
        if writer.refused:
            raise RowsRefused(writer.refused)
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
        self._types: Mapping[str, str] = store.base_types()
        self._names = [quote(name) for name in _wanted_columns(layout)]
        self._listed = ", ".join(self._names)
        self.refused: dict[tuple[int, int], str] = {}
        self.has_unavailable = False
        self.looks_for_split_keys = False
        self.split_key: str | None = None
        self._refuse_generated_columns()
        if layout.is_upsert:
            self._run(
                f"CREATE TEMPORARY TABLE {STAGE} ON COMMIT DROP AS "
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

    def apply_in_order(self, changes: Sequence[Change]) -> None:
        reason = self._refusal_of(changes)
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

    def _refusal_of(self, changes: Sequence[Change]) -> str | None:
        """Apply all of these changes, or else none of them and return why."""
        try:
            with self._database.connection.transaction():
                if self._layout.is_upsert:
                    self._apply(NetChanges(changes, horizon=self._layout.horizon))
                else:
                    self._copy(self._table, [each for each in changes if each.error is None])
        except Unfit as problem:
            return str(problem)
        except psycopg.Error as error:
            state = error.sqlstate or ""
            is_in_copy = (error.diag.context or "").startswith("COPY")
            if not state.startswith(ROW_STATES) and not (state == SYNTAX_ERROR and is_in_copy):
                raise
            return f"PostgreSQL has refused the row: {reason_of(error)}"
        return None

    def _apply(self, net: NetChanges) -> None:
        table = self._table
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
        if not net.rows:
            return
        rows = list(net.rows.values())
        self._copy(STAGE, rows)
        self._complete({field for change in rows for field in change.unavailable})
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

    def _copy(self, table: str, changes: Sequence[Change]) -> None:
        statement = f"COPY {table} ({self._listed}) FROM STDIN (FORMAT csv)"
        for start in range(0, len(changes), COPY_ROWS):
            part = changes[start : start + COPY_ROWS]
            # Convert first, because no timeout ends a sink that freezes during COPY.
            data = as_csv([*self._values(part), *self._own_values(part)])
            with self._database.connection.cursor() as cursor, cursor.copy(statement) as copy:
                copy.write(data)

    def _values(self, changes: Sequence[Change]) -> list[pa.Array]:
        rows = [change.row for change in changes]
        columns = []
        for field, name, kind, _ in self._layout.columns:
            try:
                values = list(map(dict.get, rows, repeat(field)))
                columns.append(texts_of(values, kind, self._types[name]))
            except Unfit as problem:
                raise Unfit(f"the column {name} can't hold the value: {problem}") from None
        return columns

    def _own_values(self, changes: Sequence[Change]) -> list[pa.Array]:
        names = {column.field: column.name for column in self._layout.columns}
        times_ms = np.array([each.timestamp_ms for each in changes], np.int64)
        unavailable = [
            f"{{{','.join(quoted_item(names.get(field, field)) for field in each.unavailable)}}}"
            if each.unavailable
            else None
            for each in changes
        ]
        return [
            pa.array([each.partition for each in changes], pa.int32()),
            pa.array([each.offset for each in changes], pa.int64()),
            pa.array(times_ms, mask=times_ms == NO_TIME).view(pa.timestamp("ms")),
            pa.array([each.key for each in changes], pa.string()),
            pa.array(unavailable, pa.string()),
            pa.array([each.event_us for each in changes], pa.int64())
            if self._layout.is_upsert
            else pa.array([each.op for each in changes], pa.string()),
        ]
