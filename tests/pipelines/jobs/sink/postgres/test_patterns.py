"""One sink copies all topics of a pattern, into each kind of table."""

from __future__ import annotations

import itertools
import json
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from raftlog_cli.commands.jobs.tasks import task_of
from raftlog_cli.common_options import Given

from raftlog import Admin, Record
from raftlog.pipelines.job_state.kinds import KINDS
from raftlog.pipelines.jobs.runtime.job_file import read_jobs
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.jobs.sink import destinations
from raftlog.pipelines.jobs.sink.destinations import matching, table_name
from raftlog.pipelines.jobs.sink.patterns import topic_ends
from raftlog.pipelines.jobs.sink.postgres import locks as postgres_locks
from raftlog.pipelines.jobs.sink.upserts import following
from raftlog.pipelines.jobs.sink.upserts.rebuilding import Rebuild
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.capture.captures import Pipeline
from tests.pipelines.jobs.capture.databases import Database
from tests.pipelines.tables.envelopes import change, unreadable
from tests.pipelines.tables.lakes import Lake
from tests.waiting import eventually

NUMBERS = itertools.count()
long = pytest.mark.long
only_postgres = pytest.mark.parametrize("copies", ["postgres"], indirect=True)


class Copies:
    """The topics of one prefix, and the place for their tables."""

    def __init__(self, form: str, cluster: Cluster, place: Path | Database, file: Path) -> None:
        self.form = form
        self.cluster = cluster
        self.place = place
        self.prefix = f"store{next(NUMBERS)}"
        self.where = place.url if isinstance(place, Database) else str(place)
        self.file = file

    def produce(self, table: str, *records: Record) -> None:
        with Admin(self.cluster.bootstrap_servers) as admin:
            admin.produce(f"{self.prefix}.{table}", records)

    def add(self, table: str, *records: Record) -> None:
        self.cluster.create_topic(f"{self.prefix}.{table}")
        self.produce(table, *records)

    def sink(self, tables: str = "*", *options: str, status: int = 0, at: str = "") -> str:
        where = self.where if self.form == "postgres" or not at else f"{self.where}/{at}"
        arguments = ("sink", f"{self.prefix}.{tables}", f"--{self.form}", where, *options)
        return "".join(run_here(*arguments, "--upsert", "--until-end", status=status))

    def numbers(self, table: str) -> list[Any]:
        """Return the column `n` of a table, which is NAME or SCHEMA.NAME."""
        if isinstance(self.place, Database):
            return [n for (n,) in self.place.run(f"SELECT n FROM {table} ORDER BY id")]
        return sorted(Lake(self.form, self.place / table.replace(".", "_")).column())

    def write_job(self) -> None:
        keys = {"sink": f"{self.prefix}.*", self.form: self.where, "upsert": True, "interval": 0.05}
        lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
        self.file.write_text("\n".join([f"[{self.prefix}]", *lines]))

    @contextmanager
    def running(self) -> Iterator[list[WorkReport]]:
        """Run the work of a job in a thread, and collect its reports."""
        self.write_job()
        (job,) = read_jobs(self.file, KINDS)
        reports = [WorkReport()]
        must_stop = threading.Event()
        with task_of(job, Given(self.cluster.bootstrap_servers)).open() as work:
            thread = threading.Thread(target=work, args=(must_stop.is_set, reports.append))
            thread.start()
            try:
                yield reports
            finally:
                must_stop.set()
                thread.join()


@pytest.fixture(params=[pytest.param("iceberg", marks=long), "delta", "postgres"])
def copies(
    request: pytest.FixtureRequest,
    cluster: Cluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> Copies:
    monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
    monkeypatch.setattr(topic_ends, "LIST_INTERVAL_S", 0.05)
    is_lake = request.param != "postgres"
    place = tmp_path / "lake" if is_lake else request.getfixturevalue("database")
    return Copies(request.param, cluster, place, tmp_path / "jobs.toml")


@pytest.mark.parametrize(
    ("pattern", "topic", "name"),
    [
        ("shop.public.*", "shop.public.orders", ("", "orders")),
        ("shop.*", "shop.public.orders", ("", "orders")),
        ("shop.*", "shop.sales.orders", ("sales", "orders")),
        ("shop.sales.o*", "shop.sales.orders", ("sales", "orders")),
        ("shop?.public.*", "shop1.public.orders", ("shop1_public", "orders")),
        ("logs.*", "logs.web", ("", "web")),
        ("*.web", "logs.web", ("logs", "web")),
        ("*", "...", ("_____", "_")),
    ],
)
def test_the_name_of_a_table(pattern: str, topic: str, name: tuple[str, str]) -> None:
    assert table_name(pattern, topic) == name


def test_a_pattern_leaves_out_definitions_and_internal_topics() -> None:
    assert matching("*", ["a.b.c", "a._definitions", "_jobs.a", "_schemas"]) == ["a.b.c"]


def test_each_topic_gets_its_own_table(copies: Copies) -> None:
    copies.add("public.orders", change("c", 1, n=1))
    copies.add("sales.orders", change("c", 1, n=2))
    copies.add("sales.items", change("c", 1, n=3))
    copies.sink()
    copies.produce("sales.orders", change("u", 1, n=4))
    (commit,) = map(json.loads, copies.sink("*", "--json").splitlines())
    assert commit["topic"] == f"{copies.prefix}.sales.orders"
    found = [copies.numbers(table) for table in ("orders", "sales.orders", "sales.items")]
    assert found == [[1], [4], [3]]

    name = f"{copies.place.name}-copy" if copies.form == "postgres" else "lake"
    (job,) = [job for job in json.loads(run_here("jobs", "--json")[0]) if job["name"] == name]
    assert (job["state"], job["differences"], job["warnings"]) == ("ended", [], [])
    assert job["destination"]["topics"] == f"{copies.prefix}.*"


@long
@pytest.mark.soak_except(copies="delta")
def test_a_table_may_be_named_like_a_schema(copies: Copies) -> None:
    copies.add("sales.orders", change("c", 1, n=1))
    copies.sink()
    copies.add("public.sales", change("c", 1, n=2))
    copies.sink()
    assert (copies.numbers("sales.orders"), copies.numbers("sales")) == ([1], [2])


@long
@pytest.mark.parametrize(
    "copies", [pytest.param("delta", marks=pytest.mark.soak), "iceberg"], indirect=True
)
def test_two_topics_that_want_one_directory_get_two(copies: Copies) -> None:
    copies.add("sales.orders", change("c", 1, n=1))
    copies.add("public.sales_orders", change("c", 1, n=2))
    assert "sales_orders is taken" in copies.sink()
    first, second = copies.numbers("sales_orders"), copies.numbers("sales_orders_")
    assert sorted(first + second) == [1, 2]
    copies.produce("sales.orders", change("u", 1, n=10))
    copies.produce("public.sales_orders", change("u", 1, n=20))
    assert "is taken" not in copies.sink()
    assert copies.numbers("sales_orders") == [10 * first[0]]


@long
@pytest.mark.soak_except(copies="postgres")
def test_the_table_of_one_topic_continues_and_keeps_its_name(copies: Copies) -> None:
    copies.add("sales.orders", change("c", 1, n=1))
    copies.sink("sales.orders", at="orders")
    copies.produce("sales.orders", change("c", 2, n=2))
    copies.add("public.orders", change("c", 1, n=3))
    assert "applied 2 changes" not in copies.sink()
    assert (copies.numbers("orders"), copies.numbers("orders_")) == ([1, 2], [3])


@long
@pytest.mark.soak_except(copies="iceberg")
def test_a_new_table_avoids_the_name_of_existing_bad_records(copies: Copies) -> None:
    repaired = [Record("{", key='{"id": 1}'), change("c", 1, n=1)]
    copies.add("public.early", change("c", 1, n=0), *repaired)
    copies.sink()
    copies.add("public.early_errors", change("c", 1, n=2))
    for _ in range(2):
        copies.sink()
    assert (copies.numbers("early"), copies.numbers("early_errors_")) == ([1], [2])


@long
@pytest.mark.soak_except(copies="postgres")
def test_a_running_sink_follows_new_topics_and_says_which_table_differs(copies: Copies) -> None:
    with copies.running() as reports:
        eventually(lambda: "no topic" in "".join(reports[-1].warnings), "a warning")
        copies.add("public.a", change("c", 1, n=1))
        eventually(lambda: reports[-1].copied_count == 1, "the first table")
        copies.add("public.b", change("c", 1, n=1), unreadable(2))
        (difference,) = eventually(lambda: reports[-1].differences, "a difference")
        assert difference.table.endswith("b")
        copies.produce("public.b", change("u", 2, n=2))
        eventually(lambda: not reports[-1].differences, "the correction")
        eventually(lambda: reports[-1].lag_records == 0, "no lag")
        assert (reports[-1].error, reports[-1].warnings) == (None, ())
    assert copies.numbers("b") == [1, 2]


@long
@pytest.mark.soak_except(copies="delta")
def test_a_failing_table_holds_up_no_other(copies: Copies) -> None:
    for table in "abcde":
        copies.add(f"public.{table}", change("c", 1, n=1))
    if isinstance(copies.place, Database):
        copies.place.run("CREATE TABLE a AS SELECT 1 AS mine")
    else:
        (copies.place / "a").mkdir(parents=True)
        (copies.place / "a" / "mine.txt").touch()
    assert "a differs from its source: it gets no changes" in copies.sink(status=1)
    assert [copies.numbers(table) for table in "bcde"] == [[1]] * 4
    copies.write_job()
    (problem,) = run_here("jobs", "check", str(copies.file), status=1)[0].splitlines()
    assert "a has " in problem


@long
@only_postgres
def test_locked_tables_hold_up_no_other_and_use_few_connections(
    copies: Copies, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(destinations, "LOCK_WAIT_MS_MAX", 100)
    for table in "abcde":
        copies.add(f"public.{table}", change("c", 1, n=1))
    with copies.running() as reports:
        eventually(lambda: reports[-1].copied_count == 5, "all tables")
        with database.server.connect(database.name) as holder, holder.transaction():
            holder.execute("LOCK a, b, c, d")
            for table in "abcde":
                copies.produce(f"public.{table}", change("u", 1, n=2))
            eventually(lambda: copies.numbers("e") == [2], "the free table")
            eventually(lambda: "lock timeout" in (reports[-1].error or ""), "the error")
        eventually(lambda: reports[-1].lag_records == 0 and not reports[-1].error, "the rest")
        query = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'raftlog sink'"
        assert database.value(query) <= 4
    assert copies.numbers("a") == [2]


@long
@only_postgres
def test_options_under_a_pattern(copies: Copies) -> None:
    assert "no topic that you may see matches" in copies.sink(status=1)
    assert "--table needs one topic" in copies.sink("*", "--table", "t", status=2)
    assert "--types needs its topic" in copies.sink("*", "--types", "n=string", status=2)
    for table in "ab":
        copies.add(f"public.{table}", change("c", 1, n=1))
    copies.sink("*", "--types", f"{copies.prefix}.public.a:n=string")
    assert (copies.numbers("a"), copies.numbers("b")) == (["1"], [1])


@long
@pytest.mark.parametrize(
    "copies", ["delta", pytest.param("iceberg", marks=pytest.mark.soak)], indirect=True
)
def test_a_pattern_puts_no_tables_inside_a_table(copies: Copies) -> None:
    copies.add("public.orders", change("c", 1, n=1))
    copies.sink()
    assert "orders is a table" in copies.sink(at="orders", status=2)


@long
@only_postgres
def test_large_rebuilds_hold_up_no_other_table(
    copies: Copies, pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = pipeline.database
    source.run("CREATE SCHEMA app")
    for table in "abcde":
        source.run(f"CREATE TABLE app.{table} (id int PRIMARY KEY, n int)")
        source.run(f"INSERT INTO app.{table} VALUES (1, 1)")
    capturing = ("app.*", "--prefix", copies.prefix)
    pipeline.capture(*capturing)
    source.run("CREATE DATABASE rebuilt")
    copies.place = Database(source.server, "rebuilt")
    copies.where = copies.place.url
    copies.sink()

    may_finish = threading.Event()
    fill = Rebuild._fill

    def fill_slowly(rebuild: Rebuild, *given):
        rebuild._cursor.events.polling()  # A real rebuild reports while it reads.
        may_finish.wait()
        return fill(rebuild, *given)

    monkeypatch.setattr(Rebuild, "_fill", fill_slowly)
    monkeypatch.setattr("raftlog.pipelines.jobs.sink.progress.REPORT_INTERVAL_S", 0)
    monkeypatch.setattr(following, "LONG_TURN_RECORDS_MIN", 1)
    source.run(*(f"ALTER TABLE app.{table} ALTER n TYPE bigint USING 5" for table in "abcd"))
    source.run("UPDATE app.e SET n = 2")
    pipeline.capture(*capturing)
    with copies.running() as reports:
        try:
            eventually(lambda: copies.numbers("app.e") == [2], "the free table")
            eventually(lambda: len(reports[-1].differences) == 4, "the rebuilds to be reported")
        finally:
            may_finish.set()
        eventually(lambda: reports[-1].lag_records == 0 and not reports[-1].differences, "the rest")
    assert [copies.numbers(f"app.{table}") for table in "abcd"] == [[5]] * 4


@long
@only_postgres
@pytest.mark.parametrize("change", ["ADD extra int", "ALTER n TYPE bigint USING 5"])
def test_a_migration_makes_no_reader_wait_behind_a_report(
    copies: Copies, pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    source = pipeline.database
    source.run("CREATE TABLE a (id int PRIMARY KEY, n int); INSERT INTO a VALUES (1, 1)")
    pipeline.capture("a", "--prefix", copies.prefix)
    source.run(f"CREATE DATABASE {copies.prefix}")
    copy = copies.place = Database(source.server, copies.prefix)
    copies.where = copy.url
    copies.sink()
    copy.run("CREATE VIEW v AS SELECT id, n FROM a; CREATE MATERIALIZED VIEW m AS TABLE v")
    source.run(f"ALTER TABLE a {change}", "UPDATE a SET n = 2")
    pipeline.capture("a", "--prefix", copies.prefix)

    monkeypatch.setattr(postgres_locks, "WAIT_S", 0.5)
    with copy.server.connect(copy.name) as report:
        report.execute("BEGIN; TABLE v")
        with copies.running() as reports:

            def is_reported() -> bool:
                assert copy.run("SET lock_timeout = 1", "SELECT n FROM v") == [(1,)]
                return f"process {report.info.backend_pid}" in (reports[-1].error or "")

            try:
                eventually(is_reported, "the wait to be reported")
            finally:
                report.execute("COMMIT")
            eventually(lambda: copies.numbers("v") == [2], "the migration")


@long
@only_postgres
def test_the_copy_of_an_excluded_table_differs_until_its_topic_is_deleted(
    copies: Copies, pipeline: Pipeline
) -> None:
    source = pipeline.database
    source.run(*(f"CREATE TABLE {table} (id int PRIMARY KEY)" for table in "ab"))
    capturing = ("*", "--prefix", copies.prefix)
    pipeline.capture(*capturing)
    source.run(f"CREATE DATABASE {copies.prefix}")
    copies.where = Database(source.server, copies.prefix).url
    copies.sink()
    pipeline.capture(*capturing, "--exclude", "b", "--accept-loss")
    assert "the capture no longer follows it" in copies.sink(status=1)
    pipeline.command("topics", "delete", f"{copies.prefix}.public.b", "--yes")
    assert "differs" not in pipeline.capture(*capturing, "--exclude", "b") + copies.sink()


def test_a_topic_that_the_user_may_no_longer_see_is_reported_after_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    settings = {"authorizer.class.name": authorizer, "allow.everyone.if.no.acl.found": True}
    with Cluster(1, settings) as cluster:
        monkeypatch.setenv("KAFKA_BOOTSTRAP_SERVERS", cluster.bootstrap_servers)
        copies = Copies("delta", cluster, tmp_path / "lake", tmp_path / "jobs.toml")
        for table in "ab":
            copies.add(table, change("c", 1, n=1))
        copies.sink()
        run_here("acls", "deny", "*", "all", "--topic", f"{copies.prefix}.b")
        for _ in range(2):
            assert "lake/b differs from its source" in copies.sink(status=1)
        shutil.rmtree(tmp_path / "lake" / "b")
        copies.sink()
