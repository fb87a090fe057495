"""Measure the latency of producers with and without a consumer that reads from the disk.

The consumer reads old records as fast as it can.
"""

from __future__ import annotations

import os
import shutil
import statistics
import struct
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from clusters.local_cluster import LocalCluster, running_cluster
from confluent_kafka import Producer

from benchmarks.client import (
    CLIENT_ID,
    CORRELATION_ID_AT,
    PRODUCE,
    PRODUCE_VERSION,
    RECORD_BYTES,
    SAMPLE_TIMEOUT_S,
    TIMEOUT_MS,
    first_write,
    pipelined,
    pipelined_writes,
)
from benchmarks.cluster import Measure
from benchmarks.reading import FETCH_BYTES, connect, fetch, fetch_frame, worker_pool
from benchmarks.shared import pids_of, shared_clusters
from benchmarks.warming import JVM_LONG_S_MIN, warm_up
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import encode_request
from raftlog.clients.connection.errors import ClientError

SIZE_VARIABLE: Final = "BENCH_COLD_MB"  # Replaces COLD_MB.
COLD_MB: Final = 10_000
SPARE_BYTES: Final = 2 * 10**9  # This much of the disk stays free.
# The topics of the consumer and of the producers.
OLD = "cold"
NEW = "beside-cold"
RECORDS_PER_BATCH: Final = 255  # Each has 1,000 random bytes. Four such batches fit into a fetch.
LINGERS_MS: Final = (5, 0)  # One producer has each. The first is librdkafka's default.
PAUSE_S: Final = 0.001  # Between two records of a producer.
ALONE_S: Final = 3.0
WARM_UP_WRITES: Final = 20_000
WARM_UP_BATCHES: Final = 4000


def old_batch() -> bytes:
    return bytes(
        encode_batch(
            [
                Record(0, time.time_ns() // 1_000_000, None, os.urandom(1000))
                for _ in range(RECORDS_PER_BATCH)
            ]
        )
    )


def fill(cluster: LocalCluster, batch: bytes, count: int) -> None:
    """Write the same batch many times, from offset 1 on. Raises ClientError."""
    first_write(cluster, OLD, acks=1)
    data = [{"name": OLD, "partition_data": [{"index": 0, "records": batch}]}]
    request = encode_request(
        PRODUCE,
        PRODUCE_VERSION,
        0,
        CLIENT_ID,
        {"transactional_id": None, "acks": 1, "timeout": TIMEOUT_MS, "topic_data": data},
    )
    frame = bytearray(struct.pack(">i", len(request)) + request)

    def numbered(correlation_id: int) -> bytearray:
        struct.pack_into(">i", frame, 4 + CORRELATION_ID_AT, correlation_id)
        return frame

    pipelined(cluster.nodes[1], numbered, count)


def evict(cluster: LocalCluster) -> None:
    """Bring the old records to the disk, and drop them from the page cache. Raises ClientError."""
    if sys.platform != "linux":
        raise ClientError("only Linux can drop a file from the page cache")
    for path in cluster.directory.glob(f"**/{OLD}-0/*.log"):
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_old(port: int, *, count: int, batch_bytes: int) -> float:
    """Fetch the first `count` batches without opening them, which leaves the cores to the node.

    Return the bytes per second.
    """
    buffer = memoryview(bytearray(2 * FETCH_BYTES))
    found = 0
    began_s = time.monotonic()
    with connect(port) as connection:
        while found < count:
            more = (
                fetch(connection, fetch_frame(OLD, 1 + found * RECORDS_PER_BATCH), buffer)
                // batch_bytes
            )
            if not more:
                raise ClientError(f"only {found} of {count} batches of {OLD} were read")
            found += more
    return found * batch_bytes / (time.monotonic() - began_s)


def paced_writes(producer: Producer, is_over: Callable[[], bool]) -> list[float]:
    """Write small records at a steady rate until `is_over`.

    Return the milliseconds until the acknowledgement of each.
    """
    latencies_s: list[float] = []
    errors: list[object] = []

    def delivered(sent_s: float, error: object, _: Any) -> None:
        latencies_s.append(time.monotonic() - sent_s)
        errors.extend([error] if error else [])

    due_s = time.monotonic()
    while not is_over():
        producer.produce(
            NEW, bytes(RECORD_BYTES), partition=0, on_delivery=partial(delivered, time.monotonic())
        )
        due_s += PAUSE_S
        while time.monotonic() < due_s:
            producer.poll(PAUSE_S)  # It returns at once when a record is acknowledged.
    if producer.flush(SAMPLE_TIMEOUT_S) or errors or len(latencies_s) < 2:
        raise ClientError(
            f"{len(latencies_s) - len(errors)} records were acknowledged, and these errors came: "
            f"{errors[:1]}"
        )
    return [1000 * latency_s for latency_s in latencies_s]


def p99_ms(producer: Producer, is_over: Callable[[], bool]) -> float:
    return statistics.quantiles(paced_writes(producer, is_over), n=100, method="inclusive")[-1]


def _connected_producer(cluster: LocalCluster, linger_ms: int) -> Producer:
    settings = {"acks": 1, "linger.ms": linger_ms, "log_level": 2}
    producer = Producer({"bootstrap.servers": cluster.bootstrap_servers, **settings})
    producer.produce(NEW, b"", partition=0)
    producer.flush(SAMPLE_TIMEOUT_S)
    return producer


def _warm_paced_writes(cluster: LocalCluster) -> None:
    producer = _connected_producer(cluster, linger_ms=0)

    def load() -> list[float]:
        end_s = time.monotonic() + ALONE_S
        return paced_writes(producer, lambda: time.monotonic() > end_s)

    warm_up(load, pids_of(cluster), jvm_s_min=JVM_LONG_S_MIN)


def _latencies(producers: Sequence[Producer], is_over: Callable[[], bool]) -> list[float]:
    with ThreadPoolExecutor(len(producers)) as threads:
        return list(threads.map(partial(p99_ms, is_over=is_over), producers))


def _sample(
    written: LocalCluster,
    cluster: LocalCluster,
    pool: ProcessPoolExecutor,
    read: Callable[[int], float],
) -> list[float]:
    """Write to one cluster and read from `cluster`, which may be the same.

    Return three values for each producer, and the consumer's rate.
    """
    producers = [_connected_producer(written, ms) for ms in LINGERS_MS]
    evict(cluster)
    end_s = time.monotonic() + ALONE_S
    alone = _latencies(producers, lambda: time.monotonic() > end_s)
    reader = pool.submit(read, cluster.nodes[1].port)
    beside = _latencies(producers, reader.done)
    return [
        *(
            value
            for pair in zip(beside, alone, strict=True)
            for value in (*pair, pair[0] / pair[1])
        ),
        reader.result() / 1e6,
    ]


def _rows(size_mb: int) -> list[Measure]:
    rows = []
    for what in (
        f"producer's p99 while a consumer reads {size_mb / 1000:g} GB from the disk",
        "  the same with linger.ms=0",
    ):
        rows += [
            Measure(what, "ms"),
            Measure("    without that consumer", "ms"),
            Measure("    with it, divided by without", "times", "< 1.5"),
        ]
    control = Measure(
        "  control: linger.ms=0 on a second node, which that consumer does not use", "ms"
    )
    return [
        *rows,
        Measure("  the consumer", "MB/s"),
        control,
        Measure("    with that consumer, divided by without", "times"),
    ]


def _write(cluster: LocalCluster) -> int:
    pipelined_writes(cluster.nodes[1], NEW, WARM_UP_WRITES)
    return WARM_UP_WRITES


def _warm_up_load(cluster: LocalCluster, *, count: int, batch_bytes: int) -> int:
    read_old(cluster.nodes[1].port, count=min(count, WARM_UP_BATCHES), batch_bytes=batch_bytes)
    return _write(cluster)


def cold_reading(runs: int, kinds: Sequence[type[LocalCluster]]) -> list[list[Measure]]:
    """The clusters of all kinds are measured alternately.

    After a failure, return the samples so far.
    """
    size_mb = int(os.environ.get(SIZE_VARIABLE) or COLD_MB)
    batch = old_batch()
    count = max(size_mb * 10**6 // len(batch), 1)
    measures = [_rows(size_mb) for _ in kinds]
    try:
        with shared_clusters(kinds) as clusters, ExitStack() as stack, worker_pool(1) as pool:
            pool.submit(int).result()  # Its process is forked before librdkafka has threads.
            needed_bytes = len(clusters) * count * len(batch) + SPARE_BYTES
            free_bytes = shutil.disk_usage(clusters[0].directory).free
            if free_bytes < needed_bytes:
                raise ClientError(
                    f"it needs {needed_bytes // 10**6} MB, "
                    f"and the disk has {free_bytes // 10**6}; set {SIZE_VARIABLE} to read less"
                )
            for cluster in clusters:
                first_write(cluster, NEW, acks=1)
                fill(cluster, batch, count)
                evict(cluster)
                warm_up(
                    partial(_warm_up_load, cluster, count=count, batch_bytes=len(batch)),
                    pids_of(cluster),
                )
            controls = [stack.enter_context(running_cluster(1, kind)) for kind in kinds]
            for control in controls:
                first_write(control, NEW, acks=1)
                warm_up(partial(_write, control), pids_of(control))
            for cluster in (*clusters, *controls):
                _warm_paced_writes(cluster)
            read = partial(read_old, count=count, batch_bytes=len(batch))
            for _ in range(runs):
                for cluster, control, rows in zip(clusters, controls, measures, strict=True):
                    values = _sample(cluster, cluster, pool, read)
                    *_, beside_ms, _, rise, _ = _sample(control, cluster, pool, read)
                    for row, value in zip(rows, (*values, beside_ms, rise), strict=True):
                        row.samples.append(value)
    except (ClientError, OSError) as error:
        print(f"cold reading has failed: {error}", file=sys.stderr)
    return measures
