"""The cluster of 1d87fa5f opens whole, is restored from its archive, and continues its work.

Node 1 is the controller, and nodes 2 and 3 are brokers. They have what that release began to store:
tiered, backed-up and deleted topics in an archive, set-aside records, side files, registry
contexts, and a Delta table of the sink. `expected.json` has what was in it. The tests change the
cluster, and run in this order.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import deltalake
import pyarrow
import pytest
from confluent_kafka import Consumer, TopicPartition
from stored_cluster import (
    COMMAND,
    ENVIRONMENT,
    TIMEOUT_S,
    ask_registry,
    ends_of,
    read,
    reduced,
    unpack,
)

from raftlog import Admin, Record
from raftlog.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually

HOME = "/srv/released"
FIRST_TIME_MS = 1_798_000_000_000
NODE_PORT_COUNT = 7  # Three brokers, the controller, and three for metrics.
FILES_WITH_PLACES = (
    "node-*/server.properties",
    "node-*/prometheus.yml",
    "node-*/data/raftlog-directory.json",
)
CART = (
    'syntax = "proto3"; package shop; message Cart { option (audit) = true; map<string, '
    "int32> counts = 1; "
    "message Line { string sku = 1; } Line last = 2; }"
)

pytestmark = pytest.mark.long


class Running:
    """Nodes and a schema registry as processes. The first broker is at `port`."""

    def __init__(self, directory: Path, *, port: int, registry_port: int) -> None:
        self.directory = directory
        self.expected = json.loads((directory / "expected.json").read_text(encoding="utf-8"))
        self.server = f"127.0.0.1:{port}"
        self.registry = f"http://127.0.0.1:{registry_port}"
        self._registry_port = registry_port
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *commands: list[str], broker_count: int) -> None:
        for command in commands:
            self._start(*command)
        self.until(lambda: self._is_ready(broker_count))
        self._start(
            "registry", "-b", self.server, "--timeout", "60", "--port", str(self._registry_port)
        )
        self.until(lambda: self.http("/subjects")[0] == 200)

    def _start(self, *arguments: str) -> None:
        self._processes.append(
            subprocess.Popen([*COMMAND, *arguments], stdin=subprocess.DEVNULL, env=ENVIRONMENT)
        )

    def _is_ready(self, broker_count: int) -> bool:
        with contextlib.closing(self.consumer()) as consumer:
            metadata = consumer.list_topics(timeout=TIMEOUT_S)
        partitions = [
            partition
            for topic in metadata.topics.values()
            for partition in topic.partitions.values()
        ]
        are_in_sync = all(
            each.leader >= 0 and len(each.isrs) == len(each.replicas) for each in partitions
        )
        return len(metadata.brokers) == broker_count and are_in_sync

    def close(self) -> None:
        for process in reversed(self._processes):  # The controller is the last one.
            process.terminate()
            process.wait(TIMEOUT_S)

    def until(self, condition: Callable[[], object]) -> None:
        """Wait as `eventually` does, but fail at once if a process ends."""
        eventually(
            lambda: any(process.poll() is not None for process in self._processes) or condition()
        )
        assert all(process.poll() is None for process in self._processes)

    def run(self, *arguments: object, stdin: str = "") -> str:
        return run_here("-b", self.server, "--timeout", "60", *map(str, arguments), stdin=stdin)[0]

    def doctor(self, *options: str) -> str:
        """Return the report, whatever the exit status is."""
        command = [*COMMAND, "-b", self.server, "--timeout", "60", "doctor", *options]
        return subprocess.run(
            command, capture_output=True, text=True, timeout=TIMEOUT_S, env=ENVIRONMENT, check=False
        ).stdout

    def http(self, path: str, body: object = None) -> list[Any]:
        return ask_registry(self.registry + path, body)

    def consumer(self) -> Consumer:
        settings = {
            "bootstrap.servers": self.server,
            "group.id": "readers",
            "log_level": 0,
            "fetch.wait.max.ms": 10,
        }
        return Consumer(
            settings
            | {"enable.auto.commit": False, "enable.partition.eof": True, "check.crcs": True}
        )

    def send(self, topic: str, numbers: range) -> None:
        with Admin(self.server, timeout_s=TIMEOUT_S) as admin:
            admin.produce(
                topic, [Record(f"{topic} {number}", key=f"k{number}") for number in numbers]
            )

    def records(self, topic: str, partition: int = 0) -> tuple[int, int, list[Any]]:
        """Return the start of a partition, its end, and its committed records."""
        with contextlib.closing(self.consumer()) as consumer:
            start, end = ends_of(consumer, TopicPartition(topic, partition))
            return start, end, read(consumer, TopicPartition(topic, partition, start))

    def summary(self, topic: str, partition: int = 0) -> dict[str, Any]:
        start, end, records = self.records(topic, partition)
        if topic == "compacted":  # It may be compacted further.
            newest = {
                key: (offset, time, key, value, headers)
                for offset, time, key, value, headers in records
            }
            records = sorted(newest.values())
        return {
            "start": start,
            "end": end,
            "count": len(records),
            "sha256": hashlib.sha256(repr(records).encode()).hexdigest(),
        }

    def first_local_offset(self) -> int:
        """Return the lowest offset of the topic `tiered` that is on a leader's disk."""
        found = json.loads(self.run("--json", "offsets", "tiered", "--at", "earliest-local"))
        return min(row["offset"] for row in found["offsets"])

    def state(self) -> dict[str, Any]:
        """Return all that must be the same in each later release, and after a restore."""
        found: dict[str, Any] = {}
        for key in self.expected["cluster"]:
            kind, _, name = key.rpartition(" ")
            if kind == "GET":
                found[key] = self.http(name)
            elif kind == "records of":
                topic, _, partition = name.rpartition("-")
                found[key] = self.summary(topic, int(partition))
            elif kind == "topic":
                described = json.loads(self.run("--json", "topics", "describe", name))
                found[key] = [described["topic_id"], described["configs"]]
        with contextlib.closing(self.consumer()) as consumer:
            committed = consumer.committed(
                [TopicPartition("tiered", 0), TopicPartition("copied", 0)], TIMEOUT_S
            )
            (at_time,) = consumer.offsets_for_times(
                [TopicPartition("tiered", 1, FIRST_TIME_MS + 51)], TIMEOUT_S
            )
        found["offsets of readers"] = [each.offset for each in committed]
        found["offset at a time in the archive"] = at_time.offset
        return reduced(found, self.expected["cluster"])


def rows_of(path: Path) -> list[dict[str, Any]]:
    """Return the rows of a Delta table, as `expected.json` has them."""
    query = deltalake.QueryBuilder().register("t", deltalake.DeltaTable(str(path)))
    rows = pyarrow.table(query.execute("select * from t").read_all()).to_pylist()
    rows.sort(key=lambda row: (row["_partition"], row["_offset"]))
    return json.loads(json.dumps(rows, default=str))


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(
        Path(__file__).with_name("three_nodes") / "1d87fa5f.tar.zst",
        tmp_path_factory.mktemp("stored"),
    )


@pytest.fixture(scope="module")
def cluster(directory: Path) -> Iterator[Running]:
    *node_ports, registry_port = free_ports(NODE_PORT_COUNT + 1)
    former = int((directory / "port").read_text(encoding="utf-8"))
    changes = {HOME: str(directory)}
    changes |= {
        f"127.0.0.1:{former + number}": f"127.0.0.1:{port}"
        for number, port in enumerate(node_ports)
    }
    places = re.compile("|".join(map(re.escape, changes)))
    for pattern in FILES_WITH_PLACES:
        for path in directory.glob(pattern):
            text = places.sub(lambda found: changes[found[0]], path.read_text(encoding="utf-8"))
            path.write_text(text, encoding="utf-8")
    commands = [
        ["start", "-c", str(path)] for path in sorted(directory.glob("node-*/server.properties"))
    ]
    with contextlib.closing(
        Running(directory, port=node_ports[0], registry_port=registry_port)
    ) as running:
        running.start(*commands, broker_count=3)
        yield running


@contextlib.contextmanager
def restored(directory: Path, archive: Path, place: Path, *options: str) -> Iterator[Running]:
    """Restore an archive with one node and the deleted topics, and start it."""
    port, _, _, registry_port = free_ports(4)
    deleted = ("--deleted", "gone", "--deleted", "gone-copy")
    run_here(
        "restore",
        str(archive),
        "--dir",
        str(place),
        "--nodes",
        "1",
        "--base-port",
        str(port),
        *deleted,
        *options,
    )
    with contextlib.closing(Running(directory, port=port, registry_port=registry_port)) as running:
        running.start(["up", "--dir", str(place), "--no-console"], broker_count=1)
        yield running


def test_the_archive_is_restored(directory: Path, tmp_path: Path) -> None:
    archive = shutil.copytree(directory / "archive", tmp_path / "archive")
    with restored(directory, archive, tmp_path / "restored") as running:
        assert running.state() == running.expected["cluster"]
        assert {
            topic: running.summary(topic) for topic in ("gone", "gone-copy")
        } == running.expected["deleted"]
        running.send("tiered", range(2000, 2001))
        status, answer = running.http("/subjects/after/versions", {"schema": '"float"'})
        assert status == 200
        assert answer["id"] > 10_000


def test_everything_is_as_it_was(cluster: Running) -> None:
    assert cluster.state() == cluster.expected["cluster"]
    assert cluster.first_local_offset() > 125
    for name in ("orders", "orders_errors"):
        expected = cluster.expected["files"][f"table {name}"]
        assert reduced(rows_of(cluster.directory / "lake" / name), expected) == expected


def test_records_that_were_set_aside_are_restored_once(cluster: Running) -> None:
    (aside,) = cluster.directory.glob("node-*/data/aside+*")
    dumped = map(json.loads, run_here("--json", "log", "dump", str(aside))[0].splitlines())
    records = [[row["offset"], row["key"], row["value"]] for row in dumped if "value" in row]
    assert [[aside.parents[1].name], records] == cluster.expected["files"]["set aside"]
    assert "set-aside" in cluster.doctor("--json")
    for _ in range(2):
        cluster.run("log", "restore", aside)
    _, _, stored = cluster.records("split")
    numbers = [*range(20), *range(100, 105), *range(20, 30)]
    assert [key for _, _, key, _, _ in stored] == [b"k%d" % number for number in numbers]


@pytest.mark.parametrize(
    ("subject", "body", "status", "number"),
    [
        pytest.param(
            ":.shop:cart",
            {"schemaType": "PROTOBUF", "schema": CART},
            200,
            3,
            id="known-protobuf-schema",
        ),
        pytest.param(":.shop:orders-value", {"schema": '"string"'}, 200, 2, id="known-avro-schema"),
        pytest.param(
            ":.shop:orders-value", {"schema": '"int"'}, 409, 40901, id="incompatible-schema"
        ),
        pytest.param(":.frozen:a", {"schema": '"int"'}, 422, 42205, id="read-only-context"),
        pytest.param(":.imported:b", {"schema": '"int"'}, 422, 42205, id="import-without-an-id"),
        pytest.param(
            ":.imported:b", {"schema": '"int"', "id": 99}, 200, 99, id="import-with-an-id"
        ),
    ],
)
def test_schemas_keep_their_ids_and_rules(
    cluster: Running, subject: str, body: dict[str, Any], status: int, number: int
) -> None:
    """`number` is the id of the schema, or the error code."""
    expected = [status, {"id": number} if status == 200 else number]
    assert reduced(cluster.http(f"/subjects/{subject}/versions", body), expected) == expected


def test_the_sink_continues_with_a_new_field(cluster: Running) -> None:
    _, first = cluster.expected["cluster"]["GET /subjects/orders-value/versions/1"]
    schema = json.loads(first["schema"])
    schema["fields"].append({"name": "note", "type": "string", "default": ""})
    status, answer = cluster.http("/subjects/orders-value/versions", {"schema": json.dumps(schema)})
    assert (status, answer["id"]) == (200, 2)
    orders = [
        {"n": number, "price": f"{number}.50", "to": {"city": f"Köln {number}"}}
        for number in range(25)
    ]
    lines = "".join(json.dumps(order | {"note": "new"}) + "\n" for order in orders[20:])
    cluster.run("produce", "orders", "--registry", cluster.registry, stdin=lines)
    table = cluster.directory / "lake" / "orders"
    cluster.run("sink", "orders", "--delta", table, "--until-end", "--registry", cluster.registry)
    rows = sorted(rows_of(table), key=lambda row: row["n"])
    assert reduced(rows, orders) == orders
    assert [row["note"] or "" for row in rows] == [""] * 20 + ["new"] * 5
    assert len(rows_of(table.with_name("orders_errors"))) == 1


def test_an_archive_with_objects_of_two_releases_is_restored(
    cluster: Running, tmp_path: Path
) -> None:
    before = cluster.first_local_offset()
    for first in range(600, 1000, 20):  # A batch must fit a segment.
        cluster.send("tiered", range(first, first + 20))
    cluster.send("copied", range(250, 260))
    cluster.send("compacted", range(10))
    cluster.until(lambda: cluster.first_local_offset() > before)
    cluster.until(lambda: "is up to date" in cluster.doctor())
    with restored(
        cluster.directory, cluster.directory / "archive", tmp_path / "restored", "--read-only"
    ) as running:
        assert running.state() == cluster.state()
