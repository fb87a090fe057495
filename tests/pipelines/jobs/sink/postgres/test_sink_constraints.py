"""The constraints and views of a copy in PostgreSQL are honoured, or refused at the start."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from raftlog import Record
from raftlog.pipelines.jobs.runtime import retries
from raftlog.pipelines.jobs.sink.postgres import store as postgres_store
from raftlog.pipelines.jobs.sink.postgres import writer as postgres_writer
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import UNCHANGED, change

from .targets import Target

pytestmark = pytest.mark.long
UPSERT = "--upsert"


@pytest.fixture(params=["parameters", "staged"])
def either_path(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "staged":
        monkeypatch.setattr(postgres_writer, "STAGED_ROWS_MIN", 1)


@pytest.fixture
def split(target: Target, cluster: Cluster) -> Target:
    """Its topic has two partitions."""
    target.topic = f"split-{target.topic}"
    cluster.create_topic(target.topic, partitions=2)
    return target


def follow_advice(database: Database, notes: str) -> None:
    database.run(notes[notes.index("ALTER TABLE") :])


@pytest.mark.usefixtures("either_path")
def test_unique_values_move_between_partitions(split: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int UNIQUE, note text)")
    split.sink(*(change("r", n, n=n, big="a", partition=n) for n in (0, 1)), options=UPSERT)
    database.run("UPDATE orders SET note = 'mine'")
    database.run("CREATE TABLE items (id int REFERENCES orders)", "INSERT INTO items VALUES (1)")
    moves = [change("u", n, n=n + 1, big=UNCHANGED, partition=n) for n in (0, 1)]
    assert "bad" not in split.sink(change("c", 2, n=0), *moves, options=UPSERT)
    assert database.run("SELECT id, n, big, note FROM orders ORDER BY 1") == [
        (0, 1, "a", "mine"),
        (1, 2, "a", "mine"),
        (2, 0, None, None),
    ]


def test_a_row_is_applied_once_a_later_commit_has_released_its_value(
    split: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int UNIQUE)")
    split.sink(change("r", 0, n=0), change("r", 1, n=1, partition=1), options=UPSERT)
    assert "differs" in split.sink(change("u", 0, n=1), options=UPSERT, status=1)
    split.sink(change("u", 1, n=2, partition=1), options=UPSERT)
    assert database.run("SELECT id, n FROM orders ORDER BY 1") == [(0, 1), (1, 2)]


def test_rows_that_conflict_with_each_others_old_values_are_applied_together(
    split: Target, database: Database
) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int UNIQUE)")
    split.sink(change("r", 0, n=0), change("r", 1, n=1, partition=1), options=UPSERT)
    split.sink(change("u", 0, n=1), options=UPSERT, status=1)
    split.sink(change("u", 1, n=0, partition=1), options=UPSERT)
    assert database.run("SELECT id, n FROM orders ORDER BY 1") == [(0, 1), (1, 0)]
    assert database.run("SELECT * FROM orders_errors") == []


def test_a_moving_value_starts_no_cascade(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int UNIQUE)")
    target.sink(change("r", 0, n=0), change("r", 1, n=1), options=UPSERT)
    database.run("CREATE TABLE notes (id int REFERENCES orders ON DELETE CASCADE)")
    database.run("INSERT INTO notes VALUES (0), (1)")
    target.sink(change("u", 0, n=9), change("u", 1, n=0), change("u", 0, n=1), options=UPSERT)
    assert database.value("SELECT count(*) FROM notes") == 2


@pytest.mark.usefixtures("either_path")
def test_a_refused_row_leaves_the_earlier_one(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, big text NOT NULL)")
    target.sink(change("r", 1, n=1, big="a"), options=UPSERT)
    without_big = change("u", 1, n=2, columns={"id": "integer", "n": "integer"})
    assert "differs" in target.sink(without_big, options=UPSERT, status=1)
    assert database.run("SELECT id, n FROM orders") == [(1, 1)]


@pytest.mark.parametrize("parent", ["customers", "orders"])
def test_a_cascade_between_copies_gets_the_sql_that_drops_it(
    target: Target, database: Database, parent: str
) -> None:
    database.run("CREATE TABLE customers (id int PRIMARY KEY)")
    database.run(
        f"CREATE TABLE orders (id int PRIMARY KEY, n int REFERENCES {parent} ON DELETE SET NULL)"
    )
    notes = target.sink(change("r", 1, n=7), options=UPSERT, status=1)
    assert database.value("SELECT to_regclass('raftlog_sinks')") is None
    follow_advice(database, notes)
    target.sink(options=UPSERT)
    assert database.run("SELECT id, n FROM orders") == [(1, 7)]


def test_a_plain_foreign_key_within_a_copy(split: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int REFERENCES orders)")
    assert "differs" in split.sink(change("r", 1, n=2, partition=1), options=UPSERT, status=1)
    split.sink(change("r", 2), options=UPSERT)
    split.sink(change("c", 3), change("d", 2), change("u", 1, n=3, partition=1), options=UPSERT)
    assert database.run("SELECT id, n FROM orders ORDER BY 1") == [(1, 3), (3, None)]


def test_copies_with_a_plain_foreign_key_wait_for_each_other(
    target: Target, cluster: Cluster, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    database.run(
        "CREATE TABLE orders (id int PRIMARY KEY)",
        "CREATE TABLE items (id int, n int REFERENCES orders ON DELETE RESTRICT ON UPDATE CASCADE)",
    )
    items, both = Target(target.admin, database), Target(target.admin, database)
    items.topic = f"{database.name}.items"
    both.topic = f"{database.name}.*"
    cluster.create_topic(items.topic)
    target.sink(change("r", 1), options=UPSERT)
    items.sink(change("r", 7, n=1), options=UPSERT)

    # Neither table can take all its changes before the other has taken some.
    target.admin.produce(target.topic, [change("c", 2), change("d", 1)])
    target.admin.produce(items.topic, [change("u", 7, n=2)])
    both.sink(options=UPSERT)
    assert database.run("SELECT id FROM orders") == database.run("SELECT n FROM items") == [(2,)]

    monkeypatch.setattr(retries, "RETRY_S_MAX", -1)
    follow_advice(database, target.sink(change("d", 2), options=UPSERT, status=1).splitlines()[-1])
    target.sink(options=UPSERT)
    assert database.run("SELECT id FROM orders") == []


@pytest.fixture
def held(target: Target, database: Database, monkeypatch: pytest.MonkeyPatch) -> Target:
    """Its delete at offset 1 waits for the table `items`. The row of offset 2 is written ahead."""
    monkeypatch.setattr(retries, "RETRY_S_MAX", -1)
    database.run("CREATE TABLE orders (id int PRIMARY KEY)")
    target.sink(change("r", 1), options=UPSERT)
    database.run("CREATE TABLE items (n int REFERENCES orders, _offset bigint)")
    database.run("INSERT INTO items VALUES (1, 0)")
    target.sink(change("d", 1), change("c", 2), options=UPSERT, status=1)
    assert database.run("SELECT id FROM orders ORDER BY 1") == [(1,), (2,)]
    return target


def test_rows_ahead_are_no_loss_while_the_topic_has_them(held: Target, database: Database) -> None:
    database.run("DELETE FROM items")
    held.sink(options=UPSERT)
    assert database.run("SELECT id FROM orders") == [(2,)]
    assert database.value("SELECT state FROM raftlog_sinks")["records_ahead"] == {}


@pytest.mark.parametrize("lost_offset", [1, 3], ids=["replaced", "beyond the end"])
def test_a_row_ahead_whose_record_is_lost_stops_the_sink(
    held: Target, database: Database, lost_offset: int
) -> None:
    # The shared cluster must not lose records, so the table gets one that the topic lacks.
    state = database.value("SELECT state FROM raftlog_sinks")
    offset, checksum = state["records_ahead"]["0"]
    assert offset == 2
    state["records_ahead"]["0"] = [lost_offset, checksum]
    database.run(f"UPDATE raftlog_sinks SET state = $q${json.dumps(state)}$q$")
    database.run("UPDATE orders SET id = 9, _key = '9' WHERE id = 2")

    notes = held.sink(options=UPSERT, status=1)
    assert {1: "before offset 2, was replaced", 3: "was read up to 4"}[lost_offset] in notes
    accept = f"{UPSERT} --accept-loss"
    assert "DROP CONSTRAINT" in held.sink(options=accept, status=1)
    follow_advice(database, notes)
    held.sink(options=accept)
    held.sink(options=UPSERT)
    assert database.run("SELECT id FROM orders") == [(2,)]


def test_a_check_finds_a_foreign_key_before_the_first_start(
    target: Target, database: Database, tmp_path: Path
) -> None:
    database.run(
        "CREATE TABLE orders (id int PRIMARY KEY, n int REFERENCES orders ON DELETE CASCADE)"
    )
    jobs = tmp_path / "jobs.toml"
    jobs.write_text(f'[copy]\nsink = "{target.topic}"\npostgres = "{database.url}"\nupsert = true')
    printed = "".join(run_here("jobs", "check", str(jobs), status=1))
    fix = 'ALTER TABLE orders DROP CONSTRAINT "orders_n_fkey";'
    assert fix in " ".join(printed.split())
    database.run(fix)
    run_here("jobs", "check", str(jobs))


def test_a_foreign_key_that_is_added_later_starts_no_cascade(
    target: Target, database: Database
) -> None:
    target.sink(change("r", 1, n=1), options=UPSERT)
    target.sink(options=f"{UPSERT} --table child")
    database.run("ALTER TABLE orders ADD UNIQUE (id)")
    database.run("ALTER TABLE child ADD FOREIGN KEY (n) REFERENCES orders (id) ON DELETE CASCADE")
    assert "DROP CONSTRAINT" in target.sink(change("t"), options=UPSERT, status=1)
    assert database.value("SELECT count(*) FROM child") == 1


def test_a_foreign_key_to_the_users_own_rows_is_honoured(
    target: Target, database: Database
) -> None:
    database.run("CREATE TABLE codes (id int PRIMARY KEY)", "INSERT INTO codes VALUES (7)")
    database.run("CREATE TABLE orders (id int PRIMARY KEY, n int REFERENCES codes)")
    notes = target.sink(change("r", 1, n=7), change("r", 2, n=8), options=UPSERT, status=1)
    assert "violates foreign key" in notes
    assert database.run("SELECT id FROM orders") == [(1,)]


def test_a_small_commit_creates_no_temporary_table(
    target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    target.sink(change("r", 1, big="a"), options=UPSERT)
    statements = []
    run = postgres_store.Database.run

    def watched(database: postgres_store.Database, statement: str, *parameters: Any) -> Any:
        statements.append(statement)
        return run(database, statement, *parameters)

    monkeypatch.setattr(postgres_store.Database, "run", watched)
    target.sink(change("u", 1, big=UNCHANGED), change("c", 2), change("d", 3), options=UPSERT)
    assert any(each.startswith("INSERT") for each in statements)
    assert not any(each.startswith("CREATE") for each in statements)


@pytest.mark.usefixtures("either_path")
def test_no_cast_cuts_or_pads_a_value(target: Target, database: Database) -> None:
    database.run("CREATE TABLE orders (c char(3), b bit(3), v tsvector, a varchar(2)[])")
    rows = [{"c": 'a"\\', "b": "101"}, {"b": "10"}, {"v": "'"}, {"a": "{abc}"}, {"c": "NUL"}]
    records = [Record(row, key=str(key)) for key, row in enumerate(rows)]
    target.sink(*records, options=UPSERT)
    assert database.run("SELECT c, b, v, a FROM orders WHERE num_nonnulls(c, b, v, a) > 0") == [
        ('a"\\', "101", None, None),
        ("NUL", None, None, None),
    ]


def test_views_keep_all_that_they_have_when_a_type_changes(
    target: Target, database: Database
) -> None:
    target.sink('{"n": 1}')
    reader, stranger = f"{database.name}_reader", f"{database.name}_stranger"
    database.run(
        f"CREATE ROLE {reader}; CREATE ROLE {stranger}",
        'CREATE VIEW "50%" WITH (security_barrier) AS SELECT n, _offset FROM orders',
        'CREATE MATERIALIZED VIEW total AS SELECT sum(n) FROM "50%"',
        "CREATE UNIQUE INDEX ON total (sum)",
        f'ALTER VIEW "50%" OWNER TO {reader}; GRANT SELECT ON orders, total TO {reader}',
        f'GRANT SELECT (n) ON "50%" TO {stranger}',
        """COMMENT ON VIEW "50%" IS 'it''s'; COMMENT ON COLUMN total.sum IS 'all'""",
        f"ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO {stranger}",
    )
    described = (
        "SELECT relname, relowner, reloptions, relhasindex, obj_description(c.oid), "
        "coalesce(relacl, acldefault('r', relowner))::text, attacl::text, "
        "col_description(c.oid, 1) FROM pg_class c JOIN pg_attribute ON attrelid = c.oid "
        "WHERE relname IN ('50%', 'total') AND attnum = 1 ORDER BY 1"
    )
    before = database.run(described)
    target.sink('{"n": 1.5}')
    assert database.run(described) == before
    assert database.value('SELECT sum(n) FROM "50%"') == 2.5


def test_a_view_that_cannot_take_the_new_type_is_named(target: Target, database: Database) -> None:
    target.sink('{"n": 1}')
    database.run("CREATE VIEW report AS SELECT n << 1 FROM orders")
    assert "view report" in target.sink('{"n": 1.5}', status=1)
    database.run("DROP VIEW report")
    target.sink()
    assert database.value("SELECT sum(n) FROM orders") == 2.5
