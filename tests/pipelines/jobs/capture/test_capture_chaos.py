"""Each change arrives once and in order, whatever is killed. Planted bugs test the checker."""

from __future__ import annotations

import os
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from typing import Any

import psycopg
import pytest
from clusters.local_cluster import LocalCluster
from clusters.postgres_server import PostgresServer
from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition

from raftlog import ClientError
from raftlog.clients.children.processes import kill_processes, raftlog_command, start_process
from raftlog.pipelines.jobs.capture.attempt import Attempt
from raftlog.pipelines.jobs.capture.decoder import Decoder
from raftlog.pipelines.jobs.capture.progress import Progress
from tests.kafka_node import running_kafka
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.seeds import SEED, sized
from tests.waiting import WAIT_S, eventually

from .captures import Pipeline
from .databases import Database
from .histories import create_items, large_transaction, problems_of, writing

pytestmark = pytest.mark.failover

long = pytest.mark.long
ROW_COUNT = 4000
LARGE_ROW_COUNT = 1200
PARTITION_COUNT = 3
# In CI, tests/contract kills the sink that upserts into Iceberg.
LAKES = sized(ci=("delta",), soak=FORMATS)
SINK_INTERVAL_S = sized(ci=3, soak=1)  # Each commit to a lake rewrites most of its rows.
BATCH_BYTES = 32 * 1024  # About 50 events, so that small tables take many commits.
# The pause keeps snapshots and transactions long enough to be killed in, also on a fast machine.
CAPTURE_IN_SMALL_STEPS = f"""
import runpy, time
from raftlog.pipelines.jobs.capture import events, snapshot, writer
events.BATCH_BYTES_MAX = {BATCH_BYTES}
snapshot.STEP_S = 0.3
commit = writer.Writer.commit
writer.Writer.commit = lambda self: time.sleep(0.02) or commit(self)
runpy.run_module("raftlog_cli", run_name="__main__")
"""
ROWS_QUERY = "SELECT name, version, body FROM items"


class Interrupted(BaseException):
    """Ends a capture in this process, without a chance to commit more."""


def capture_one_batch(pipeline: Pipeline) -> None:
    def interrupt(_: Progress, count: int) -> None:
        if count:
            raise Interrupted

    with pytest.MonkeyPatch.context() as patch, pytest.raises(Interrupted):
        patch.setattr("raftlog.pipelines.jobs.capture.events.BATCH_BYTES_MAX", BATCH_BYTES)
        patch.setattr(Progress, "note_commit", interrupt)
        pipeline.capture("items", "--partitions", str(PARTITION_COUNT))


def problems_after_interruptions(
    pipeline: Pipeline, plant: Callable[[pytest.MonkeyPatch], object] = lambda patch: None
) -> list[str]:
    """Interrupt a snapshot, and then a large transaction. The bug acts in the next run."""
    create_items(pipeline.database, 300)
    capture_one_batch(pipeline)
    pipeline.database.run(large_transaction(200, "large"), "DELETE FROM items WHERE name = 'a0'")
    capture_one_batch(pipeline)
    with pytest.MonkeyPatch.context() as patch:
        plant(patch)
        pipeline.capture("items")
    pipeline.capture("items")
    return problems_of(pipeline.database, pipeline.events("items"))


def do_not_stream_up_to_a_snapshot(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attempt, "_follow_to", lambda attempt, lsn: None)


def skip_wrongly(count_of: Callable[[float], float]) -> Callable[[pytest.MonkeyPatch], None]:
    begin = Decoder._begin

    def wrong_begin(decoder: Decoder, *arguments: Any) -> bool:
        is_taken = begin(decoder, *arguments)
        decoder._skipped_left = decoder._skipped_left and count_of(decoder._skipped_left)
        return is_taken

    return lambda patch: patch.setattr(Decoder, "_begin", wrong_begin)


def test_an_interrupted_capture_passes_the_checker(pipeline: Pipeline) -> None:
    assert problems_after_interruptions(pipeline) == []


@long
@pytest.mark.parametrize(
    ("plant", "problem"),
    [
        pytest.param(do_not_stream_up_to_a_snapshot, "not current", id="early snapshot"),
        pytest.param(skip_wrongly(lambda count: count - 1), "repeated", id="one change again"),
        pytest.param(skip_wrongly(lambda count: count + 1), "missing", id="one change lost"),
    ],
)
def test_the_checker_finds_a_planted_bug(pipeline: Pipeline, plant: Any, problem: str) -> None:
    assert problem in "\n".join(problems_after_interruptions(pipeline, plant))


@long
def test_apache_kafka_as_the_cluster(database: Database, tmp_path: Path) -> None:
    with running_kafka(tmp_path) as servers:
        assert problems_after_interruptions(Pipeline(database, servers)) == []


class Process:
    """A command that must run until it is killed."""

    def __init__(self, command: Sequence[str], log: Path) -> None:
        self._command = command
        self._log = log
        self.start()

    def start(self) -> None:
        self._process = start_process(self._command, self._log)

    def kill(self) -> None:
        kill_processes([self._process])

    def output(self) -> str:
        text = self._log.read_text(encoding="utf-8")
        assert self._process.poll() is None, text
        assert "Traceback" not in text, text
        return text

    def wait_for_more(self, words: str) -> None:
        count = self.output().count(words)
        eventually(lambda: self.output().count(words) > count, f"{words!r} in {self._log}")


class Watcher:
    """Follows the committed events of `items`."""

    def __init__(self, pipeline: Pipeline, partition_count: int) -> None:
        settings = {"group.id": "test", "enable.auto.commit": False, "log_level": 0}
        quick = {"fetch.wait.max.ms": 50, "reconnect.backoff.max.ms": 500}
        self._consumer = Consumer({"bootstrap.servers": pipeline.servers, **settings, **quick})
        topic = pipeline.topic("items")
        self._consumer.assign(
            [TopicPartition(topic, each, OFFSET_BEGINNING) for each in range(partition_count)]
        )

    def close(self) -> None:
        self._consumer.close()

    def wait_for(self, words: str, capture: Process) -> None:
        """Wait for an event with these words, and skip the others that have arrived."""

        def has_arrived() -> bool:
            capture.output()
            messages = self._consumer.consume(100_000, 0.02)
            return any(words.encode() in (each.value() or b"") for each in messages)

        eventually(has_arrived, f"an event with {words}")


def commit_marked(database: Database, row_count: int, mark: str) -> None:
    """Commit a transaction. It may deadlock with the writers at first."""
    statement = large_transaction(row_count, mark)
    eventually(lambda: database.run(statement) == [], ignoring=psycopg.errors.DeadlockDetected)


@long
@pytest.mark.seeded
def test_a_standby_takes_over_from_a_killed_job(pipeline: Pipeline, tmp_path: Path) -> None:
    database = pipeline.database
    create_items(database, 300)
    file = tmp_path / "jobs.toml"
    file.write_text(f'[{database.name}]\ncapture = "{database.url}"\ntables = ["items"]\n')
    command = raftlog_command("jobs", "run", str(file), "-b", pipeline.servers)
    with ExitStack() as stack:
        active = Process(command, tmp_path / "active.log")
        stack.callback(active.kill)
        eventually(lambda: "following its changes" in active.output())
        standby = Process(command, tmp_path / "standby.log")
        stack.callback(standby.kill)
        watcher = stack.enter_context(closing(Watcher(pipeline, 1)))
        with writing(database, key_count=300, seed=SEED):
            eventually(lambda: "standby" in standby.output())
            commit_marked(database, 200, "at first")
            watcher.wait_for("at first", active)
            (child,) = re.findall(r"started as process (\d+)", active.output())
            os.kill(int(child), signal.SIGKILL)
            active.kill()
            commit_marked(database, 200, "meanwhile")
            watcher.wait_for("meanwhile", standby)
        commit_marked(database, 1, "the end")
        watcher.wait_for("the end", standby)
        assert problems_of(database, pipeline.events("items")) == []


class Chaos:
    """A capture and its sinks in their own processes."""

    def __init__(
        self, pipeline: Pipeline, nodes: LocalCluster, directory: Path, stack: ExitStack
    ) -> None:
        self._pipeline = pipeline
        self._database = pipeline.database
        self._nodes = nodes
        self._directory = directory
        self._stack = stack
        self._rng = Random(SEED)
        self._copy = Database(self._database.server, "postgres")
        self._lakes = [Lake(form, directory / form / "items") for form in LAKES]
        self._sinks: list[Process] = []
        options = ("--partitions", str(PARTITION_COUNT), "-b", pipeline.servers)
        arguments = ("capture", self._database.url, "items", *options)
        command = [sys.executable, "-P", "-c", CAPTURE_IN_SMALL_STEPS, *arguments]
        self._capture = self._start("capture", command)
        eventually(lambda: "copying its rows" in self._capture.output())
        self._watcher = stack.enter_context(closing(Watcher(pipeline, PARTITION_COUNT)))

    def _start(self, name: str, command: Sequence[str]) -> Process:
        process = Process(command, self._directory / f"{name}.log")
        self._stack.callback(process.kill)
        return process

    def _mark(self, row_count: int) -> str:
        """Commit a transaction, and wait for its first event."""
        mark = f"mark {self._rng.random()}"
        commit_marked(self._database, row_count, mark)
        self._watcher.wait_for(mark, self._capture)
        return mark

    def kill_capture_in_snapshot(self) -> None:
        self._capture.wait_for_more("continuing")  # One step is over, and the next one begins.
        self._watcher.wait_for('"op":"r"', self._capture)
        self._watcher.wait_for('"op":"r"', self._capture)
        assert "following its changes" not in self._capture.output()
        self._capture.kill()
        self._capture.start()

    def wait_for_snapshot(self) -> None:
        eventually(lambda: "following its changes" in self._capture.output())

    def start_sinks(self) -> None:
        places = {lake.form: lake.option for lake in self._lakes}
        places["postgres"] = ("--postgres", self._copy.url)
        options = ("--upsert", f"--interval={SINK_INTERVAL_S}", "-b", self._pipeline.servers)
        for name, place in places.items():
            command = raftlog_command("sink", self._pipeline.topic("items"), *place, *options)
            self._sinks.append(self._start(name, command))

    def kill_capture_in_transaction(self) -> None:
        """Try again if the whole transaction was delivered before the kill."""
        count = LARGE_ROW_COUNT
        while count == LARGE_ROW_COUNT:
            mark = self._mark(LARGE_ROW_COUNT)
            self._capture.kill()
            rows = [each.after for each in self._pipeline.events("items") if each.op in "cu"]
            count = sum(row["body"] == mark for row in rows)
            self._capture.start()

    def kill_sinks(self) -> None:
        for sink in self._rng.sample(self._sinks, len(self._sinks)):
            eventually(lambda sink=sink: "applied" in sink.output())
            sink.kill()
            sink.start()
        for sink in self._sinks:
            sink.wait_for_more("applied")

    def kill_brokers(self, count: int) -> None:
        self._mark(LARGE_ROW_COUNT // 3)
        topic = self._pipeline.topic("items")
        leader = eventually(lambda: max(self._nodes.leaders(topic)[0], 0), ignoring=ClientError)
        victims = sorted(self._nodes.nodes, key=lambda each: each != leader)[:count]
        for node_id in victims:
            self._nodes.kill(node_id)
        self._nodes.start(*victims)
        self._nodes.wait_ready(timeout_s=WAIT_S)

    def kill_database(self) -> None:
        self._mark(LARGE_ROW_COUNT // 3)
        self._database.server.kill()
        self._database.server.start()

    def truncate(self) -> None:
        """Rows of the same transaction follow, and must stay."""
        self._database.run(f"TRUNCATE items; {large_transaction(500, 'after the truncation')}")

    def check(self) -> None:
        """The writers must have stopped."""
        self._mark(1)
        rows = set(self._database.run(ROWS_QUERY))
        readers = [lambda: self._copy.run(ROWS_QUERY)]
        readers += [lambda lake=lake: _rows_of(lake) for lake in self._lakes]
        for read in readers:
            eventually(lambda read=read: self._is_equal(read(), rows), "equal tables")
        assert problems_of(self._database, self._pipeline.events("items"))[:5] == []

    def _is_equal(self, found: list[tuple[Any, ...]], rows: set[tuple[Any, ...]]) -> bool:
        for sink in self._sinks:
            sink.output()
        return len(found) == len(rows) and set(found) == rows


def _rows_of(lake: Lake) -> list[tuple[Any, ...]]:
    return [(row["name"], row["version"], row["body"]) for row in lake.read().to_pylist()]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[LocalCluster]:
    settings = {"offsets.topic.num.partitions": "2", "transaction.state.log.num.partitions": "2"}
    cluster = LocalCluster(3, directory=tmp_path, settings=settings)
    try:
        cluster.start()
        cluster.wait_ready(timeout_s=WAIT_S)
        yield cluster
    finally:
        for node_id in cluster.nodes:
            cluster.kill(node_id)


@pytest.mark.parametrize(
    "rounds",
    [pytest.param(1, marks=long), pytest.param(5, marks=pytest.mark.soak)],
    ids=["one round", "five rounds"],
)
def test_all_copies_equal_the_source(
    version: int, nodes: LocalCluster, tmp_path: Path, rounds: int
) -> None:
    with PostgresServer(version) as server, ExitStack() as stack:
        server.create_database("shop")
        database = Database(server, "shop")
        create_items(database, ROW_COUNT)
        chaos = Chaos(Pipeline(database, nodes.bootstrap_servers), nodes, tmp_path, stack)
        chaos.kill_capture_in_snapshot()
        with writing(database, key_count=ROW_COUNT, seed=SEED):
            chaos.kill_capture_in_snapshot()
            chaos.start_sinks()
            chaos.wait_for_snapshot()
            chaos.kill_sinks()
        # A truncation would hide what the sinks have made of the snapshot.
        chaos.check()
        for number in range(1, rounds + 1):
            with writing(database, key_count=ROW_COUNT, seed=SEED + number):
                chaos.truncate()
                chaos.kill_capture_in_transaction()
                chaos.kill_database()
                chaos.kill_brokers(3 if number % 3 == 2 else 1)
                if number > 1:
                    chaos.kill_sinks()
            chaos.check()
