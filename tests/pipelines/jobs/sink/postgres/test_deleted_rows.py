"""A sink with upserts notices that somebody else has deleted its rows, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftlog.pipelines.job_state.links import Destination
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.sink.postgres.store import Database as Connection
from raftlog.pipelines.jobs.sink.postgres.store import PostgresStore
from raftlog.pipelines.jobs.sink.refilling import set_aside
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import change

from .targets import Target

ROWS = [change("c", n, n=n) for n in range(300)]


@contextmanager
def running(database: Database, *, commits: bool = True) -> Iterator[PostgresStore]:
    """Yield the store of a sink that has started."""
    with closing(Connection(database.url)) as connection:
        store = PostgresStore(connection, "orders")
        store.on_loss = pytest.fail
        store.load(database.value("SELECT state->>'topic_id' FROM raftlog_sinks"))
        if commits:
            commit(store)
        yield store


def commit(store: PostgresStore, statement: str = "SELECT") -> None:
    with store.transaction():
        store.write(store.state, lambda: store.database.run(statement))


def gap_of(store: PostgresStore) -> Problem | None:
    """Return what the sink reports after its next interval."""
    with store.transaction():
        return store.gap()


def test_deleted_rows_are_a_gap_until_a_new_table_is_filled(
    target: Target, database: Database
) -> None:
    target.sink(*ROWS, options="--upsert")
    with running(database) as store:
        database.run("DELETE FROM orders WHERE id >= 150")
        gap = gap_of(store)
        assert (gap.code, gap.subject) == (Cause.ROWS_DELETED, "orders")
        commit(store)
    with running(database) as store:
        assert gap_of(store) == gap  # With the same id, so that a dismissal holds.
        database.run("DELETE FROM orders WHERE id > 1")
        assert gap_of(store).figures != gap.figures

    set_aside(Destination(topics=target.topic, format="postgres", place=database.url), target.topic)
    target.sink(options="--upsert")
    with running(database) as store:
        assert gap_of(store) is None
    assert database.value("SELECT count(*) FROM orders") == len(ROWS)


def test_harmless_events_are_no_gap(target: Target, database: Database) -> None:
    target.sink(*ROWS, options="--upsert")
    with running(database) as store:
        with database.server.connect(database.name) as other, other.transaction():
            other.execute("LOCK orders")
            assert gap_of(store) is None  # The look for the rows does not wait.
        for statements in (
            ["BEGIN", "DELETE FROM orders", "ROLLBACK"],
            ["SELECT pg_stat_reset()", "VACUUM FULL orders"],
            ["ALTER TABLE orders ADD own serial"],
            ["BEGIN", "CREATE TEMP TABLE kept AS TABLE orders", "TRUNCATE orders",
             "INSERT INTO orders TABLE kept", "COMMIT"],
        ):  # fmt: skip
            database.run(*statements)
            assert gap_of(store) is None, statements
        commit(store, "DELETE FROM orders WHERE id >= 200")
        assert gap_of(store) is None
        target.sink(*(change("d", n) for n in range(150)), options="--upsert")  # Another sink.
        assert gap_of(store) is None


def test_the_keys_stay_out_of_the_shared_table(target: Target, database: Database) -> None:
    target.sink(change("c", 4711, n=1), options="--upsert")
    sample = database.value("SELECT (state->'sample')::text FROM raftlog_sinks")
    assert "digest" in sample
    assert "4711}" not in sample


def test_an_appended_table_may_be_pruned(target: Target, database: Database) -> None:
    target.sink(*ROWS[:3])
    with running(database) as store:
        database.run("DELETE FROM orders")
        assert gap_of(store) is None


def test_a_released_loss_is_read(database: Database) -> None:
    text = (Path(__file__).parents[4] / "released/sink-sample-1/postgres.json").read_text()
    database.run(
        "CREATE TABLE orders (_partition int, _offset bigint, _key text)",
        "INSERT INTO orders VALUES (0, 0, 'kept')",
        "CREATE TABLE raftlog_sinks (table_name text PRIMARY KEY, state json, id regclass)",
        f"INSERT INTO raftlog_sinks VALUES ('orders', $q${text}$q$, 'orders')",
    )
    with running(database, commits=False) as store:
        assert "lacks 2 of 3 sampled rows" in gap_of(store).detail
