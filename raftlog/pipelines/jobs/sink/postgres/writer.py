"""Writes the rows of one commit to a table in PostgreSQL.

It first tries the net effect of all changes at once. PostgreSQL checks a unique index after each
row, so if values move between rows, those rows are deleted and inserted again in one statement.

If the database still refuses the changes, they are split in halves recursively, and applied in
order. A single change that is refused is a bad record. With upserts, its row is written without
the values that the types of their columns can't hold. Otherwise the earlier row stays.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import psycopg
import pyarrow as pa
from psycopg.sql import Literal

from raftlog.clients.connection.errors import ClientError, Transient
from raftlog.pipelines.jobs.capture.connections import reason_of
from raftlog.pipelines.tables.changes.arrow_rows import misfit_reason
from raftlog.pipelines.tables.changes.change import (
    DELETE,
    TOMBSTONE,
    TRUNCATE,
    Change,
    NetChanges,
    Refusal,
)
from raftlog.pipelines.tables.changes.layout import EVENT_US, UNAVAILABLE, ChangeLayout, Column
from raftlog.pipelines.tables.columns import KEY, OFFSET, PARTITION

from ..bad_records.stored_reasons import CONFLICTING, REFUSED, UNMATCHED
from .constraints import advice_for_references, has_cascades, refuse_generated_columns
from .rows import newest_rows, rows_of_changes, wanted_columns
from .store import PostgresStore, quote
from .text import Unfit, as_array, as_csv, texts_of, unsized

# The classes of SQLSTATE that the values of a row cause: wrong data, constraints, check options,
# limits such as the size of an index entry, and exceptions of triggers.
ROW_STATES: Final = ("22", "23", "44", "54", "P0")
# The input functions of some types, such as tsvector, report a syntax error.
SYNTAX_ERROR: Final = "42601"
CONFLICTS: Final = (psycopg.errors.UniqueViolation, psycopg.errors.ExclusionViolation)
REFERENCES: Final = (psycopg.errors.ForeignKeyViolation, psycopg.errors.RestrictViolation)
REMOVALS: Final = (DELETE, TOMBSTONE, TRUNCATE)
# COPY is faster for many rows, but needs a temporary table. One for each small commit would bloat
# the catalogs, and one that stays would be left in the sessions of a pooler.
STAGED_ROWS_MIN: Final = 2000
STAGE: Final = "pg_temp.raftlog_stage"
COPY_ROWS: Final = 16_384
SAME_ROW: Final = f"t.{KEY} = s.{KEY} AND t.{PARTITION} = s.{PARTITION}"


class StillReferenced(Transient):
    """A change removes a row that a copy refers to."""

    def __init__(self, message: str, change: Change) -> None:
        super().__init__(message)
        self.change = change


class _Reason(NamedTuple):
    """Why a row is refused."""

    text: str
    is_conflict: bool = False
    is_unmatched: bool = False  # True if a foreign key refuses it.


class _Rows(NamedTuple):
    """A query for rows with the sink's columns, and its parameters."""

    query: str
    parameters: Sequence[str] = ()


class Writer:
    """Writes the changes of one transaction, to the store's table or to another `table`."""

    def __init__(self, store: PostgresStore, layout: ChangeLayout, table: str = "") -> None:
        self._store = store
        self._database = store.database
        self._run = store.database.run
        self._table = table or store.sql_name
        self._place = store.place
        self._layout = layout
        self.types: Mapping[str, str] = store.base_types(self._table)
        self._columns = list(wanted_columns(layout))
        self._names = [quote(name) for name in self._columns]
        self._listed = ", ".join(self._names)
        self._reinserts = False
        self._is_parsing = False  # True while a statement reads the values from their text.
        self.refused: dict[tuple[int, int], Refusal] = {}
        self.has_unavailable = False
        self.sent_count = 0
        self.has_stored = False  # True once the table has taken a row. A trigger may discard all.
        self._is_ahead = False
        self.looks_for_split_keys = False
        self.split_key: str | None = None
        if not table:
            refuse_generated_columns(store, self._columns, is_upsert=layout.is_upsert)

    def try_whole_rows(self, rows: pa.Table) -> bool:
        """Write rows that lack no value. If one is refused, write none and return False."""
        if self._layout.is_upsert:
            return self._refusal_of(lambda: self._upsert_whole(newest_rows(rows))) is None
        return self._refusal_of(lambda: self._copy(self._table, [rows])) is None

    def apply_in_order(self, changes: Sequence[Change]) -> None:
        reason = self._refusal_of(lambda: self._apply(changes))
        if reason is not None and reason.is_unmatched and _removals(changes):
            reason = self._refusal_of(lambda: self._apply(changes, spares_newer=True))
        if reason is None:
            return
        if len(changes) > 1:
            half = len(changes) // 2
            self.apply_in_order(changes[:half])
            self.apply_in_order(changes[half:])
            return
        (change,) = changes
        if self._layout.is_upsert and (change.op in REMOVALS or change.is_unusable):
            # To skip this would leave a row that looks current.
            problem = (
                f"{self._place}: can't remove the row for partition {change.partition}, "
                f"offset {change.offset}: {reason.text}"
            )
            if reason.is_unmatched and (advice := advice_for_references(self._store)):
                raise StillReferenced(f"{problem}. {advice}", change)
            raise ClientError(problem)
        refusal = Refusal(reason.text)
        if self._layout.is_upsert and not change.misfits:
            refusal = self._misfits_of(change) or refusal
        self.refused[change.record_id] = refusal
        marked = msgspec.structs.replace(change)
        refusal.mark(marked)
        self.apply_in_order([marked])

    def write_ahead(self, changes: Sequence[Change]) -> None:
        """Write the whole rows of later changes, unless the table has them already."""
        self._is_ahead = True
        whole = [each for each in changes if each.error is None and not each.unavailable]
        self.apply_in_order([each for each in whole if each.op not in REMOVALS])

    def merge(self, source: str) -> None:
        """Write the rows of a table with the sink's columns, except those that are refused."""
        rows = _Rows(f"SELECT {self._listed} FROM {source}")
        if self._refusal_of(lambda: self._merge(rows)) is None:
            return
        self._run(f"CREATE INDEX ON {source} ({PARTITION}, {OFFSET})")
        for partition, first, last in self._run(
            f"SELECT {PARTITION}, min({OFFSET}), max({OFFSET}) FROM {source} GROUP BY 1"
        ):
            self._merge_in_order(rows, partition, range(first, last + 1))

    def _merge_in_order(self, rows: _Rows, partition: int, offsets: range) -> None:
        chosen = _Rows(
            f"{rows.query} WHERE {PARTITION} = {partition} "
            f"AND {OFFSET} >= {offsets.start} AND {OFFSET} < {offsets.stop}"
        )
        reason = self._refusal_of(lambda: self._merge(chosen))
        if reason is not None and len(offsets) == 1:
            self.refused[partition, offsets.start] = Refusal(reason.text)
        elif reason is not None:
            half = len(offsets) // 2
            self._merge_in_order(rows, partition, offsets[:half])
            self._merge_in_order(rows, partition, offsets[half:])

    def _misfits_of(self, change: Change) -> Refusal | None:
        """Return the fields of a row whose values the types of their columns can't hold."""
        reasons = {}
        for column in self._layout.columns:
            value = change.row.get(column.field)
            if value is not None and (why := self._refusal_of(partial(self._cast, column, value))):
                reasons[column.field] = misfit_reason(
                    column, self.types[column.name], value, why.text
                )
        return Refusal("; ".join(reasons.values()), tuple(reasons)) if reasons else None

    def _cast(self, column: Column, value: Any) -> None:
        """Raise Unfit if the type of the column can't hold the value."""
        actual = self.types[column.name]
        (text,) = texts_of([value], column.kind, actual).to_pylist()
        if "\0" in text:
            raise Unfit("it has a NUL")
        try:
            self._run(f"SELECT $1::text::{actual} IS NULL", text)
        except (psycopg.DataError, psycopg.errors.SyntaxError) as error:
            raise Unfit(reason_of(error)) from None

    def _refusal_of(self, write: Callable[[], None]) -> _Reason | None:
        """Call `write`. If a row is refused, undo all that it has written, and return why."""
        reason = self._attempt(write)
        is_conflict = reason is not None and reason.is_conflict
        if is_conflict and self._layout.is_upsert and not has_cascades(self._store):
            return self._attempt(write, reinserts=True) and reason
        return reason

    def _attempt(self, write: Callable[[], None], *, reinserts: bool = False) -> _Reason | None:
        self._reinserts = reinserts
        self._is_parsing = False
        try:
            with self._database.connection.transaction():
                write()
        except Unfit as problem:
            return _Reason(str(problem))
        except psycopg.Error as error:
            state = error.sqlstate or ""
            context = error.diag.context or ""
            is_of_value = context.startswith("COPY") or (self._is_parsing and not context)
            if not state.startswith(ROW_STATES) and not (state == SYNTAX_ERROR and is_of_value):
                raise
            if isinstance(error, REFERENCES):
                return _Reason(f"{UNMATCHED}: {reason_of(error)}", is_unmatched=True)
            if isinstance(error, CONFLICTS):
                return _Reason(f"{CONFLICTING}: {reason_of(error)}", is_conflict=True)
            return _Reason(f"{REFUSED}: {reason_of(error)}")
        return None

    def _apply(self, changes: Sequence[Change], *, spares_newer: bool = False) -> None:
        """With `spares_newer`, a removal leaves the rows that `write_ahead` has brought back."""
        table = self._table
        if not self._layout.is_upsert:
            self._copy(table, self._rows_of([each for each in changes if each.error is None]))
            return
        net = NetChanges(changes, horizon=self._layout.horizon)
        ends = _removals(changes) if spares_newer else {}
        if net.truncated:
            self._run(
                f"DELETE FROM {table} WHERE ({PARTITION} = ANY($1::int[]) "
                f"AND ({OFFSET} > ($4::int8[])[array_position($1::int[], {PARTITION}::int)]) "
                f"IS NOT TRUE) OR ({EVENT_US} < $2 AND {PARTITION} <> $3)",
                list(net.truncated),
                net.truncated_before.time_us or None,
                net.truncated_before.partition,
                [ends.get((partition, None)) for partition in net.truncated],
            )
        if net.deleted:
            deleted = [(*row_id, ends.get(row_id)) for row_id in net.deleted]
            self._run(
                f"DELETE FROM {table} t USING ROWS FROM (json_array_elements_text($1::json), "
                "json_array_elements_text($2::json), json_array_elements_text($3::json)) "
                f"AS s(number, {KEY}, {OFFSET}) "
                f"WHERE t.{KEY} = s.{KEY} AND t.{PARTITION} = s.number::int "
                f"AND (t.{OFFSET} > s.{OFFSET}::int8) IS NOT TRUE",
                *(msgspec.json.encode(each).decode() for each in zip(*deleted, strict=True)),
            )
        # `_completed` must not take a misfit for a placeholder, so such rows are written apart.
        groups: defaultdict[tuple[str, ...], list[Change]] = defaultdict(list)
        for change in net.rows.values():
            groups[change.misfits].append(change)
        for newest in groups.values():
            unavailable = {field for change in newest for field in change.unavailable}
            self._upsert(self._rows_of(newest), len(newest), unavailable)

    def _upsert_whole(self, rows: pa.Table) -> None:
        self._upsert([rows], len(rows), set())

    def _upsert(self, parts: Iterable[pa.Table], row_count: int, unavailable: set[str]) -> None:
        self.sent_count += row_count
        is_staged = row_count >= STAGED_ROWS_MIN
        rows = self._staged(parts) if is_staged else self._as_parameters(pa.concat_tables(parts))
        self._is_parsing = not is_staged
        self._merge(self._completed(rows, unavailable) if unavailable else rows)
        self._is_parsing = False
        if unavailable and not self.has_unavailable:
            self.has_unavailable = bool(
                self._find(rows, f"{SAME_ROW} AND t.{UNAVAILABLE} IS NOT NULL")
            )
        if self.looks_for_split_keys and self.split_key is None:
            found = self._find(rows, f"t.{KEY} = s.{KEY} AND t.{PARTITION} <> s.{PARTITION}")
            self.split_key = found[0][0] if found else None
        if is_staged:
            self._run(f"DROP TABLE {STAGE}")

    def _staged(self, parts: Iterable[pa.Table]) -> _Rows:
        self._run(
            f"CREATE TEMPORARY TABLE {STAGE} AS "
            f"SELECT {self._listed} FROM {self._table} WITH NO DATA"
        )
        self._copy(STAGE, parts)
        return _Rows(f"SELECT {self._listed} FROM {STAGE}")

    def _as_parameters(self, rows: pa.Table) -> _Rows:
        arrays = [as_array(column) for column in rows.columns]
        if any("\0" in each for each in arrays):
            raise Unfit("it has a NUL")
        values = ", ".join(
            f"{quote(name)}::{unsized(self.types[name])} AS {quote(name)}" for name in self._columns
        )
        sources = ", ".join(f"${number}::text[]" for number in range(1, len(arrays) + 1))
        return _Rows(f"SELECT {values} FROM unnest({sources}) AS s ({self._listed})", arrays)

    def _completed(self, rows: _Rows, fields: set[str]) -> _Rows:
        """Give rows the values that they lack, from the rows that they replace."""
        values = {name: f"s.{quote(name)}" for name in self._columns}
        lacking = f"s.{UNAVAILABLE}"
        for column in self._layout.columns:
            if column.field in fields:
                name = quote(column.name)
                text = Literal(column.name).as_string()
                is_known = f"{text} = ANY(s.{UNAVAILABLE}) AND num_nonnulls(t.{name}) = 1"
                values[column.name] = f"CASE WHEN {is_known} THEN t.{name} ELSE s.{name} END"
                lacking = f"array_remove({lacking}, CASE WHEN {is_known} THEN {text} END)"
        values[UNAVAILABLE] = f"nullif({lacking}, '{{}}')"
        listed = ", ".join(f"{value} AS {quote(name)}" for name, value in values.items())
        query = f"SELECT {listed} FROM ({rows.query}) s LEFT JOIN {self._table} t ON {SAME_ROW}"
        return rows._replace(query=query)

    def _merge(self, rows: _Rows) -> None:
        action = "UPDATE SET " + ", ".join(f"{name} = excluded.{name}" for name in self._names)
        if self._is_ahead:
            action += f" WHERE t.{OFFSET} < excluded.{OFFSET}"
        elif self._reinserts:
            self._reinsert(rows)
            action = "NOTHING"
        stored_count = self._database.change(
            f"INSERT INTO {self._table} AS t ({self._listed}) {rows.query} "
            f"ON CONFLICT ({KEY}, {PARTITION}) DO {action}",
            *rows.parameters,
        )
        self.has_stored |= stored_count > 0 or self._reinserts

    def _reinsert(self, rows: _Rows) -> None:
        """Replace the rows that exist, and keep their values in the user's own columns."""
        found = self._run(
            "SELECT attname::text FROM pg_attribute WHERE attrelid = to_regclass($1) "
            "AND attnum > 0 AND NOT attisdropped AND attgenerated = ''",
            self._table,
        )
        own = [quote(name) for (name,) in found if name not in self._columns]
        values = [*(f"s.{name}" for name in self._names), *(f"t.{name}" for name in own)]
        # The count makes PostgreSQL delete all rows before it inserts the first.
        self._run(
            f"WITH s AS MATERIALIZED ({rows.query}), "
            f"gone AS (DELETE FROM {self._table} t USING s WHERE {SAME_ROW} RETURNING t.*) "
            f"INSERT INTO {self._table} ({', '.join([*self._names, *own])}) "
            f"OVERRIDING SYSTEM VALUE SELECT {', '.join(values)} FROM s JOIN gone t ON {SAME_ROW} "
            "WHERE (SELECT count(*) FROM gone) > 0",
            *rows.parameters,
        )

    def _find(self, rows: _Rows, condition: str) -> list[tuple[Any, ...]]:
        """Return the key of one of these rows, `s`, for which the table has such a row `t`."""
        return self._run(
            f"SELECT s.{KEY} FROM ({rows.query}) s, "
            f"LATERAL (SELECT FROM {self._table} t WHERE {condition} LIMIT 1) other LIMIT 1",
            *rows.parameters,
        )

    def _rows_of(self, changes: Sequence[Change]) -> Iterable[pa.Table]:
        for start in range(0, len(changes), COPY_ROWS):
            yield rows_of_changes(changes[start : start + COPY_ROWS], self._layout, self.types)

    def _copy(self, table: str, parts: Iterable[pa.Table]) -> None:
        statement = f"COPY {table} ({self._listed}) FROM STDIN (FORMAT csv)"
        for rows in parts:
            # Convert first, because no timeout ends a sink that freezes during COPY.
            data = as_csv(rows.columns)
            with self._database.connection.cursor() as cursor:
                with cursor.copy(statement) as copy:
                    copy.write(data)
                if table == self._table:
                    self.sent_count += len(rows)
                    self.has_stored |= cursor.rowcount > 0


def _removals(changes: Sequence[Change]) -> dict[tuple[int, str | None], int]:
    """Return the offset of the last removal by partition and key. A truncation has no key."""
    return {
        (each.partition, None if each.op == TRUNCATE else each.key): each.offset
        for each in changes
        if each.op in REMOVALS
    }
