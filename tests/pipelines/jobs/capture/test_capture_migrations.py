"""After a migration, a topic and its definition equal their table, or the capture says why not."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from clusters.postgres_server import PostgresServer

from raftlog.pipelines.jobs.capture import rereads
from raftlog.testing import Cluster
from tests.released.releases import python_of
from tests.waiting import PATIENT, eventually

from .captures import Event, Pipeline, replay
from .databases import Database

pytestmark = pytest.mark.failover

RELEASE_WITHOUT_DEFINITIONS = "775b18c8"
USERS = (
    "CREATE TABLE users (id int PRIMARY KEY, name varchar(20), age int); "
    "INSERT INTO users VALUES (1, 'Ann', 30), (2, 'Bo', NULL), (3, NULL, 0)"
)
ALTER = "ALTER TABLE users"
ADD_ACTIVE = f"{ALTER} ADD active boolean DEFAULT true NOT NULL; {ALTER} ALTER active DROP DEFAULT"
COLUMNS = """
SELECT attname::text, format_type(atttypid, atttypmod), NOT attnotnull FROM pg_attribute
WHERE attrelid = '{}'::regclass AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
# What a migration costs: no snapshot, one without a `t`, or one with it.
NOTHING, REREAD, TRUNCATION = "", "r", "rt"
# Each is a list of transactions, in the form that these tools give them.
MIGRATIONS = {
    "Django AddField": (REREAD, [ADD_ACTIVE]),
    "Django AddField null": (NOTHING, [f"{ALTER} ADD city text NULL"]),
    "Django AddField RunPython": (
        NOTHING,
        [
            f"{ALTER} ADD slug text; UPDATE users SET slug = 's' || id; "
            f"{ALTER} ALTER slug SET NOT NULL"
        ],
    ),
    "Django AddField RunPython RenameField": (
        REREAD,
        [f"{ALTER} ADD tmp int", "UPDATE users SET tmp = id", f"{ALTER} RENAME tmp TO rank"],
    ),
    "Django AddField RunPython RenameField save": (
        REREAD,
        [
            f"{ALTER} ADD tmp int; UPDATE users SET tmp = id; {ALTER} RENAME tmp TO rank",
            "UPDATE users SET age = 1 WHERE id = 1",
        ],
    ),
    "Django AlterField longer": (NOTHING, [f"{ALTER} ALTER name TYPE varchar(150)"]),
    "Django TextField": (NOTHING, [f"{ALTER} ALTER name TYPE text USING name::text"]),
    "same type with new values": (REREAD, [f"{ALTER} ALTER name TYPE text USING upper(name)"]),
    "temporary column": (
        NOTHING,
        [f"{ALTER} ADD tmp int", "UPDATE users SET tmp = id", f"{ALTER} DROP tmp"],
    ),
    "last column replaced by another type": (
        NOTHING,
        ["UPDATE users SET age = 1", f"{ALTER} DROP age, ADD n text; UPDATE users SET n = 1"],
    ),
    "inner column replaced": (
        NOTHING,
        ["UPDATE users SET age = 1", f"{ALTER} DROP name, ADD n text; UPDATE users SET n = 1"],
    ),
    "last column replaced": (
        REREAD,
        ["UPDATE users SET age = 1", f"{ALTER} DROP age, ADD n int", "UPDATE users SET n = 1"],
    ),
    "name of a later column": (
        REREAD,
        [f"{ALTER} RENAME age TO n", "UPDATE users SET n = 1", f"{ALTER} DROP n, ADD n int"],
    ),
    "name and type of a later column": (
        REREAD,
        [
            f"{ALTER} ALTER age TYPE oid; {ALTER} RENAME age TO n; UPDATE users SET n = 1",
            f"{ALTER} DROP n, ADD n oid",
        ],
    ),
    "replacement rolled back": (
        REREAD,
        [
            f"{ALTER} RENAME age TO old; {ALTER} ADD age int",
            "UPDATE users SET age = 1",
            f"{ALTER} DROP age; {ALTER} RENAME old TO age",
        ],
    ),
    "borrowed name": (
        REREAD,
        [f"{ALTER} DROP age, ADD age int; UPDATE users SET age = 5; {ALTER} RENAME age TO n"],
    ),
    "Django AlterField not null": (
        NOTHING,
        [f"UPDATE users SET age = 1 WHERE age IS NULL; {ALTER} ALTER age SET NOT NULL"],
    ),
    "Django AlterField type": (REREAD, [f"{ALTER} ALTER age TYPE boolean USING age::boolean"]),
    "Django BigAutoField": (REREAD, [f"{ALTER} ALTER id TYPE bigint USING id::bigint"]),
    "Django RenameField": (REREAD, [f"{ALTER} RENAME name TO full_name"]),
    "Django RemoveField": (NOTHING, [f"{ALTER} DROP age CASCADE"]),
    "Django ForeignKey": (
        NOTHING,
        [
            f"{ALTER} ADD boss_id int REFERENCES users DEFERRABLE INITIALLY DEFERRED",
            "CREATE INDEX CONCURRENTLY ON users (boss_id)",
        ],
    ),
    "Rails change_table bulk": (
        REREAD,
        [f"{ALTER} ADD role int DEFAULT 2 NOT NULL, DROP age, ALTER name TYPE text"],
    ),
    "Rails change_column_default": (NOTHING, [f"{ALTER} ALTER age SET DEFAULT 18"]),
    "Rails backfill and replace": (
        REREAD,
        [
            f"{ALTER} ADD new_age text",
            "UPDATE users SET new_age = age || ' years'",
            f"{ALTER} DROP age; {ALTER} RENAME new_age TO age",
        ],
    ),
    "Rails new primary key": (
        TRUNCATION,
        [f"{ALTER} DROP id", f"{ALTER} ADD id uuid DEFAULT gen_random_uuid() PRIMARY KEY"],
    ),
    "Rails rollback": (
        REREAD,
        [
            f"{ALTER} RENAME name TO title",
            "UPDATE users SET title = 'Dr' WHERE id = 1",
            f"{ALTER} RENAME title TO name",
        ],
    ),
    "Rails redo": (
        REREAD,
        [f"{ALTER} ADD n int", "UPDATE users SET n = id", f"{ALTER} DROP n", f"{ALTER} ADD n int"],
    ),
    "Rails drop and add": (REREAD, [f"{ALTER} DROP age", f"{ALTER} ADD age int"]),
    "Alembic volatile default": (REREAD, [f"{ALTER} ADD token uuid DEFAULT gen_random_uuid()"]),
    "Alembic using": (REREAD, [f"{ALTER} ALTER age TYPE int USING age * 12"]),
    "Alembic new keys": (TRUNCATION, [f"{ALTER} ALTER id TYPE int USING id + 100"]),
    "Alembic swap names": (
        REREAD,
        [f"{ALTER} RENAME name TO x; {ALTER} RENAME age TO name; {ALTER} RENAME x TO age"],
    ),
    "Alembic enum": (
        REREAD,
        [
            "CREATE TYPE who AS ENUM ('Ann', 'Bo')",
            f"{ALTER} ALTER name TYPE who USING name::who",
            "ALTER TYPE who RENAME VALUE 'Bo' TO 'Bob'",
        ],
    ),
    "Alembic batch recreate": (
        TRUNCATION,
        [
            "CREATE TABLE tmp (id int PRIMARY KEY, name text); "
            "INSERT INTO tmp SELECT id, name FROM users WHERE id > 1; "
            "DROP TABLE users; ALTER TABLE tmp RENAME TO users"
        ],
    ),
    "several at once": (
        REREAD,
        [
            ADD_ACTIVE,
            "INSERT INTO users VALUES (4, 'Di', 4, false)",
            f"{ALTER} RENAME active TO enabled; {ALTER} ALTER age TYPE text",
            "DELETE FROM users WHERE id = 1",
            f"{ALTER} DROP name",
            "VACUUM FULL users",
        ],
    ),
}
# Runs a command, and dies in the open transaction of its third batch of events.
KILLED = """
import itertools, os, runpy, signal
from raftlog.pipelines.jobs.capture import events, writer

events.BATCH_BYTES_MAX = 5000
numbers = itertools.count(1)
send_batch = writer.Writer._send_batch

def send_and_die(self, count):
    offsets = send_batch(self, count)
    if count and next(numbers) == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    return offsets

writer.Writer._send_batch = send_and_die
runpy.run_module("raftlog_cli", run_name="__main__")
"""


def check_equal(pipeline: Pipeline, table: str) -> None:
    """Check the definition, and the rows that all events give, and those since the snapshot."""
    definition = pipeline.definition(table)
    assert (definition.status, definition.difference) == ("followed", "")
    columns = [(each.name, each.declared_type, each.is_nullable) for each in definition.columns]
    assert columns == pipeline.database.run(COLUMNS.format(table))

    def rows_of(events: list[Event]) -> list[dict[str, Any]]:
        return [{name: row.get(name) for name, _, _ in columns} for row in replay(events)]

    events = pipeline.events(table)
    snapshot = definition.snapshot
    assert snapshot.is_read_at({each.partition: each.offset + 1 for each in events})
    since = [each for each in events if each.offset >= snapshot.start_offsets[each.partition]]
    query = f"SELECT to_jsonb(t) FROM ONLY {table} t ORDER BY id"
    assert rows_of(events) == rows_of(since) == [row for (row,) in pipeline.database.run(query)]

    # A sink would wait for ever at an event that seems newer than the definition.
    types = {each.field: each.type for each in definition.columns}
    for event in since:
        if event.value and json.loads(event.headers["raftlog.columns"]) != types:
            assert event.offset < definition.checked_offsets[event.partition]


def job_of(pipeline: Pipeline) -> dict[str, Any]:
    jobs = pipeline.json_of("jobs", "--json")
    return next(each for each in jobs if each["name"] == pipeline.database.name)


def test_migrations_arrive_by_themselves(pipeline: Pipeline) -> None:
    """Each migration has a table in a schema of its own, so that one capture sees them all."""
    database = pipeline.database
    schemas = {name: name.lower().replace(" ", "_") for name in MIGRATIONS}
    for schema in schemas.values():
        database.run(f"CREATE SCHEMA {schema}; SET search_path = {schema}; {USERS}")
    pipeline.capture("*.users", "--partitions", "2")
    for name, (_, transactions) in MIGRATIONS.items():
        database.run(f"SET search_path = {schemas[name]}", *transactions)
    pipeline.capture("*.users")

    costs = {}
    for name, schema in schemas.items():
        print(name)
        check_equal(pipeline, f"{schema}.users")
        ops = pipeline.ops(f"{schema}.users")
        costs[name] = "r" * (ops.count("r") > 3) + "t" * ("t" in ops)
    assert costs == {name: cost for name, (cost, _) in MIGRATIONS.items()}
    assert "again" not in pipeline.capture("*.users")


def test_a_migration_that_the_stream_has_before_queries_see_it(
    version: int, pipeline: Pipeline
) -> None:
    """The commit waits for a standby that does not exist."""
    settings = {"synchronous_commit": "local", "synchronous_standby_names": "absent"}
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    backfill = f"{ALTER} ADD rank int; UPDATE users SET rank = id"
    with PostgresServer(version, settings) as server, ThreadPoolExecutor() as threads:
        server.create_database(pipeline.database.name)
        database = Database(server, pipeline.database.name)
        own = Pipeline(database, pipeline.servers)
        database.run(USERS)
        own.capture("users")
        migration = threads.submit(database.run, "SET synchronous_commit = on", backfill)
        try:
            eventually(lambda: database.run(f"SELECT {waiting}"), "the commit to wait")
            own.capture("users")
        finally:
            database.run(f"SELECT pg_cancel_backend(pid) {waiting}")
        migration.result()

        # A sink would take these events for older ones, and leave out their new column.
        assert own.ops("users") == "rrruuu"
        definition = own.definition("users")
        assert "rank" not in [each.name for each in definition.columns]
        assert definition.checked_offsets[0] <= own.events("users")[3].offset
        own.capture("users")
        check_equal(own, "users")
        assert own.ops("users") == "rrruuu"


@pytest.mark.long
def test_an_excluded_column_is_replaced_before_queries_see_it(
    version: int, pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"synchronous_commit": "local", "synchronous_standby_names": "absent"}
    waiting = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    replace = (
        f"{ALTER} DROP name; {ALTER} RENAME age TO old; {ALTER} ADD age int; "
        "UPDATE users SET id = id"
    )
    monkeypatch.setattr("raftlog.pipelines.jobs.capture.visibility.VISIBLE_S_MAX", 0)
    with PostgresServer(version, settings) as server, ThreadPoolExecutor() as threads:
        server.create_database(pipeline.database.name)
        database = Database(server, pipeline.database.name)
        own = Pipeline(database, pipeline.servers)
        database.run(USERS)
        with own.running("users", excluded=("public.users.age",)) as capture:
            capture.wait_until_caught_up()
            migration = threads.submit(database.run, "SET synchronous_commit = on", replace)
            try:
                capture.wait_for(lambda: capture.report.error or "u" in own.ops("users"))
            finally:
                database.run(f"SELECT pg_cancel_backend(pid) {waiting}")
            migration.result()
            capture.wait_for(lambda: "uuu" in own.ops("users"))
        assert not any("old" in event.after for event in own.events("users"))


def test_rows_that_the_stream_never_had(pipeline: Pipeline) -> None:
    database = pipeline.database
    generated = ", publish_generated_columns = stored" if database.server.version >= 18 else ""
    database.run(
        f"{USERS}; {ALTER} ADD months int GENERATED ALWAYS AS (age * 12) STORED",
        "CREATE TABLE loaded (id int PRIMARY KEY); INSERT INTO loaded VALUES (1)",
        "CREATE TABLE notes (id int PRIMARY KEY, body text); INSERT INTO notes VALUES (1)",
        "CREATE TABLE reloaded (id int PRIMARY KEY, body text)",
        "CREATE TABLE emptied (id int PRIMARY KEY, body text)",
        "CREATE TABLE tidied (id int PRIMARY KEY, body text); INSERT INTO tidied VALUES (1)",
        f"CREATE PUBLICATION raftlog_{database.name} FOR TABLES IN SCHEMA public "
        f"WITH (publish_via_partition_root{generated})",
    )
    pipeline.capture("*")
    database.run(
        f"{ALTER} ALTER months DROP EXPRESSION",
        "ALTER TABLE loaded SET UNLOGGED",
        "UPDATE loaded SET id = 2",
        "ALTER TABLE loaded SET LOGGED",
        "ALTER TABLE notes SET UNLOGGED; UPDATE notes SET id = 2; ALTER TABLE notes SET LOGGED",
        "VACUUM FULL notes, tidied",
        "CLUSTER tidied USING tidied_pkey",
        "TRUNCATE reloaded, emptied; ALTER TABLE reloaded SET UNLOGGED",
        "INSERT INTO reloaded VALUES (1); INSERT INTO emptied VALUES (1)",
        "ALTER TABLE reloaded SET LOGGED",
    )
    pipeline.capture("*")
    check_equal(pipeline, "users")
    check_equal(pipeline, "loaded")
    check_equal(pipeline, "notes")
    check_equal(pipeline, "reloaded")
    assert pipeline.ops("tidied") == "r"
    assert "r" not in pipeline.ops("emptied")


def test_a_partition_is_truncated_after_its_table(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id)",
        "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10)",
        "CREATE TABLE high PARTITION OF t DEFAULT",
    )
    pipeline.capture("t")
    pipeline.database.run("TRUNCATE t", "TRUNCATE t", "INSERT INTO t VALUES (1), (11)")
    pipeline.capture("t")
    assert pipeline.ops("t") == "ttcc"
    pipeline.database.run("TRUNCATE t", "INSERT INTO t VALUES (2), (12)", "TRUNCATE low")
    pipeline.capture("t")
    assert pipeline.is_equal("t")


def test_an_unlogged_load_of_a_partition_after_a_truncate(pipeline: Pipeline) -> None:
    """Each table is in a schema of its own. Only an unlogged load may cost a snapshot."""
    database = pipeline.database
    add_high = "TABLE high PARTITION OF t DEFAULT"
    load = "INSERT INTO t VALUES (2), (12)"
    unlogged = {
        "known": [
            f"CREATE {add_high}; TRUNCATE t; ALTER TABLE low SET UNLOGGED",
            f"{load}; ALTER TABLE low SET LOGGED",
            "VACUUM FULL low",
        ],
        "added": ["TRUNCATE t", f"CREATE UNLOGGED {add_high}", load, "ALTER TABLE high SET LOGGED"],
    }
    logged = dict.fromkeys(["nightly", "short"], (f"CREATE {add_high}", "TRUNCATE t", load))
    for schema in unlogged | logged:
        database.run(
            f"CREATE SCHEMA {schema}; SET search_path = {schema}",
            f"CREATE TABLE t (id int PRIMARY KEY, body {'int' if schema == 'short' else 'text'}) "
            "PARTITION BY RANGE (id)",
            "CREATE TABLE low PARTITION OF t FOR VALUES FROM (0) TO (10); INSERT INTO t VALUES (1)",
        )
    pipeline.capture("*.t")
    for schema, transactions in (unlogged | logged).items():
        database.run(f"SET search_path = {schema}", *transactions)
    pipeline.capture("*.t")
    for schema in unlogged | logged:
        assert pipeline.is_equal(f"{schema}.t"), schema
    assert [pipeline.ops(f"{schema}.t") for schema in logged] == ["rtcc", "rtcc"]


def test_types_that_change_within_a_column(pipeline: Pipeline) -> None:
    pipeline.database.run(
        "CREATE TYPE mood AS ENUM ('sad'); CREATE DOMAIN feeling AS mood; "
        "CREATE TYPE address AS (city text); "
        "CREATE TABLE moods (id int PRIMARY KEY, value feeling[]); "
        "CREATE TABLE homes (id int PRIMARY KEY, value address); "
        "INSERT INTO moods VALUES (1, '{sad}'); INSERT INTO homes VALUES (1, '(Rome)')"
    )
    pipeline.capture("*")
    pipeline.database.run(
        "ALTER TYPE mood RENAME VALUE 'sad' TO 'blue'; ALTER TYPE address ADD ATTRIBUTE zip text"
    )
    pipeline.capture("*")
    assert replay(pipeline.events("moods")) == [{"id": 1, "value": ["blue"]}]
    assert replay(pipeline.events("homes")) == [{"id": 1, "value": "(Rome,)"}]


def test_an_enum_value_that_no_survey_has_seen(pipeline: Pipeline) -> None:
    columns = {
        "plain": ("mood", "'ok'"),
        "nested": ("feeling[]", "'{ok}'"),
        "kept": ("mood", "'new'"),
    }
    database = pipeline.database
    database.run("CREATE TYPE mood AS ENUM ('sad'); CREATE DOMAIN feeling AS mood")
    for name, (kind, _) in columns.items():
        database.run(f"CREATE TABLE {name} (id int PRIMARY KEY, value {kind})")
    pipeline.capture("*")
    database.run(
        "ALTER TYPE mood ADD VALUE 'ok'; ALTER TYPE mood ADD VALUE 'new'",
        *(f"INSERT INTO {name} VALUES (1, {value})" for name, (_, value) in columns.items()),
        "ALTER TYPE mood RENAME VALUE 'ok' TO 'fine'",
    )
    pipeline.capture("*")
    assert [pipeline.is_equal(name) for name in columns] == [True] * 3
    assert [pipeline.ops(name) for name in columns] == ["cr", "cr", "c"]


def test_tables_that_are_empty_renamed_and_dropped(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(USERS, "CREATE TABLE empty (id int PRIMARY KEY, price numeric(8, 2) NOT NULL)")
    pipeline.capture("*")
    check_equal(pipeline, "empty")
    database.run("ALTER TABLE empty RENAME price TO total", f"{ALTER} RENAME TO people")
    pipeline.capture("*")
    check_equal(pipeline, "empty")
    check_equal(pipeline, "people")
    old = pipeline.definition("users")
    assert (old.status, old.renamed_to, old.difference) == ("renamed", "public.people", "")

    database.run("DROP TABLE empty", "DELETE FROM people WHERE id = 1")
    database.run("ALTER TABLE people RENAME TO users")
    pipeline.capture("*")
    assert pipeline.definition("empty").status == "dropped"
    check_equal(pipeline, "users")


def test_a_running_capture_reads_once_after_the_last_migration(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rereads, "SETTLE_S", 3600)
    database = pipeline.database
    database.run(USERS)
    with pipeline.running("users") as capture:
        capture.wait_until_caught_up()
        database.run(ADD_ACTIVE)
        capture.wait_for(lambda: "active was added" in pipeline.definition("users").difference)
        database.run(f"{ALTER} RENAME age TO n", "UPDATE users SET name = 'Cy' WHERE id = 3")
        capture.wait_for(lambda: "age was renamed" in "".join(capture.report.warnings))
        assert pipeline.definition("users").is_repairing
        assert capture.report.lag_records is None

        monkeypatch.setattr(rereads, "SETTLE_S", 0)
        capture.wait_until_caught_up()
    assert pipeline.ops("users") == "rrrurrr"
    check_equal(pipeline, "users")


def test_a_large_table_differs_until_a_snapshot_is_requested(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rereads, "TABLE_BYTES_MAX", 100)
    pipeline.database.run(USERS)
    pipeline.capture("users")
    pipeline.database.run(ADD_ACTIVE)
    assert "public.users differs from its source" in pipeline.capture("users")
    definition = pipeline.definition("users")
    assert not definition.is_repairing
    assert job_of(pipeline)["differences"] == [
        {"table": "public.users", "reason": definition.difference}
    ]

    command = definition.difference.partition("run `raftlog ")[2].partition("`")[0]
    pipeline.command(*command.split())
    pipeline.capture("users")
    assert pipeline.ops("users") == "rrrrrr"
    assert not job_of(pipeline)["differences"]
    check_equal(pipeline, "users")


def test_a_parent_differs_until_its_children_are_captured(pipeline: Pipeline) -> None:
    pipeline.database.run(
        f"{USERS}; CREATE TABLE admins (PRIMARY KEY (id)) INHERITS (users)",
        "INSERT INTO admins VALUES (9, 'Eve', 9)",
    )
    assert "inherit from it, such as public.admins" in pipeline.capture("users")
    assert "inherit" in pipeline.definition("users").difference
    assert "inherit" not in pipeline.capture("users", "admins")
    check_equal(pipeline, "users")
    check_equal(pipeline, "admins")


@pytest.mark.long
@pytest.mark.parametrize("meanwhile", ["DELETE FROM users WHERE id % 9 = 0", f"{ALTER} DROP age"])
def test_a_kill_during_a_reread(pipeline: Pipeline, meanwhile: str) -> None:
    database = pipeline.database
    database.run(USERS, "INSERT INTO users SELECT n, 'x', n FROM generate_series(4, 100) n")
    pipeline.capture("users", "--partitions", "2")
    database.run(ADD_ACTIVE)
    command = ["-b", pipeline.servers, "capture", database.url, "users", "--until-end"]
    killed = subprocess.run([sys.executable, "-c", KILLED, *command], check=False)
    assert killed.returncode == -signal.SIGKILL
    definition = pipeline.definition("users")
    assert definition.is_repairing
    assert not definition.snapshot.is_complete

    database.run(meanwhile, "UPDATE users SET name = 'y' WHERE id IN (1, 100)")
    pipeline.capture("users")
    check_equal(pipeline, "users")
    assert "t" not in pipeline.ops("users")


@pytest.mark.long
def test_a_capture_of_an_earlier_release_changes_only_if_it_opts_in(
    pipeline: Pipeline, tmp_path: Path
) -> None:
    database = pipeline.database
    name = database.name
    database.run(
        USERS,
        "CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1)",
        "CREATE TABLE empty (id int PRIMARY KEY)",
        "CREATE TABLE notes (id int PRIMARY KEY, n int, body text); "
        "ALTER TABLE notes ALTER body SET STORAGE EXTERNAL; "
        "INSERT INTO notes VALUES (1, 0, repeat('x', 5000))",
    )
    former = [python_of(RELEASE_WITHOUT_DEFINITIONS, tmp_path), "-P", "-m", "raftlog_cli"]
    former += ["-b", pipeline.servers, "capture", database.url, "*", "--until-end"]
    subprocess.run(former, check=True)

    database.run(ADD_ACTIVE, "UPDATE notes SET n = 1")
    output = pipeline.capture("*")
    assert f"raftlog jobs snapshot {name} public.users` (with --follow-migrations" in output
    assert "placeholder for large values" in output
    assert pipeline.ops("users") == "rrr"
    pipeline.command("jobs", "snapshot", name, "users")
    pipeline.capture("*")
    assert pipeline.ops("users") == "rrrtrrr"
    assert f"{name}._definitions" not in pipeline.command("topics", "list")

    database.run(f"{ALTER} DROP age")
    subprocess.run(former, check=True)
    pipeline.capture("*", "--follow-migrations")
    for table in ("users", "plain", "empty", "notes"):
        check_equal(pipeline, table)
    assert (pipeline.ops("plain"), pipeline.ops("notes")) == ("r", "rur")

    database.run("ALTER TABLE plain ADD n int DEFAULT 1")
    pipeline.capture("*")
    check_equal(pipeline, "plain")
    assert pipeline.ops("plain") == "rr"


def test_a_removed_capture_can_be_started_again(pipeline: Pipeline) -> None:
    database = pipeline.database
    database.run(USERS)
    pipeline.capture("users")
    pipeline.command("jobs", "remove", database.name, "--yes")
    topic = pipeline.topic("users")
    assert "was removed" in pipeline.command("sql", "--latest-rows", topic, f'from "{topic}"')

    database.run("DELETE FROM users WHERE id = 1")
    pipeline.capture("users")
    assert pipeline.ops("users") == "rrrtrr"
    check_equal(pipeline, "users")


@pytest.mark.long
def test_deleted_definitions_are_written_again(pipeline: Pipeline) -> None:
    pipeline.database.run(USERS)
    with pipeline.running("users") as capture:
        capture.wait_until_caught_up()
        before = pipeline.definition("users")
        pipeline.command("topics", "delete", f"{pipeline.database.name}._definitions", "--yes")
        assert capture.wait_for(lambda: pipeline.definition("users")).snapshot == before.snapshot
    check_equal(pipeline, "users")


@pytest.mark.long
def test_a_mirror_says_that_it_lacks_the_definitions(pipeline: Pipeline) -> None:
    name = pipeline.database.name
    pipeline.database.run(USERS)
    pipeline.capture("users")
    with Cluster(1, PATIENT) as cluster:
        target = Pipeline(pipeline.database, cluster.bootstrap_servers)
        mirror = ("mirror", "--from", pipeline.servers, "--to", target.servers, "--until-end")
        assert f"{name}._definitions is not copied" in target.command(*mirror, f"{name}.public.*")
        assert "not copied" not in target.command(*mirror, f"{name}.*")
        check_equal(target, "users")
        target.command("mirror", "promote", "--from", pipeline.servers, "--to", target.servers)
        assert target.definition("users") == pipeline.definition("users")
