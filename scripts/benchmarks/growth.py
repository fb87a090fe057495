"""Measure what growing costs the clients of a cluster that works at half of its maximal rate.

Each run gives a node another disk and a controller its vote, adds a fourth broker with partitions,
and empties it. The clients are measured before and during each of these.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import random
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from multiprocessing.sharedctypes import Synchronized
from pathlib import Path
from typing import Any, Final

from clusters.local_cluster import LocalCluster, Node, running_cluster, wait_until
from confluent_kafka import Producer
from raftlog_cli.terminal.output import print_table

from benchmarks.client import RECORD_BYTES, admin_of
from benchmarks.cluster import SteadyWriter
from benchmarks.comparing import ROUND_S, Comparison, Kinds, in_turns, warm
from benchmarks.measures import Measure
from benchmarks.shared import shared_clusters
from benchmarks.warming import JVM_LONG_S_MIN
from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.moves.placement import plan_moves
from raftlog.clients.admin.moving import MoveAdmin
from raftlog.clients.admin.queries.cluster import is_running
from raftlog.clients.admin.queries.log_dirs import directories_of, move_to_directories
from raftlog.clients.admin.queries.quorum import add_voter, remove_voter
from raftlog.clients.children.processes import stop_processes
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.ops.local.files.node_files import DATA_DIRECTORY, found_cluster_id, read_properties
from raftlog.ops.local.ports import free_ports

TOPIC: Final = "busy"
PARTITIONS: Final = 12
ADDED: Final = 4
DISKS: Final = (DATA_DIRECTORY, "more")
MOVED: Final = 3  # The node that gets another disk, and its vote again.
MANY_PARTITIONS: Final = 10_000
PACE_S: Final = 0.01
OLD_RECORDS: Final = 300  # In each partition.
OLD_VALUE: Final = b"o" * 50_000
# Each run moves as much.
RETENTION: Final = {"retention.bytes": 16 * 2**20, "segment.bytes": 4 * 2**20}
SETTINGS: Final = {"log.retention.check.interval.ms": "1000"}
MAXIMUM_S: Final = 5.0
CALM_S: Final = 10.0
# The calm time before a broker is emptied, in the comparison with other systems.
BEFORE_S: Final = 3.0
AFTERWARDS_S: Final = 5.0  # A new vote may have effects later.
TIMEOUT_S: Final = 60.0


def load(servers: str, rate_per_s: float, acknowledged: Synchronized[int]) -> None:
    """Write records with acks=all at this rate, and count the acknowledged ones.

    A rate of 0 means as fast as possible.
    """
    producer = Producer(
        {
            "bootstrap.servers": servers,
            "acks": "all",
            "linger.ms": 5,
            "queue.buffering.max.messages": 50_000,
            "log_level": 2,
        }
    )
    value = b"v" * RECORD_BYTES
    count = 0

    def delivered(error: Any, _message: Any) -> None:
        nonlocal count
        count += error is None

    began_s = time.monotonic()
    sent = 0
    while True:
        due = int((time.monotonic() - began_s) * rate_per_s) if rate_per_s else sent + 1000
        try:
            while sent < due:
                producer.produce(TOPIC, value, on_delivery=delivered)
                sent += 1
        except BufferError:
            pass
        producer.poll(PACE_S if rate_per_s else 0.001)
        acknowledged.value = count


class Load:
    """A process that writes. Used as a context manager."""

    def __init__(self, servers: str, rate_per_s: float = 0.0) -> None:
        self._acknowledged: Synchronized[int] = multiprocessing.Value("q", 0)
        self._process = multiprocessing.Process(
            target=load, args=(servers, rate_per_s, self._acknowledged), daemon=True
        )
        self._process.start()
        wait_until(
            lambda: self._acknowledged.value > 0, what="the first writes", timeout_s=TIMEOUT_S
        )

    def close(self) -> None:
        self._process.kill()
        self._process.join()

    def rate_during(self, action: Callable[[], object]) -> float:
        """Acknowledged records per second during the action."""
        began_s = time.monotonic()
        before = self._acknowledged.value
        action()
        return (self._acknowledged.value - before) / (time.monotonic() - began_s)


class Client:
    """What the clients of the cluster notice."""

    def __init__(self, load: Load, writer: SteadyWriter) -> None:
        self._load = load
        self._writer = writer

    def during(self, action: Callable[[], object]) -> tuple[float, float]:
        """Measure the clients during the action.

        Return the acknowledged records per second, and the 99th percentile of the time to an
        acknowledgement in ms.
        """
        first = len(self._writer.acknowledged)
        rate = self._load.rate_during(action)
        times = [1000 * (acked - sent) for sent, acked in self._writer.acknowledged[first:]]
        return rate, statistics.quantiles(times, n=100)[-1]


def fill(cluster: LocalCluster) -> None:
    """Create the topic and write old data, so that the moves take a while. Raises ClientError."""
    with admin_of(cluster) as admin:
        admin.create_topic(TOPIC, partitions=PARTITIONS, replication_factor=3, configs=RETENTION)
    producer = Producer(
        {"bootstrap.servers": cluster.bootstrap_servers, "acks": "all", "log_level": 2}
    )
    for number in range(PARTITIONS * OLD_RECORDS):
        producer.produce(TOPIC, OLD_VALUE, partition=number % PARTITIONS)
        if number % PARTITIONS == 0:
            producer.poll(0)
        if number % OLD_RECORDS == 0 and producer.flush(TIMEOUT_S):
            raise ClientError("the old data was not acknowledged in time")
    if producer.flush(TIMEOUT_S):
        raise ClientError("the old data was not acknowledged in time")


def calm() -> None:
    time.sleep(CALM_S)


def add_node(cluster: LocalCluster) -> None:
    """Prepare another broker as `raftlog cluster add` does."""
    port, metrics_port = free_ports(2)
    node = Node(ADDED, port, cluster.directory / f"node-{ADDED}")
    options = [
        "--dir",
        str(node.directory),
        "--listener",
        node.address,
        "--set",
        f"metrics.listener=127.0.0.1:{metrics_port}",
    ]
    command = [
        sys.executable,
        "-m",
        "raftlog_cli",
        "-b",
        cluster.bootstrap_servers,
        "cluster",
        "add",
        *options,
    ]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    cluster.nodes[ADDED] = node


def plan_once(seed: int) -> tuple[float, float]:
    """Plan for 10,000 partitions on 30 brokers in five racks, and for five new ones.

    Return the seconds, and the memory of the process in MiB.
    """
    rng = random.Random(seed)
    racks: dict[int, str | None] = {node: f"rack {node % 5}" for node in range(35)}
    current = {
        TopicPartition(f"t{number % 100}", number // 100): tuple(
            rack + 5 * rng.randrange(6) for rack in rng.sample(range(5), 3)
        )
        for number in range(MANY_PARTITIONS)
    }
    sizes = {key: int(rng.paretovariate(1.1) * 50_000_000) for key in current}
    began_s = time.monotonic()
    plan_moves(current, racks, sizes=sizes)
    return time.monotonic() - began_s, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def planning(runs: int) -> list[Measure]:
    """How long a plan takes, each in a new process."""
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        samples = pool.map(plan_once, range(runs), chunksize=1)
    what = f"a plan for {MANY_PARTITIONS:,} partitions"
    return [
        Measure(what, "s", "< 2 s", [seconds for seconds, _ in samples]),
        Measure("  memory (RSS)", "MiB", "< 100 MiB", [mebibytes for _, mebibytes in samples]),
    ]


def rebalance(servers: str) -> None:
    with MoveAdmin(servers, timeout_s=TIMEOUT_S) as admin:
        admin.rebalance()


def decommission(servers: str) -> None:
    with MoveAdmin(servers, timeout_s=TIMEOUT_S) as admin:
        admin.decommission_broker(ADDED, only_empty=True)


def in_a_process(action: Callable[[str], None], servers: str) -> None:
    """Do this as an operator would: the measured clients must not wait for the same interpreter.

    Raises ClientError.
    """
    process = multiprocessing.Process(target=action, args=(servers,))
    process.start()
    process.join()
    if process.exitcode:
        raise ClientError(f"{action.__name__} has failed")


class Growing:
    """What the operators of the cluster do. Each method returns when it is done."""

    def __init__(self, cluster: LocalCluster, brokers: Brokers) -> None:
        self._cluster = cluster
        self._brokers = brokers

    def move_to_disk(self, name: str, count: int = PARTITIONS) -> None:
        """Have the first partitions of a node in one of its directories."""
        directory = str(self._cluster.nodes[MOVED].directory / name)
        move_to_directories(
            self._brokers,
            MOVED,
            {directory: [TopicPartition(TOPIC, number) for number in range(count)]},
        )

        def are_there() -> bool:
            rows = directories_of(self._brokers, MOVED, {TOPIC: list(range(PARTITIONS))})
            is_done = not any(item.is_future for row in rows for item in row.replicas)
            return is_done and any(
                row.directory == directory and len(row.replicas) >= count for row in rows
            )

        wait_until(are_there, what=f"the replicas in {directory}", timeout_s=TIMEOUT_S)

    def use_another_disk(self) -> None:
        self.move_to_disk(DISKS[1], PARTITIONS // 2)

    def give_vote(self) -> None:
        add_voter(self._brokers, MOVED, None)
        time.sleep(AFTERWARDS_S)

    def add_broker(self) -> None:
        self._cluster.start(ADDED)
        wait_until(self._is_active, what="the new broker", timeout_s=TIMEOUT_S)
        in_a_process(rebalance, self._cluster.bootstrap_servers)

    def empty_broker(self) -> None:
        in_a_process(decommission, self._cluster.bootstrap_servers)

    def end_broker(self) -> None:
        self._cluster.kill(ADDED)
        wait_until(lambda: not self._is_active(), what="the end of the broker", timeout_s=TIMEOUT_S)

    def _is_active(self) -> bool:
        return is_running(self._brokers, ADDED)


def growth(runs: int) -> list[Measure]:
    """Run all, with the calm times and the changes in turns."""
    disk, voter, broker = (
        Measure(f"{what}: change of the clients' throughput", "%", "> -5 %")
        for what in (
            "replicas move to another disk",
            "a controller gets a vote",
            "a broker is added and gets partitions",
        )
    )
    latency = Measure("a broker is emptied: change of the producers' p99", "%", "< 20 %")
    rate = Measure("  throughput before: half of the maximum", "records/s")
    p99 = Measure("  p99 of an acknowledgement before", "ms")
    with tempfile.TemporaryDirectory(prefix="raftlog-growth-") as place:
        settings = {
            **SETTINGS,
            "log.dirs": ",".join(f"{place}/node-{{node}}/{name}" for name in DISKS),
        }
        with (
            running_cluster(3, directory=Path(place), settings=settings) as cluster,
            Brokers(Session(cluster.bootstrap_servers, timeout_s=TIMEOUT_S)) as brokers,
        ):
            servers = cluster.bootstrap_servers
            growing = Growing(cluster, brokers)
            fill(cluster)
            with closing(Load(servers)) as unlimited:
                maximum = unlimited.rate_during(lambda: time.sleep(MAXIMUM_S))
            add_node(cluster)
            with (
                SteadyWriter(servers, TOPIC) as writer,
                closing(Load(servers, maximum / 2)) as half,
            ):
                clients = Client(half, writer)
                calm()
                for _ in range(runs):
                    growing.move_to_disk(DISKS[0])
                    remove_voter(brokers, MOVED)
                    for change, action in (
                        (disk, growing.use_another_disk),
                        (voter, growing.give_vote),
                        (broker, growing.add_broker),
                    ):
                        before, _ = clients.during(calm)
                        during, _ = clients.during(action)
                        rate.samples.append(before)
                        change.samples.append(100 * (during / before - 1))
                    _, before_ms = clients.during(calm)
                    _, during_ms = clients.during(growing.empty_broker)
                    p99.samples.append(before_ms)
                    latency.samples.append(100 * (during_ms / before_ms - 1))
                    growing.end_broker()
    return [disk, voter, broker, rate, latency, p99]


@contextmanager
def fourth_broker(cluster: LocalCluster) -> Iterator[None]:
    """Add a broker to three nodes of any kind, and remove it at the end of the block."""
    first = cluster.nodes[1]
    node = Node(ADDED, free_ports(1)[0], cluster.directory / f"node-{ADDED}")
    own = {
        "node.id": str(ADDED),
        "process.roles": "broker",
        "listeners": f"PLAINTEXT://{node.address}",
    }
    settings = {
        **read_properties(first.config),
        **own,
        "log.dirs": str(node.directory / DATA_DIRECTORY),
    }
    cluster.prepare(
        node, settings, cluster_id=found_cluster_id(first.directory / DATA_DIRECTORY) or ""
    )
    cluster.nodes[ADDED] = node
    cluster.start(ADDED)
    cluster.wait_ready()
    yield
    stop_processes([cluster.nodes.pop(ADDED).process])
    with MoveAdmin(cluster.bootstrap_servers, timeout_s=TIMEOUT_S) as admin:
        admin.decommission_broker(ADDED)


def emptied_broker(runs: int, kinds: Kinds) -> Comparison:
    """Empty one of four brokers and fill it again, while clients write at half the maximal rate."""

    def warm_to_maximum(cluster: LocalCluster) -> float:
        def load(_: LocalCluster) -> int:
            rates.append(unlimited.rate_during(lambda: time.sleep(ROUND_S)))
            return int(rates[-1] * ROUND_S)

        rates: list[float] = []
        fill(cluster)
        with closing(Load(cluster.bootstrap_servers)) as unlimited:
            warm([cluster], load)
        return statistics.median(rates[-3:])

    def warm_at_half(cluster: LocalCluster) -> None:
        def load(_: LocalCluster) -> list[float]:
            known = len(writer.acknowledged)
            time.sleep(ROUND_S)
            wait_until(lambda: writer.acknowledged[known:], what="a write", timeout_s=TIMEOUT_S)
            return [1000 * (acked_s - sent_s) for sent_s, acked_s in writer.acknowledged[known:]]

        servers = cluster.bootstrap_servers
        with SteadyWriter(servers, TOPIC) as writer, closing(Load(servers, maxima[cluster] / 2)):
            warm([cluster], load, jvm_s_min=JVM_LONG_S_MIN)

    def sample(cluster: LocalCluster) -> list[float]:
        servers = cluster.bootstrap_servers
        with MoveAdmin(servers, timeout_s=TIMEOUT_S) as admin:
            admin.rebalance(throttle=None)
        with (
            SteadyWriter(servers, TOPIC) as writer,
            closing(Load(servers, maxima[cluster] / 2)) as half,
        ):
            wait_until(lambda: writer.acknowledged, what="the first writes", timeout_s=TIMEOUT_S)
            time.sleep(ROUND_S)
            clients = Client(half, writer)
            return [
                *clients.during(lambda: time.sleep(BEFORE_S)),
                clients.during(lambda: in_a_process(decommission, servers))[1],
            ]

    rows = (
        Measure("half of the maximal rate: one librdkafka producer, three replicas", "records/s"),
        Measure("  p99 of an acknowledgement", "ms"),
        Measure("p99 of an acknowledgement while a broker is emptied", "ms"),
    )
    with shared_clusters(kinds, nodes=3) as clusters, ExitStack() as stack:
        for cluster in clusters:
            stack.enter_context(fourth_broker(cluster))
        maxima = {cluster: warm_to_maximum(cluster) for cluster in clusters}
        for cluster in clusters:
            warm_at_half(cluster)
        return in_turns(runs, clusters, sample, *rows)


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench growth", description=__doc__)
    parser.add_argument(
        "--runs", type=int, default=5, help="how often the broker is added and emptied (default 5)"
    )
    parser.add_argument("--json", action="store_true", help="print all samples as JSON")
    options = parser.parse_args()
    measures = planning(options.runs) + growth(options.runs)
    if options.json:
        print(
            json.dumps(
                [
                    {
                        "what": item.what.strip(),
                        "unit": item.unit,
                        "target": item.target,
                        "samples": item.samples,
                    }
                    for item in measures
                ]
            )
        )
    else:
        print_table(
            ["what", "median", "min", "max", "samples", "target"], [item.row() for item in measures]
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())
