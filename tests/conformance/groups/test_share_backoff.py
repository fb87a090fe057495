"""Other people's share consumers get the back-off, and other servers continue such a queue."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
from clusters.local_cluster import LocalCluster, running_cluster
from confluent_kafka import AcknowledgeType, Producer, ShareConsumer
from matrix.programs import SOURCES

from raftlog import Admin
from raftlog.clients.children.processes import kill_processes, start_process
from raftlog.ops.local.files.node_files import edit_properties
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.kafka_node import JAVA
from tests.released.releases import RELEASES, python_of
from tests.seeds import sized
from tests.waiting import eventually

pytestmark = pytest.mark.failover

CONFIGS = {"share.auto.offset.reset": "earliest", "share.release.backoff.mode": "exponential"}
WINDOW = sized(ci=50_000, soak=1_000_000)
REJECTED_EVERY = WINDOW // 1000  # So many spans are merged.
UNFINISHED = (0, WINDOW // 2, WINDOW - 2)
HOUR_MS = 3_600_000
SETTINGS = {
    "group.share.max.release.backoff.ms": str(HOUR_MS),
    "offsets.topic.num.partitions": "1",
    "share.coordinator.state.topic.num.partitions": "1",
    "share.coordinator.state.topic.replication.factor": "1",
    "share.coordinator.state.topic.min.isr": "1",
}

needs_kafka = pytest.mark.skipif(
    shutil.which("javac") is None or "KAFKA_CLASSPATH" not in os.environ,
    reason="needs a JDK and KAFKA_CLASSPATH",
)


def member(servers: str) -> closing[ShareConsumer]:
    consumer = ShareConsumer(
        {
            "bootstrap.servers": servers,
            "group.id": "workers",
            "share.acknowledgement.mode": "explicit",
            "fetch.wait.max.ms": 20,
        }
    )
    consumer.subscribe(["jobs"])
    return closing(consumer)


def released_by_librdkafka(servers: str) -> dict[int, float]:
    """Release a job three times. Return the time in seconds for each delivery count."""
    times_s = {}
    with member(servers) as consumer:
        for _ in range(3):
            (job,) = eventually(lambda: list(consumer.poll(0.1)))
            times_s[job.delivery_count()] = time.monotonic()
            consumer.acknowledge(job, AcknowledgeType.RELEASE)
            consumer.commit_sync()
    return times_s


def lines_of_java(name: str, *arguments: str) -> list[str]:
    source = SOURCES / "share_jobs" / f"{name}.java"
    command = [*JAVA, "-Xmx256m", "-cp", os.environ["KAFKA_CLASSPATH"], str(source), *arguments]
    return subprocess.check_output(command, text=True, timeout=300).splitlines()


def released_by_java(servers: str) -> dict[int, float]:
    lines = lines_of_java("Releasing", servers)
    deliveries = (line.split() for line in lines if line.startswith("delivery "))
    return {int(count): float(time_s) for _, count, time_s in deliveries}


@pytest.mark.parametrize(
    ("release", "first_ms"),
    [
        (released_by_librdkafka, 200),
        pytest.param(released_by_java, 1500, marks=(needs_kafka, pytest.mark.long)),
    ],
)
def test_a_released_job_comes_later_each_time(
    release: Callable[[str], dict[int, float]], first_ms: int
) -> None:
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("jobs", partitions=1)
        configs = CONFIGS | {"share.release.backoff.ms": first_ms}
        admin.alter_configs("group", "workers", configs=configs)
        admin.produce("jobs", ["job"])
        times_s = release(cluster.bootstrap_servers)
    assert list(times_s) == [1, 2, 3]
    shortest_s = 0.79 * first_ms / 1000
    assert times_s[2] - times_s[1] > shortest_s
    assert times_s[3] - times_s[2] > 2 * shortest_s


@needs_kafka
@pytest.mark.long
def test_java_reads_the_parts_of_a_large_batch() -> None:
    values = [f"{number:0500}" for number in range(200)]
    with Cluster(1) as cluster, Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic("jobs", partitions=1)
        admin.alter_configs("group", "workers", configs=CONFIGS)
        producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "linger.ms": 60_000})
        for value in values:
            producer.produce("jobs", value)
        assert producer.flush(120) == 0
        lines = lines_of_java("TakingFew", cluster.bootstrap_servers, str(len(values)))
    jobs = [line for line in lines if line.startswith("job ")]
    assert jobs == [f"job {offset} {value}" for offset, value in enumerate(values)]


def leave_a_wide_window(servers: str) -> None:
    """Finish all jobs except UNFINISHED, which wait."""
    with Admin(servers, timeout_s=60) as admin:
        admin.create_topic("jobs", partitions=1)
        waits = {"share.release.backoff.ms": HOUR_MS, "share.release.backoff.max.ms": HOUR_MS}
        admin.alter_configs("group", "workers", configs=CONFIGS | waits)
        admin.produce("jobs", [b""] * WINDOW)
        with member(servers) as consumer:
            count = 0
            while count < WINDOW:
                for job in eventually(lambda: list(consumer.poll(0.1))):
                    count += 1
                    if job.offset() in UNFINISHED:
                        consumer.acknowledge(job, AcknowledgeType.RELEASE)
                    elif job.offset() % REJECTED_EVERY == 1:
                        consumer.acknowledge(job, AcknowledgeType.REJECT)
                    else:
                        consumer.acknowledge(job)
                assert not any(consumer.commit_sync().values())
        admin.produce("jobs", ["new"])


def finish_the_window(command: list[str], servers: str, log: Path) -> None:
    """Start another server, and check that it delivers exactly the unfinished jobs."""
    server = start_process(command, log)
    deliveries: list[tuple[int, int]] = []
    try:
        with member(servers) as consumer:
            while len(deliveries) <= len(UNFINISHED):
                for job in eventually(lambda: list(consumer.poll(0.1)), timeout_s=300):
                    deliveries.append((job.offset(), job.delivery_count()))
                    consumer.acknowledge(job)
    finally:
        kill_processes([server])
    assert sorted(deliveries) == [*((offset, 2) for offset in UNFINISHED), (WINDOW, 1)]


@pytest.fixture
def stopped(tmp_path: Path) -> LocalCluster:
    """A stopped node whose group has a back-off and a wide window."""
    with running_cluster(1, directory=tmp_path, settings=SETTINGS) as cluster:
        leave_a_wide_window(cluster.bootstrap_servers)
    edit_properties(cluster.nodes[1].config, {"group.share.max.release.backoff.ms": None})
    return cluster


@needs_kafka
@pytest.mark.long
@pytest.mark.seeded
def test_apache_kafka_continues_a_wide_window(stopped: LocalCluster) -> None:
    node = stopped.nodes[1]
    migrated = json.loads(run_here("--json", "migrate", "to-kafka", str(node.directory))[0])
    java = [*JAVA, "-Xmx600m", "-cp", os.environ["KAFKA_CLASSPATH"]]
    finish_the_window([*java, "kafka.Kafka", migrated["settings"]], node.address, node.log)


@pytest.mark.long
@pytest.mark.seeded
def test_the_last_release_continues_a_wide_window(stopped: LocalCluster, tmp_path: Path) -> None:
    former_python = python_of(RELEASES[-1], tmp_path)
    node = stopped.nodes[1]
    command = [str(former_python), "-P", "-m", "raftlog_cli", "start", "-c", str(node.config)]
    finish_the_window(command, node.address, node.log)
