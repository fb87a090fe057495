"""Runs a stored directory of `raftlog up` that has one node."""

from __future__ import annotations

import hashlib
import json
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from stored_cluster import TIMEOUT_S
from stored_nodes import StoredNodes

import raftlog
from raftlog.types import JobRecord

PORTS_PER_NODE = 3
# The files lack these settings. Nothing may vanish because time passes.
SETTINGS = {
    "log.retention.ms": -1,
    "offsets.retention.minutes": 2**31 - 1,
    "log.message.timestamp.after.max.ms": 2**63 - 1,
    "log.cleaner.delete.retention.ms": 10**13,
    "log.remote.storage.enable": "false",
    "broker.session.timeout.ms": 30_000,
}


class Running(StoredNodes):
    def __init__(self, directory: Path, *, port: int) -> None:
        super().__init__(directory, port=port)
        self.client = {"bootstrap_servers": self.server, "timeout_s": TIMEOUT_S}
        self.admin = raftlog.Admin(**self.client)

    def close(self) -> None:
        self.admin.close()
        super().close()

    def configs(self, kind: str, name: str) -> dict[str, str | None]:
        return {key: each.value for key, each in self.admin.describe_configs(kind, name).items()}

    def topic(self, name: str) -> dict[str, Any]:
        """Describe a topic. Of a compacted one, `rows` has only the latest records."""
        described = self.admin.describe_topic(name)
        offsets = []
        rows = []
        for partition in range(described.partition_count):
            start, end, records = self.records(name, partition)
            offsets.append([start, end])
            rows += [(partition, offset, time, *rest) for offset, (_, time), *rest in records]
        if "compact" in described.configs.get("cleanup.policy", ""):
            latest = {row[3]: row for row in rows}
            rows = sorted(row for row in latest.values() if row[4] is not None)
        return {
            "id": described.topic_id,
            "configs": dict(described.configs),
            "offsets": offsets,
            "count": len(rows),
            "sha256": hashlib.sha256(repr(rows).encode()).hexdigest(),
            "rows": rows,
        }

    def values(self, topic: str, field: str = "n") -> list[Any]:
        return sorted(json.loads(value)[field] for *_, value, _ in self.topic(topic)["rows"])

    def work(self, topic: str, count: int, **options: Any) -> list[JobRecord]:
        """Run a worker until it has had `count` jobs. The number in each must be its offset."""
        jobs = []
        stop = threading.Event()

        def handle(job: Any) -> None:
            jobs.append(job)
            if len(jobs) == count:
                stop.set()

        limit = threading.Timer(TIMEOUT_S, stop.set)
        limit.start()
        try:
            raftlog.work(topic, handle, stop=stop, **options, **self.client)
        finally:
            limit.cancel()
        assert all((job.topic, job.offset) == (topic, json.loads(job.value)["n"]) for job in jobs)
        return jobs


@contextmanager
def started(directory: Path, name: str, port: int) -> Iterator[Running]:
    config = directory / name / "node-1" / "server.properties"
    settings = [f"--set={key}={value}" for key, value in SETTINGS.items()]
    with closing(Running(directory, port=port)) as running:
        running.start(["start", "-c", str(config), *settings], broker_count=1)
        yield running
