"""Measure what a scrub costs, and how long the repair of a segment takes."""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from clusters.local_cluster import LocalCluster, cpu_s, running_cluster, wait_until
from confluent_kafka import Producer

from benchmarks.client import SAMPLE_TIMEOUT_S, first_write
from benchmarks.cluster import measure_and_print
from benchmarks.cold_reading import NEW, p99_ms
from benchmarks.measures import MEBIBYTE, Measure
from raftlog import Admin
from raftlog.base.protocol.repair_requests import ScrubAction
from raftlog.clients.admin.queries.scrubs import required_report, send_scrub
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session

TOPIC: Final = "scrubbed"
RECORD_BYTES: Final = 1000
BATCH_BYTES: Final = 16384  # The default of Kafka's producer. Small batches cost a scrub more.
SCRUBBED_SEGMENTS: Final = 4
INTERVAL: Final = "log.scrub.interval.ms"
REPAIR_TIMEOUT_S: Final = 300


def fill(cluster: LocalCluster, *, segment_bytes: int, size_bytes: int) -> None:
    """Write random records to a topic that has a replica on each node. Raises ClientError."""
    with Admin(cluster.bootstrap_servers) as admin:
        admin.create_topic(
            TOPIC,
            partitions=1,
            replication_factor=len(cluster.nodes),
            configs={"segment.bytes": segment_bytes},
        )
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "batch.size": BATCH_BYTES, "log_level": 2}
    )
    value = os.urandom(RECORD_BYTES)
    for _ in range(size_bytes // RECORD_BYTES):
        while len(producer) > 20_000:
            producer.poll(0.01)
        producer.produce(TOPIC, value)
    if producer.flush(SAMPLE_TIMEOUT_S):
        raise ClientError("not all records were acknowledged")


def rate_of_scrub(cluster: LocalCluster, admin: Admin) -> float:
    """Return the MiB that the only node checks in one second of CPU time."""
    process = cluster.nodes[1].process
    assert process is not None
    used_s = cpu_s(process.pid)
    result = admin.scrub(TOPIC)
    used_s = cpu_s(process.pid) - used_s
    if not result.is_intact or result.damage:
        raise ClientError(f"the scrub has failed: {result}")
    return result.brokers[0].checked_bytes / MEBIBYTE / max(used_s, 0.01)


def latency_ms(cluster: LocalCluster, admin: Admin, *, seconds: float, is_scrubbing: bool) -> float:
    """Return a producer's p99, while one regular scrub follows the other or while there is none."""
    admin.alter_configs("broker", "default", configs={INTERVAL: int(is_scrubbing)})
    # After a requested scrub, the broker looks at once whether a regular one is due.
    admin.scrub(NEW)
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "acks": 1, "linger.ms": 0, "log_level": 2}
    )
    producer.produce(NEW, b"", partition=0)
    producer.flush(SAMPLE_TIMEOUT_S)

    read_bytes = cluster.figure(1, "kafka_log_scrub_bytes_total")
    end_s = time.monotonic() + seconds
    found_ms = p99_ms(producer, lambda: time.monotonic() > end_s)
    if (cluster.figure(1, "kafka_log_scrub_bytes_total") > read_bytes) != is_scrubbing:
        raise ClientError(f"the node has not followed {INTERVAL}")
    return found_ms


def costs(runs: int, *, segment_bytes: int, seconds: float) -> Iterator[Measure]:
    rate = Measure("a scrub checks, in one CPU second", "MiB", "> 300")
    beside = Measure("producer's p99 with a scrub at the default rate", "ms")
    alone = Measure("  without a scrub", "ms")
    ratio = Measure("  with it, divided by without", "times", "< 1.1")
    yield from (rate, beside, alone, ratio)
    with running_cluster(1, metrics=True) as cluster, Admin(cluster.bootstrap_servers) as admin:
        first_write(cluster, NEW, acks=1)
        fill(cluster, segment_bytes=segment_bytes, size_bytes=SCRUBBED_SEGMENTS * segment_bytes)
        # The node flushes meanwhile.
        latency_ms(cluster, admin, seconds=seconds, is_scrubbing=False)
        for _ in range(runs):
            rate.samples.append(rate_of_scrub(cluster, admin))
            beside.samples.append(latency_ms(cluster, admin, seconds=seconds, is_scrubbing=True))
            alone.samples.append(latency_ms(cluster, admin, seconds=seconds, is_scrubbing=False))
            ratio.samples.append(beside.samples[-1] / alone.samples[-1])


def flip_bit(path: Path) -> None:
    """Damage the first batch, so that a scrub finds it at once."""
    with path.open("r+b") as file:
        file.seek(100)
        (byte,) = file.read(1)
        file.seek(100)
        file.write(bytes([byte ^ 1]))


def zero_all(path: Path) -> None:
    with path.open("r+b") as file:
        file.write(bytes(path.stat().st_size))


def repair_s(cluster: LocalCluster, damage: Callable[[Path], None]) -> float:
    """Damage the leader's first segment.

    Return the time from the start of its scrub until it is repaired.
    """
    leader = cluster.leaders(TOPIC)[0]
    with Brokers(Session(cluster.bootstrap_servers)) as brokers:
        (disk,) = required_report(brokers, leader).disks
        path = min(Path(disk.path, f"{TOPIC}-0").glob("*.log"))
        intact = path.read_bytes()
        damage(path)

        def is_repaired() -> bool:
            report = required_report(brokers, leader)
            return report.disks[0].repair_count > disk.repair_count and not report.damage

        began_s = time.monotonic()
        send_scrub(brokers, leader, ScrubAction.START, topic=TOPIC)
        wait_until(is_repaired, what="the repair", timeout_s=REPAIR_TIMEOUT_S)
        took_s = time.monotonic() - began_s
    if path.read_bytes() != intact:
        raise ClientError(f"{path} is not as it was before the damage")
    return took_s


def repairs(runs: int, *, segment_bytes: int) -> Iterator[Measure]:
    flipped = Measure(
        f"repair of a segment of {segment_bytes // MEBIBYTE} MiB with a flipped bit", "s", "< 10"
    )
    zeroed = Measure("  with only zeros", "s", "< 10")
    yield from (flipped, zeroed)
    with running_cluster(3) as cluster:
        fill(cluster, segment_bytes=segment_bytes, size_bytes=segment_bytes + MEBIBYTE)
        for _ in range(runs):
            flipped.samples.append(repair_s(cluster, flip_bit))
            zeroed.samples.append(repair_s(cluster, zero_all))


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench scrub", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="samples of each figure (default 3)")
    parser.add_argument(
        "--segment-mib",
        type=int,
        default=128,
        help="the size of a segment (default 128); a scrub reads four",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        default=10,
        help="the length of each sample of the latency (default 10)",
    )
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    runs = max(1, options.runs)
    segment_bytes = max(1, options.segment_mib) * MEBIBYTE

    def measure(measures: list[Measure]) -> None:
        measures.extend(costs(runs, segment_bytes=segment_bytes, seconds=options.seconds))
        measures.extend(repairs(runs, segment_bytes=segment_bytes))

    return measure_and_print("scrub", measure, OSError, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
