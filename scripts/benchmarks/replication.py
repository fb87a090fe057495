"""Measure three replicas with acks=all: latencies, and many partitions that are busy or idle.

requests.py has the rates of small requests to one partition.
"""

from __future__ import annotations

import itertools
import statistics
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from typing import Final

from clusters.local_cluster import LocalCluster, running_cluster, wait_until
from confluent_kafka import OFFSET_END, Consumer, Producer, TopicPartition

from benchmarks.client import RECORD_BYTES, SAMPLE_TIMEOUT_S, admin_of, first_write, write
from benchmarks.comparing import ROUND_S, Comparison, Kinds, in_turns, joined, repeated, timed, warm
from benchmarks.measures import Measure
from benchmarks.requests import Client, Requests, exchange
from benchmarks.shared import shared_clusters
from benchmarks.warming import JVM_LONG_S_MIN, JVM_S_MIN
from raftlog.base.config.node import RACK_AWARE_SELECTOR
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.wire import check

TOPIC: Final = "replicated"
RECORDS_PER_S: Final = 1000
FOLLOWER_READS: Final = 20  # The number of reads in one sample.
QUIET_S: Final = 0.02  # The pause before each of these reads.
BUSY_PARTITIONS: Final = 100
IDLE_PARTITIONS: Final = 5000
IDLE_PARTITIONS_PER_TOPIC: Final = 500
CREATION_TIMEOUT_S: Final = 600.0
SENT_AT: Final = struct.Struct(">d")  # The send time, at the start of each record's value.

_producer_ids: Final = itertools.count(2_000_000)


def replication(runs: int, kinds: Kinds) -> Comparison:
    """Three nodes: from a producer to a consumer, commits of offsets, and 100 busy partitions."""
    with shared_clusters(kinds, nodes=3) as clusters:
        return joined(
            latencies(runs, clusters),
            follower_reads(runs, kinds),
            busy_partitions(runs, clusters),
        )


def latencies(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    with ExitStack() as stack:
        clients = {each: stack.enter_context(closing(Clients(each))) for each in clusters}
        return joined(
            percentiles(
                runs,
                clusters,
                lambda cluster: clients[cluster].deliveries(),
                f"producer to consumer, {RECORDS_PER_S:,} records/s, three replicas",
                jvm_s_min=JVM_LONG_S_MIN,
            ),
            percentiles(
                runs,
                clusters,
                lambda cluster: repeated(clients[cluster].commit),
                "synchronous commit of an offset, three nodes",
            ),
        )


def percentiles(
    runs: int,
    clusters: Sequence[LocalCluster],
    load: Callable[[LocalCluster], list[float]],
    what: str,
    *,
    jvm_s_min: float = JVM_S_MIN,
) -> Comparison:
    """Compare the median and the 99th percentile of the milliseconds that `load` returns."""
    warm(clusters, load, jvm_s_min=jvm_s_min)

    def sample(cluster: LocalCluster) -> tuple[float, float]:
        times_ms = load(cluster)
        p99_ms = statistics.quantiles(times_ms, n=100, method="inclusive")[-1]
        return statistics.median(times_ms), p99_ms

    return in_turns(runs, clusters, sample, Measure(f"{what}: p50", "ms"), Measure("  p99", "ms"))


class Clients:
    """A librdkafka producer with linger.ms=0, and a consumer of the same partition."""

    def __init__(self, cluster: LocalCluster) -> None:
        first_write(cluster, TOPIC, acks=-1)
        settings = {
            "bootstrap.servers": cluster.bootstrap_servers,
            "socket.nagle.disable": True,
            "log_level": 2,
        }
        self._producer = Producer({**settings, "enable.idempotence": True, "linger.ms": 0})
        self._consumer = Consumer({**settings, "group.id": "latency", "enable.auto.commit": False})
        self._consumer.assign([TopicPartition(TOPIC, 0, OFFSET_END)])
        self._offsets = itertools.count()
        wait_until(self._is_connected, what="a record to arrive", timeout_s=SAMPLE_TIMEOUT_S)

    def _is_connected(self) -> bool:
        self._send()
        self._producer.flush(SAMPLE_TIMEOUT_S)
        return bool(self._consumer.consume(100, 0.5))

    def _send(self) -> None:
        value = SENT_AT.pack(time.monotonic()).ljust(RECORD_BYTES)
        self._producer.produce(TOPIC, value, partition=0)

    def deliveries(self) -> list[float]:
        """Produce steadily for one round. Return the milliseconds until each record is consumed."""
        count = int(RECORDS_PER_S * ROUND_S)
        began_s = time.monotonic()
        with ThreadPoolExecutor(1) as thread:
            times_ms = thread.submit(list, itertools.islice(self._arrivals(began_s), count))
            for number in range(count):
                time.sleep(max(began_s + number / RECORDS_PER_S - time.monotonic(), 0))
                self._send()
            self._producer.flush(SAMPLE_TIMEOUT_S)
            return times_ms.result()

    def _arrivals(self, began_s: float) -> Iterator[float]:
        while (message := self._consumer.poll(SAMPLE_TIMEOUT_S)) is not None:
            if message.error():
                raise ClientError(f"the consumer failed: {message.error()}")
            (sent_s,) = SENT_AT.unpack_from(message.value())
            if sent_s >= began_s:
                yield 1000 * (time.monotonic() - sent_s)
        raise ClientError(f"no record arrived within {SAMPLE_TIMEOUT_S:.0f} s")

    def commit(self) -> float:
        """Commit an offset, and return the milliseconds that this took."""
        offsets = [TopicPartition(TOPIC, 0, next(self._offsets))]
        began_s = time.monotonic()
        self._consumer.commit(offsets=offsets, asynchronous=False)
        return 1000 * (time.monotonic() - began_s)

    def close(self) -> None:
        self._consumer.close()


def follower_reads(runs: int, kinds: Kinds) -> Comparison:
    """Compare the time from a lone write until a consumer has read it from a follower.

    The clusters have a replica selector, without which no client is sent to a follower.
    """
    settings = {"replica.selector.class": RACK_AWARE_SELECTOR}
    with ExitStack() as stack:
        clusters = [
            stack.enter_context(running_cluster(3, kind, settings=settings)) for kind in kinds
        ]
        return _follower_reads(runs, clusters)


def _follower_reads(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    offsets = {cluster: itertools.count(1) for cluster in clusters}
    for cluster in clusters:
        first_write(cluster, "followed", acks=-1)

    def sample(cluster: LocalCluster) -> tuple[float, float]:
        leader = cluster.nodes[cluster.leaders("followed")[0]]
        follower = next(node for node in cluster.nodes.values() if node is not leader)
        times_ms = []
        with cluster.client(leader) as writer, cluster.client(follower) as reader:
            for offset in itertools.islice(offsets[cluster], FOLLOWER_READS):
                asked = {"partition": 0, "fetch_offset": offset, "partition_max_bytes": 1 << 20}
                topics = [{"topic": "followed", "partitions": [asked]}]
                fields = {"max_wait": 2000, "min_bytes": 1, "topics": topics}
                time.sleep(QUIET_S)
                began_s = time.monotonic()
                write(writer, "followed")
                answer = reader.request(ApiKey.FETCH, fields, version_max=12)
                times_ms.append(1000 * (time.monotonic() - began_s))
                found = answer.responses[0].partitions[0]
                check(found.error_code)
                if not found.records:
                    raise ClientError(f"node {follower.node_id} did not get offset {offset}")
        return statistics.median(times_ms), max(times_ms)

    return in_turns(
        runs,
        clusters,
        sample,
        Measure("a lone record, until it is read from a follower: p50", "ms"),
        Measure(f"  the slowest of {FOLLOWER_READS}", "ms"),
    )


def busy_partitions(runs: int, clusters: Sequence[LocalCluster]) -> Comparison:
    for cluster in clusters:
        create_topics(cluster, ["busy"], partitions=BUSY_PARTITIONS)
    what = f"one small record a request, {BUSY_PARTITIONS} partitions with a connection each"
    return small_writes(runs, clusters, "busy", what)


def idle_partitions(runs: int, kinds: Kinds) -> Comparison:
    """Three nodes: writes of one connection, without and beside 5,000 idle partitions."""
    what = "one small record a request, 1 connection"
    names = [f"idle-{number}" for number in range(IDLE_PARTITIONS // IDLE_PARTITIONS_PER_TOPIC)]
    with ExitStack() as stack:
        # Each kind has two clusters that are measured alternately, because machines drift.
        clusters = [stack.enter_context(running_cluster(3, kind)) for kind in (*kinds, *kinds)]
        for cluster in clusters:
            first_write(cluster, TOPIC, acks=-1)
        for cluster in clusters[len(kinds) :]:
            create_topics(cluster, names, partitions=IDLE_PARTITIONS_PER_TOPIC)
        rows = small_writes(runs, clusters, TOPIC, f"{what}, no other partitions")
    beside = f"{what}, beside {IDLE_PARTITIONS:,} idle partitions, 3 replicas"
    crowded = [[replace(rate, what=beside), cost] for rate, cost in rows[len(kinds) :]]
    return joined(rows[: len(kinds)], crowded)


def create_topics(cluster: LocalCluster, names: Sequence[str], *, partitions: int) -> None:
    """Create topics with three replicas. Wait until each partition has replicated a record."""
    for name in names:
        with admin_of(cluster) as admin:
            admin.create_topic(name, partitions=partitions, replication_factor=3)

        def is_written(name: str = name) -> bool:
            leaders = cluster.leaders(name)
            for node in cluster.nodes.values():
                with cluster.client(node) as client:
                    for index in (index for index in leaders if leaders[index] == node.node_id):
                        write(client, name, partition=index)
            return len(leaders) == partitions and set(leaders.values()) <= set(cluster.nodes)

        wait_until(is_written, what=f"{name} to take records", timeout_s=CREATION_TIMEOUT_S)


def small_writes(runs: int, clusters: Sequence[LocalCluster], topic: str, what: str) -> Comparison:
    """Write to each partition of a topic on a connection of its own, one request in flight."""

    def load(cluster: LocalCluster) -> int:
        with ExitStack() as stack:
            clients = []
            for index, leader in cluster.leaders(topic).items():
                requests = Requests(next(_producer_ids), topic=topic, partition=index)
                clients.append(Client(cluster.nodes[leader], requests))
                stack.enter_context(clients[-1].socket)
            return exchange(clients, in_flight=1, seconds=ROUND_S)

    def sample(cluster: LocalCluster) -> tuple[float, float]:
        work = timed(cluster, load)
        return work.rate_per_s, work.cost_us

    warm(clusters, load)
    rows = (Measure(f"{what}, 3 replicas", "/s"), Measure("  CPU of all nodes per request", "µs"))
    return in_turns(runs, clusters, sample, *rows)
