"""Measure a cluster of real processes on this machine and print a table of medians."""

from __future__ import annotations

import argparse
import itertools
import json
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from pathlib import Path
from typing import Any, Final

from clusters.local_cluster import LocalCluster, cpu_s, memory_bytes, running_cluster, wait_until
from confluent_kafka import KafkaException, Message, Producer
from raftlog_cli.terminal.output import print_table

from benchmarks.client import (
    RECORD_BYTES,
    admin_of,
    first_write,
    pipelined_writes,
    produce_records,
    write,
    write_to_leader,
)
from benchmarks.comparing import (
    Comparison,
    Kinds,
    Workload,
    in_turns,
    joined,
    repeated,
    timed,
    warm,
)
from benchmarks.measures import MEBIBYTE, Measure
from benchmarks.partitions import many_partitions, more_partitions, returning_node
from benchmarks.shared import pids_of, shared_clusters, stop_shared
from raftlog.clients.children.processes import kill_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.ports import free_ports

AUTHORIZER: Final = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS",  # The nodes and the benchmark.
}
CREATE_ACLS: Final = 30
IDLE_S: Final = 5.0
PIPELINED_REQUESTS: Final = 10_000  # On one connection.
THROUGHPUT_RECORDS: Final = 1_000_000
BEFORE_KILL_S: Final = 1.0
WRITES_PER_S: Final = 200
FAILOVER_TIMEOUT_S: Final = 60.0


def start_one(runs: int, kinds: Kinds) -> Comparison:
    """A fresh node: process start to first acknowledged write."""

    def sample(kind: type[LocalCluster]) -> list[float]:
        with kind(1) as cluster:
            started_s = time.monotonic()
            cluster.start()
            first_write(cluster, "first", acks=1)
            seconds = time.monotonic() - started_s
            cluster.kill(1)
        return [seconds]

    return in_turns(
        runs,
        kinds,
        sample,
        Measure("one fresh node: process start to first acknowledged write", "s", "< 1 s"),
    )


def three_nodes(runs: int, kinds: Kinds) -> Comparison:
    """Start three fresh nodes. The first run also measures the idle memory and CPU of each."""
    idle = {
        kind: [
            Measure("three fresh nodes: idle memory (RSS) per node", "MiB"),
            Measure("  idle CPU per node", "% core"),
        ]
        for kind in kinds
    }

    def sample(kind: type[LocalCluster]) -> list[float]:
        with kind(3) as cluster:
            started_s = time.monotonic()
            cluster.start()
            cluster.wait_ready()
            seconds = time.monotonic() - started_s
            if not idle[kind][0].samples:
                measure_idle(pids_of(cluster), *idle[kind])
            kill_processes(node.process for node in cluster.nodes.values())
        return [seconds]

    return joined(
        in_turns(
            runs, kinds, sample, Measure("three fresh nodes: process start to all ready", "s")
        ),
        list(idle.values()),
    )


def up_three(runs: int) -> Iterator[Measure]:
    """Three fresh nodes started by `raftlog up`: start and stop times, idle memory and CPU."""
    ready = Measure("three nodes by `raftlog up`: command to all ready", "s", "< 3 s")
    memory = Measure("  idle memory (RSS) per node", "MiB", "< 80 MiB")
    cpu = Measure("  idle CPU per node", "% core")
    stop = Measure("  Ctrl-C to all stopped", "s")
    again = Measure("  restart in the same directory: command to all ready", "s")
    for _ in range(runs):
        directory = Path(tempfile.mkdtemp(prefix="raftlog-"))
        arguments = ["--nodes", "3", "--dir", str(directory), "--base-port", str(free_ports(9)[0])]
        with raftlog_up(arguments) as (process, event, seconds):
            ready.samples.append(seconds)
            measure_idle(event["pids"].values(), memory, cpu)
            stopping_s = time.monotonic()
            process.send_signal(signal.SIGINT)
            process.wait(60)
            stop.samples.append(time.monotonic() - stopping_s)
        with raftlog_up(["--dir", str(directory)]) as (_, _, seconds):
            again.samples.append(seconds)
        shutil.rmtree(directory, ignore_errors=True)
    yield from (ready, again, stop, memory, cpu)


def measure_idle(pids: Collection[int], memory: Measure, cpu: Measure) -> None:
    """Let new processes come to rest, and add their memory and CPU time."""
    time.sleep(IDLE_S)
    before = [cpu_s(pid) for pid in pids]
    time.sleep(IDLE_S)
    cpu.samples += [
        100 * (cpu_s(pid) - used) / IDLE_S for pid, used in zip(pids, before, strict=True)
    ]
    memory.samples += [memory_bytes(pid) / MEBIBYTE for pid in pids]


@contextmanager
def raftlog_up(
    arguments: list[str],
) -> Iterator[tuple[subprocess.Popen[str], dict[str, Any], float]]:
    """Run `raftlog up --json`.

    Yield its process, its ready event, and the seconds until that event.
    """
    command = [sys.executable, "-P", "-m", "raftlog_cli", "up", "--json", *arguments]
    started_s = time.monotonic()
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        assert process.stderr is not None
        for line in process.stdout:
            event = json.loads(line)
            if event["event"] == "ready":
                yield process, event, time.monotonic() - started_s
                return
        raise ClientError(f"`raftlog up` failed: {process.stderr.read().strip()}")
    finally:
        process.terminate()
        process.wait(60)


def small_writes(cluster: LocalCluster) -> int:
    """Send pipelined writes to the topic `small` for one round, and return their number."""
    return PIPELINED_REQUESTS * len(
        repeated(lambda: pipelined_writes(cluster.nodes[1], "small", PIPELINED_REQUESTS))
    )


def produce_cpu(runs: int, kinds: Kinds) -> Comparison:
    """Measure the broker's CPU time per produce request.

    The requests are pipelined on one connection to one partition. Each has acks=1 and one record of
    100 bytes.
    """

    def sample(cluster: LocalCluster) -> list[float]:
        work = timed(cluster, small_writes)
        return [work.cost_us, work.rate_per_s]

    cost = Measure("broker CPU per produce request (acks=1, one small record)", "µs", "< 40 µs")
    with shared_clusters(kinds) as clusters:
        for cluster in clusters:
            first_write(cluster, "small", acks=1)
        warm(clusters, small_writes)
        return in_turns(
            runs, clusters, sample, cost, Measure("  requests per second, one connection", "/s")
        )


def authorization(runs: int, kinds: Kinds) -> Comparison:
    """Measure the broker's CPU time per produce request with 1,000 ACLs.

    A node with the ACLs and a node without an authorizer are measured alternately.
    """
    acl = {
        "resource_type": 2,
        "resource_pattern_type": 3,
        "principal": "User:anna",
        "host": "*",
        "operation": 4,
        "permission_type": 3,
    }

    def sample(pair: Sequence[LocalCluster]) -> list[float]:
        plain_us, protected_us = (timed(cluster, small_writes).cost_us for cluster in pair)
        return [protected_us - plain_us]

    with shared_clusters(kinds) as plain, ExitStack() as stack:
        protected = [
            stack.enter_context(running_cluster(1, kind, settings=AUTHORIZER)) for kind in kinds
        ]
        for cluster in protected:
            with cluster.client() as client:
                client.request(
                    CREATE_ACLS,
                    {
                        "creations": [
                            acl | {"resource_name": f"topic-{number}"} for number in range(1000)
                        ]
                    },
                )
        for cluster in plain + protected:
            first_write(cluster, "small", acks=1)
        warm(plain + protected, small_writes)
        pairs = list(zip(plain, protected, strict=True))
        return in_turns(
            runs,
            pairs,
            sample,
            Measure("authorization of a produce request with 1,000 ACLs", "µs", "< 2 µs"),
        )


def throughput(runs: int, kinds: Kinds) -> Comparison:
    """Measure the rate of one librdkafka producer, and the CPU time of client and broker.

    It writes 16 KiB batches of 100-byte records to one partition with one replica.
    """

    def load(cluster: LocalCluster) -> int:
        produce_records(
            {"bootstrap.servers": cluster.bootstrap_servers}, "bulk", THROUGHPUT_RECORDS
        )
        return THROUGHPUT_RECORDS

    def sample(cluster: LocalCluster) -> list[float]:
        before_s = time.process_time()
        work = timed(cluster, load)
        shares = [
            100 * used_s / work.seconds for used_s in (time.process_time() - before_s, work.cpu_s)
        ]
        return [
            work.rate_per_s,
            work.rate_per_s * RECORD_BYTES / MEBIBYTE,
            *shares,
            memory_bytes(*pids_of(cluster)) / MEBIBYTE,
        ]

    rows = (
        Measure(
            "one librdkafka producer, 16 KiB batches, 100-byte records", "records/s", "client-bound"
        ),
        Measure("  payload", "MiB/s"),
        Measure("  CPU of the producing client", "% core"),
        Measure("  CPU of the broker", "% core", "below the client's"),
        Measure("memory (RSS) of a node after load", "MiB"),
    )
    with shared_clusters(kinds) as clusters:
        for cluster in clusters:
            first_write(cluster, "bulk", acks=1)
        warm(clusters, load)
        return in_turns(runs, clusters, sample, *rows)


def single_writes(cluster: LocalCluster) -> list[float]:
    """Write to the topic `single` for one round, each record after the last acknowledgement.

    Return the milliseconds of each write.
    """

    def one() -> float:
        started_s = time.monotonic()
        write(client, "single")
        return 1000 * (time.monotonic() - started_s)

    with cluster.client(cluster.nodes[cluster.leaders("single")[0]]) as client:
        return repeated(one)


def warm_with_single_writes(clusters: Sequence[LocalCluster]) -> None:
    for cluster in clusters:
        first_write(cluster, "single", acks=-1)
    warm(clusters, single_writes)


def latency(runs: int, kinds: Kinds) -> Comparison:
    """Measure the latency of single writes to three replicas with acks=all.

    Each record is sent after the previous acknowledgement.
    """
    with shared_clusters(kinds, nodes=3) as clusters:
        return write_latency(runs, clusters)


def write_latency(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    row = Measure("one record, acks=all, three replicas: time to its acknowledgement", "ms")
    warm_with_single_writes(clusters)
    return in_turns(
        runs, clusters, lambda cluster: [statistics.median(single_writes(cluster))], row
    )


class SteadyWriter(threading.Thread):
    """Writes single records to partition 0 of a topic with acks=all.

    It notes when each record was sent and when it was acknowledged.
    """

    def __init__(self, servers: str, topic: str) -> None:
        super().__init__(daemon=True)
        self.acknowledged: list[tuple[float, float]] = []
        self.failed: list[str] = []
        self._stop_writing = threading.Event()
        self._topic = topic
        self._producer = Producer(
            {
                "bootstrap.servers": servers,
                "acks": "all",
                "enable.idempotence": True,
                "linger.ms": 0,
                "log_level": 2,
            }
        )

    def run(self) -> None:
        while not self._stop_writing.is_set():
            self._producer.produce(self._topic, b"x", on_delivery=self._delivered)
            self._producer.poll(1 / WRITES_PER_S)
        self._producer.flush(FAILOVER_TIMEOUT_S)

    def __enter__(self) -> SteadyWriter:
        self.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        """Stop writing. Raises ClientError if a write has failed."""
        self._stop_writing.set()
        if kind is None:
            self.join()
            if self.failed:
                raise ClientError(f"a write failed: {self.failed[0]}")

    def first_after(self, moment_s: float) -> float | None:
        """Return when the first write sent after this moment was acknowledged, or None."""
        return next((acked for sent, acked in list(self.acknowledged) if sent > moment_s), None)

    def _delivered(self, error: Any, message: Message) -> None:
        acked_s = time.monotonic()
        if error is not None:
            self.failed.append(error.str())
        else:
            self.acknowledged.append((acked_s - (message.latency() or 0.0), acked_s))


def failover(runs: int, kinds: Kinds) -> Comparison:
    """Kill the leader of a partition, and measure the time to the next acknowledged write.

    The writes have acks=all, 3 replicas and min.insync.replicas=2.
    """
    topics = (f"failover-{number}" for number in itertools.count())

    def sample(cluster: LocalCluster, *, is_controller: bool) -> Sequence[float]:
        return failover_and_return(cluster, next(topics), is_controller=is_controller)

    parts = []
    with shared_clusters(kinds, nodes=3) as clusters:
        warm_with_single_writes(clusters)
        # The first case comes first because it always kills the same node, so the other two stay
        # warm.
        for is_controller, case in (
            (False, "not the active controller"),
            (True, "also the active controller"),
        ):
            by_librdkafka = Measure(
                f"kill -9 of a leader to its next acked write: {case}", "s", "< 1.5 s"
            )
            by_plain_client = Measure("  for a client that polls for the leader", "s")
            parts.append(
                in_turns(
                    runs,
                    clusters,
                    partial(sample, is_controller=is_controller),
                    by_librdkafka,
                    by_plain_client,
                )
            )
    return joined(*parts)


def failover_and_return(
    cluster: LocalCluster, topic: str, *, is_controller: bool
) -> Sequence[float]:
    """Return the seconds of `one_failover`, once the killed node is back in sync."""
    controller = cluster.controller()
    victim = (
        controller
        if is_controller
        else next(node_id for node_id in cluster.nodes if node_id != controller)
    )
    seconds = one_failover(cluster, topic, victim)
    cluster.start(victim)
    cluster.wait_ready()
    wait_until(
        lambda: is_in_sync(cluster),
        what="all replicas to be in sync",
        timeout_s=FAILOVER_TIMEOUT_S,
    )
    return seconds


def is_in_sync(cluster: LocalCluster) -> bool:
    return all(
        len(item.isr_nodes) == len(item.replica_nodes)
        for topic in cluster.metadata().topics
        for item in topic.partitions
    )


def one_failover(cluster: LocalCluster, topic: str, victim: int) -> tuple[float, float]:
    """Kill the leader of a topic during steady writes.

    Return the seconds until the next acknowledged write: for librdkafka with its own retry timers,
    and for a plain client that polls for the new leader. Raises ClientError.
    """
    followers = [node_id for node_id in cluster.nodes if node_id != victim]
    with admin_of(cluster) as admin:
        admin.create_topic(
            topic, assignment=[[victim, *followers]], configs={"min.insync.replicas": 2}
        )
    wait_until(
        lambda: write_to_leader(cluster, topic) is None,
        what="a write to be acknowledged",
        timeout_s=FAILOVER_TIMEOUT_S,
    )
    with SteadyWriter(cluster.bootstrap_servers, topic) as writer:
        time.sleep(BEFORE_KILL_S)
        killed_s = cluster.kill(victim)
        wait_until(
            lambda: write_to_leader(cluster, topic) is None,
            what="a write to be acknowledged again",
            timeout_s=FAILOVER_TIMEOUT_S,
        )
        plain_s = time.monotonic() - killed_s
        acked_s = wait_until(
            lambda: writer.first_after(killed_s),
            what="a write to be acknowledged again",
            timeout_s=FAILOVER_TIMEOUT_S,
        )
    return acked_s - killed_s, plain_s


def alone(workload: Workload) -> Callable[[int], Iterable[Measure]]:
    """Return a benchmark that runs a workload only on raftlog, with new nodes."""

    @wraps(workload)
    def run(runs: int) -> list[Measure]:
        try:
            return workload(runs, [LocalCluster])[0]
        finally:
            stop_shared()

    return run


BENCHMARKS: Final[dict[str, Callable[[int], Iterable[Measure]]]] = {
    "start": alone(start_one),
    "up": up_three,
    "produce-cpu": alone(produce_cpu),
    "authorization": alone(authorization),
    "throughput": alone(throughput),
    "failover": alone(failover),
    "partitions": many_partitions,
    "more-partitions": more_partitions,
    "returning-node": returning_node,
}


def print_measures(measures: Sequence[Measure], *, as_json: bool) -> None:
    if as_json:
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


def measure_and_print(
    name: str, measure: Callable[[list[Measure]], object], *errors: type[Exception], as_json: bool
) -> int:
    """Let `measure` fill a list, print the list even after an error, and return the exit status.

    ClientError and `errors` get one line.
    """
    measures: list[Measure] = []
    try:
        measure(measures)
    except (ClientError, *errors) as error:
        fallback = "a step took too long" if isinstance(error, TimeoutError) else repr(error)
        print(f"bench: {name}: {str(error) or fallback}", file=sys.stderr)
        return 1
    finally:
        print_measures(measures, as_json=as_json)
    return 0


def summary_of(function: object) -> str:
    """Return the first line of a docstring."""
    return (function.__doc__ or "").partition("\n")[0]


def main() -> int:
    names = "\n".join(
        f"  {name:16} {summary_of(function)}" for name, function in BENCHMARKS.items()
    )
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=__doc__,
        epilog=f"benchmarks:\n{names}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "--only",
        action="append",
        choices=BENCHMARKS,
        metavar="NAME",
        help="run only this benchmark (can be repeated)",
    )
    parser.add_argument(
        "--runs",
        type=int,
        default=5,
        help="samples per benchmark (default 5; failover always takes at least 5 of each kind)",
    )
    parser.add_argument("--json", action="store_true", help="print all samples as JSON")
    options = parser.parse_args()
    measures: list[Measure] = []
    failed = False
    for name in options.only or BENCHMARKS:
        print(f"measuring {name} …", file=sys.stderr, flush=True)
        try:
            measures += BENCHMARKS[name](max(5 if name == "failover" else 1, options.runs))
        except (ClientError, KafkaException) as error:
            print(f"bench: {name}: {error}", file=sys.stderr)
            failed = True
    print_measures(measures, as_json=options.json)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
