"""Nodes that run on stored data, each with its own `server.properties`."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import deltalake
import pyarrow
import pytest
from clusters.postgres_server import NOBODY, UNPRIVILEGED, PostgresServer, installations
from confluent_kafka import Consumer, TopicPartition
from stored_cluster import (
    COMMAND,
    ENVIRONMENT,
    TIMEOUT_S,
    ask_registry,
    ends_of,
    read,
)

from raftlog import Admin, Record
from tests.in_process import outcome_of, run_here
from tests.waiting import eventually

HOME = "/srv/released"


class StoredNodes:
    """Nodes, and perhaps a schema registry, as processes. The first broker is at `port`."""

    def __init__(self, directory: Path, *, port: int, registry_port: int | None = None) -> None:
        self.directory = directory
        self.expected = json.loads((directory / "expected.json").read_text(encoding="utf-8"))
        self.server = f"127.0.0.1:{port}"
        self.registry = f"http://127.0.0.1:{registry_port}"
        self._registry_port = registry_port
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, *commands: list[str], broker_count: int) -> None:
        for command in commands:
            self.spawn(*command)
        self.until(lambda: self._is_ready(broker_count))
        if self._registry_port is None:
            return
        self.spawn(
            "registry", "-b", self.server, "--timeout", "60", "--port", str(self._registry_port)
        )
        self.until(lambda: self.http("/subjects")[0] == 200)

    def spawn(self, *arguments: str) -> None:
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
        return outcome_of("-b", self.server, "--timeout", "60", "doctor", *options)[1]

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
        if "compacted" in topic or ".public." in topic:  # It may be compacted further.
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


def rows_of(path: Path) -> list[dict[str, Any]]:
    """Return the rows of a Delta table, as `expected.json` has them."""
    query = deltalake.QueryBuilder().register("t", deltalake.DeltaTable(str(path)))
    rows = pyarrow.table(query.execute("select * from t").read_all()).to_pylist()
    rows.sort(key=lambda row: (row["_partition"], row["_offset"]))
    return json.loads(json.dumps(rows, default=str))


def relocate(
    directory: Path, patterns: tuple[str, ...], former_port: int, ports: list[int]
) -> None:
    """Write the real directory and ports into the files that name those of the stored cluster."""
    changes = {HOME: str(directory)}
    changes |= {
        f"127.0.0.1:{former}": f"127.0.0.1:{port}" for former, port in enumerate(ports, former_port)
    }
    places = re.compile("|".join(map(re.escape, changes)))
    for pattern in patterns:
        for path in directory.glob(pattern):
            text = places.sub(lambda found: changes[found[0]], path.read_text(encoding="utf-8"))
            path.write_text(text, encoding="utf-8")


def stored_database(directory: Path) -> PostgresServer:
    """Return a server for a copy of the stored database."""
    if 15 not in installations():
        pytest.skip("PostgreSQL 15 is not installed; POSTGRES_PATH can name its programs")
    server = PostgresServer(15, superuser="shop")
    shutil.copytree(directory / "postgres", server.data).chmod(0o700)
    for path in server.directory.rglob("*") if UNPRIVILEGED else ():
        os.chown(path, NOBODY, NOBODY)
    return server
