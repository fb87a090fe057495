"""Measure three machines with real processes.

The results are the CPU time with one and with two brokers on each machine, and the effect of losing
a whole machine.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import psutil
from clusters.local_cluster import HOST, cpu_s, wait_until
from confluent_kafka import (
    OFFSET_BEGINNING,
    Consumer,
    KafkaException,
    Message,
    Producer,
    TopicPartition,
)

from benchmarks.cluster import measure_and_print
from benchmarks.measures import Measure
from raftlog import Admin
from raftlog.base.config.flushing import FLUSH
from raftlog.base.ids import new_kafka_id
from raftlog.base.system.processes import Process
from raftlog.base.text.display import counted
from raftlog.clients.children.processes import raftlog_command, start_process, stop_processes
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.durability import NEVER
from raftlog.ops.local.nodes.new_node import prepare_node
from raftlog.ops.local.ports import free_ports

MACHINES: Final = (1, 2, 3)
PARTITIONS: Final = 6
RECORDS: Final = 500_000
VALUE: Final = b"v" * 100
WRITE_PAUSE_S: Final = 0.01
TIMEOUT_S: Final = 60.0


class Machines:
    """Three machines, each prepared like `raftlog quorum init --brokers` and run as one service."""

    def __init__(self, home: Path, brokers: int) -> None:
        ports = free_ports(len(MACHINES) * (brokers + 1))
        controllers = ports[:: brokers + 1]
        clients = [f"{HOST}:{port}" for port in ports[1 :: brokers + 1]]
        voters = ",".join(
            f"{number}@{HOST}:{port}" for number, port in zip(MACHINES, controllers, strict=True)
        )
        self.home = home
        self.brokers = brokers
        self.servers = ",".join(clients)
        self.services: dict[int, Process] = {}
        common: dict[str, Any] = {
            "voters": voters,
            "cluster_id": new_kafka_id(),
            "brokers": brokers,
        }
        for number, listener in zip(MACHINES, clients, strict=True):
            own = {"metrics.listener": "", "broker.machine": f"machine-{number}"}
            own[FLUSH] = NEVER  # The default of several machines. These only share a host.
            prepare_node(
                home / str(number), node_id=number, listener=listener, overrides=own, **common
            )

    def admin(self) -> Admin:
        return Admin(self.servers, timeout_s=TIMEOUT_S)

    def start(self, *numbers: int) -> None:
        """Start machines, and wait until all brokers run."""
        for number in numbers:
            self.services[number] = start_process(
                raftlog_command("start", "-c", str(self.home / str(number))),
                self.home / f"{number}.log",
            )
        with self.admin() as admin:
            count = len(MACHINES) * self.brokers
            wait_until(
                lambda: sum(not broker.is_fenced for broker in admin.list_brokers()) == count,
                what="all brokers",
                timeout_s=TIMEOUT_S,
            )

    def processes(self, number: int) -> list[psutil.Process]:
        service = psutil.Process(self.services[number].pid)
        return [*service.children(), service]

    def cpu_s(self) -> float:
        return sum(
            cpu_s(process.pid) for number in self.services for process in self.processes(number)
        )

    def kill(self, number: int) -> float:
        """Kill all processes of a machine (kill -9).

        Return the monotonic time in seconds just before.
        """
        processes = self.processes(number)
        killed_s = time.monotonic()
        for process in processes:
            process.kill()
        self.services.pop(number).wait()
        return killed_s


@contextlib.contextmanager
def running_machines(brokers: int) -> Iterator[Machines]:
    with tempfile.TemporaryDirectory(prefix="raftlog-") as home:
        machines = Machines(Path(home), brokers)
        try:
            machines.start(*MACHINES)
            yield machines
        finally:
            stop_processes(machines.services.values())


def cpu_us_per_record(machines: Machines, topic: str) -> float:
    """Write records to all partitions with acks=all.

    Return the CPU time of all machines for one record. Raises ClientError.
    """
    failed: list[Any] = []
    settings = {
        "acks": "all",
        "batch.size": 16 * 1024,
        "linger.ms": 5,
        "queue.buffering.max.messages": RECORDS,
        "log_level": 0,
    }
    reports = {
        "delivery.report.only.error": True,
        "on_delivery": lambda error, _: failed.append(error),
    }
    producer = Producer({"bootstrap.servers": machines.servers, **settings, **reports})
    producer.list_topics(topic, timeout=TIMEOUT_S)
    before_s = machines.cpu_s()
    for number in range(RECORDS):
        producer.produce(topic, VALUE, partition=number % PARTITIONS)
    if producer.flush(TIMEOUT_S) or failed:
        raise ClientError(f"some records were not acknowledged: {failed[:1] or 'timeout'}")
    return 1e6 * (machines.cpu_s() - before_s) / RECORDS


def compare_cpu(clusters: list[Machines], measures: list[Measure], *, runs: int) -> None:
    """Measure the clusters alternately."""
    for replicas in (1, 3):
        topic = f"replicas-{replicas}"
        rows = []
        for machines in clusters:
            with machines.admin() as admin:
                admin.create_topic(
                    topic,
                    partitions=PARTITIONS,
                    replication_factor=replicas,
                    configs={"min.insync.replicas": "1"},
                )
            rows.append(
                Measure(
                    f"CPU per record of 100 bytes, {counted(replicas, 'replica')}: "
                    f"{counted(machines.brokers, 'broker')} on each machine",
                    "µs",
                )
            )
        measures += rows
        for _ in range(runs):
            for machines, row in zip(clusters, rows, strict=True):
                row.samples.append(cpu_us_per_record(machines, topic))


class Writer(threading.Thread):
    """Writes numbers to all partitions with acks=all.

    For each partition, it notes when a write was sent and when it was acknowledged.
    """

    def __init__(self, servers: str, topic: str) -> None:
        super().__init__(daemon=True)
        self.acknowledged: dict[int, tuple[int, float, float]] = {}
        self.is_done = False
        self._topic = topic
        self._producer = Producer(
            {
                "bootstrap.servers": servers,
                "enable.idempotence": True,
                "linger.ms": 0,
                "log_level": 0,
            }
        )

    def run(self) -> None:
        number = 0
        while not self.is_done:
            self._producer.produce(
                self._topic, str(number), partition=number % PARTITIONS, on_delivery=self._delivered
            )
            self._producer.poll(0)
            time.sleep(WRITE_PAUSE_S / PARTITIONS)
            number += 1
        self._producer.flush(TIMEOUT_S)

    def _delivered(self, error: Any, message: Message) -> None:
        if error is None:
            now_s = time.monotonic()
            self.acknowledged[int(message.value())] = (
                message.partition(),
                now_s - (message.latency() or 0.0),
                now_s,
            )

    def all_after(self, moment_s: float) -> float | None:
        """Return when each partition had acknowledged a write sent after this moment, or None."""
        first = {
            partition: acked_s
            for partition, sent_s, acked_s in reversed(list(self.acknowledged.values()))
            if sent_s > moment_s
        }
        return max(first.values()) if len(first) == PARTITIONS else None


def read_numbers(servers: str, topic: str) -> set[int]:
    """Read a topic to its end. Raises ClientError."""
    consumer = Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": "none",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "log_level": 0,
        }
    )
    consumer.assign(
        [TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in range(PARTITIONS)]
    )
    found = set()
    ended = set()

    def has_all() -> bool:
        for message in consumer.consume(10_000, 0.1):
            if message.error() is None:
                found.add(int(message.value()))
            elif message.error().name() == "_PARTITION_EOF":
                ended.add(message.partition())
        return len(ended) == PARTITIONS

    with contextlib.closing(consumer):
        wait_until(has_all, what="the end of all partitions", timeout_s=TIMEOUT_S)
    return found


def lose_machine(machines: Machines, topic: str, *, has_controller: bool) -> tuple[float, int]:
    """Kill a machine during writes, and start it again.

    Return the seconds until all partitions take writes, and the records lost.
    """
    with machines.admin() as admin:
        admin.create_topic(topic, partitions=PARTITIONS, replication_factor=3)
        active = admin.describe_quorum().leader or 0
    victim = active if has_controller else active % len(MACHINES) + 1
    writer = Writer(machines.servers, topic)
    writer.start()
    try:
        wait_until(lambda: writer.all_after(0), what="the first writes", timeout_s=TIMEOUT_S)
        killed_s = machines.kill(victim)
        written_s = wait_until(
            lambda: writer.all_after(killed_s),
            what="writes to be acknowledged again",
            timeout_s=TIMEOUT_S,
        )
    finally:
        writer.is_done = True
        writer.join()
    lost = len(writer.acknowledged.keys() - read_numbers(machines.servers, topic))
    machines.start(victim)
    return written_s - killed_s, lost


def measure_losses(machines: Machines, measures: list[Measure], *, runs: int) -> None:
    for has_controller in (False, True):
        name = (
            f"kill -9 of a machine of {machines.brokers} brokers, "
            f"{'with' if has_controller else 'without'} the active controller"
        )
        rows = [
            Measure(f"{name}: acked writes to all partitions", "s", "< 1 s"),
            Measure("  acknowledged records that were lost", "", "0"),
        ]
        measures += rows
        for run in range(runs):
            for row, sample in zip(
                rows,
                lose_machine(
                    machines, f"loss-{has_controller}-{run}", has_controller=has_controller
                ),
                strict=True,
            ):
                row.samples.append(sample)
            if rows[-1].samples[-1]:
                raise ClientError("acknowledged records were lost")


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/bench brokers", description=__doc__)
    parser.add_argument("--runs", type=int, default=3, help="samples of each row (default 3)")
    parser.add_argument("--json", action="store_true", help="print the samples as JSON")
    options = parser.parse_args()
    # As Ctrl-C: the machines are stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)

    def run(measures: list[Measure]) -> None:
        with running_machines(2) as double:
            with running_machines(1) as single:
                compare_cpu([single, double], measures, runs=options.runs)
            measure_losses(double, measures, runs=options.runs)

    return measure_and_print("machines", run, KafkaException, as_json=options.json)


if __name__ == "__main__":
    sys.exit(main())
