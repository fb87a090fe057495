"""`raftlog jobs verify` finds planted differences, and nothing else."""

from __future__ import annotations

import itertools
import json
import shlex
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftlog import Admin, Record
from raftlog.clients.children.processes import raftlog_command, start_process
from raftlog.pipelines.jobs.verify import catching_up, comparison, database_table
from raftlog.testing import Cluster
from tests.in_process import outcome_of
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.jobs.capture.databases import Database
from tests.waiting import PATIENT, WAIT_S, eventually

FORMATS = ["postgres", "delta", "iceberg"]
ORDERS = (
    "CREATE TABLE orders (id int PRIMARY KEY, note text, total numeric(8,2))",
    "INSERT INTO orders SELECT n, 'note ' || n, n / 4.0 FROM generate_series(1, 2000) n",
)


class Copies:
    """The sink of all tables of a database, and its job."""

    def __init__(self, pipeline: Pipeline, target: Database, directory: Path) -> None:
        self.pipeline = pipeline
        self.source = pipeline.database
        self.target = target
        self.directory = directory
        self.name = f"{self.source.name}-copy"

    def arguments(self, format: str, tables: str = "*") -> list[str]:
        place = self.target.url if format == "postgres" else str(self.directory / "lake")
        return ["sink", self.pipeline.topic(tables), f"--{format}={place}", f"--name={self.name}"]

    def fill(self, format: str, *capture_options: str, mode: str = "--upsert") -> None:
        self.pipeline.capture("public.*", *capture_options)
        self.pipeline.command(*self.arguments(format), "--until-end", *mode.split())

    def differing(self) -> list[str]:
        with Admin(self.pipeline.servers) as admin:
            (job,) = (each for each in admin.list_jobs() if each.name == self.name)
        return [each.table for each in job.differences]

    def outcome(self, *options: str) -> tuple[int, str, str]:
        return outcome_of("-b", self.pipeline.servers, "jobs", "verify", self.name, *options)

    def verify(self, *options: str, status: int) -> dict[str, Any]:
        found, output, errors = self.outcome("--json", *options)
        assert found == status, (output, errors)
        tables = json.loads(output)["tables"]
        return {table["topic"].rpartition(".")[2]: table for table in tables}

    @contextmanager
    def running(self, *sink_options: str) -> Iterator[None]:
        sink = [*self.arguments("postgres"), "--upsert", *sink_options]
        commands = (sink, ["capture", self.source.url, "*"])
        processes = [
            start_process(
                raftlog_command("-b", self.pipeline.servers, *each), self.directory / each[0]
            )
            for each in commands
        ]
        try:
            eventually(lambda: self.pipeline.command("jobs").count(" running ") == 2, "the jobs")
            yield
        finally:
            for process in processes:
                process.terminate()
                process.wait(WAIT_S)


@pytest.fixture
def copies(pipeline: Pipeline, tmp_path: Path) -> Iterator[Copies]:
    server = pipeline.database.server
    target = Database(server, f"{pipeline.database.name}_copy")
    server.create_database(target.name)
    yield Copies(pipeline, target, tmp_path)
    target.drop()


def counts(table: dict[str, Any]) -> dict[str, int]:
    kinds = ("missing", "extra", "changed", "undecided")
    return {kind: table["rows"][kind] for kind in kinds if table["rows"][kind]}


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.soak_except(format="iceberg")
def test_rows_that_the_copy_has_not_got_are_found(copies: Copies, format: str) -> None:
    copies.source.run(*ORDERS)
    copies.fill(format)
    assert copies.verify(status=0)["orders"]["source_rows"] == 2000

    copies.source.run(
        "INSERT INTO orders VALUES (2001), (2002)",
        "DELETE FROM orders WHERE id = 7",
        "UPDATE orders SET total = total + 0.01 WHERE id = 1999",
    )
    orders = copies.verify(status=1)["orders"]
    assert counts(orders) == {"missing": 2, "extra": 1, "changed": 1}
    assert {"kind": "extra", "key": {"id": "7"}, "columns": []} in orders["rows"]["examples"]
    assert f"the job {copies.source.name} is not running" in orders["reason"]
    assert "public.orders: changed: id=1999 (total)" in copies.outcome()[1]


@pytest.mark.parametrize("keys_max", [comparison.KEYS_MAX, 2])
def test_rows_that_somebody_has_changed_in_the_copy_are_found(
    copies: Copies, monkeypatch: pytest.MonkeyPatch, keys_max: int
) -> None:
    monkeypatch.setattr(comparison, "KEYS_MAX", keys_max)
    copies.source.run(*ORDERS)
    copies.fill("postgres")
    copies.target.run(
        "DELETE FROM orders WHERE id = 1",
        "UPDATE orders SET id = 9999 WHERE id = 2",
        "UPDATE orders SET note = NULL WHERE id > 1900 AND id <= 2000",
    )
    orders = copies.verify(status=1)["orders"]
    assert counts(orders) == {"missing": 2, "extra": 1, "changed": 100}
    assert orders["rows"]["changed_columns"] == {"note": 100}
    assert len(orders["rows"]["examples"]) == 13


def test_the_copy_is_read_with_the_safeguards_of_its_sink(copies: Copies) -> None:
    copies.source.run(*ORDERS)
    copies.fill("postgres")
    *sink, place, name = copies.arguments("postgres")
    place += "?target_session_attrs=read-write"
    copies.pipeline.command(*sink, place, name, "--upsert", "--until-end")
    copies.verify(status=0)
    copies.source.run(f"ALTER DATABASE {copies.target.name} SET default_transaction_read_only = on")
    assert "session is read-only" in copies.outcome()[2]


def test_missing_tables_and_columns_are_found(copies: Copies) -> None:
    names = ("a", "b", "gone")
    copies.source.run(*ORDERS, *(f"CREATE TABLE {name} AS TABLE orders" for name in names))
    copies.source.run(*(f"ALTER TABLE {name} ADD PRIMARY KEY (id)" for name in names))
    copies.fill("postgres")
    copies.source.run("DROP TABLE gone")
    copies.pipeline.capture("public.*")
    copies.target.run("DROP TABLE a", "ALTER TABLE b DROP note")

    tables = copies.verify(status=1)
    results = {name: table["result"] for name, table in tables.items()}
    assert results == {"a": "differs", "b": "differs", "gone": "skipped", "orders": "equal"}
    assert tables["a"]["is_missing"]
    assert (tables["b"]["missing_columns"], counts(tables["b"])) == (["note"], {})


@pytest.mark.parametrize("events", ["json", pytest.param("avro", marks=pytest.mark.long)])
@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.soak_except("postgres-json", "delta-avro", "iceberg-json")
def test_values_of_every_type_are_equal(copies: Copies, format: str, events: str) -> None:
    copies.source.run(
        (Path(__file__).parents[1] / "capture/every_type.sql").read_text(encoding="utf-8")
    )
    if format != "postgres":  # A lake can't hold the others, such as infinite dates.
        copies.source.run("DELETE FROM every_type WHERE id > 2")
        copies.source.run("UPDATE every_type SET a_numeric = 1.25 WHERE id = 1")
    copies.fill(format, f"--format={events}")
    assert copies.verify(status=0)["every_type"]["copy_rows"] >= 2


def test_an_excluded_column_needs_no_right_and_is_not_compared(
    copies: Copies, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(database_table, "PART_KEYS", 300)
    user = f"{copies.source.name}_reader"
    copies.source.run(
        *ORDERS, f"CREATE USER {user}", f"GRANT SELECT (id, total) ON orders TO {user}"
    )
    copies.fill("postgres", "--exclude-column=orders.note")
    url = copies.source.server.url(copies.source.name, user)
    orders = copies.verify(f"--source={url}", status=0)["orders"]
    assert (orders["excluded_columns"], orders["source_rows"]) == (["note"], 2000)


def test_it_says_what_the_capture_has_left_out_unasked(copies: Copies) -> None:
    copies.source.run(*ORDERS)
    copies.fill("postgres", "--exclude-column=orders.note")
    copies.source.run("ALTER TABLE orders RENAME note TO remark")
    copies.pipeline.capture("public.*")
    assert copies.verify(status=1)["orders"]["missing_columns"] == ["remark"]

    copies.source.run("UPDATE orders SET remark = NULL WHERE id = 1")
    copies.pipeline.capture("public.*")
    assert "the column remark is left out" in copies.verify(status=1)["orders"]["reason"]
    copies.pipeline.capture("public.*", "--exclude-column=orders.remark")
    assert copies.verify(status=0)["orders"]["excluded_columns"] == ["remark"]


def test_a_copy_without_a_generated_column_differs_until_that_is_excluded(copies: Copies) -> None:
    kind = "VIRTUAL" if copies.source.server.version >= 18 else "STORED"
    copies.source.run(
        f'CREATE TABLE t (id int PRIMARY KEY, old int, "a b" int GENERATED ALWAYS AS (id) {kind})'
    )
    sink = (*copies.arguments("postgres"), "--until-end", "--upsert")
    # The difference must not keep the copy from following a migration.
    for change in ("INSERT INTO t VALUES (1)", "ALTER TABLE t DROP old; INSERT INTO t VALUES (2)"):
        copies.source.run(change)
        output = copies.pipeline.capture("public.*")
        assert "lacks the generated column a b" in copies.pipeline.command(*sink, status=1)
    table = copies.verify(status=1)["t"]
    assert (table["missing_columns"], counts(table)) == (["a b"], {})

    advice = output.partition("start the capture with `")[2].split("`")[0]
    copies.fill("postgres", *shlex.split(advice))
    assert copies.verify(status=0)["t"]["excluded_columns"] == ["a b"]


def test_a_row_that_moves_during_the_comparison_counts_once(
    copies: Copies, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies.source.run(*ORDERS)
    copies.fill("delta")
    normalized = comparison.normalized
    ids = itertools.count(1)

    def move_a_row(*arguments: Any) -> Any:
        copies.source.run(f"UPDATE orders SET id = id WHERE id = {next(ids)}")
        return normalized(*arguments)

    monkeypatch.setattr(comparison, "normalized", move_a_row)
    with copies.source.server.connect(copies.source.name) as old_reader:
        # Its snapshot keeps the pages full, so that each update moves a row to the table's end.
        old_reader.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        orders = copies.verify(status=0)["orders"]
    assert (orders["source_rows"], orders["copy_rows"]) == (2000, 2000)


def test_partitions_and_odd_names_and_keys_are_compared(copies: Copies) -> None:
    copies.source.run(
        """CREATE TABLE visits (day date, "who's %s" text, "A b" int, PRIMARY KEY (day, "who's %s"))
        PARTITION BY RANGE (day)""",
        "CREATE TABLE old PARTITION OF visits FOR VALUES FROM (MINVALUE) TO ('2026-01-10')",
        "CREATE TABLE new PARTITION OF visits DEFAULT",
        r"""INSERT INTO visits SELECT date '2026-01-01' + n % 20, E'\'\\\t%é' || n, n
        FROM generate_series(1, 3000) n""",
    )
    copies.fill("delta")
    assert copies.verify(status=0)["visits"]["source_rows"] == 3000
    copies.source.run('UPDATE visits SET "A b" = 0 WHERE "A b" = 21')
    key = {"day": "2026-01-02", "who's %s": "'\\\t%é21"}
    examples = copies.verify(status=1)["visits"]["rows"]["examples"]
    assert examples == [{"kind": "changed", "key": key, "columns": ["A b"]}]


@pytest.mark.parametrize("format", FORMATS)
@pytest.mark.soak_except(format="postgres")
def test_a_table_without_a_key_is_compared_by_whole_rows(copies: Copies, format: str) -> None:
    copies.source.run(
        "CREATE TABLE log (at date, word text, amount numeric)",
        "ALTER TABLE log REPLICA IDENTITY FULL",
        "INSERT INTO log VALUES ('2026-01-01', 'before the truncation', 1)",
    )
    copies.pipeline.capture("public.*")
    copies.source.run(
        "TRUNCATE log",
        "INSERT INTO log SELECT '2026-01-01', 'word ' || n % 3, 1.50 FROM generate_series(1, 30) n",
        "DELETE FROM log WHERE word = 'word 0'",
    )
    copies.fill(format, mode="")
    assert copies.verify(status=0)["log"]["copy_rows"] == 20
    copies.source.run("INSERT INTO log SELECT * FROM log WHERE word = 'word 1' LIMIT 2")
    assert counts(copies.verify(status=1)["log"]) == {"missing": 2}


@contextmanager
def repeating(database: Database, statement: str) -> Iterator[None]:
    must_stop = threading.Event()

    def repeat() -> None:
        with database.server.connect(database.name) as connection:
            while not must_stop.wait(0.005):
                connection.execute(statement)

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
        assert thread.is_alive()
    finally:
        must_stop.set()
        thread.join()


@pytest.mark.long
def test_only_the_planted_row_differs_while_the_source_is_written_to(copies: Copies) -> None:
    copies.source.run(*ORDERS, "CREATE TABLE queue (id serial PRIMARY KEY)")
    copies.fill("postgres")
    copies.target.run("UPDATE orders SET note = 'planted' WHERE id = 500")
    writes = (
        "UPDATE orders SET total = total + 1 WHERE id = 1; INSERT INTO queue DEFAULT VALUES; "
        "DELETE FROM queue WHERE id < currval('queue_id_seq') - 100"
    )
    with copies.running(), repeating(copies.source, writes):
        tables = copies.verify(status=1)
        assert counts(tables["orders"]) == {"changed": 1, "undecided": 1}
        assert tables["orders"]["reason"] is None
        assert not counts(tables["queue"]).keys() - {"undecided"}

        copies.target.run("UPDATE orders SET note = 'note 500' WHERE id = 500")
        assert copies.verify(status=4)["orders"]["result"] == "undecided"


@pytest.mark.long
def test_a_healthy_sink_with_a_long_interval_is_waited_for(
    copies: Copies, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catching_up, "STALLED_S_MAX", 0)
    copies.source.run(*ORDERS)
    copies.fill("postgres")
    with copies.running("--interval=10"):
        copies.source.run("DELETE FROM orders WHERE id = 7")
        copies.verify(status=0)


def test_a_migration_does_not_wait_for_the_comparison(
    copies: Copies, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies.source.run(*ORDERS)
    copies.fill("delta")
    normalized = comparison.normalized
    locks = []

    def lock_the_table(*arguments: Any) -> Any:
        locks.append(copies.source.run("BEGIN", "LOCK orders NOWAIT"))
        return normalized(*arguments)

    monkeypatch.setattr(comparison, "normalized", lock_the_table)
    copies.verify(status=0)
    assert locks


def test_a_table_without_a_topic_is_reported_if_both_jobs_want_it(copies: Copies) -> None:
    copies.source.run(*ORDERS, "CREATE TABLE offers (n int)", "CREATE TABLE unwanted (n int)")
    copies.pipeline.capture("o*")
    output = copies.pipeline.command(*copies.arguments("postgres"), "--until-end", "--upsert")
    assert "public.offers differs" in output
    assert copies.differing() == ["public.offers"]
    finding = f"public.offers differs from its source; the same cause affects job {copies.name}"
    assert finding in copies.pipeline.command("doctor", status=1)
    tables = copies.verify(status=1)
    assert {name: each["result"] for name, each in tables.items()} == {
        "offers": "differs",
        "orders": "equal",
    }
    assert "PRIMARY KEY" in tables["offers"]["reason"].upper()
    copies.pipeline.capture("o*", "--exclude", "offers")
    assert copies.differing() == []
    assert list(copies.verify(status=0)) == ["orders"]
    copies.pipeline.capture("o*")
    copies.pipeline.command(*copies.arguments("postgres", "or*"), "--until-end", "--upsert")
    assert copies.differing() == []
    assert list(copies.verify(status=0)) == ["orders"]


def test_the_unreadable_state_of_another_capture_does_not_matter(copies: Copies) -> None:
    copies.source.run(*ORDERS)
    copies.fill("postgres")
    junk = [Record("{", key="identity", partition=0)]
    with Admin(copies.pipeline.servers) as admin:
        admin.create_topic("_capture.other", partitions=2)
        admin.produce("_capture.other", junk)
        copies.verify(status=0)
        admin.produce(f"_capture.{copies.source.name}", junk)
    status, _, error = copies.outcome()
    assert (status, f"_capture.{copies.source.name} is missing" in error) == (1, True)


def test_bad_input_gets_one_clear_error(copies: Copies) -> None:
    copies.source.run(*ORDERS)
    status, _, error = copies.outcome()
    assert (status, f"there is no job {copies.name}" in error) == (1, True)

    copies.fill("postgres", mode="")
    assert "only --upsert" in copies.verify(status=1)["orders"]["reason"]
    copies.verify(f"--source={copies.source.url}", status=1)
    # A copy that was made from a dump of the source's schema has its publication.
    copies.target.run(f"CREATE PUBLICATION raftlog_{copies.source.name}")
    status, _, error = copies.outcome(f"--source={copies.target.url}")
    assert (status, "is not the source of the capture" in error) == (2, True)
    error = copies.pipeline.command("jobs", "verify", copies.source.name, status=2)
    assert "is a capture; name a sink" in error


@pytest.mark.long
@pytest.mark.parametrize("is_lagging", [False, True])
def test_a_copy_continues_on_another_cluster(copies: Copies, is_lagging: bool) -> None:
    old = copies.pipeline
    name = copies.source.name
    copies.source.run(*ORDERS)
    copies.fill("delta")
    with Cluster(1, PATIENT) as cluster:
        new = Pipeline(copies.source, cluster.bootstrap_servers)
        clusters = ("--from", old.servers, "--to", new.servers)
        assert f"_capture.{name} is not copied" in new.command(
            "mirror", f"{name}.*", "--groups", "--until-end", *clusters
        )
        if is_lagging:
            new.command("mirror", f"_capture.{name}", "--until-end", *clusters)
            copies.source.run("DELETE FROM orders WHERE id > 1990")
            copies.fill("delta")
            new.command("mirror", "promote", "--to", new.servers, "--force", "--yes")
        else:
            new.command("mirror", "promote", *clusters)
            assert f"delete the empty topic _capture.{name}" in new.capture("public.*", status=1)
            new.command("topics", "delete", f"_capture.{name}", "--yes")
            new.command("mirror", f"_capture.{name}", "--until-end", *clusters)
            new.command("mirror", "promote", *clusters)

        copies.pipeline = new
        copies.source.run("UPDATE orders SET note = 'moved' WHERE id <= 5")
        if is_lagging:
            assert "--accept-loss" in new.capture("public.*", status=1)
            copies.fill("delta", "--accept-loss", mode="--upsert --accept-loss")
        else:
            copies.fill("delta")
            assert new.ops("orders") == "r" * 2000 + "u" * 5
        copies.verify(status=0)
