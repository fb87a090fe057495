"""Reads a table in PostgreSQL without holding up its writers, its migrations or its vacuum.

Each part of a table has its own transaction, which aims to end within a fraction of a second. The
part goes into a temporary file first, so the transaction does not wait for the comparison.

The parts are no snapshot. A row that is updated meanwhile may come twice, or not at all. It is then
a suspect like any other row that changes.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import IO, Any, Final, NamedTuple

import psycopg
from psycopg import sql

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.capture.connections import Connection, database_errors, local_settings

type Key = Sequence[str | None]

APPLICATION: Final = "raftlog verify"
PART_S: Final = 0.2
BLOCKS_FIRST: Final = 4
BLOCKS_MAX: Final = 2048
PART_KEYS: Final = 1000
BATCH_BYTES: Final = 2**18
LOCKED_S_MAX: Final = 120.0
LOCKED_PAUSE_S: Final = 0.2
SETTINGS: Final = {
    # This is less than `deadlock_timeout`, so a migration is never the victim of a deadlock.
    "lock_timeout": "100ms",
    "statement_timeout": "60s",
    "idle_in_transaction_session_timeout": "10s",
    "max_parallel_workers_per_gather": "0",
    "jit": "off",
    "search_path": "pg_catalog",
}
SIZE_QUERY: Final = """
SELECT max(pg_relation_size(oid)) / current_setting('block_size')::int,
    has_table_privilege(%(name)s, 'SELECT'), count(*) > 1
FROM pg_class
WHERE oid = %(name)s::regclass OR oid IN (SELECT relid FROM pg_partition_tree(%(name)s::regclass))
"""
INDEX_QUERY: Final = """
SELECT FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
WHERE indrelid = %s::regclass AND attname = ANY(%s) AND indisvalid AND indpred IS NULL
"""


class Batch(NamedTuple):
    """Some rows, column by column. A row's version changes whenever the row is written."""

    columns: Sequence[Sequence[Any]]
    versions: Sequence[Any]
    weights: Sequence[int] | None = None  # In a table of events, -1 takes a row away.


@contextmanager
def reading(connection: Connection) -> Iterator[None]:
    """Run one short transaction that only reads. Raises psycopg.Error."""
    with connection.transaction():
        mode = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY"
        connection.execute(f"{mode}; {local_settings(connection, SETTINGS)}")
        yield


@dataclass(frozen=True)
class DatabaseTable:
    """The `columns` of a table, as PostgreSQL's text. The first `key_count` are its key."""

    connection: Connection
    name: str  # With its schema, and quoted.
    columns: Sequence[str]
    key_count: int
    operator_schemas: Sequence[str] = ()  # Where the operators of the key's index are.

    def batches(self, keys: Sequence[Key] | None) -> Iterator[Batch]:
        """Yield at least the rows with these keys, or all. Raises ClientError."""
        with database_errors():
            last_block, may_read_all, is_partitioned = self._briefly(
                lambda: self.connection.execute(SIZE_QUERY, {"name": self.name}).fetchall()[0]
            )
            # A right to some columns does not include the system columns `xmin` and `ctid`.
            select = self._select("xmin" if may_read_all else "0", is_partitioned=is_partitioned)
            if keys is not None and self._has_index():
                for start in range(0, len(keys), PART_KEYS):
                    yield from self._looked_up(select, keys[start : start + PART_KEYS])
            elif may_read_all or not self.key_count:
                yield from self._by_blocks(select, last_block)
            else:
                yield from self._by_key(select)

    def _select(self, version: str, *, is_partitioned: bool) -> sql.Composed:
        columns = sql.SQL(", ").join([*map(sql.Identifier, self.columns), sql.SQL(version)])
        only = "" if is_partitioned else "ONLY "  # A child has a topic of its own.
        return sql.SQL("SELECT ") + columns + sql.SQL(f" FROM {only}{self.name}")

    @property
    def _key(self) -> sql.Composed:
        return sql.SQL(", ").join(map(sql.Identifier, self.columns[: self.key_count]))

    def _has_index(self) -> bool:
        names = list(self.columns[: self.key_count])
        return bool(
            self._briefly(
                lambda: self.connection.execute(INDEX_QUERY, [self.name, names]).fetchall()
            )
        )

    def _looked_up(self, select: sql.Composed, keys: Sequence[Key]) -> Iterator[Batch]:
        rows = sql.SQL(", ").join(map(_literal_row, keys))
        try:
            yield from self._part(select + sql.SQL(" WHERE ({}) IN ({})").format(self._key, rows))
        except psycopg.DataError:
            # A key of the other side is no value of this side's type, so no row has it.
            if len(keys) > 1:
                yield from self._looked_up(select, keys[: len(keys) // 2])
                yield from self._looked_up(select, keys[len(keys) // 2 :])

    def _by_blocks(self, select: sql.Composed, last_block: int) -> Iterator[Batch]:
        """Read in the order of the disk, which needs no index. Later blocks have later writes."""
        start = 0
        count = BLOCKS_FIRST
        while start <= last_block:
            blocks = sql.SQL(f" WHERE ctid >= '({start},0)' AND ctid < '({start + count},0)'")
            with self._spooled(select + blocks) as (file, took_s):
                yield from _batches_in(file)
            start += count
            count = min(2 * count, BLOCKS_MAX) if took_s < PART_S / 2 else max(count // 2, 1)

    def _by_key(self, select: sql.Composed) -> Iterator[Batch]:
        order = sql.SQL(" ORDER BY {} LIMIT {}").format(self._key, PART_KEYS)
        after: sql.Composable = sql.SQL("")
        while True:
            last = None
            for last in self._part(select + after + order):
                yield last
            if last is None:
                return
            key = [column[-1] for column in last.columns[: self.key_count]]
            after = sql.SQL(" WHERE ({}) > {}").format(self._key, _literal_row(key))

    def _part(self, query: sql.Composed) -> Iterator[Batch]:
        with self._spooled(query) as (file, _):
            yield from _batches_in(file)

    @contextmanager
    def _spooled(self, query: sql.Composed) -> Iterator[tuple[IO[bytes], float]]:
        """Yield a file with the result of a query, and how long its transaction took."""

        def copy_rows() -> float:
            started_s = time.monotonic()
            schemas = ", ".join(("pg_catalog", *self.operator_schemas))
            self.connection.execute(f"SET LOCAL search_path = {schemas}")
            statement = sql.SQL("COPY ({}) TO STDOUT").format(query)
            with self.connection.cursor() as cursor, cursor.copy(statement) as lines:
                file.writelines(lines)
            return time.monotonic() - started_s

        with tempfile.TemporaryFile() as file:
            took_s = self._briefly(copy_rows)
            file.seek(0)
            yield file, took_s

    def _briefly[Result](self, read: Callable[[], Result]) -> Result:
        return briefly(self.connection, read, subject=self.name)


def briefly[Result](connection: Connection, read: Callable[[], Result], *, subject: str) -> Result:
    """Call `read` in a transaction. While the table is locked, wait outside of one."""
    deadline_s = time.monotonic() + LOCKED_S_MAX
    while time.monotonic() < deadline_s:
        with suppress(psycopg.errors.LockNotAvailable), reading(connection):
            return read()
        time.sleep(LOCKED_PAUSE_S)
    raise ClientError(f"{subject} has been locked for {LOCKED_S_MAX:.0f} seconds")


def _literal_row(key: Key) -> sql.Composed:
    return sql.SQL("({})").format(sql.SQL(", ").join(map(sql.Literal, key)))


def _batches_in(file: IO[bytes]) -> Iterator[Batch]:
    while lines := file.readlines(BATCH_BYTES):
        *columns, versions = zip(*map(_cells_of, lines), strict=True)
        yield Batch(columns, versions)


def _cells_of(line: bytes) -> Sequence[str | None]:
    """Split a line of COPY's text format, whose escapes are among those of Python."""
    if b"\\" not in line:
        return line[:-1].decode().split("\t")
    return [
        None if cell == rb"\N" else cell.decode("unicode_escape").encode("latin-1").decode()
        for cell in line[:-1].split(b"\t")
    ]
