"""The cluster of 1d87fa5f opens whole, is restored from its archive, and continues its work.

Node 1 is the controller, and nodes 2 and 3 are brokers. They have what that release began to store:
tiered, backed-up and deleted topics in an archive, set-aside records, side files, registry
contexts, and a Delta table of the sink. `expected.json` has what was in it. The tests change the
cluster, and run in this order.
"""

from __future__ import annotations

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import TopicPartition
from stored_cluster import (
    TIMEOUT_S,
    reduced,
    unpack,
)
from stored_nodes import StoredNodes, relocate, rows_of

from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here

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


class Running(StoredNodes):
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
    relocate(directory, FILES_WITH_PLACES, former, node_ports)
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
        cluster.directory,
        cluster.directory / "archive",
        tmp_path / "restored",
        "--read-only",
        "--keep-later",
    ) as running:
        assert running.state() == cluster.state()
