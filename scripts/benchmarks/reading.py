"""Measure reading on several clusters alternately.

The loads are large fetches over one connection, and librdkafka consumers that read old records.
"""

from __future__ import annotations

import itertools
import signal
import socket
import struct
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Final

from clusters.local_cluster import HOST, LocalCluster, cpu_s, running_cluster

from benchmarks.client import (
    BATCH_BYTES,
    SAMPLE_TIMEOUT_S,
    consume_records,
    first_write,
    produce_records,
)
from benchmarks.cluster import Measure
from benchmarks.floor import running_floor
from benchmarks.requests import add_rows, compiled_kinds
from benchmarks.shared import pids_of, shared_clusters
from benchmarks.warming import warm_up
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.messages import decode_response, encode_request
from raftlog.base.system.sockets import CAN_SEND_FILES
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError

VERSION: Final = 11  # The last one that is not flexible.
FETCH_BYTES: Final = 2**20
OLD_BYTES: Final = 100_000_000  # In each topic. The page cache has it.
SIZES: Final = (100, 1000)  # Of a record's value.
# How many consumers read at the same time, and the size of the records.
READERS: Final = ((1, 100), (3, 100), (1, 1000))
FLOOR_BATCH_BYTES: Final = BATCH_BYTES - 50  # A real batch does not end where a page does.
SECONDS: Final = 1.0
WARM_UP_S: Final = 2.0  # Each round sends large fetches for this long.
# For each consumer in a sample. A shorter topic is read several times.
RECORDS_MIN: Final = 500_000


def worker_pool(count: int) -> ProcessPoolExecutor:
    """Return a pool whose processes end silently at Ctrl-C or SIGTERM. Their parent reports it."""
    return ProcessPoolExecutor(count, initializer=_end_at_signals)


def _end_at_signals() -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def fetch_frame(topic: str, offset: int) -> bytes:
    partition = {
        "partition": 0,
        "current_leader_epoch": -1,
        "fetch_offset": offset,
        "log_start_offset": -1,
        "partition_max_bytes": FETCH_BYTES,
    }
    limits = {"max_wait": 500, "min_bytes": 1, "max_bytes": FETCH_BYTES, "isolation_level": 0}
    session = {"session_id": 0, "session_epoch": -1, "forgotten_topics_data": []}
    fields = {
        "replica_id": -1,
        **limits,
        **session,
        "topics": [{"topic": topic, "partitions": [partition]}],
        "rack_id": "",
    }
    frame = encode_request(ApiKey.FETCH, VERSION, 1, "reader", fields)
    return struct.pack(">i", len(frame)) + frame


def connect(port: int) -> socket.socket:
    connection = socket.create_connection((HOST, port), timeout=SAMPLE_TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def fetch(connection: socket.socket, frame: bytes, buffer: memoryview) -> int:
    """Send a request, receive its response into `buffer`, and return the size of that.

    Raises ClientError.
    """
    connection.sendall(frame)
    received = 0
    size = 4
    while received < size:
        more = connection.recv_into(buffer[received:])
        if not more:
            raise ClientError("the node closed the connection during a fetch")
        received += more
        if received >= 4:
            size = 4 + struct.unpack_from(">i", buffer)[0]
    return size


def catching_up(port: int, topic: str, *, count: int) -> list[bytes]:
    """Return the fetches with which a consumer reads the first `count` records.

    Each begins where the last response has ended.
    """
    frames = []
    offset = 0
    buffer = memoryview(bytearray(2 * FETCH_BYTES))
    with connect(port) as connection:
        while offset < count:
            frames.append(fetch_frame(topic, offset))
            _, response = decode_response(
                ApiKey.FETCH, VERSION, bytes(buffer[4 : fetch(connection, frames[-1], buffer)])
            )
            ends = [
                header.end_offset
                for _, header in iterate_headers(response.responses[0].partitions[0].records or b"")
            ]
            if not ends:
                raise ClientError(f"a fetch of {topic} at offset {offset} has no records")
            offset = ends[-1]
    return frames


def large_fetches(port: int, requests: Sequence[bytes], *, seconds: float) -> int:
    """Send these fetches one after the other, again and again.

    Return the number of bytes. Raises ClientError.
    """
    frames = itertools.cycle(requests)
    buffer = memoryview(bytearray(2 * FETCH_BYTES))
    with connect(port) as connection:
        end_s = time.monotonic() + seconds
        total = 0
        while time.monotonic() < end_s:
            size = fetch(connection, next(frames), buffer)
            if size < FETCH_BYTES // 2:
                raise ClientError(f"the response to a large fetch has only {size} bytes")
            total += size
        return total


def _requests(port: int, size: int) -> list[bytes]:
    return catching_up(port, f"old-{size}", count=OLD_BYTES // size // 2)


def _consume(bootstrap_servers: str, size: int) -> tuple[int, float]:
    """Read a topic with a librdkafka consumer.

    Return the number of records, and the CPU time of this process.
    """
    count = OLD_BYTES // size
    began_s = time.process_time()
    passes = -(-RECORDS_MIN // count)
    for _ in range(passes):
        consume_records({"bootstrap.servers": bootstrap_servers}, f"old-{size}", count)
    return passes * count, time.process_time() - began_s


def _warm_up_load(cluster: LocalCluster, pool: ProcessPoolExecutor) -> int:
    """Fetch with both clients, which use different versions of the request. Return the MiB."""
    count, _ = pool.submit(_consume, cluster.bootstrap_servers, SIZES[-1]).result()
    port = cluster.nodes[1].port
    return (
        large_fetches(port, _requests(port, SIZES[0]), seconds=WARM_UP_S) + count * SIZES[-1]
    ) // FETCH_BYTES


def _fill(cluster: LocalCluster) -> None:
    for size in SIZES:
        first_write(cluster, f"old-{size}", acks=1)
        produce_records(
            {"bootstrap.servers": cluster.bootstrap_servers},
            f"old-{size}",
            OLD_BYTES // size,
            record_bytes=size,
        )


def _alternate(
    runs: int,
    servers: Sequence[tuple[int, Sequence[int]]],
    requests: Sequence[Sequence[bytes]],
    what: str,
) -> list[list[Measure]]:
    """Return two rows for each server: its rate and its CPU time.

    A server is given by its port and its processes.
    """
    rows = [
        [Measure(what, "MB/s"), Measure("  the node's CPU time for a MiB", "µs")] for _ in servers
    ]
    for _ in range(runs):
        for (port, pids), own, (rate, cost) in zip(servers, requests, rows, strict=True):
            began_s = time.monotonic()
            used_s = sum(map(cpu_s, pids))
            total = large_fetches(port, own, seconds=SECONDS)
            rate.samples.append(total / (time.monotonic() - began_s) / 1e6)
            cost.samples.append(1e6 * (sum(map(cpu_s, pids)) - used_s) * FETCH_BYTES / total)
    return rows


def _measure_fetches(
    runs: int,
    clusters: Sequence[LocalCluster],
    measures: list[list[Measure]],
    compiled: Sequence[type[LocalCluster]],
) -> None:
    """Measure fetches from the clusters, from compiled nodes and from the floor.

    In their own rows, compiled nodes and the floor replace the first kind of cluster. The other
    kinds repeat their samples there.
    """
    with ExitStack() as stack:
        further = [stack.enter_context(running_cluster(1, kind)) for kind in compiled]
        for cluster in further:
            _fill(cluster)
        servers = [(cluster.nodes[1].port, pids_of(cluster)) for cluster in (*clusters, *further)]
        count = len(servers)
        if CAN_SEND_FILES:
            port, pid = stack.enter_context(
                running_floor("fetch", OLD_BYTES, FLOOR_BATCH_BYTES, FETCH_BYTES)
            )
            servers.append((port, [pid]))
        for size in SIZES:
            what = f"fetches of 1 MiB, one connection, records of {size:,} bytes"
            # This also warms the compiled nodes.
            requests = [_requests(port, size) for port, _ in servers[:count]]
            requests += requests[: len(servers) - count]  # The floor does not read its requests.
            rows = _alternate(runs, servers, requests, what)
            add_rows(measures, rows[:count], compiled_what=f"{what}, compiled")
            for floor in rows[count:]:
                for found, (rate, _) in zip(measures, (floor, *rows[1:]), strict=False):
                    found.append(
                        replace(
                            rate,
                            what="  floor: a server in Python that only checks the cache and sends",
                        )
                    )


def _measure_consumers(
    runs: int,
    clusters: Sequence[LocalCluster],
    measures: list[list[Measure]],
    pool: ProcessPoolExecutor,
) -> None:
    """The consumers themselves limit these rates, so their CPU time is shown beside the node's."""
    for readers, size in READERS:
        for found in measures:
            found.append(
                Measure(
                    f"{counted(readers, 'librdkafka consumer')}, records of {size:,} bytes",
                    "records/s",
                )
            )
            found += [
                Measure(f"  the {whose} CPU time for a record", "ns")
                for whose in ("client's", "node's")
            ]
        for _ in range(runs):
            for cluster, found in zip(clusters, measures, strict=True):
                began_s = time.monotonic()
                used_s = sum(map(cpu_s, pids_of(cluster)))
                counts, times_s = zip(
                    *pool.map(_consume, [cluster.bootstrap_servers] * readers, [size] * readers),
                    strict=True,
                )
                found[-3].samples.append(sum(counts) / (time.monotonic() - began_s))
                found[-2].samples.append(1e9 * sum(times_s) / sum(counts))
                found[-1].samples.append(
                    1e9 * (sum(map(cpu_s, pids_of(cluster))) - used_s) / sum(counts)
                )


def reading(runs: int, kinds: Sequence[type[LocalCluster]]) -> list[list[Measure]]:
    """Large fetches, then consumers.

    The clusters of all kinds are measured alternately. After a failure, return the rows so far.
    """
    measures: list[list[Measure]] = [[] for _ in kinds]
    compiled = compiled_kinds()
    try:
        with (
            shared_clusters(kinds) as clusters,
            worker_pool(max(count for count, _ in READERS)) as pool,
        ):
            for cluster in clusters:
                _fill(cluster)
                warm_up(partial(_warm_up_load, cluster, pool), pids_of(cluster))
            _measure_fetches(runs, clusters, measures, compiled)
            _measure_consumers(runs, clusters, measures, pool)
    except (ClientError, OSError) as error:
        print(f"reading has failed: {error}", file=sys.stderr)
    return measures
