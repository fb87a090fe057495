"""The archive of e174a637 opens whole, on other ports than those in its metadata log.

It has two nodes and what that release began to store: an added voter, snapshots, a second disk, a
share group with dead letters, schemas and profiles. `expected.json` has what was in it.
"""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from confluent_kafka import AcknowledgeType, Consumer, ShareConsumer, TopicPartition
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

from raftlog.ops.local.ports import free_ports
from tests.in_process import run_here
from tests.waiting import eventually

pytestmark = pytest.mark.failover

HOME = "/srv/released"
# The records of "jobs" that the share group has not finished. It has had 13 once.
UNFINISHED = [13, 14, *range(18, 30)]


class TwoNodes:
    """The nodes and the schema registry, as processes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.expected = json.loads((directory / "expected.json").read_text(encoding="utf-8"))
        self.processes: list[subprocess.Popen[bytes]] = []
        self._ports = ports = free_ports(7)
        self.settings = {
            "bootstrap.servers": f"127.0.0.1:{ports[0]},127.0.0.1:{ports[1]}",
            "log_level": 0,
        }
        self.registry = f"http://127.0.0.1:{ports[6]}"
        self._environment = ENVIRONMENT | {"XDG_CONFIG_HOME": str(directory / "config")}
        former = int((directory / "port").read_text(encoding="utf-8"))
        changes = {HOME: str(directory)} | {
            f"127.0.0.1:{former + number}": f"127.0.0.1:{port}" for number, port in enumerate(ports)
        }
        for path in [
            *directory.glob("node-*/server.properties"),
            directory / "config" / "raftlog" / "profiles.json",
        ]:
            text = re.sub(
                "|".join(map(re.escape, changes)),
                lambda found: changes[found[0]],
                path.read_text(encoding="utf-8"),
            )
            path.write_text(text, encoding="utf-8")

    def start(self) -> None:
        for node_id in (1, 2):
            self._start(
                "start", "-c", str(self.directory / f"node-{node_id}" / "server.properties")
            )
        listing = [*COMMAND, "--profile", "shop", "topics", "list"]
        self.until(
            lambda: (
                subprocess.run(
                    listing,
                    capture_output=True,
                    timeout=TIMEOUT_S,
                    env=self._environment,
                    check=False,
                ).stdout
            )
        )
        self._start(
            "registry", "-b", str(self.settings["bootstrap.servers"]), "--port", str(self._ports[6])
        )
        self.until(lambda: self.http("/subjects")[0] == 200)

    def _start(self, *arguments: str) -> None:
        self.processes.append(
            subprocess.Popen(
                [*COMMAND, *arguments], stdin=subprocess.DEVNULL, env=self._environment
            )
        )

    def until(self, condition: Callable[[], object]) -> None:
        """Wait as `eventually` does, but fail at once if a process ends."""
        eventually(
            lambda: condition() or any(process.poll() is not None for process in self.processes)
        )
        assert all(process.poll() is None for process in self.processes)

    def run(self, *arguments: str) -> str:
        """Run a command. The usual profile says where the cluster is."""
        with mock.patch.dict("os.environ", self._environment, clear=True):
            return run_here(*arguments)[0]

    def document(self, *arguments: str) -> Any:
        return json.loads(self.run("--json", "--timeout", "60", *arguments))

    def http(self, path: str, body: object = None) -> list[Any]:
        return ask_registry(self.registry + path, body)

    def records(self) -> dict[str, Any]:
        consumer = Consumer(
            self.settings
            | {
                "group.id": "reader",
                "enable.auto.commit": False,
                "enable.partition.eof": True,
                "fetch.wait.max.ms": 10,
            }
        )
        found = {}
        for name in self.expected["records"]:
            topic, _, partition = name.rpartition("-")
            start, end = ends_of(consumer, TopicPartition(topic, int(partition)))
            records = read(consumer, TopicPartition(topic, int(partition), start))
            found[name] = {
                "start": start,
                "end": end,
                "count": len(records),
                "sha256": hashlib.sha256(repr(records).encode()).hexdigest(),
            }
        consumer.close()
        return found


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoNodes]:
    nodes = TwoNodes(
        unpack(
            Path(__file__).with_name("two_nodes") / "e174a637.tar.zst",
            tmp_path_factory.mktemp("stored"),
        )
    )
    try:
        nodes.start()
        yield nodes
    finally:
        for process in nodes.processes:
            process.kill()
            process.wait()


def test_everything_is_as_it_was(cluster: TwoNodes) -> None:
    group = cluster.document("groups", "describe", "billing")
    configs = cluster.document("configs", "get", "group", "billing")
    for config in (*configs["configs"], *cluster.expected["configs of group billing"]["configs"]):
        del config["synonyms"]  # These have the defaults, which are not stored.
    found = {
        "records": cluster.records(),
        "places": {
            path.name: path.parent.name
            for path in cluster.directory.glob("node-1/*/*-[0-9]*")
            if path.is_dir()
        },
        "share group": [
            group["type"],
            [
                [each["topic"], each["partition"], each["start"], each["lag"]]
                for each in group["partitions"]
            ],
        ],
        "configs of group billing": configs,
        "features": {
            row["feature"]: row["level"] for row in cluster.document("cluster", "features")
        },
        "voters": sorted(
            row["node"]
            for row in cluster.document("quorum", "status")["replicas"]
            if row["role"] != "observer"
        ),
        "profiles": [
            [row["profile"], row["current"], Path(row["client_config"] or "").name]
            for row in json.loads(cluster.run("--json", "profile", "list"))
        ],
    }
    for key in cluster.expected:
        kind, _, name = key.rpartition(" ")
        if kind == "GET":
            found[key] = cluster.http(name)
        elif kind == "configs of topic":
            found[key] = cluster.document("topics", "describe", name)["configs"]
        elif kind == "decoded":
            found[key] = list(
                map(
                    json.loads,
                    cluster.run(
                        "--timeout", "60", "consume", name, "--registry", cluster.registry
                    ).splitlines(),
                )
            )
    assert reduced(found, cluster.expected) == cluster.expected


def test_schemas_keep_their_ids_and_rules(cluster: TwoNodes) -> None:
    for key in ("avro-value/versions/3", "json-value/versions/1", "proto-value/versions/1"):
        _, before = cluster.expected[f"GET /subjects/{key}?deleted=true"]
        again = {
            name: before[name] for name in ("schema", "schemaType", "references") if name in before
        }
        assert (
            cluster.http(f"/subjects/{before['subject']}/versions", again)[1]["id"] == before["id"]
        )
    answers = [
        cluster.http(f"/subjects/{subject}/versions", {"schema": '"boolean"'})
        for subject in ("avro-value", "address", "new")
    ]
    assert [status for status, _ in answers] == [409, 422, 200]
    assert answers[-1][1]["id"] >= 10


def test_the_share_group_continues(cluster: TwoNodes) -> None:
    worker = ShareConsumer(
        cluster.settings | {"group.id": "billing", "share.acknowledgement.mode": "explicit"}
    )
    worker.subscribe(["jobs"])
    deliveries: dict[int, int] = {}

    def has_all() -> bool:
        for message in worker.poll(0.5):
            deliveries[message.offset()] = message.delivery_count()
            worker.acknowledge(message, AcknowledgeType.ACCEPT)
        worker.commit_sync(TIMEOUT_S)
        return deliveries.keys() >= set(UNFINISHED)

    cluster.until(has_all)
    worker.close()
    assert (sorted(deliveries), deliveries[13]) == (UNFINISHED, 2)
    assert cluster.records()["dlq.billing-0"] == cluster.expected["records"]["dlq.billing-0"]


def test_the_added_voter_can_be_removed(cluster: TwoNodes) -> None:
    assert cluster.document("quorum", "remove-voter", "2") == {"voters": [1]}
