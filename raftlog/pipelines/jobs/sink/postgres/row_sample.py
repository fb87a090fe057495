"""Notices that somebody else has deleted rows from a copy, without a scan of the table.

At each commit, the sink notes the keys of a few rows that the table has. The next transaction looks
them up before it changes anything. So no delete of a sink counts, whatever has caused it.

The keys stay in memory, because more users may read the table of states than the copy. The commit
stores only their digest. After a rollback, a failover or another sink's commit, the digest differs,
and the keys prove nothing.

PostgreSQL's statistics can't prove a loss, because they also count deletes that were rolled back.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final

import msgspec
import psycopg

from raftlog.pipelines.job_state.open_gaps import as_gap
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.tables.columns import KEY, PARTITION

from .database import Database

ROWS_MAX: Final = 100  # A delete of 5% of all rows hits one of them in 99% of the cases.
KEY_BYTES_MAX: Final = 200  # Each lookup sends all keys.
GROWTH_MAX: Final = 1.1  # The sample is drawn again when the table has grown by this factor.
LOOK_MS_MAX: Final = 2000
# The table is locked, gone, altered or slow. If that matters, the sink's own statements report it.
NO_LOOK: Final = (
    psycopg.errors.LockNotAvailable,
    psycopg.errors.QueryCanceled,
    psycopg.ProgrammingError,
    psycopg.DataError,
)

type RowKey = tuple[int, str]  # The partition and the key.


class Loss(msgspec.Struct, frozen=True):
    """The last time that rows of a sample were missing."""

    id: str
    missing_count: int
    sampled_count: int

    def as_problem(self, place: str) -> Problem:
        detail = (
            f"somebody else has deleted rows from {place}, which lacks {self.missing_count} of "
            f"{self.sampled_count} sampled rows"
        )
        # The table's state keeps it, so it ends with that table.
        return as_gap(Problem(Cause.ROWS_DELETED, place, detail), self.id, is_lasting=False)


class Sample(msgspec.Struct, frozen=True):
    """A part of the stored state."""

    digest: str = ""  # Identifies the keys that the sink has noted at this commit.
    loss: Loss | None = None


class RowSample:
    """The sample of one table. Call its methods within a transaction, with quoted names."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.stored = Sample()
        self._keys: tuple[RowKey, ...] = ()
        self._pages = 0  # The table's size at the draw.
        self._found: Loss | None = None  # The next commit stores it.

    @property
    def loss(self) -> Loss | None:
        return self._found or self.stored.loss

    def forget(self) -> None:
        """Begin again, because the table is new or was built again."""
        self.stored = Sample()
        self._keys = ()
        self._found = None

    def check(self, *, table: str, states: str, name: str) -> None:
        """Look for the noted keys. The transaction must not have changed the table yet."""
        if not self._keys:
            return
        # One statement reads the digest and the rows, because another sink may commit at any time.
        is_current = f"(SELECT state->'sample'->>'digest' FROM {states} WHERE table_name = $2) = $3"
        with suppress(*NO_LOOK), self._looking_at(table):
            rows = self._look_up(table, is_current, name, _digest_of(self._keys))
            missing = sorted(key for key, exists in rows.items() if not exists)
            self._found = Loss(_digest_of(missing), len(missing), len(rows)) if missing else None

    def renew(self, table: str) -> Sample:
        """Return the sample for a commit, after the last change of the table."""
        keys: tuple[RowKey, ...] = ()
        with suppress(*NO_LOOK), self._looking_at(table):
            keys = tuple(key for key, exists in self._look_up(table, "true").items() if exists)
            pages = self._pages_of(table)
            if len(keys) < ROWS_MAX / GROWTH_MAX or pages > self._pages * GROWTH_MAX:
                keys = self._draw(table, pages)
                self._pages = pages
        self._keys = keys
        self.stored = Sample(_digest_of(keys), self.loss)
        self._found = None
        return self.stored

    @contextmanager
    def _looking_at(self, table: str) -> Iterator[None]:
        """Raise an error of NO_LOOK rather than wait. The rollback ends the lock and settings."""
        with self._database.connection.transaction(force_rollback=True):
            # Without `row_security`, a policy raises an error instead of hiding rows.
            self._database.run(
                f"LOCK TABLE ONLY {table} IN ACCESS SHARE MODE NOWAIT; "
                "SET LOCAL row_security = off; SET LOCAL enable_seqscan = off; "
                f"SET LOCAL statement_timeout = {LOOK_MS_MAX}"
            )
            yield

    def _look_up(self, table: str, condition: str, *parameters: str) -> dict[RowKey, bool]:
        """Return which of the noted rows exist, or nothing if the SQL `condition` does not hold."""
        rows = self._database.run(
            f"SELECT (s->>0)::int, s->>1, (SELECT true FROM ONLY {table} t "
            f"WHERE t.{KEY} = s.s->>1 AND t.{PARTITION} = (s.s->>0)::int LIMIT 1) "
            f"FROM json_array_elements($1::json) AS s (s) WHERE {condition}",
            msgspec.json.encode(self._keys).decode(),
            *parameters,
        )
        return {(partition, key): bool(exists) for partition, key, exists in rows}

    def _pages_of(self, table: str) -> int:
        query = "SELECT pg_relation_size(to_regclass($1)) / current_setting('block_size')::int"
        return int(self._database.run(query, table)[0][0])

    def _draw(self, table: str, pages: int) -> tuple[RowKey, ...]:
        """Read about as many pages as there are rows to choose."""
        percent = 100 * ROWS_MAX / max(pages, ROWS_MAX)
        rows = self._database.run(
            f"SELECT {PARTITION}::int, {KEY}::text FROM ONLY {table} "
            f"TABLESAMPLE SYSTEM ({percent}) "
            f"WHERE octet_length({KEY}) <= {KEY_BYTES_MAX} AND {PARTITION} IS NOT NULL "
            f"ORDER BY random() LIMIT {ROWS_MAX}"
        )
        return tuple((partition, key) for partition, key in rows)


def _digest_of(keys: Sequence[RowKey]) -> str:
    return hashlib.sha256(msgspec.json.encode(keys)).hexdigest()[:16]
