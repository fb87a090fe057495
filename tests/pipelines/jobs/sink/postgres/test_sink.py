"""What is special about `raftlog sink --postgres`. test_following.py has the shared rules."""

from __future__ import annotations

import json
import time
from contextlib import closing
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from raftlog import Record
from raftlog.pipelines.jobs.sink.postgres import database as postgres_database
from raftlog.pipelines.jobs.sink.postgres import writer as postgres_writer
from raftlog.pipelines.jobs.sink.postgres.store import Database as Connection
from raftlog.pipelines.jobs.sink.postgres.store import PostgresStore
from raftlog.pipelines.jobs.sink.postgres.text import as_csv, sql_type
from raftlog.pipelines.jobs.sink.sink import Options, Sink
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.jobs.sink.sink_runs import MESSY_COLUMNS, MESSY_RUNS
from tests.pipelines.tables.envelopes import change, tombstone

from .targets import Target

pytestmark = pytest.mark.failover

long = pytest.mark.long


def test_each_record_is_appended_once(target: Target, database: Database) -> None:
    database.run("CREATE PUBLICATION everything FOR ALL TABLES")
    target.sink('{"n": 1, "text": ""}', '{"n": 12345678901234567.25, "text": "a\\n\\\\.\\n"}', "{")
    target.sink('{"n": 3, "more": {"a": 1}}')
    assert database.run("SELECT n, text, more FROM orders ORDER BY _offset") == [
        (1, "", None),
        (Decimal("12345678901234567.25"), "a\n\\.\n", None),
        (3, None, {"a": 1}),
    ]
    assert database.run("SELECT _offset FROM orders_errors ORDER BY 1") == [(2,)]
    target.sink('{"n": "many"}', options="--types n=decimal(38,2)")
    assert database.run("SELECT _offset FROM orders_errors ORDER BY 1") == [(2,), (4,)]
    assert "repaired 1 bad record" in target.sink(options="--types n=json --repair")
    assert database.value("SELECT count(*) FROM orders") == 4


@pytest.mark.parametrize("options", ["", "--upsert"])
def test_a_table_follows_the_types_of_its_records(
    target: Target, database: Database, options: str
) -> None:
    database.run("CREATE PUBLICATION everything FOR ALL TABLES")
    first, *later = MESSY_RUNS
    target.sink(*first, options=options)
    database.run("CREATE VIEW recent AS SELECT * FROM orders")
    for run in later:
        target.sink(*run, options=options)
    for name, cells in MESSY_COLUMNS.items():
        found = database.run(
            f'SELECT "{name}"{"::text" * (name == "any")} FROM recent ORDER BY _offset'
        )
        assert [cell for (cell,) in found] == cells, name
    database.run("UPDATE orders SET code = NULL WHERE code = '7'")  # Its bytes must not undo that.
    target.sink(options=f"{options} --types code=json,sale=json")
    assert database.run("SELECT code, sale, _raw_value IS NULL FROM orders ORDER BY _offset") == [
        (49, "", True),
        ("NA", "n/a", False),
        (None, 5, True),
        ("DE", 2.5, False),
    ]


@long
def test_a_table_of_the_user_keeps_bytes_only_if_it_has_the_column(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (n bigint)")
    target.sink('{"n": 1}', '{"n": "n/a"}')
    advice = target.sink('{"n": 2.5}', '{"n": "x"}', status=1)
    assert "--types n=string" in advice
    target.sink(options="--types n=string")
    assert database.run("SELECT n FROM orders ORDER BY _offset") == [
        ("1",),
        (None,),
        ("2.5",),
        ("x",),
    ]
    assert not database.run("SELECT 1 FROM pg_attribute WHERE attname = '_raw_value'")


@long
def test_appended_envelopes_are_a_history(target: Target, database: Database) -> None:
    target.sink(change("c", 1, n=1), change("d", 1), tombstone(1), change("t"), change("c", n=2))
    assert database.run("SELECT _op, id, n FROM orders ORDER BY _offset") == [
        ("c", 1, 1),
        ("d", 1, None),
        ("tombstone", None, None),
        ("t", None, None),
        ("c", None, 2),
    ]


@long
@pytest.mark.parametrize("options", ["", "--upsert"])
def test_names_and_values_stay_data(target: Target, database: Database, options: str) -> None:
    names = [
        'a"; DROP TABLE orders; --',
        "100%s $1",
        "é" * 40,
        "é" * 41,
        "xmin",
        "_key",
        "",
        "N",
        "n",
    ]
    row = {name: f"'{name}\\" for name in names}
    lying = {"id": "integer); DROP TABLE orders; --"}
    target.sink(
        Record(row, key=b"\0\xff"),
        Record({"nul\0": 1}, key="2"),
        Record({"n": "\0"}, key="3", headers={"h": b"\0"}),
        change("c", 4, columns=lying),
        options=f'{options} --table public.a"%b',
    )
    first, *others = database.run('SELECT * FROM "a""%b" ORDER BY _offset')
    assert len(others) == (2 if options else 1)  # With upserts, a NUL costs only its value.
    assert first[: len(names)] == tuple(row.values())
    assert database.run('SELECT _offset FROM "a""%b_errors" ORDER BY 1') == [(1,), (2,)]


@long
def test_a_table_of_the_user_keeps_its_constraints_and_rounds_nothing(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n numeric(4, 1) UNIQUE CHECK (n >= 0))")
    target.sink(change("c", 1, n=1), change("c", 2, n=2), options="--upsert")
    swap = [change("u", 1, n=0), change("u", 2, n=1), change("u", 1, n=2)]
    bad = [change("c", 3, n=-1), change("c", 4, n=4.25)]
    notes = target.sink(*swap, *bad, options="--upsert", status=1)
    assert "violates check constraint" in notes
    assert "would round it" in notes
    assert database.run("SELECT id, n, _unavailable FROM orders ORDER BY 1") == [
        (1, 2, None),
        (2, 1, None),
        (4, None, ["n"]),
    ]
    assert database.run("SELECT _offset FROM orders_errors ORDER BY 1") == [(5,), (6,)]


@long
def test_a_refused_delete_stops_the_sink(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY)")
    target.sink(change("c", 1), options="--upsert")
    database.run("CREATE TABLE items (id int REFERENCES orders)", "INSERT INTO items VALUES (1)")
    assert "can't remove the row" in target.sink(change("d", 1), options="--upsert", status=1)


@long
def test_a_table_with_other_rows_is_refused_and_a_dropped_one_starts_again(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders AS SELECT 1 AS n")
    assert "has rows, but no offsets" in target.sink('{"n": 1}', status=1)
    for _ in range(2):
        database.run("DROP TABLE orders")
        target.sink()
        assert database.value("SELECT count(*) FROM orders") == 1


@long
def test_the_sink_continues_after_a_crash_of_the_database(
    target: Target, database: Database, cluster: Cluster
) -> None:
    target.admin.produce(target.topic, ['{"n": 1}'])
    counts = []
    notes: list[str] = []

    def crash_once(commit: object) -> None:
        counts.append(database.value("SELECT count(*) FROM orders"))
        if len(counts) == 1:
            database.server.kill()
            target.admin.produce(target.topic, ['{"n": 2}'])

    def restart(problem: str) -> None:
        notes.append(problem)
        database.server.start()

    store = PostgresStore(Connection(database.url), "orders")
    with closing(store), TableClient(cluster.bootstrap_servers) as client:
        options = Options(interval_s=0.01)
        sink = Sink(client, target.topic, store, options, report=crash_once, warn=restart)
        sink.run(lambda: len(counts) == 2)
    assert counts == [1, 2]
    assert len(notes) == 1


@long
def test_a_check_prints_the_missing_rights_and_no_password(
    target: Target, database: Database, cluster: Cluster, tmp_path: Path
) -> None:
    user = f"{database.name}_user"
    database.run(f"CREATE ROLE {user} LOGIN")
    url = database.server.url(database.name, f"{user}:hidden-word")
    jobs = tmp_path / "jobs.toml"
    jobs.write_text(f'[back]\nsink = "{target.topic}"\npostgres = {json.dumps(url)}\nupsert = true')
    printed = "".join(run_here("jobs", "check", str(jobs), status=1))
    grant = f'GRANT USAGE, CREATE ON SCHEMA "public" TO "{user}";'
    assert grant in " ".join(printed.split())
    database.run(grant)
    printed += "".join(run_here("jobs", "check", str(jobs)))
    for wrong, status in ((f"{url}-missing", 1), (url.replace("-word", "-word%zz"), 2)):
        printed += "".join(run_here("sink", target.topic, "--postgres", wrong, status=status))
    assert "hidden-word" not in printed


@long
def test_a_table_that_was_created_again_is_filled_again(target: Target, database: Database) -> None:
    create = "CREATE TABLE orders (n int, _offset bigint PRIMARY KEY)"
    database.run(create)
    target.sink('{"n": 1}')
    database.run("DROP TABLE orders", create)
    target.sink('{"n": 2}')
    # A copy also gives the table another id.
    database.run("CREATE TABLE a AS TABLE orders", "DROP TABLE orders")
    database.run("ALTER TABLE a RENAME TO orders")
    target.sink('{"n": 3}')
    assert database.run("SELECT n FROM orders ORDER BY 1") == [(1,), (2,), (3,)]


@long
def test_a_restored_table_without_rows_is_not_filled_again(
    target: Target, database: Database
) -> None:
    target.sink('{"n": 1}')
    database.run("DELETE FROM orders")
    database.server.run_program("pg_dump", "--format=custom", "--file=dump", database.url)
    database.server.run_program("pg_restore", "--clean", "--dbname", database.url, "dump")
    target.sink('{"n": 2}')
    assert database.run("SELECT n FROM orders") == [(2,)]


@long
def test_a_domain_rounds_nothing(target: Target, database: Database) -> None:
    database.run("CREATE DOMAIN amount AS numeric(8,2)", "CREATE DOMAIN price AS amount")
    database.run("CREATE TABLE orders (p price)")
    target.sink('{"p": 1.005}', '{"p": 1.25}')
    assert database.run("SELECT p FROM orders") == [(Decimal("1.25"),)]


@long
def test_a_frozen_sink_loses_its_lock_and_continues_later(
    target: Target, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock_counts: list[int] = []

    def frozen(columns: Any) -> memoryview:
        if not lock_counts:
            time.sleep(2)
            lock_counts.append(database.value("SELECT count(*) FROM pg_locks WHERE objsubid = 2"))
        return as_csv(columns)

    monkeypatch.setitem(postgres_database.SETTINGS, "idle_in_transaction_session_timeout", "1s")
    monkeypatch.setattr(postgres_writer, "as_csv", frozen)
    target.sink('{"n": 1}')
    assert lock_counts == [0]
    assert database.run("SELECT n FROM orders") == [(1,)]


@long
def test_an_identity_column_gets_the_sql_that_fixes_it(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)")
    notes = target.sink(change("c", 7, n=1), options="--upsert", status=1)
    database.run(notes[notes.index("ALTER TABLE") :])
    target.sink(options="--upsert")
    assert database.run("SELECT id, n FROM orders") == [(7, 1)]


@long
def test_an_unlogged_table_gets_the_sql_that_fixes_it(target: Target, database: Database) -> None:
    database.run("CREATE UNLOGGED TABLE orders (n int)")
    assert "ALTER TABLE orders SET LOGGED;" in target.sink('{"n": 1}', status=1)
    database.run("ALTER TABLE orders SET LOGGED")
    target.sink()


@long
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_released_state_tells_a_truncation_from_a_restore(
    database: Database, is_restored: bool
) -> None:
    sample = Path(__file__).parents[4] / "released/sink-filenode-1/postgres.json"
    state = json.loads(sample.read_bytes())
    database.run("CREATE TABLE orders (_offset bigint)")
    # The server chooses these numbers. The table's first file has the number of its OID.
    oid = database.value("SELECT 'orders'::regclass::oid::bigint")
    shift = oid - state["oid"] - is_restored
    state |= {name: state[name] + shift for name in ("oid", "filenode")}
    database.run(
        "CREATE TABLE raftlog_sinks (table_name text PRIMARY KEY, state json, id regclass)",
        f"INSERT INTO raftlog_sinks VALUES ('orders', $q${json.dumps(state)}$q$, 'orders')",
        "TRUNCATE orders",
    )
    losses: list[str] = []
    with closing(Connection(database.url)) as connection:
        store = PostgresStore(connection, "orders")
        store.on_loss = losses.append
        store.load(state["topic_id"])
    assert store.state.offsets == {0: 5}
    assert ["was truncated" in loss for loss in losses] == ([] if is_restored else [True])


@long
def test_a_state_with_wrong_types_is_refused(target: Target, database: Database) -> None:
    target.sink('{"n": 1}')
    state = database.value("SELECT state FROM raftlog_sinks")
    layout = json.dumps(json.loads(state["layout"]) | {"changes": [False, [[1, 2, 3]]]})
    for wrong in ({"offsets": {"0": "1"}}, {"bad_count": None}, {"layout": layout}):
        database.run(f"UPDATE raftlog_sinks SET state = $q${json.dumps(state | wrong)}$q$")
        assert "raftlog_sinks can't be read" in target.sink(status=1)


@long
def test_the_database_notices_a_vanished_sink(database: Database) -> None:
    with closing(Connection(database.url)) as connection:
        assert connection.run("SHOW tcp_keepalives_idle") == [("20",)]


def test_a_stored_kind_is_never_sql() -> None:
    assert sql_type("timestamp(9) DEFAULT now()") == "text"
    assert sql_type("timestamp(9) with time zone[]") == "timestamp with time zone[]"


@long
@pytest.mark.parametrize(
    ("table", "problem"),
    [
        ("(id int, userId int)", 'RENAME "userid" TO "userId";'),
        ('(id int, "userId" int GENERATED ALWAYS AS (id) STORED)', "DROP EXPRESSION;"),
        ("(id int) PARTITION BY RANGE (id)", "is partitioned"),
    ],
)
def test_an_unfit_table_is_refused(
    target: Target, database: Database, table: str, problem: str
) -> None:
    database.run(f"CREATE TABLE orders {table}")
    record = Record({"id": 1, "userId": 7}, key="1")
    assert problem in target.sink(record, options="--upsert", status=1)


@long
def test_it_waits_while_the_database_is_read_only(
    target: Target, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    setting = f"ALTER DATABASE {database.name} SET default_transaction_read_only"
    admin = Database(database.server, "postgres")
    admin.run(f"{setting} = on")
    monkeypatch.setattr(
        "raftlog.pipelines.jobs.runtime.retries.pause", lambda *_: admin.run(f"{setting} = off")
    )
    assert "read-only transaction; trying again" in target.sink('{"n": 1}')
    assert database.run("SELECT n FROM orders") == [(1,)]


@long
def test_a_plain_sink_gets_the_sql_for_its_rights(target: Target, database: Database) -> None:
    user = f"{database.name}_app"
    database.run(f"CREATE ROLE {user} LOGIN")
    target.admin.produce(target.topic, ['{"n": 1}'])
    where = ("--postgres", database.server.url(database.name, user), "--until-end")
    _, error = run_here("sink", target.topic, *where, status=1)
    assert f'GRANT USAGE, CREATE ON SCHEMA "public" TO "{user}";' in error
    _, error = run_here("sink", target.topic, *where, "--table", "web.clicks", status=1)
    assert f'CREATE SCHEMA "web" AUTHORIZATION "{user}";' in error


def test_the_link_of_a_table_names_its_database_without_secrets() -> None:
    database = Connection("postgresql://anna:secret@127.0.0.1:5/shop")
    assert PostgresStore(database, "orders").public_place == "orders in 127.0.0.1:5/shop"
