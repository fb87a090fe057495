"""Sinks and nodes are killed while producers commit and abort transactions.

Each committed record must be in one table, once.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from random import Random
from threading import Event

import pytest
from clusters.local_cluster import LocalCluster
from confluent_kafka import KafkaException, Producer

from raftlog import Admin, ClientError
from raftlog.base.system.signals import ask_to_stop
from tests.pipelines.tables.lakes import FORMATS, Lake
from tests.seeds import sized
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.failover

TOPIC = "orders"
COMMIT_INTERVAL_S = sized(ci=2.0, soak=0.2)
TRANSACTION_PAUSE_S = sized(ci=0.5, soak=0.1)
TRANSACTIONS_PER_FIELD = sized(ci=8, soak=20)


class Running:
    """A sink in a process of its own."""

    def __init__(self, lake: Lake, servers: str, log: Path) -> None:
        self.lake = lake
        self._log = log
        self._command = [
            sys.executable,
            "-m",
            "raftlog_cli",
            "sink",
            TOPIC,
            *lake.option,
            "--interval",
            str(COMMIT_INTERVAL_S),
            "--json",
            "-b",
            servers,
        ]
        self.start()

    def start(self) -> None:
        with self._log.with_suffix(".out").open("w") as out, self._log.open("a") as err:
            self.process = subprocess.Popen(self._command, stdout=out, stderr=err)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def commits(self) -> int:
        assert self.process.poll() is None, self._log.read_text(encoding="utf-8")
        return self._log.with_suffix(".out").read_text(encoding="utf-8").count("\n")

    def wait_for_commit(self) -> None:
        before = self.commits()
        eventually(lambda: self.commits() > before, f"a commit to {self.lake.form}")


def produce(servers: str, name: str, is_done: Event) -> tuple[set[str], set[str]]:
    """Return the keys that were committed, and those that were aborted.

    Some values are bad, and new fields keep coming.
    """
    committed: set[str] = set()
    aborted: set[str] = set()
    producer = None
    for number in count():
        if is_done.wait(TRANSACTION_PAUSE_S):
            break
        keys = [f"{name}-{number}-{index}" for index in range(10)]
        field = f"x{number // TRANSACTIONS_PER_FIELD}"
        try:
            if producer is None:
                producer = Producer(
                    {
                        "bootstrap.servers": servers,
                        "transactional.id": name,
                        "log_level": 0,
                        "reconnect.backoff.max.ms": 500,
                    }
                )
                producer.init_transactions(WAIT_S)
            producer.begin_transaction()
            for index, key in enumerate(keys):
                producer.produce(TOPIC, json.dumps({"n": index, field: 1}) if index else "bad", key)
            producer.flush(WAIT_S)
            (producer.commit_transaction if number % 3 else producer.abort_transaction)(WAIT_S)
            (committed if number % 3 else aborted).update(keys)
        except KafkaException:  # The outcome is unknown.
            producer = None
    return committed, aborted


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
    [pytest.param(1, marks=pytest.mark.long), pytest.param(8, marks=pytest.mark.soak)],
    ids=["one round", "eight rounds"],
)
def test_each_committed_record_arrives_once(
    nodes: LocalCluster, tmp_path: Path, rounds: int
) -> None:
    rng = Random(rounds)
    is_done = Event()
    servers = nodes.bootstrap_servers
    lakes = [Lake(form, tmp_path / form / TOPIC) for form in FORMATS]
    with ExitStack() as stack:
        admin = stack.enter_context(Admin(servers, timeout_s=WAIT_S))
        admin.create_topic(TOPIC, partitions=3)
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(is_done.set)
        producers = [pool.submit(produce, servers, name, is_done) for name in "ab"]

        def start(lake: Lake, name: str) -> Running:
            sink = Running(lake, servers, tmp_path / f"{lake.form}-{name}.log")
            stack.callback(sink.kill)
            return sink

        sinks = [start(lake, "first") for lake in lakes]
        for number in range(rounds):
            for sink in sinks:
                sink.wait_for_commit()
                # The kill falls before, into or after the next commit.
                time.sleep(COMMIT_INTERVAL_S + rng.uniform(-0.2, 0.3))
                sink.kill()
                sink.start()
            for sink in sinks:
                sink.wait_for_commit()
            rivals = [start(lake, "rival") for lake in lakes if number % 2]
            victims = (
                list(nodes.nodes)
                if number == 2
                else [eventually(lambda: max(nodes.leaders(TOPIC)[0], 0), ignoring=ClientError)]
            )
            for node_id in victims:
                nodes.kill(node_id)
            nodes.start(*victims)
            nodes.wait_ready(timeout_s=WAIT_S)
            for rival in rivals:
                with suppress(subprocess.TimeoutExpired):
                    rival.process.wait(rng.uniform(4, 8))
                rival.kill()
            for sink in sinks:
                sink.wait_for_commit()
        is_done.set()
        outcomes = [producer.result() for producer in producers]
        committed, aborted = (set().union(*each) for each in zip(*outcomes, strict=True))
        for sink in sinks:
            eventually(
                lambda sink=sink: (
                    sink.commits()
                    and not admin.describe_group(f"sink-{sink.lake.form}-{TOPIC}").lag
                ),
                ignoring=ClientError,
            )
        for sink in sinks:
            ask_to_stop(sink.process.pid)
        assert [sink.process.wait(WAIT_S) for sink in sinks] == [0, 0]
        logged = sorted(record.key.decode() for record in admin.consume(TOPIC, read_committed=True))
    assert committed
    assert committed <= set(logged)
    assert aborted.isdisjoint(logged)
    for lake in lakes:
        good = lake.column("_key")
        bad = [key.decode() for key in lake.errors.column("_raw_key")]
        assert sorted(good + bad) == logged
        assert all(key.endswith("-0") for key in bad)
