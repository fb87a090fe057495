"""PostgreSQL judges every committed version of a view. Lookups wait for their capture."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import msgspec
import pytest
from confluent_kafka import Producer
from raftlog_cli.main import run

from raftlog import Admin
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.clients.records.captured.checkpoints import Heartbeat
from raftlog.pipelines.jobs.capture import (
    attempt,
    checkpoints,
    events,
    rereads,
    waiting_lookups,
    writer,
)
from raftlog.pipelines.jobs.capture.checkpoints import Checkpoints
from raftlog.pipelines.jobs.query import capture_waits, steps
from raftlog.pipelines.jobs.query.capture_waits import CaptureClock, CaptureWait
from raftlog.pipelines.jobs.query.common_point import Awaited
from raftlog.pipelines.jobs.query.live_table import LiveTable
from raftlog.pipelines.tables.scan import Scanner
from raftlog.testing import Cluster
from tests.contract.planted import Bug
from tests.contract.processes import Process
from tests.in_process import run_here
from tests.pipelines.jobs.capture.captures import Pipeline, read_events, read_messages
from tests.restored import in_kit
from tests.waiting import PATIENT, WAIT_S, eventually

pytestmark = [pytest.mark.failover, pytest.mark.long]

TABLES = ("orders", "items", "prices")
SCHEMA = (
    "CREATE TABLE orders (id int PRIMARY KEY, land int)",
    "CREATE TABLE items (id int PRIMARY KEY, product int) PARTITION BY RANGE (id)",
    "CREATE TABLE first_items PARTITION OF items FOR VALUES FROM (0) TO (1000)",
    "CREATE TABLE prices (id int PRIMARY KEY, cents int)",
)
QUERY = (
    "select coalesce(land, -1) land, count(o.id) orders, count(i.id) items, count(p.id) prices, "
    "coalesce(sum(cents), 0)::int cents from {orders} o full join {items} i on i.id = o.id "
    "full join {prices} p on p.id = product group by 1"
)
PRICES = "INSERT INTO prices SELECT n, {} FROM generate_series(1, 60) n"
FRESH_PRICES = "CREATE TABLE fresh (LIKE prices INCLUDING ALL); " + PRICES.replace(
    "prices", "fresh"
)
# Each changes the answer without events. A list has transactions that follow each other at once.
MIGRATIONS = {
    "swap": [f"{FRESH_PRICES.format(3)}; DROP TABLE prices; ALTER TABLE fresh RENAME TO prices"],
    "renamed tables": [
        f"{FRESH_PRICES.format(5)}; ALTER TABLE prices RENAME TO old_prices; "
        "ALTER TABLE fresh RENAME TO prices"
    ],
    "renamed column": [
        "ALTER TABLE orders RENAME land TO old_land; ALTER TABLE orders ADD land int"
    ],
    "attached partition": [
        "CREATE TABLE more (LIKE items INCLUDING ALL); INSERT INTO more VALUES (1000, 1); "
        "ALTER TABLE items ATTACH PARTITION more FOR VALUES FROM (1000) TO (2000)"
    ],
    "detached partition": ["ALTER TABLE items DETACH PARTITION more"],
    "brief partition": [
        "CREATE TABLE brief PARTITION OF items DEFAULT; INSERT INTO items VALUES (5000, 2)",
        "DROP TABLE brief",
    ],
    "dropped partition": [
        "DROP TABLE first_items; CREATE TABLE next_items PARTITION OF items DEFAULT"
    ],
}
WAITING = "has sent the end of a transaction"


def run_capture(words: list[str], dies: bool) -> int | None:
    """Commit every few events. With `dies`, die while a transaction is reloading the prices."""
    events.BATCH_BYTES_MAX = 8000
    commit = writer.Writer.commit

    def commit_and_die(self: writer.Writer) -> int:
        count = commit(self)
        if dies and count and 10 < (self.state.position.change_count or 0) < 60:
            os._exit(9)
        return count

    writer.Writer.commit = commit_and_die
    return run(words)


def run_capture_of_migrations(words: list[str]) -> int | None:
    """A view takes several steps between two surveys."""
    attempt.SURVEY_INTERVAL_S = 1.5
    rereads.SETTLE_S = 0
    return run(words)


def run_view(words: list[str]) -> int | None:
    steps.PAUSE_S = 0.05
    capture_waits.USUAL_WAIT_S = 0.5
    return run(words)


class Shop:
    """Three tables, their capture and their view. It keeps each answer that PostgreSQL has had."""

    def __init__(self, pipeline: Pipeline, folder: Path, seed: int = 0) -> None:
        self.pipeline = pipeline
        self.random = Random(seed)
        self.answers: list[set[Any]] = []
        self.target = f"{pipeline.database.name}_view"
        self._folder = folder
        self._processes: list[Process] = []
        topics = {table: pipeline.topic(table) for table in TABLES}
        text = QUERY.format(**{table: f'"{topic}"' for table, topic in topics.items()})
        self.words = ["sql", text, "--key=land", "--into", self.target, f"--timeout={WAIT_S}"]
        self.words += [f"--latest-rows={topic}" for topic in topics.values()]
        self.commit(*SCHEMA, PRICES.format(1))
        pipeline.capture(*TABLES, "--partitions=2")
        pipeline.command(
            "topics", "create", self.target, "--partitions=1", "--config=cleanup.policy=compact"
        )

    def close(self) -> None:
        for process in self._processes:
            process.kill()

    def _start(self, program: Any) -> Process:
        self._processes.append(process := Process())
        log = self._folder / f"{len(self._processes)}.log"
        process.start(program, log)
        return process

    def start_view(self) -> Process:
        return self._start(partial(run_view, [*self.words, "-b", self.pipeline.servers]))

    def start_capture(self, *, dies: bool) -> Process:
        return self._start(partial(run_capture, self._capture_words(), dies))

    def start_capture_of_migrations(self) -> Process:
        return self._start(partial(run_capture_of_migrations, self._capture_words()))

    def _capture_words(self) -> list[str]:
        return ["capture", self.pipeline.database.url, *TABLES, "-b", self.pipeline.servers]

    def migrate(self, name: str) -> None:
        """Each transaction also has an event, which no version may show without its migration."""
        for statements in MIGRATIONS[name]:
            witness = "items" if "orders" in statements else "orders"
            self.commit(statements, f"INSERT INTO {witness} VALUES ({len(self.answers)}, 1)")

    def commit(self, *statements: str) -> None:
        query = QUERY.format(**{each: each for each in TABLES})
        self.answers.append(set(self.pipeline.database.run("; ".join(statements), query)))

    def change(self) -> None:
        random = self.random
        for _ in range(15):
            new = len(self.answers)
            old = random.randrange(new)
            choices = [
                f"DELETE FROM items WHERE id = {old}; DELETE FROM orders WHERE id = {old}",
                f"UPDATE prices SET cents = cents + {new} WHERE id % 20 = {old % 20}",
                f"UPDATE orders SET land = 3 - land WHERE id = {old}",
            ]
            self.commit(
                f"INSERT INTO orders VALUES ({new}, {random.randrange(4)})",
                random.choice(choices),
                f"INSERT INTO items VALUES ({new}, {random.randint(1, 60)})",
            )

    def die_in_a_reload(self, emptying: str) -> None:
        capture = self.start_capture(dies=True)
        self.change()
        self.commit(f"{emptying} prices", PRICES.format(len(self.answers)))
        with pytest.raises(EOFError):  # The process is gone.
            capture.wait()

    def _versions(self) -> Iterator[set[Any]]:
        """Yield the rows after each Kafka transaction. Its marker leaves a gap in the offsets."""
        records = read_messages(self.pipeline.servers, self.target)
        offsets = {each.offset() for each in records}
        rows = {}
        for each in records:
            rows[each.key()] = each.value()
            if each.offset() + 1 not in offsets:
                yield {tuple(json.loads(value).values()) for value in rows.values() if value}

    def judge(self) -> bool:
        """Check all versions and their order. Return True if the last one is the present answer."""
        place = 0
        version = None
        for version in self._versions():
            assert version in self.answers[place:], "PostgreSQL never had this answer"
            place = self.answers.index(version, place)
        return version == self.answers[-1]

    def wait_until_held(self, view: Process) -> None:
        eventually(lambda: self.judge() or WAITING in view.output, "the view to wait")


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 6))]
)
def test_each_version_is_an_answer_of_postgres(pipeline: Pipeline, tmp_path: Path, seed: int):
    with closing(Shop(pipeline, tmp_path, seed)) as shop:
        view = shop.start_view()
        eventually(shop.judge, "the first version")
        shop.die_in_a_reload("TRUNCATE")
        shop.wait_until_held(view)
        view.kill()
        shop.wait_until_held(shop.start_view())

        capture = shop.start_capture(dies=False)
        eventually(shop.judge, "the rest of the transaction")
        shop.change()
        capture.kill()
        shop.start_capture(dies=False)
        shop.commit("DELETE FROM prices", PRICES.format(7))
        shop.commit("ALTER TABLE prices ALTER cents TYPE bigint USING cents * 2")
        shop.change()
        eventually(shop.judge, "the last version")


@pytest.mark.parametrize("has_triggers", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_no_version_has_half_a_migration(pipeline: Pipeline, tmp_path: Path, has_triggers: bool):
    if has_triggers:
        pipeline.database.run(pipeline.capture(*TABLES, "--print-set-up"))
    with closing(Shop(pipeline, tmp_path)) as shop:
        shop.start_view()
        shop.start_capture_of_migrations()
        shop.change()
        eventually(shop.judge, "the first changes")
        for name in MIGRATIONS:
            shop.migrate(name)
            eventually(shop.judge, f"the version after the {name}")


def test_a_view_of_a_renamed_table_has_a_gap(pipeline: Pipeline, tmp_path: Path) -> None:
    shop = Shop(pipeline, tmp_path)

    def codes_after(statement: str) -> list[str]:
        pipeline.database.run(statement)
        pipeline.capture("public.*")
        pipeline.command(*shop.words, "--until-end")
        with Admin(pipeline.servers, timeout_s=WAIT_S) as admin:
            (job,) = (each for each in admin.list_jobs() if each.name == shop.target)
        return [each.code for each in job.problems]

    assert codes_after("ALTER TABLE prices RENAME TO rates") == ["source-table-gone"]
    assert codes_after("ALTER TABLE rates RENAME TO prices") == []


def test_a_stream_keeps_the_gap_of_a_table_only_if_it_has_used_it(pipeline: Pipeline) -> None:
    pipeline.database.run(SCHEMA[-1], PRICES.format(1))
    pipeline.capture("public.*")
    prices = pipeline.topic("prices")
    sales = f"{pipeline.database.name}_sales"
    target = f"{sales}_priced"
    text = f'select cents from {sales} join "{prices}" using (id)'

    def problems_after(statement: str, *, sells: bool = False) -> list[str]:
        pipeline.database.run(statement)
        pipeline.capture("public.*")
        with Admin(pipeline.servers, timeout_s=WAIT_S) as admin:
            if sells:
                admin.produce(sales, [{"id": 1}])
            pipeline.command("sql", text, "--latest-rows", prices, "--into", target, "--until-end")
            (job,) = (each for each in admin.list_jobs() if each.name == target)
        assert not job.run.logged  # The log's warning would outlast its cause.
        return [each.detail for each in job.problems]

    away = "ALTER TABLE prices RENAME TO rates"
    back = "ALTER TABLE rates RENAME TO prices"
    pipeline.command("topics", "create", sales, "--partitions=1")
    assert problems_after("SELECT", sells=True) == []
    assert len(problems_after(away)) == 1
    assert problems_after(back) == []
    (used,) = problems_after(away, sells=True)
    assert used.endswith("after the table public.prices was renamed to public.rates")
    assert problems_after("SELECT") == [used]
    assert problems_after(back) == [used]


def test_a_planted_bug_is_noticed(pipeline: Pipeline, tmp_path: Path) -> None:
    bug = Bug("raftlog.pipelines.jobs.query.live_table:LiveTable.has_checkpoints.fget", False)
    with closing(Shop(pipeline, tmp_path)) as shop:
        shop.die_in_a_reload("DELETE FROM")
        with bug.planted():
            pipeline.command(*shop.words, "--until-end")
        with pytest.raises(AssertionError, match="never had"):
            shop.judge()


def test_compaction_and_a_downgrade(
    pipeline: Pipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capture_waits, "USUAL_WAIT_S", 0)
    with closing(Shop(pipeline, tmp_path)) as shop:
        shop.die_in_a_reload("DELETE FROM")
        # Compaction may have removed rows of the checkpoint in favour of the later deletes.
        with monkeypatch.context() as patch:
            patch.setattr("raftlog.pipelines.jobs.runtime.retries.RETRY_S_MAX", -1)
            patch.setattr(Scanner, "is_compacted", lambda *_: True)
            said = pipeline.command(*shop.words, "--until-end", status=1)
        assert "has not sent the end of a transaction" in said

        def encode_as_before(definition: Any) -> bytes:
            return msgspec.json.encode(msgspec.structs.replace(definition, has_checkpoints=False))

        monkeypatch.setattr(writer, "encode_definition", encode_as_before)
        monkeypatch.setattr(Checkpoints, "records", lambda *_: ())
        pipeline.capture(*TABLES)
        assert "is of an earlier release" in pipeline.command(*shop.words, "--until-end")
        eventually(shop.judge, "the last version")


def test_a_lookup_waits_only_for_a_continuous_capture(pipeline: Pipeline, tmp_path: Path) -> None:
    name = pipeline.database.name
    users = pipeline.topic("users")
    producer = Producer({"bootstrap.servers": pipeline.servers})

    def sign_up(user: int, ahead_s: int = 0) -> None:
        pipeline.database.run(f"INSERT INTO users VALUES ({user})")
        time_ms = int(1000 * (time.time() + ahead_s))
        producer.produce(f"{name}_in", json.dumps({"n": user}), timestamp=time_ms)
        assert producer.flush(WAIT_S) == 0

    def joined(count: int) -> list[int | None]:
        read = partial(read_events, pipeline.servers, f"{name}_out")
        eventually(lambda: len(read()) == count, "the join")
        return [each.value["id"] for each in read()]

    def is_wait_reported() -> bool:
        return f"it waits until the capture {name}" in pipeline.command("jobs", "list", "--json")

    pipeline.database.run("CREATE TABLE users (id int PRIMARY KEY)")
    pipeline.command("topics", "create", f"{name}_in", "--partitions=1")
    pipeline.capture("users")
    sign_up(1)
    words = ["sql", f'select n, id from {name}_in left join "{users}" on id = n']
    words += ["--latest-rows", users, "--into", f"{name}_out", "-b", pipeline.servers]
    query = Process()
    query.start(partial(run_view, words), tmp_path / "query.log")
    try:
        assert joined(1) == [None]
        assert f"old, because the capture {name} runs with --until-end" in query.output
        with pipeline.running("users") as capture:
            capture.wait_until_caught_up()
        sign_up(2)
        eventually(is_wait_reported, "the note")
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(capture_waits, "USUAL_WAIT_S", 0)
            patch.setattr("raftlog.pipelines.jobs.query.lookups.CHUNK_WAIT_S_MAX", 0.2)
            patch.setattr("raftlog.pipelines.jobs.query.lookups.RESTART_S_MAX", 1)
            said = pipeline.command(*words[:5], f"{name}_once", "--until-end")
        assert f"the capture {name} is not running" in said
        assert len(read_events(pipeline.servers, f"{name}_once")) == 2
        with pipeline.running("users"):
            sign_up(3, ahead_s=1800)
            assert joined(3) == [None, 2, 3]
        sign_up(4)
        pipeline.command("jobs", "remove", name, "--yes")
        assert joined(4) == [None, 2, 3, None]
        assert f"old, because the capture {name} was removed" in query.output
    finally:
        query.kill()


def test_queries_of_a_copy(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    name = pipeline.database.name
    users = pipeline.topic("users")
    view = ["sql", f'select id from "{users}"', "--key=id", "--into=ids"]
    join = ["sql", f'select n from clicks join "{users}" on id = n', "--into=known"]
    options = ["--latest-rows", users, "--until-end"]
    pipeline.database.run("CREATE TABLE users (id int PRIMARY KEY)")
    with Cluster(1, PATIENT) as standby:
        copy = pipeline._replace(servers=standby.bootstrap_servers)
        count = 0

        def add_user(pattern: str) -> None:
            nonlocal count
            count += 1
            pipeline.database.run(f"INSERT INTO users VALUES ({count})")
            eventually(lambda: pipeline.is_equal("users"), "the capture")
            ends = ["--from", pipeline.servers, "--to", copy.servers]
            run_here("mirror", pattern, *ends, "--until-end")

        apply = LiveTable._apply

        def apply_while_busy(table: LiveTable, raw: Any) -> None:
            assert count < 4, "the view never finishes reading"
            add_user(f"{name}.*")
            apply(table, raw)

        with pipeline.running("users") as capture:
            capture.wait_until_caught_up()
            add_user(f"{name}.*")
            with monkeypatch.context() as patch:
                patch.setattr(capture_waits, "USUAL_WAIT_S", WAIT_S)
                patch.setattr(LiveTable, "_apply", apply_while_busy)
                assert "part of a transaction" not in copy.command(*view, *options)
            add_user(f"{name}._definitions")  # The table does not reach this checkpoint.
        monkeypatch.setattr(capture_waits, "USUAL_WAIT_S", 0)
        assert "is not in this cluster" in copy.command(*view, *options)

        run_here("mirror", "promote", f"{name}.*", "--to", copy.servers, "--force", "--yes")
        standby.create_topic("clicks")
        producer = Producer({"bootstrap.servers": copy.servers})
        producer.produce("clicks", '{"n": 1}')
        assert producer.flush(WAIT_S) == 0
        assert f"old, because the capture {name} is not in" in copy.command(*join, *options)
        eventually(lambda: read_events(copy.servers, "known"), "the join")


@pytest.mark.parametrize("event", ["restore", "promotion"])
def test_a_view_continues_in_another_cluster(pipeline: Pipeline, tmp_path: Path, event: str):
    archive = tmp_path / "archive"
    new = tmp_path / "new"
    archive.mkdir()
    with ExitStack() as stack:
        old = stack.enter_context(Cluster(1, {**PATIENT, "archive.url": str(archive)}))
        pipeline = pipeline._replace(servers=old.bootstrap_servers)
        shop = stack.enter_context(closing(Shop(pipeline, tmp_path)))
        pipeline.command(*shop.words, "--until-end")
        shop.die_in_a_reload("DELETE FROM")
        if event == "restore":
            pipeline.command("cluster", "archive")
            old.close()
            run_here("restore", str(archive), "--dir", str(new), "--nodes=1", "--yes")
            servers = stack.enter_context(in_kit(new)).bootstrap_servers
        else:
            servers = stack.enter_context(Cluster(1, PATIENT)).bootstrap_servers
            ends = ["--from", pipeline.servers, "--to", servers]
            run_here("mirror", "*", "_capture.*", *ends, "--groups", "--until-end")
            run_here("mirror", "promote", "--to", servers, "--force", "--yes")
        shop.pipeline = pipeline._replace(servers=servers)
        view = shop.start_view()
        shop.wait_until_held(view)
        shop.change()
        shop.pipeline.capture(*TABLES)
        eventually(shop.judge, "the last version")
        assert "part of a transaction" not in view.output


def test_an_idle_capture_writes_only_for_a_waiting_lookup(
    pipeline: Pipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpoints, "IDLE_HEARTBEAT_INTERVAL_S", 3600)
    monkeypatch.setattr(checkpoints, "HEARTBEAT_INTERVAL_S", 0.1)
    monkeypatch.setattr(waiting_lookups, "REPORT_INTERVAL_S", 0)
    name = pipeline.database.name
    users = pipeline.topic("users")
    pipeline.database.run("CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (1)")
    words = ["sql", f'select n from {name}_in join "{users}" on id = n']
    words += ["--latest-rows", users, "--into", f"{name}_out", "-b", pipeline.servers]

    def offsets() -> list[int]:
        return [each.offset() for each in read_messages(pipeline.servers, f"{name}._definitions")]

    with ExitStack() as stack:
        stack.enter_context(pipeline.running("users")).wait_until_caught_up()
        admin = stack.enter_context(Admin(pipeline.servers))
        lookups = waiting_lookups.WaitingLookups(
            stack.enter_context(Brokers(Session(pipeline.servers)))
        )
        admin.create_topic(f"{name}_in")
        admin.produce(f"{name}_in", [{"n": 1}])
        query = Process()
        query.start(partial(run_view, words), tmp_path / "query.log")
        stack.callback(query.kill)
        eventually(lambda: read_events(pipeline.servers, f"{name}_out"), "the join")
        eventually(lambda: not lookups.may_wait_for([users]), "the end of the wait")
        query.kill()
        admin.produce(f"{name}_in", [{"n": 1}])
        count = len(offsets())
        # A transaction would put its marker between two heartbeats.
        eventually(lambda: any(b == a + 1 for a, b in pairwise(offsets()[count:])), "heartbeats")
        eventually(lambda: not lookups.may_wait_for(["other"]), "no wait for another capture")


def test_definitions_of_0_5_0_get_small_segments(pipeline: Pipeline) -> None:
    topic = f"{pipeline.database.name}._definitions"
    pipeline.command("topics", "create", topic, f"--config=segment.bytes={4 * 2**20}")
    pipeline.database.run("CREATE TABLE users (id int PRIMARY KEY)")
    pipeline.capture("users")
    with Admin(pipeline.servers) as admin:
        assert admin.describe_configs("topic", topic)["segment.bytes"].value == str(2**20)


def test_an_idle_capture_does_not_excuse_a_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    excuses = {"running": True, "paused": False, "dead": True, "ended": False, None: False}
    states = iter(excuses)
    monkeypatch.setattr(capture_waits, "STATE_INTERVAL_S", 0)
    monkeypatch.setattr(CaptureWait, "_state_of", lambda *_: next(states))
    wait = CaptureWait(None, print)
    for is_excuse in excuses.values():
        wait.continue_for(Awaited("shop", "its snapshot", is_usual=False))
        assert wait.is_explained == is_excuse


@pytest.mark.parametrize(
    ("record_ms", "capture_ms", "count"),
    [(500, 900, 0), (900, 900, 1), (9999, 900, 2), (-1, 900, 2), (500, 0, 2), (500, 9999, 2)],
)
def test_how_many_heartbeats_a_record_waits(record_ms: int, capture_ms: int, count: int) -> None:
    has_passed = partial(
        CaptureClock().has_passed,
        time_ms=record_ms,
        now_ms=1000,
        offsets={0: range(5)},
        seen={0: range(9)},
    )
    passed = [has_passed(Heartbeat(capture_ms + n, is_continuous=True)) for n in range(3)]
    assert passed.index(True) == count


def test_a_late_heartbeat_does_not_count_as_a_new_one() -> None:
    seen = {0: range(5)}
    has_passed = partial(CaptureClock().has_passed, time_ms=9, now_ms=9, offsets=seen, seen=seen)
    passed = [has_passed(Heartbeat(time_ms, is_continuous=True)) for time_ms in (2, 1, 3, 4)]
    assert passed == [False, False, False, True]


def test_a_capture_does_not_try_to_read_denied_reports(monkeypatch: pytest.MonkeyPatch) -> None:
    authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
    settings = {"authorizer.class.name": authorizer, "allow.everyone.if.no.acl.found": True}
    monkeypatch.setattr(waiting_lookups, "LOOK_S_MAX", WAIT_S)
    with Cluster(1, settings) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("_jobs.other")
        with Brokers(Session(cluster.bootstrap_servers)) as brokers:
            assert not waiting_lookups.WaitingLookups(brokers).may_wait_for(["users"])
            admin.create_acls("*", operations="describe", topics="_jobs.other")
            eventually(lambda: waiting_lookups.WaitingLookups(brokers).may_wait_for(["users"]))
