"""Runs the loads of `scripts/bench traffic` on a cluster."""

from __future__ import annotations

import itertools
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from clusters.kafka_cluster import KafkaCluster
from clusters.local_cluster import LocalCluster, wait_until

from benchmarks.client import SAMPLE_TIMEOUT_S, admin_of
from benchmarks.shared import secure_servers
from benchmarks.traffic.counts import request_counts, system_counts
from benchmarks.traffic.shapes import Shape
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import AUTHORITY_FILE

HERE: Final = Path(__file__).parent
JAVA: Final = "java"
CONFLUENT: Final = "confluent-kafka"
CLIENTS: Final = (JAVA, CONFLUENT)
LOG_LINES_MAX: Final = 20

_names: Final = (f"traffic-{number}" for number in itertools.count())


class Delivered(NamedTuple):
    """What the clients report of one run. A delay is from when a record was due until its read."""

    records: float
    backlog_records: float
    seconds: float
    median_ms: float
    p99_ms: float


class Clients:
    """The process with the clients of one library. For Java, call `KafkaCluster.fetch` first."""

    def __init__(self, library: str) -> None:
        self._name = library
        command = [sys.executable, "-P", str(HERE / "confluent.py")]
        if library == JAVA:
            command = ["java", "-Xmx1G", "-cp", KafkaCluster.jars, str(HERE / "Traffic.java")]
        self._log = tempfile.TemporaryFile("w+")  # noqa: SIM115
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=self._log, text=True
        )

    @property
    def has_ended(self) -> bool:
        return self._process.poll() is not None

    def ask(self, *words: object) -> list[str]:
        """Send a command, and return the words of its answer. Raises ClientError."""
        process = self._process
        assert process.stdout is not None
        with suppress(BrokenPipeError):
            print(*words, sep="\t", file=process.stdin, flush=True)
        if answer := process.stdout.readline():
            return answer.split()
        process.wait()
        self._log.seek(0)
        last_lines = "".join(self._log.readlines()[-LOG_LINES_MAX:])
        raise ClientError(f"the clients of {self._name} have failed:\n{last_lines}")

    def close(self) -> None:
        self._process.kill()
        with suppress(BrokenPipeError):
            self._process.communicate()
        self._log.close()


class Load(NamedTuple):
    """The connected clients of one shape on one cluster."""

    clients: Clients
    cluster: LocalCluster
    shape: Shape
    name: str

    def run(self, seconds: float, *, is_paced: bool = True) -> tuple[Delivered, Counter[str]]:
        """Write at the shape's rate, or else as fast as the groups read. Raises ClientError."""
        rate = self.shape.records_per_s if is_paced else 0
        # The nodes' work for their metrics must not be counted.
        before = request_counts(self.cluster) + system_counts(self.cluster)
        delivered = Delivered(*map(float, self.clients.ask("run", self.name, rate, seconds)))
        counts = system_counts(self.cluster) + request_counts(self.cluster)
        counts.subtract(before)
        return delivered, counts


@contextmanager
def connected(
    clients: Clients, cluster: LocalCluster, shape: Shape, *, seed: int = 0
) -> Iterator[Load]:
    """Create the topics of a load, connect its clients, and remove both afterwards.

    The cluster must have metrics and a listener with TLS. Raises ClientError.
    """
    name = next(_names)
    topics = [f"{name}-{index}" for index in range(shape.topics)]
    if shape.is_copied:
        topics.append(f"{name}-copy")
    fields = {
        **{field: int(value) for field, value in shape._asdict().items()},
        "seed": seed,
        "servers": secure_servers(cluster) if shape.is_encrypted else cluster.bootstrap_servers,
        "authority": cluster.directory / AUTHORITY_FILE,
    }
    with admin_of(cluster) as admin:
        for topic in topics:
            admin.create_topic(topic, partitions=shape.partitions, replication_factor=3)
    try:
        wait_until(
            lambda: all(
                cluster.metadata(node, topic=topics[-1]).topics[0].partitions
                for node in cluster.nodes.values()
            ),
            what="all nodes to know the topics",
            timeout_s=SAMPLE_TIMEOUT_S,
        )
        clients.ask("open", name, *(f"{field}={value}" for field, value in fields.items()))
        yield Load(clients, cluster, shape, name)
        clients.ask("close", name)
    finally:
        with admin_of(cluster) as admin:
            admin.delete_topics(topics)
