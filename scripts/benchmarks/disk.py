"""Measure a durable cluster at its device, under ext4 with its journal. Needs root on Linux."""

from __future__ import annotations

import argparse
import contextlib
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from clusters.imitated_device import ImitatedDevice
from clusters.local_cluster import LocalCluster, flushing, running_cluster, wait_until
from confluent_kafka import Consumer, TopicPartition
from raftlog_cli.terminal.output import print_table

from benchmarks.client import first_write, write
from benchmarks.cluster import single_writes
from benchmarks.comparing import in_turns
from benchmarks.measures import Measure
from benchmarks.replication import BUSY_PARTITIONS, create_topics, small_writes
from benchmarks.results import this_machine
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError

TOPIC: Final = "single"
FLUSH_MS: Final = 10
WARM_UP_WRITES: Final = 400  # A node begins its journal only after some flushes.
COMMIT_EVERY_S: Final = 5  # As Java's consumer does, even if it has read nothing.
DAY_S: Final = 86_400


def slow_device(device: ImitatedDevice, cluster: LocalCluster, runs: int) -> list[Measure]:
    def lone_writes(_: LocalCluster) -> tuple[float, float]:
        before = device.counters().flushes
        times_ms = single_writes(cluster)
        return statistics.median(times_ms), (device.counters().flushes - before) / len(times_ms)

    label = f"flushes of {FLUSH_MS} ms, 3 nodes"
    latency = Measure(f"{label}: a lone write", "ms", "under 13")
    device.set_delay(FLUSH_MS)
    [lone] = in_turns(runs, [cluster], lone_writes, latency, Measure("  flushes for each", ""))

    device.set_delay(0)
    create_topics(cluster, ["busy"], partitions=BUSY_PARTITIONS)
    small_writes(1, [cluster], "busy", "warm-up")
    device.write_back()
    device.set_delay(FLUSH_MS)
    [busy] = small_writes(runs, [cluster], "busy", f"{label}: {BUSY_PARTITIONS} partitions")
    device.set_delay(0)
    return lone + busy


def wear(device: ImitatedDevice, cluster: LocalCluster, seconds: int) -> Iterator[Measure]:
    """Yield the bytes a day of one record a second, also with a consumer, and of an idle one."""
    group = {
        "group.id": "display",
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "max.poll.interval.ms": 1000 * DAY_S,
    }
    consumer = Consumer({"bootstrap.servers": cluster.bootstrap_servers, **group})
    leader = cluster.nodes[cluster.leaders(TOPIC)[0]]

    def commit() -> None:
        consumer.consume(1_000_000, 0)
        consumer.commit(offsets=consumer.position([TopicPartition(TOPIC, 0)]), asynchronous=False)

    def load(duration_s: int, *, writes: bool, commits: bool) -> None:
        began_s = time.monotonic()
        for second in range(duration_s):
            if writes:
                write(client, TOPIC)
            if commits and second % COMMIT_EVERY_S == 0:
                commit()
            time.sleep(max(0, began_s + second + 1 - time.monotonic()))

    def measure(what: str, target: str = "", **work: bool) -> Measure:
        load(COMMIT_EVERY_S + 1, **work)
        device.write_back()
        before = device.counters().written_bytes
        load(seconds, **work)
        device.write_back()
        megabytes = (device.counters().written_bytes - before) / 1e6
        label = f"{counted(len(cluster.nodes), 'node')}: {what}"
        return Measure(label, "MB a day", target, [megabytes * DAY_S / seconds])

    with contextlib.closing(consumer), cluster.client(leader) as client:
        consumer.subscribe([TOPIC])
        wait_until(lambda: consumer.poll(1) is not None, what="a record", timeout_s=60)
        for offset in range(WARM_UP_WRITES):
            consumer.commit(offsets=[TopicPartition(TOPIC, 0, offset)], asynchronous=False)
        # The first checkpoints of the new logs are no part of a usual day.
        load(min(seconds, 65), writes=False, commits=True)
        yield measure("an idle consumer", writes=False, commits=True)
        yield measure("one record a second", "under 1,000", writes=True, commits=False)
        yield measure("one record a second, and a consumer", writes=True, commits=True)


@contextlib.contextmanager
def on_a_device(
    nodes: int, options: argparse.Namespace
) -> Iterator[tuple[ImitatedDevice, LocalCluster]]:
    kind = flushing(LocalCluster, shares=not options.each_replica)
    with (
        tempfile.TemporaryDirectory(prefix="raftlog-disk-") as directory,
        contextlib.closing(ImitatedDevice(Path(directory))) as device,
        running_cluster(nodes, kind, directory=device.path) as cluster,
    ):
        first_write(cluster, TOPIC, acks=-1)
        count = 0
        while count < WARM_UP_WRITES:
            count += len(single_writes(cluster))
        device.write_back()
        yield device, cluster


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench disk", description=__doc__)
    parser.add_argument("--only", choices=("slow", "wear"))
    parser.add_argument("--runs", type=int, default=5, help="samples of `slow` (default 5)")
    parser.add_argument(
        "--seconds", type=int, default=300, help="for each row of `wear` (default 300)"
    )
    parser.add_argument(
        "--nodes", type=int, choices=(1, 3), default=3, help="of `wear` (default 3)"
    )
    parser.add_argument(
        "--each-replica", action="store_true", help="followers flush too, as after `up --durable`"
    )
    options = parser.parse_args()
    if min(options.runs, options.seconds) < 1:
        parser.error("--runs and --seconds must be at least 1")
    print(f"machine: {this_machine()}", flush=True)
    measures: list[Measure] = []
    try:
        if options.only != "wear":
            with on_a_device(3, options) as (device, cluster):
                measures += slow_device(device, cluster, options.runs)
        if options.only != "slow":
            with on_a_device(options.nodes, options) as (device, cluster):
                measures += wear(device, cluster, options.seconds)
    except (ClientError, KeyboardInterrupt) as error:
        print(f"bench: {str(error) or 'interrupted'}", file=sys.stderr)
        return 1
    print_table(
        ["what", "median", "min", "max", "runs", "target"], [each.row() for each in measures]
    )
    return 0


if __name__ == "__main__":
    sys.exit(main())
