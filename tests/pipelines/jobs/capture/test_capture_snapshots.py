"""Snapshots, and changes of a table's definition."""

from __future__ import annotations

from collections import Counter

import pytest

from raftlog.pipelines.jobs.capture import events, snapshot
from raftlog.pipelines.jobs.capture.attempt import Attempt
from raftlog.pipelines.jobs.capture.connections import connect
from raftlog.pipelines.jobs.capture.database import Database as CapturedDatabase
from raftlog.pipelines.jobs.capture.snapshot import Step
from raftlog.pipelines.jobs.capture.writer import Writer

from .captures import Pipeline
from .versions import ci_on_newest, ci_on_oldest

ORDERS = "CREATE TABLE orders (id int PRIMARY KEY, n int); INSERT INTO orders VALUES (1, 0), (2, 0)"
PARTITIONED = (
    "CREATE TABLE orders (id int PRIMARY KEY, n int) PARTITION BY RANGE (id); "
    "CREATE TABLE low PARTITION OF orders FOR VALUES FROM (0) TO (10); "
    "CREATE TABLE high PARTITION OF orders FOR VALUES FROM (10) TO (20); "
    "INSERT INTO orders VALUES (1, 0), (11, 0)"
)


@pytest.fixture(scope="module")
def version(each_version: int) -> int:
    return each_version


@pytest.mark.parametrize("key_type", ["citext", pytest.param("text", marks=pytest.mark.long)])
@ci_on_newest
@pytest.mark.soak_except(key_type="citext")
def test_a_snapshot_continues_in_steps_while_the_table_changes(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, key_type: str
) -> None:
    """Python would sort these keys in another order."""
    database = pipeline.database
    collation = ' COLLATE "und-x-icu"' if key_type == "text" else ""
    database.run(
        "CREATE EXTENSION citext",
        f"CREATE TABLE t (part int, word {key_type}{collation}, n int, PRIMARY KEY (part, word))",
        "INSERT INTO t SELECT n % 2, chr(65 + n / 2 + n / 2 % 2 * 32) || '''%\\', 0 "
        "FROM generate_series(0, 39) n",
    )
    monkeypatch.setattr(events, "BATCH_BYTES_MAX", 7000)
    monkeypatch.setattr(snapshot, "STEP_S", 0)
    copy = Step.copy

    def change_and_copy(step: Step, tables: list) -> None:
        database.run("UPDATE t SET n = n + 1")  # This is after the LSN of the step.
        copy(step, tables)

    monkeypatch.setattr(Step, "copy", change_and_copy)
    assert pipeline.capture("t").count("continuing") > 3

    found = pipeline.events("t")
    assert sorted(Counter(str(e.key) for e in found if e.op == "r").values()) == [1] * 40
    versions: dict[str, int] = {}
    for event in found:
        assert event.after["n"] == versions.get(str(event.key), 0) + (event.op == "u")
        versions[str(event.key)] = event.after["n"]
    assert pipeline.is_equal("t")


@pytest.mark.long
@ci_on_oldest
def test_a_snapshot_continues_after_keys_of_unusual_types(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run(
        "CREATE TYPE pair AS (a int, b int); CREATE TYPE mood AS ENUM ('sad', 'happy')",
        "CREATE DOMAIN feeling AS mood",
        "CREATE TABLE t (p pair, f feeling, c char(3), PRIMARY KEY (p, f, c))",
        "INSERT INTO t VALUES ('(1,2)', 'sad', 'ab'), ('(1,2)', 'happy', 'ab')",
    )
    monkeypatch.setattr(events, "BATCH_BYTES_MAX", 1)
    monkeypatch.setattr(snapshot, "STEP_S", 0)
    pipeline.capture("t")
    assert [each.key["f"] for each in pipeline.events("t")] == ["sad", "happy"]


@pytest.mark.long
@ci_on_oldest
def test_a_snapshot_begins_again_if_its_key_gets_another_order(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    pipeline.database.run("CREATE TABLE t (id text PRIMARY KEY); INSERT INTO t VALUES ('B'), ('a')")
    monkeypatch.setattr(events, "BATCH_BYTES_MAX", 1)
    monkeypatch.setattr(snapshot, "STEP_S", 0)
    statements = ['ALTER TABLE t ALTER id TYPE text COLLATE "und-x-icu"']
    copy = Attempt._copy

    def copy_and_alter(attempt: Attempt, pending: list) -> bool:
        has_copied = copy(attempt, pending)
        if statements:
            pipeline.database.run(statements.pop())
        return has_copied

    monkeypatch.setattr(Attempt, "_copy", copy_and_alter)
    pipeline.capture("t")
    assert pipeline.is_equal("t")


@ci_on_oldest
def test_a_table_that_is_rewritten_before_its_lock_does_not_look_empty(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A table that is rewritten between the snapshot and the lock looks empty."""
    pipeline.database.run(ORDERS)
    statements = ["ALTER TABLE orders ALTER n TYPE bigint"]
    copy = Step.copy

    def rewrite_and_copy(step: Step, tables: list) -> None:
        if statements:
            pipeline.database.run(statements.pop())
        copy(step, tables)

    monkeypatch.setattr(Step, "copy", rewrite_and_copy)
    assert "was altered while its snapshot began" in pipeline.capture("orders")
    assert pipeline.ops("orders") == "rr"


@ci_on_oldest
def test_a_snapshot_that_fails_midway_is_not_finished(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rows are larger than the socket's buffers, so the query still runs."""
    pipeline.database.run(
        "CREATE TABLE t (id int PRIMARY KEY, body text)",
        "INSERT INTO t SELECT n, repeat('x', 100000) FROM generate_series(1, 300) n",
    )
    cancel = "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query LIKE 'COPY%'"
    statements = [cancel]
    commit = Writer.commit

    def cancel_and_commit(writer: Writer) -> int:
        if writer.batch.records and statements:
            assert pipeline.database.run(statements.pop()) == [(True,)]
        return commit(writer)

    monkeypatch.setattr(Writer, "commit", cancel_and_commit)
    assert "canceling statement" in pipeline.capture("t")
    assert [each.key["id"] for each in pipeline.events("t")] == list(range(1, 301))


@ci_on_oldest
def test_tables_are_added_and_copied_again_while_it_runs(pipeline: Pipeline) -> None:
    """The earlier changes of an added table never come, so it needs a snapshot."""
    database = pipeline.database
    database.run(ORDERS)
    with pipeline.running("*") as capture:
        capture.wait_until_caught_up()
        database.run("CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1)")
        capture.wait_for(lambda: pipeline.ops("later") == "r")

        database.run("INSERT INTO later VALUES (2)")
        pipeline.command("jobs", "snapshot", database.name, "orders")
        capture.wait_for(lambda: pipeline.ops("orders") == "rrrr")

        database.run(
            "DROP TABLE orders; CREATE TABLE orders (id int PRIMARY KEY, n int); "
            "INSERT INTO orders VALUES (7, 7)"
        )
        capture.wait_for(lambda: pipeline.ops("orders") == "rrrrtr")
    assert pipeline.ops("later") == "rc"
    assert pipeline.is_equal("orders")
    assert "does not follow" in pipeline.command("jobs", "snapshot", database.name, "x", status=2)


@ci_on_newest
def test_the_defaults_of_a_database_do_not_reach_the_sessions(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id regclass PRIMARY KEY, n int); INSERT INTO t VALUES ('t', 0)")
    if database.server.version >= 17:
        database.run(f"ALTER DATABASE {database.name} SET transaction_timeout = '1h'")
        with connect(database.url, application="test") as connection:
            assert connection.execute("SHOW transaction_timeout").fetchone() == ("0",)
    pipeline.capture("t")
    database.run("UPDATE t SET n = 1")
    pipeline.capture("t")
    assert [each.key for each in pipeline.events("t")] == [{"id": "public.t"}] * 2


@ci_on_oldest
def test_a_command_that_omits_a_table_is_refused(pipeline: Pipeline) -> None:
    pipeline.database.run(ORDERS, "CREATE TABLE other (id int PRIMARY KEY)")
    pipeline.capture("orders")
    assert "also follows public.orders" in pipeline.capture("other", status=2)
    assert "public.orders is not named" in pipeline.capture("other", "--accept-loss")
    assert pipeline.database.run("SELECT tablename FROM pg_publication_tables") == [("other",)]

    pipeline.database.run("DELETE FROM orders WHERE id = 1")
    pipeline.capture("other", "orders")
    assert pipeline.ops("orders") == "rrtr"


@ci_on_oldest
def test_a_dropped_table_does_not_stop_the_others(pipeline: Pipeline) -> None:
    pipeline.database.run(ORDERS, "CREATE TABLE other (id int PRIMARY KEY)")
    pipeline.capture("orders", "other")
    pipeline.database.run("INSERT INTO other VALUES (1)", "DROP TABLE other", "DELETE FROM orders")
    assert "there is no table 'public.other'" in pipeline.capture("orders", "other", status=1)
    assert (pipeline.ops("other"), pipeline.ops("orders")) == ("c", "rrd-d-")
    pipeline.capture("orders")


def long(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("table", "statement", "warning"),
    [
        (ORDERS, "ALTER TABLE orders ADD c int DEFAULT 7", "c was added with a value"),
        long(ORDERS, "ALTER TABLE orders ADD c serial", "c was added with a value"),
        long(ORDERS, "ALTER TABLE orders ALTER n TYPE int USING n + 1", "type of the column n"),
        long(ORDERS, "ALTER TABLE orders ALTER n TYPE text", "type of the column n"),
        long(ORDERS, "ALTER TABLE orders DROP n, ADD n int", "has taken the name n"),
        long(
            f"{ORDERS}; CREATE TYPE mood AS ENUM ('sad'); "
            "ALTER TABLE orders ADD m mood DEFAULT 'sad'",
            "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'",
            "enum value sad was renamed",
        ),
        (PARTITIONED, "TRUNCATE low", "public.low was truncated"),
        long(PARTITIONED, "ALTER TABLE orders DETACH PARTITION low", "detached or dropped"),
        long(
            PARTITIONED,
            "ALTER TABLE orders DETACH PARTITION low; UPDATE low SET n = 5; "
            "ALTER TABLE orders ATTACH PARTITION low FOR VALUES FROM (0) TO (10)",
            "detached or dropped",
        ),
        long(
            f"{PARTITIONED}; CREATE TABLE mid (LIKE orders) PARTITION BY RANGE (id); "
            "CREATE TABLE leaf PARTITION OF mid DEFAULT",
            "INSERT INTO mid VALUES (21, 0); "
            "ALTER TABLE orders ATTACH PARTITION mid FOR VALUES FROM (20) TO (30)",
            "public.leaf was attached and has rows",
        ),
        long(
            PARTITIONED,
            "CREATE UNLOGGED TABLE top PARTITION OF orders FOR VALUES FROM (20) TO (30); "
            "INSERT INTO orders VALUES (21, 0); ALTER TABLE top SET LOGGED",
            "public.top was truncated or rewritten",
        ),
        long(
            PARTITIONED,
            "CREATE TABLE top (LIKE orders); INSERT INTO top VALUES (21, 0); "
            "ALTER TABLE orders ATTACH PARTITION top FOR VALUES FROM (20) TO (30)",
            "public.top was attached and has rows",
        ),
    ],
)
@ci_on_newest
def test_a_change_without_events_warns_until_the_next_snapshot(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, table: str, statement: str, warning: str
) -> None:
    """A smaller table would be read again unasked."""
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.rereads.TABLE_BYTES_MAX", -1)
    pipeline.database.run(table)
    pipeline.capture("orders")
    pipeline.database.run(statement)
    name = pipeline.database.name
    for _ in range(2):
        output = pipeline.capture("orders")
        assert warning in output
        assert f"raftlog jobs snapshot {name} public.orders" in output
    assert not pipeline.is_equal("orders")

    pipeline.command("jobs", "snapshot", name, "public.orders")
    pipeline.capture("orders")
    assert "without events" not in pipeline.capture("orders")
    assert pipeline.is_equal("orders")


@ci_on_oldest
def test_changes_take_their_columns_from_the_stream(pipeline: Pipeline) -> None:
    """The catalog has only the newest columns."""
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    pipeline.database.run("VACUUM FULL orders")
    assert "without events" not in pipeline.capture("orders")
    pipeline.database.run("ALTER TABLE orders ADD c date", "CREATE INDEX ON orders (n)")
    assert "without events" not in pipeline.capture("orders")
    pipeline.database.run(
        "INSERT INTO orders VALUES (3, 1, '2026-01-02')",
        "ALTER TABLE orders DROP n, ALTER c TYPE text, ALTER id TYPE bigint",
        "INSERT INTO orders VALUES (4, 'soon')",
    )
    pipeline.capture("orders")
    assert [each.after for each in pipeline.events("orders") if each.op == "c"] == [
        {"id": 3, "n": 1, "c": "2026-01-02Z"},
        {"id": 4, "c": "soon"},
    ]


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE orders DROP CONSTRAINT orders_pkey, ADD PRIMARY KEY (n, id)",
        long("ALTER TABLE orders RENAME id TO number"),
        long("ALTER TABLE orders ALTER id TYPE text"),
        long(
            "ALTER PUBLICATION SLOT DROP TABLE orders; UPDATE orders SET n = 5; "
            "ALTER PUBLICATION SLOT ADD TABLE orders"
        ),
    ],
)
@ci_on_oldest
def test_a_table_that_the_stream_can_not_continue_is_copied_again(
    pipeline: Pipeline, statement: str
) -> None:
    pipeline.database.run(ORDERS)
    pipeline.capture("orders", "--partitions", "3")
    slot = f"raftlog_{pipeline.database.name}"
    pipeline.database.run(statement.replace("SLOT", slot), "UPDATE orders SET n = n + 1")
    assert "continues only with a new snapshot" in pipeline.capture("orders")
    assert pipeline.is_equal("orders")


@ci_on_oldest
def test_a_snapshot_names_the_transaction_that_blocks_it(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Creating a slot waits for each open write transaction. The other tables continue."""
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.progress.PATIENCE_S", 0)
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.progress.REPORT_INTERVAL_S", 0)
    database = pipeline.database
    database.run(ORDERS)
    with database.server.connect(database.name) as blocker:
        process = f"process {blocker.info.backend_pid}"
        blocker.execute("BEGIN; UPDATE orders SET n = 1 WHERE id = 1")
        with pipeline.running("orders") as capture:
            capture.wait_for(lambda: process in (capture.report.error or ""))
            blocker.execute("COMMIT")
            capture.wait_until_caught_up()

            blocker.execute("BEGIN; UPDATE orders SET n = 2 WHERE id = 1")
            pipeline.command("jobs", "snapshot", database.name, "orders")
            capture.wait_for(lambda: process in "".join(capture.report.warnings))
            database.run("INSERT INTO orders VALUES (3, 0)")
            capture.wait_for(lambda: pipeline.ops("orders") == "rrc")
            blocker.execute("COMMIT")
            capture.wait_for(lambda: pipeline.ops("orders") == "rrcurrr")


@ci_on_newest
def test_the_publication_precedes_the_slot(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise PostgreSQL 15 fails at each read, and 18 skips the changes in between."""
    pipeline.database.run(ORDERS)
    create_slot = CapturedDatabase.create_slot

    def create_and_change(database: CapturedDatabase, on_wait: object) -> None:
        assert database.publication() is not None
        create_slot(database, on_wait)
        pipeline.database.run("UPDATE orders SET n = 1")

    monkeypatch.setattr(CapturedDatabase, "create_slot", create_and_change)
    pipeline.capture("orders")
    assert pipeline.ops("orders") == "rr"
    assert pipeline.is_equal("orders")


@pytest.mark.long
@ci_on_newest
def test_a_new_partition_with_another_owner_was_not_attached(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run("CREATE TABLE t (id int PRIMARY KEY) PARTITION BY LIST (id)")
    pipeline.capture("t")
    database.run("CREATE TABLE one PARTITION OF t FOR VALUES IN (1)", "INSERT INTO t VALUES (1)")
    database.run(f"CREATE ROLE {database.name}", f"ALTER TABLE one OWNER TO {database.name}")
    assert "without events" not in pipeline.capture("t")


@pytest.mark.long
@ci_on_oldest
def test_a_table_that_loses_its_key_needs_a_topic_without_compaction(pipeline: Pipeline) -> None:
    pipeline.database.run(ORDERS)
    pipeline.capture("orders")
    pipeline.database.run("ALTER TABLE orders REPLICA IDENTITY FULL, DROP CONSTRAINT orders_pkey")
    advice = pipeline.capture("orders", status=1).rpartition("or run `raftlog ")[2].split("`")[0]
    pipeline.command(*advice.split())
    pipeline.capture("orders")
    assert pipeline.ops("orders") == "rrtrr"

    pipeline.database.run("ALTER TABLE orders ADD PRIMARY KEY (id)")
    assert "will be compacted" in pipeline.capture("orders")
