"""Gives a table in PostgreSQL the columns of a migration, within the caller's transaction.

The table is altered, and never replaced, so it keeps its rights, indexes, triggers and views.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import psycopg
import pyarrow as pa
from psycopg import sql

from raftlog.base.text.pasting import to_paste
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.formats.values import NULL_WORDS
from raftlog.pipelines.jobs.capture.connections import is_temporary, reason_of
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.kinds import BIGINT, JSONB, TIMESTAMPTZ, parts_of
from raftlog.pipelines.tables.changes.layout import UNAVAILABLE, Column
from raftlog.pipelines.tables.columns import PARTITION
from raftlog.pipelines.tables.formats.types import is_number

from ..upserts.migrations import Migration
from .constraints import has_cascades
from .locks import TableLock
from .store import NAMING, PostgresStore, quote
from .text import sql_type
from .views import view_locks, without_views

DROPPED_PREFIX: Final = "_dropped_"
SPARE_NAME: Final = "_raftlog_renamed"  # A column has it only within a transaction.


class Columns:
    """The columns of one table during one migration. All methods raise ClientError."""

    def __init__(
        self, store: PostgresStore, migration: Migration, warn: Callable[[str], None]
    ) -> None:
        self._store = store
        self._run = store.database.run
        self._table = store.sql_name
        self._migration = migration
        self._warn = warn
        actual = self._actual = store.column_types()
        self._dropped = [old.name for old in migration.dropped if old.name in actual]
        self._renamed: dict[str, str] = {}  # The old names, by the new ones.
        # The user may have migrated the table already.
        for old, new in migration.renamed:
            if old.name in actual and new.name in actual.keys() - self._dropped:
                self._dropped.append(old.name)
            elif old.name in actual:
                self._renamed[new.name] = old.name
        self._retyped = [new for old, new in migration.retyped if self._must_retype(old, new)]

    def _must_retype(self, old: Column, new: Column) -> bool:
        """A type that the user has given the column stays, unless another one is declared."""
        actual = self._actual.get(self._renamed.get(new.name, new.name))
        is_ours = actual == sql_type(old.kind)
        return (is_ours or new.is_declared) and actual not in (None, sql_type(new.kind))

    @property
    def plain(self) -> list[Column]:
        """The columns that change their types, and whose values come from plain JSON."""
        return [column for column in self._retyped if column.field in self._migration.plain]

    def current_name(self, name: str) -> str | None:
        """Return the name that a column has before the migration, or None if it is new."""
        current = self._renamed.get(name, name)
        return current if current in self._actual.keys() - self._dropped else None

    def types_after(self, wanted: Mapping[str, str]) -> dict[str, str]:
        """Return the base types that these columns will have. New ones get the wanted type."""
        found = self._store.base_types()
        for name in self._dropped:
            del found[name]
        found |= {new: found[old] for new, old in self._renamed.items()}
        found |= {column.name: sql_type(column.kind) for column in self._retyped}
        return {name: found.get(name, kind) for name, kind in wanted.items()}

    def needed_lock(self, wanted: Collection[str]) -> TableLock | None:
        """Return the lock that `migrated` takes, or None if readers can continue meanwhile."""
        has_changes = self._dropped or self._renamed or self._retyped or self._migration.relaxed
        if not self._actual or not (has_changes or set(wanted) - self._actual.keys()):
            return None
        retyped = [self._renamed.get(column.name, column.name) for column in self._retyped]
        return TableLock(self._store.database, self._table, view_locks(self._store, retyped))

    @contextmanager
    def migrated(
        self, wanted: Mapping[str, str], *, keeps_values: bool, lock_wait_s: float = 0
    ) -> Iterator[None]:
        """Alter the table. Without `keeps_values`, the block must write all rows again."""
        if (lock := self.needed_lock(wanted)) is not None:
            lock.take(wait_s=lock_wait_s)
        for name in self._dropped:
            self._drop(name)
        for new, old in self._renamed.items():
            self._run(f"ALTER TABLE {self._table} RENAME {quote(old)} TO {quote(new)}")
        with without_views(self._store, [column.name for column in self._retyped]):
            for column in self._retyped:
                if keeps_values:
                    self._convert(column)
                else:
                    self._replace(column, wanted)
            self._store.ensure_columns(wanted)
            for column in self._migration.relaxed:
                self._try(f"ALTER {quote(column.name)} DROP NOT NULL")
            yield
        for column in (*self._migration.added, *(new for _, new in self._migration.renamed)):
            self._take_over_views(column.name, wanted)

    def _try(self, *changes: str) -> str | None:
        """Alter the table. If the database refuses that, change nothing, and return why."""
        try:
            with self._store.database.connection.transaction():
                for change in changes:
                    self._run(f"ALTER TABLE {self._table} {change}")
        except psycopg.Error as error:
            if is_temporary(error) or isinstance(error, psycopg.errors.InsufficientPrivilege):
                raise
            # The detail names what depends on a column. That of other errors can quote a row.
            has_names = (error.sqlstate or "").startswith(("0A", "2B"))
            detail = error.diag.message_detail if has_names else None
            return detail.partition("\n")[0] if detail else reason_of(error)
        return None

    def _drop(self, name: str) -> None:
        """Drop a column. One that a view uses stays under another name, without values."""
        column = quote(name)
        reason = self._try(f"DROP {column}")
        if reason is None:
            return
        kept = NAMING.shortened(DROPPED_PREFIX + name)
        taken = self._store.column_types()
        while kept in taken:
            kept = NAMING.shortened(f"{kept}_")
        if self._try(
            f"ALTER {column} DROP NOT NULL, ALTER {column} DROP DEFAULT",
            f"RENAME {column} TO {quote(kept)}",
        ):
            raise ClientError(
                f"{self._store.place}: the source has dropped the column {name}, but {reason}; "
                "drop both with" + to_paste(f"ALTER TABLE {self._table} DROP {column} CASCADE")
            )
        self._run(f"UPDATE {self._table} SET {quote(kept)} = NULL")
        self._warn(
            f"{self._store.place}: {reason}, so that column stays as {kept}, and is always null; "
            "drop it when nothing uses it"
        )

    def _take_over_views(self, name: str, wanted: Collection[str]) -> None:
        """Give a column the views of a dropped one of its name, and remove what was left of that.

        So the result is the same if a column is replaced in two deployments instead of one.
        """
        kept = NAMING.shortened(DROPPED_PREFIX + name)
        left = self._actual.keys() - {*wanted, *self._dropped, *self._renamed.values()}
        if kept not in left:
            return
        if self._run(f"SELECT 1 FROM {self._table} WHERE num_nonnulls({quote(kept)}) = 1 LIMIT 1"):
            return  # The user has put it to another use.
        TableLock(self._store.database, self._table).take()
        alter = f"ALTER TABLE {self._table}"
        try:
            with self._store.database.connection.transaction():
                # The text of the views must have the name, so the empty column borrows it.
                self._run(f"{alter} RENAME {quote(name)} TO {SPARE_NAME}")
                self._run(f"{alter} RENAME {quote(kept)} TO {quote(name)}")
                with without_views(self._store, [name]):
                    self._run(f"{alter} DROP {quote(name)}")
                    self._run(f"{alter} RENAME {SPARE_NAME} TO {quote(name)}")
        except (ClientError, psycopg.Error) as error:
            if isinstance(error, psycopg.Error) and is_temporary(error):
                raise
            self._warn(
                f"{self._store.place}: the column {name} is back, but what uses {kept} can't be "
                "created again for it, and still gets null; create that again yourself"
            )

    def _convert(self, column: Column) -> None:
        """Change the type of a column, and keep its values."""
        actual = self._actual[self._renamed.get(column.name, column.name)]
        name = quote(column.name)
        wanted = sql_type(column.kind)
        text = f"{name}::text"
        kind = arrow_type(column.kind)
        if actual == "text" and (is_number(kind) or kind == pa.bool_()):
            text = _without_null_words(name, keeps_nan=column.kind != BIGINT)
        value = f"{text}::{wanted}"
        base, sizes, _ = parts_of(column.kind)
        if column.field in self._migration.plain and column.kind == JSONB:
            value = f"to_jsonb({name})"
        elif actual == BIGINT and base == TIMESTAMPTZ and sizes:
            seconds = f"({name} * 1e-{sizes[0]}) || ' seconds'"
            value = f"timestamptz 'epoch' + ({seconds})::interval"
        elif actual == BIGINT and wanted == "date":
            value = f"date 'epoch' + {name}::integer"
        elif actual == "text" and wanted == "double precision[]":  # pgvector writes `[1,2]`.
            value = rf"regexp_replace({name}, '^\[([^:]*)\]$', '{{\1}}')::{wanted}"
        elif column.is_declared and wanted != "text":
            exact = {"numeric": "numeric", "double precision": "numeric", "date": TIMESTAMPTZ}
            plain = exact.get(base, base) + "[]" * wanted.endswith("[]")
            differs = f"{value}::text::{plain} <> {text}::{plain}"
            if self._run(f"SELECT 1 FROM {self._table} WHERE {differs} LIMIT 1"):
                raise ClientError(
                    f"{self._store.place}: the column {column.name} can't become {wanted}, which "
                    "would change a value in the table; declare another type, or fill a new table"
                )
        if reason := self._try(f"ALTER {name} TYPE {wanted} USING {value}"):
            raise self._unchangeable(column, reason)

    def _replace(self, column: Column, written: Collection[str]) -> None:
        """Change the type of a column whose values are about to be replaced."""
        name = quote(column.name)
        wanted = sql_type(column.kind)
        to_null = f"ALTER {name} DROP DEFAULT, ALTER {name} TYPE {wanted} USING NULL"
        if self._try(f"ALTER {name} TYPE {wanted} USING {name}::text::{wanted}") is None:
            return
        reason = self._try(to_null)
        # No old value fits, and the column needs one. So all rows must be inserted again.
        # That would lose the values of the user's own columns, and the rows that a cascade reaches.
        has_own_columns = bool(self._store.column_types().keys() - set(written))
        if reason is not None and not has_own_columns and not has_cascades(self._store):
            self._run(f"DELETE FROM {self._table}")
            reason = self._try(to_null)
        if reason is not None:
            raise self._unchangeable(column, reason)

    def _unchangeable(self, column: Column, reason: str) -> ClientError:
        return ClientError(
            f"{self._store.place}: the column {column.name} must become {sql_type(column.kind)}, "
            f"but PostgreSQL refuses that: {reason}. Drop what prevents it, such as NOT NULL or a "
            "constraint for the old type, and start the sink again"
        )


def _without_null_words(text: str, *, keeps_nan: bool) -> str:
    """Return SQL for a text that is null in place of a word such as `n/a`."""
    words = ", ".join(sql.quote(word) for word in sorted(NULL_WORDS))
    is_word = f"lower(btrim({text}, E' \\t\\r\\n')) IN ({words})"
    if keeps_nan:
        is_word += f" AND {text} <> 'NaN'"
    return f"(CASE WHEN {is_word} THEN NULL ELSE {text} END)"


def ensure_unavailable_index(store: PostgresStore) -> None:
    """Index the few rows that lack a value, so that a search for them reads no others."""
    query = (
        "SELECT 1 FROM pg_index "
        "WHERE indrelid = to_regclass($1) AND pg_get_expr(indpred, indrelid) = $2"
    )
    condition = f"({UNAVAILABLE} IS NOT NULL)"
    database = store.database
    if not database.run(query, store.sql_name, condition):
        # A user who does not own the table can still search it.
        with suppress(psycopg.errors.InsufficientPrivilege), database.connection.transaction():
            database.run(f"CREATE INDEX ON {store.sql_name} ({PARTITION}) WHERE {condition}")


def ensure_index(store: PostgresStore, names: Sequence[str]) -> None:
    """Index the source's key, unless an index begins with one of its columns.

    It is not unique, because a key that moves to another partition can briefly have two rows.
    """
    query = (
        "SELECT 1 FROM pg_index JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[0]) "
        "WHERE indrelid = to_regclass($1) AND attname::text = ANY($2::text[]) AND indpred IS NULL"
    )
    if names and not store.database.run(query, store.sql_name, list(names)):
        store.database.run(f"CREATE INDEX ON {store.sql_name} ({', '.join(map(quote, names))})")
