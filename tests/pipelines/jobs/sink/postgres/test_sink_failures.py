"""A sink says why it can't write a table."""

from __future__ import annotations

from contextlib import closing

import pytest

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.retries import StillWaiting
from raftlog.pipelines.jobs.runtime.work import Destination, Link, WorkReport
from raftlog.pipelines.jobs.sink import destinations
from raftlog.pipelines.jobs.sink.patterns.pattern_sink import _Table
from raftlog.pipelines.jobs.sink.postgres.database import Database as SinkDatabase
from raftlog.pipelines.jobs.sink.postgres.store import PostgresStore
from tests.pipelines.jobs.capture.databases import Database


def test_a_sink_of_one_topic_names_the_holder_of_a_lock(
    database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(destinations, "LOCK_WAIT_MS_MAX", 20)
    database.run("CREATE TABLE orders AS SELECT 1 AS n")
    tables = destinations.Tables(
        Destination(topics="orders", format="postgres", place=database.url)
    )
    store = tables.store_of("orders")
    assert isinstance(store, PostgresStore)
    with closing(tables), database.server.connect(database.name) as holder:
        for statement in ("LOCK orders", "SELECT n FROM orders FOR UPDATE"):
            with holder.transaction():
                holder.execute(statement)
                with pytest.raises(StillWaiting) as raised, store.transaction():
                    store.database.run("UPDATE orders SET n = 2")
            failure = failure_of(raised.value)
            assert failure.code is Cause.TABLE_LOCKED
            assert failure.figures == {"system": "postgres", "pid": holder.info.backend_pid}


def test_a_new_schema_in_the_search_path_does_not_move_a_table(database: Database) -> None:
    database.run(
        "CREATE TABLE orders (_offset bigint); CREATE TABLE other (n int)",
        "CREATE SCHEMA AUTHORIZATION CURRENT_USER",
    )
    with closing(SinkDatabase(database.url)) as connection:
        errors = PostgresStore(connection, "orders").for_errors()
        assert isinstance(errors, PostgresStore)
        assert errors.schema_name == "public"
        assert PostgresStore(connection, "other").schema_name == database.server.superuser


def test_row_security_gets_the_statement_that_lifts_it(database: Database) -> None:
    database.run(
        "CREATE ROLE secured LOGIN; GRANT ALL ON SCHEMA public TO secured; CREATE TABLE t (n int)",
        "ALTER TABLE t OWNER TO secured, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
    )
    with closing(SinkDatabase(database.server.url(database.name, "secured"))) as connection:
        store = PostgresStore(connection, "t")
        with pytest.raises(ClientError) as raised, store.transaction():
            connection.run("SELECT n FROM t")
        assert failure_of(raised.value).figures["secured_table"] == "t"
        database.run(str(raised.value).splitlines()[-1])
        assert connection.run("SELECT n FROM t") == []
    database.run("DROP OWNED BY secured; DROP ROLE secured")


def test_a_table_of_a_pattern_keeps_its_offsets_until_it_is_loaded_again() -> None:
    table = _Table("a", Link("a", "lake/a", "sink-a", offsets={0: 5}), until_end=False)
    links = (Link("a", "lake/a", "sink-a"),)
    table.note(WorkReport(links=links))
    assert table.link is not None
    assert table.link.offsets == {0: 5}
    table.note(WorkReport(links=links, lag_records=0))
    assert table.link.offsets == {}
