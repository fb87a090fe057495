"""Runs a workload at its fixed rate on three real nodes, and measures what the brokers use.

Needs Linux and `ss`.
"""

from __future__ import annotations

import functools
import itertools
import json
import random
import re
import socket
import struct
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from multiprocessing import get_context
from typing import Any, Final

import psutil
import zstandard
from clusters.local_cluster import HOST, REQUEST_TIMEOUT_S, LocalCluster, Node, cpu_s, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition

from benchmarks.client import (
    CLIENT_ID,
    PRODUCE,
    PRODUCE_VERSION,
    SAMPLE_TIMEOUT_S,
    TIMEOUT_MS,
    admin_of,
    one_record,
)
from benchmarks.sizing_formula import Measured, Needs, Workload
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.ports import free_ports
from raftlog.ops.local.security.authority import Authority

SETTLE_S: Final = 0.5  # Between the first records and the measurement.
TICK_S: Final = 0.001  # A producer that lingers gets its records this often.
# The values are cut from so many. That is far more than a batch, so compression seldom finds a
# value twice.
EVENTS: Final = 60_000


class SizingCluster(LocalCluster):
    """Three nodes with metrics, and a second listener with TLS."""

    def __init__(self) -> None:
        self.authority = Authority.create("benchmark")
        self.tls_ports = dict(enumerate(free_ports(3), 1))
        self.topics = (f"load-{number}" for number in itertools.count())
        super().__init__(
            3,
            settings={"log.segment.delete.delay.ms": "0", "offsets.topic.num.partitions": "3"},
            metrics=True,
        )

    def prepare(self, node: Node, settings: Mapping[str, str], *, cluster_id: str) -> None:
        keystore = self.directory / f"node-{node.node_id}.pem"
        keystore.write_text(self.authority.issue("node", (HOST,)))
        listeners = f"{settings['listeners']},SSL://{HOST}:{self.tls_ports[node.node_id]}"
        own = {
            "listeners": listeners,
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": str(keystore),
        }
        super().prepare(node, {**settings, **own}, cluster_id=cluster_id)

    def client_settings(self, *, tls: bool) -> dict[str, Any]:
        safe = {
            "bootstrap.servers": f"{HOST}:{self.tls_ports[1]}",
            "security.protocol": "SSL",
            "ssl.ca.pem": self.authority.certificate,
        }
        return {
            "bootstrap.servers": self.bootstrap_servers,
            "log_level": 2,
            **(safe if tls else {}),
        }


# --- The clients. Each runs until its process is killed. ---


@functools.cache
def text() -> bytes:
    """Return events in JSON."""
    rng = random.Random(0)
    events = (
        {
            "user": rng.randrange(10**6),
            "action": rng.choice(("view", "add", "pay")),
            "session": rng.randbytes(6).hex(),
        }
        for _ in range(EVENTS)
    )
    return "".join(map(json.dumps, events)).encode()


def values(size_bytes: int) -> list[bytes]:
    return [
        text()[start : start + size_bytes]
        for start in range(0, len(text()) - size_bytes, size_bytes)
    ]


def compressed_share(size_bytes: int) -> float:
    """Return the compressed size of a sample of values, as a share of their size.

    It uses zstd, as a user would to estimate it beforehand.
    """
    sample = b"".join(values(size_bytes)[:200])
    return round(len(zstandard.compress(sample)) / len(sample), 2)


def arrivals(per_s: float, *, tick_s: float = 0.0) -> Iterator[None]:
    """Yield at random times, `per_s` times a second on average, as independent events arrive."""
    now_s = due_s = time.monotonic()
    while True:
        due_s += random.expovariate(per_s)
        if due_s > now_s:
            if (wait_s := due_s - time.monotonic()) > 0:
                time.sleep(max(wait_s, tick_s))
            now_s = time.monotonic()
        yield


def produce(load: Workload, client: Mapping[str, Any], topic: str) -> None:
    """Give each record to a random producer and partition, as keys do.

    The producers are idempotent, with acks=all.
    """
    own = {"enable.idempotence": True, "linger.ms": load.linger_ms, "batch.size": load.batch_bytes}
    own |= {
        "batch.num.messages": 100_000 if load.linger_ms else 1,
        "compression.type": "zstd" if load.compressed_to < 1 else "none",
    }
    producers = [Producer({**client, **own}) for _ in range(load.producers)]
    key = b"k" if load.compacted else None
    # The first record waits for the producer's id. No others may pile up meanwhile.
    for producer in producers:
        producer.produce(topic, b"", key, 0)
    for producer in producers:
        producer.flush(SAMPLE_TIMEOUT_S)
    events = arrivals(load.records_per_s, tick_s=TICK_S if load.linger_ms else 0.0)
    for count, (_, value) in enumerate(zip(events, itertools.cycle(values(load.record_bytes)))):
        number, partition = divmod(
            int(random.random() * load.producers * load.partitions), load.partitions
        )
        with suppress(BufferError):  # The record is left out, and the measured rate shows it.
            producers[number].produce(topic, value, key, partition)
        if count % 100 == 0:
            producers[number].poll(0)


def produce_jointly(load: Workload, client: Mapping[str, Any], topic: str) -> None:
    """Send requests with a batch for each partition of a broker.

    The Java client sends such requests, and librdkafka does not.
    """
    assert load.batches_per_request * load.brokers == load.partitions
    leaders = []
    for first, address in enumerate(client["bootstrap.servers"].split(",")[: load.brokers]):
        batches = [
            {"index": index, "records": one_record(b"v" * load.record_bytes)}
            for index in range(first, load.partitions, load.brokers)
        ]
        fields = {
            "transactional_id": None,
            "acks": -1,
            "timeout": TIMEOUT_MS,
            "topic_data": [{"name": topic, "partition_data": batches}],
        }
        frame = encode_request(PRODUCE, PRODUCE_VERSION, 0, CLIENT_ID, fields)
        connection = socket.create_connection((HOST, int(address.rpartition(":")[2])))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        leaders.append((connection, struct.pack(">i", len(frame)) + frame))
    for _ in arrivals(load.records_per_s / load.batches_per_request):
        connection, request = random.choice(leaders)
        connection.sendall(request)
        # The responses are dropped. The measured rate shows whether the records were appended.
        with suppress(BlockingIOError):
            connection.recv(1 << 20, socket.MSG_DONTWAIT)


def consume(load: Workload, client: Mapping[str, Any], topic: str) -> None:
    """Run the members of all groups.

    They commit offsets, but have fixed partitions, so that no rebalance delays the measurement.
    """

    def member(number: int) -> None:
        group, place = divmod(number, load.members)
        own = {
            "group.id": f"{topic}-{group}",
            "fetch.queue.backoff.ms": 1,
            "enable.auto.commit": False,
        }
        consumer = Consumer({**client, **own})
        indexes = [
            index
            for index in range(load.partitions)
            if index * load.members // load.partitions == place
        ]
        consumer.assign([TopicPartition(topic, index, 0) for index in indexes])
        due_s = time.monotonic() + load.commit_interval_ms / 1000
        for count in itertools.count():
            time.sleep(0.02)
            consumer.consume(100_000, 0)
            if time.monotonic() >= due_s:
                # Commit all partitions, as Java does. librdkafka would leave out the idle ones.
                consumer.commit(offsets=[TopicPartition(topic, index, count) for index in indexes])
                due_s += load.commit_interval_ms / 1000

    with ThreadPoolExecutor(load.groups * load.members) as pool:
        list(pool.map(member, range(load.groups * load.members)))


@contextmanager
def running(cluster: SizingCluster, load: Workload) -> Iterator[str]:
    """Create a topic on the first `load.brokers` nodes, run the clients, and yield its name.

    The clients run in their own processes.
    """
    topic = next(cluster.topics)
    assignment = [
        [(index + place) % load.brokers + 1 for place in range(load.replicas)]
        for index in range(load.partitions)
    ]
    configs = {
        "cleanup.policy": "compact" if load.compacted else "delete",
        "compression.type": "zstd" if load.recompressed else "producer",
    }
    clients: list[Callable[..., None]] = [
        produce if load.batches_per_request == 1 else produce_jointly,
        *[consume] * bool(load.groups),
    ]
    text()  # The clients inherit it.
    context = get_context("fork")
    processes = [
        context.Process(target=client, args=(load, cluster.client_settings(tls=load.tls), topic))
        for client in clients
    ]
    with admin_of(cluster) as admin:
        admin.create_topic(topic, assignment=assignment, configs=configs)
        try:
            for process in processes:
                process.start()
            yield topic
            if not all(process.is_alive() for process in processes):
                raise ClientError(f"a client of {load} has failed")
        finally:
            for process in processes:
                if process.is_alive():
                    process.kill()
                    process.join()
        admin.delete_topic(topic)


# --- The meters ---


def served(nodes: list[Node], topic: str) -> list[float]:
    """Return the produced records and the consumed bytes that the nodes have counted so far."""
    lines = []
    for node in nodes:
        with urllib.request.urlopen(
            f"http://{HOST}:{node.metrics_port}/metrics", timeout=REQUEST_TIMEOUT_S
        ) as answer:
            lines += answer.read().decode().splitlines()
    series = (
        f'kafka_server_messages_in_total{{topic="{topic}"}}',
        f'kafka_server_bytes_out_total{{topic="{topic}"}}',
    )
    return [
        sum(float(line.split()[-1]) for line in lines if line.startswith(name)) for name in series
    ]


def network_bytes(ports: list[int]) -> int:
    """Return the kernel's count of the bytes that the open connections to these ports carried."""
    chosen = " or ".join(f"sport = :{port}" for port in ports)
    sockets = subprocess.run(
        ["ss", "-tinH", "state", "established", f"( {chosen} )"],
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    return sum(map(int, re.findall(r"bytes_(?:acked|received):(\d+)", sockets)))


def disk_bytes(nodes: list[Node], topic: str) -> int:
    return sum(
        512 * file.stat().st_blocks
        for node in nodes
        for file in node.directory.glob(f"*/{topic}-*/*")
    )


def exact_cpu_s(pid: int) -> float:
    """Read the CPU clock of a process, as with clock_getcpuclockid(3).

    `cpu_s` has steps of 10 ms, which is a sixth of a light workload.
    """
    return time.clock_gettime(~pid << 3 | 2)


def foreign_cpu_s() -> float:
    """Return the CPU time that the machine has spent on other programs, plus a constant.

    This program, its nodes and its clients are not counted.
    """
    own = psutil.Process()
    spent = psutil.cpu_times()
    return float(
        spent.user
        + spent.nice
        + spent.system
        - sum(cpu_s(process.pid) for process in (own, *own.children()))
    )


def measure(cluster: SizingCluster, load: Workload, *, seconds: float) -> Measured:
    """Run a workload, and return what it uses. Raises ClientError."""
    nodes = [cluster.nodes[node_id] for node_id in range(1, load.brokers + 1)]
    ports = [port for node in nodes for port in (node.port, cluster.tls_ports[node.node_id])]
    with running(cluster, load) as topic:

        def is_flowing() -> bool:
            records, consumed = served(nodes, topic)
            return records > load.producers and bool(consumed or not load.groups)

        wait_until(is_flowing, what=f"the first records of {load}", timeout_s=SAMPLE_TIMEOUT_S)
        time.sleep(SETTLE_S)
        meters: list[Callable[[], list[float]]] = [
            lambda: served(nodes, topic),
            lambda: [disk_bytes(nodes, topic)],
            lambda: [network_bytes(ports)],
            lambda: [
                sum(exact_cpu_s(node.process.pid) for node in nodes if node.process),
                foreign_cpu_s(),
            ],
        ]
        before = [(meter(), time.monotonic()) for meter in meters]
        time.sleep(seconds)
        # The CPU time excludes the work of the other meters.
        after = [(meter(), time.monotonic()) for meter in reversed(meters)][::-1]
    (records, _), (disk,), (network,), (cores, foreign) = (
        [(last - first) / (ended_s - began_s) for first, last in zip(firsts, lasts, strict=True)]
        for (firsts, began_s), (lasts, ended_s) in zip(before, after, strict=True)
    )
    return Measured(
        replace(load, records_per_s=records), Needs(cores, network, disk), max(0.0, foreign)
    )
