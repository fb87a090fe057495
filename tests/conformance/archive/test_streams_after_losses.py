"""Kafka Streams runs while its cluster is lost, again and again.

Each input that the restores bring back, or that a standby has, must reach the output.
"""

from __future__ import annotations

import contextlib
import os
import random
import shutil
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from itertools import count
from pathlib import Path

import pytest
from confluent_kafka import Producer
from matrix.programs import JAVAC, JVM

from raftlog import Admin
from raftlog.base.errors import GroupIdNotFound
from raftlog.ops.local.ports import free_ports
from raftlog.ops.restore.procedure import RestoreOptions, restore_cluster
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.mirror.mirror_helpers import Pair
from tests.restored import in_kit
from tests.seeds import seeds
from tests.waiting import PATIENT, WAIT_S, eventually

CLASSPATH = os.environ.get("KAFKA_CLASSPATH", "")
PROGRAM = Path(__file__).parents[1] / "clients" / "relay" / "Relay.java"
LOSSES = int(os.environ.get("STREAMS_LOSSES", "20"))
INTERVAL_S = 2
SETTINGS = {
    **PATIENT,
    "archive.interval.ms": INTERVAL_S * 1000,
    "log.remote.storage.enable": "true",
}

pytestmark = [
    pytest.mark.failover,
    pytest.mark.long,
    pytest.mark.skipif(not CLASSPATH, reason="KAFKA_CLASSPATH has no jars"),
]


@contextlib.contextmanager
def relaying(cluster: Cluster, classes: Path, guarantee: str) -> Iterator[None]:
    """Run the program, and then kill it. It loses its local state."""
    command = [
        *JVM,
        "-cp",
        os.pathsep.join((str(classes), CLASSPATH)),
        "Relay",
        cluster.bootstrap_servers,
        str(classes / "state"),
        guarantee,
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as program:
        try:
            yield
        finally:
            program.kill()
    shutil.rmtree(classes / "state", ignore_errors=True)


def values_in(cluster: Cluster, topic: str) -> list[bytes]:
    return [record.value for record in cluster.records(topic)]


def lose(cluster: Cluster, archive: Path, numbers: Iterator[int], rng: random.Random) -> Path:
    """Feed the program until the archive has restore points of its work, and a little longer.

    Return the archive as it is at the loss.
    """
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, "log_level": 0})

    def feed() -> None:
        producer.produce("in", b"%d" % next(numbers))
        producer.flush(WAIT_S)

    with Admin(cluster.bootstrap_servers, timeout_s=WAIT_S) as admin:

        def output_count() -> int:
            return sum(each.end_offset for each in admin.describe_offsets("out").values())

        before = output_count()
        eventually(lambda: feed() or output_count() > before, "the program")
    restore_points = set(archive.glob("raftlog/moments/*"))
    eventually(
        lambda: feed() or len(set(archive.glob("raftlog/moments/*")) - restore_points) > 1,
        "two restore points",
    )
    for _ in range(rng.randrange(INTERVAL_S * 50)):
        feed()
        time.sleep(0.02)
    return archive.rename(archive.with_name(f"archive-{next(numbers)}"))


@pytest.mark.timeout(1100)
@pytest.mark.parametrize("guarantee", ["at_least_once", "exactly_once_v2"])
@pytest.mark.parametrize("seed", seeds(1, short=0))
def test_no_input_is_lost(tmp_path: Path, guarantee: str, seed: int) -> None:
    rng = random.Random(seed)
    numbers = count()
    classes = tmp_path / "classes"
    subprocess.run([*JAVAC, "-cp", CLASSPATH, "-d", classes, PROGRAM], check=True)
    (archive := tmp_path / "archive").mkdir()
    running = Cluster(1, {"archive.url": str(archive), **SETTINGS})
    for loss in range(LOSSES):
        with running as cluster:
            for topic in ("in", "out") if loss == 0 else ():
                cluster.create_topic(topic, partitions=2)
            with relaying(cluster, classes, guarantee):
                archive = lose(cluster, archive, numbers, rng)
        directory = tmp_path / f"restored-{loss}"
        at = rng.choice((None, "latest"))
        options = RestoreOptions(
            archive=str(archive),
            directory=directory,
            nodes=1,
            base_port=free_ports(3)[0],
            at=at,
            keep_later=at is None,
            yes=True,
        )
        assert restore_cluster(options).findings.moment_ms
        running = in_kit(directory)
    with running as cluster, relaying(cluster, classes, guarantee):
        inputs = set(values_in(cluster, "in"))
        assert len(inputs) > LOSSES
        eventually(lambda: inputs <= set(values_in(cluster, "out")), "the output of each input")


def fail_over(main: Cluster, standby: Cluster, numbers: Iterator[int], rng: random.Random) -> None:
    """Feed the program, at last faster than the mirror can copy, and promote the standby."""
    pair = Pair(main.bootstrap_servers, standby.bootstrap_servers)
    producer = Producer({"bootstrap.servers": main.bootstrap_servers, "log_level": 0})

    def feed(record_count: int) -> None:
        for _ in range(record_count):
            producer.produce("in", b"%01000d" % next(numbers))
        producer.flush(WAIT_S)
        time.sleep(0.02)

    eventually(lambda: feed(1) or main.committed("relay"), "a commit", ignoring=GroupIdNotFound)
    pair.copy("*", "--groups")
    before = standby.committed("relay")
    with pair.running("*", copies_groups=True, bytes_per_s_max=64 * 1024) as mirror:
        eventually(lambda: feed(1) or standby.committed("relay") != before, "a later restore point")
        eventually(lambda: feed(30) or (mirror.report.lag_records or 0) > 20, "some lag")
        for _ in range(rng.randrange(100)):
            feed(2)
    run_here("mirror", "promote", "--to", pair.target, "--force", "--yes")


@pytest.mark.timeout(1100)
@pytest.mark.parametrize("guarantee", ["at_least_once", "exactly_once_v2"])
@pytest.mark.parametrize("seed", seeds(1, short=0))
def test_no_input_is_skipped_after_a_failover(tmp_path: Path, guarantee: str, seed: int) -> None:
    rng = random.Random(seed)
    numbers = count()
    classes = tmp_path / "classes"
    subprocess.run([*JAVAC, "-cp", CLASSPATH, "-d", classes, PROGRAM], check=True)

    def has_all_output(cluster: Cluster) -> bool:
        return set(values_in(cluster, "in")) <= set(values_in(cluster, "out"))

    with contextlib.ExitStack() as clusters:
        main = clusters.enter_context(Cluster(1, PATIENT))
        for topic in ("in", "out"):
            main.create_topic(topic, partitions=2)
        for _ in range(LOSSES):
            with relaying(main, classes, guarantee):
                eventually(partial(has_all_output, main), "the output of each input")
                with clusters.pop_all():  # The first site is lost at the end of this block.
                    standby = clusters.enter_context(Cluster(1, PATIENT))
                    fail_over(main, standby, numbers, rng)
            main = standby
        with relaying(main, classes, guarantee):
            assert len(values_in(main, "in")) > LOSSES
            eventually(partial(has_all_output, main), "the output of each input")
