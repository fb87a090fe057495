"""Detects cheaply whether a migration has changed the captured tables. It locks no table.

A survey reads the full table definitions. A look reads only a digest of them.

Each change of a catalog row gives it another `xmin`. So a digest counts the rows that describe the
tables, and adds up their `xmin`s. Other tables, VACUUM and ANALYZE do not change it.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import psycopg
from psycopg import sql

from .catalog import Table
from .connections import Connection
from .state import TableState

STATEMENT: Final = "raftlog_look"
LOCK_WAIT_MS_MAX: Final = 20  # VACUUM FULL locks a catalog. The stream must not wait for that.
OWN_PUBLICATION: Final = "(SELECT oid FROM pg_publication WHERE pubname = {publication})"
WATCHED_ROWS: Final = (
    "pg_class WHERE oid = ANY({parts})",
    "pg_class WHERE relname = ANY({vacant_names}) AND relpersistence <> 't'",
    "pg_namespace WHERE nspname = ANY({schemas})",
    "pg_inherits WHERE inhparent = ANY({parts})",
    "pg_index WHERE indrelid = ANY({roots}) AND indisunique",
    "pg_attribute WHERE attrelid = ANY({roots}) AND attnum > 0",
    "pg_attribute WHERE attrelid = ANY(ARRAY("
    "SELECT typrelid FROM pg_type WHERE oid = ANY({composites})))",
    # A new value is a new row, so this watches all values of the types, and not only known ones.
    "pg_enum WHERE enumtypid = ANY(ARRAY(SELECT enumtypid FROM pg_enum WHERE oid = ANY({labels})))",
    "pg_publication WHERE pubname = {publication}",
    f"pg_publication_rel WHERE prpubid = {OWN_PUBLICATION}",
    f"pg_publication_namespace WHERE pnpubid = {OWN_PUBLICATION}",
)


class Look(NamedTuple):
    """The catalog at one moment."""

    time_s: float  # That moment was not before this monotonic time.
    snapshot: str  # The transactions that were visible, as a `pg_snapshot`.
    digest: tuple[str, ...]


class CatalogWatch:
    """Looks at the tables of the last survey."""

    def __init__(self, connection: Connection, publication: str) -> None:
        self._connection = connection
        self._publication = publication
        self._query = ""
        self._prepared = ""

    def begin(
        self,
        session: Connection,
        surveyed: Mapping[str, Table],
        known: Mapping[str, TableState],
        *,
        time_s: float,
    ) -> Look:
        """Watch the surveyed tables from now on, and return the first look.

        `session` must be in the survey's transaction. Raises psycopg.Error.
        """
        tables = surveyed.values()
        # A table that is gone may return. Any other new table has no topic, and so no reader.
        vacant = [each for name, each in known.items() if name not in surveyed]
        values = {
            "roots": _array("oid", (each.root.oid for each in tables)),
            "parts": _array("oid", (oid for each in tables for oid in each.part_oids)),
            "labels": _array("oid", (oid for each in tables for oid in each.shape.labels)),
            "composites": _array("oid", (oid for each in tables for oid in each.shape.attributes)),
            "vacant_names": _array("name", (each.table for each in vacant)),
            "schemas": _array(
                "name", {each.schema for each in tables} | {each.schema for each in vacant}
            ),
            "publication": sql.Literal(self._publication),
        }
        digests = ", ".join(
            f"(SELECT concat(count(*), ' ', sum(xmin::text::int8)) FROM {rows})"
            for rows in WATCHED_ROWS
        )
        query = sql.SQL(f"SELECT pg_current_snapshot()::text, {digests}").format(**values)
        self._query = query.as_string(session)
        ((snapshot, *digest),) = session.execute(self._query).fetchall()
        return Look(time_s, snapshot, tuple(digest))

    def look(self) -> Look | None:
        """Return a new look, or None if a catalog is locked or the connection is lost.

        The next survey reports a lost connection.
        """
        time_s = time.monotonic()
        try:
            if self._prepared != self._query:  # Planning takes longer than running it.
                self._run("DEALLOCATE ALL")
                self._prepared = ""
                self._run(f"PREPARE {STATEMENT} AS {self._query}")
                self._prepared = self._query
            ((snapshot, *digest),) = self._run(f"EXECUTE {STATEMENT}").fetchall()
        except psycopg.OperationalError:
            return None
        return Look(time_s, snapshot, tuple(digest))

    def _run(self, statement: str) -> psycopg.Cursor[tuple[str, ...]]:
        # The statements of one message are one transaction, and need only one round trip.
        cursor = self._connection.execute(
            f"SET LOCAL lock_timeout = {LOCK_WAIT_MS_MAX}; {statement}"
        )
        cursor.nextset()
        return cursor


def _array(kind: str, values: Iterable[int | str]) -> sql.Composed:
    return sql.Literal(sorted(set(map(str, values)))) + sql.SQL(f"::{kind}[]")
