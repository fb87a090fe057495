"""The application's writes. They follow the catalog, so they continue through any migration."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from random import Random
from typing import Any, Final, NamedTuple

import psycopg
from psycopg import errors

PAUSE_S: Final = 0.02
# SQL for a value of each type, from the random number `n`.
VALUES: Final = {
    "bool": "{n} % 2 = 0",
    "int2": "{n} % 1000",
    "int4": "{n}",
    "int8": "{n} * 1000003::bigint",
    "float8": "{n} / 7.0",
    "numeric": "{n} / 3.0",
    "text": "E'caf\\u00e9 \\t\"\\\\ ' || {n}",
    "varchar": "'v' || {n}",
    "date": "date '2020-01-01' + {n} % 3000",
    "timestamp": "timestamp '2020-01-01' + {n} * interval '1.000001 s'",
    "timestamptz": "timestamptz '2020-01-01 00:00+02' + {n} * interval '1.000001 s'",
    "uuid": "md5({n}::text)::uuid",
    "jsonb": "jsonb_build_object('n', {n})",
    "bytea": "decode(md5({n}::text), 'hex')",
    "_int4": "ARRAY[{n}, NULL]",
}
COLUMNS_QUERY: Final = """
SELECT attrelid::regclass::text, quote_ident(attname), typname, attnotnull, (
    SELECT confrelid::regclass::text FROM pg_constraint
    WHERE conrelid = attrelid AND contype = 'f' AND conkey = ARRAY[attnum]
)
FROM pg_attribute JOIN pg_class c ON c.oid = attrelid JOIN pg_type t ON t.oid = atttypid
WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attnum > 0 AND NOT attisdropped
    AND attidentity = '' AND relname <> 'django_migrations' AND relname !~ '^quiet_'
ORDER BY 1, attnum
"""
# A migration, a constraint or a restart can refuse any write, as with a real application.
REFUSALS: Final = (
    psycopg.IntegrityError,
    psycopg.OperationalError,
    errors.UndefinedTable,
    errors.UndefinedColumn,
    errors.DatatypeMismatch,
    psycopg.DataError,
)


class Column(NamedTuple):
    name: str
    type: str
    is_required: bool
    parent: str | None  # The table to which its foreign key points.


class Load:
    """Inserts, updates and deletes rows in all tables whose names do not begin with `quiet_`."""

    def __init__(self, url: str, random: Random) -> None:
        self.write_count = 0
        self._url = url
        self._random = random

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Write during the block. Raises AssertionError if the writes have ended early."""
        must_stop = threading.Event()
        thread = threading.Thread(target=self._run, args=(must_stop,))
        thread.start()
        try:
            yield
            assert thread.is_alive(), "the application's writes have failed"
        finally:
            must_stop.set()
            thread.join()

    def _run(self, must_stop: threading.Event) -> None:
        while not must_stop.wait(PAUSE_S):
            with (
                contextlib.suppress(psycopg.OperationalError),
                psycopg.connect(self._url, autocommit=True) as connection,
            ):
                connection.execute("SET lock_timeout = '100ms'")  # A migration wins a deadlock.
                while not must_stop.wait(PAUSE_S) and not connection.closed:
                    with contextlib.suppress(*REFUSALS):
                        self._write(connection)

    def _write(self, connection: psycopg.Connection[Any]) -> None:
        tables: dict[str, list[Column]] = {}
        for table, *column in connection.execute(COLUMNS_QUERY):
            tables.setdefault(table, []).append(Column(*column))
        table = self._random.choice(list(tables))
        columns = tables[table]
        one_row = f"ctid = (SELECT ctid FROM {table} ORDER BY random() LIMIT 1)"
        changed = self._random.choice(columns)
        names = ", ".join(column.name for column in columns)
        statements = [
            f"INSERT INTO {table} ({names}) VALUES ({', '.join(map(self._value, columns))})",
            f"UPDATE {table} SET {changed.name} = {self._value(changed)} WHERE {one_row}",
            f"DELETE FROM {table} WHERE {one_row}",
        ]
        (statement,) = self._random.choices(statements, weights=(4, 4, 1))
        self.write_count += connection.execute(statement).rowcount

    def _value(self, column: Column) -> str:
        if not column.is_required and self._random.random() < 0.1:
            return "NULL"
        if column.parent is not None:
            return f"(SELECT id FROM {column.parent} ORDER BY random() LIMIT 1)"
        return value_of(column.type, self._random)


def value_of(type_name: str, random: Random) -> str:
    """Return SQL for a random value of a type in `pg_type`."""
    return VALUES[type_name].format(n=random.randrange(1_000_000))
