"""Measure small produce requests from many connections at the same time.

Each request has one record of 100 bytes.

A client in Python writes to one partition, with acks=all and idempotence. A client in C writes to
six, with acks=1 and without it.
"""

from __future__ import annotations

import itertools
import selectors
import socket
import struct
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

from clusters.compiled_cluster import CompiledCluster
from clusters.compiler import NoCompiler
from clusters.local_cluster import (
    HOST,
    LocalCluster,
    Node,
    cpu_s,
    flushing,
    running_cluster,
    wait_until,
)

from benchmarks.client import (
    BATCH_BYTES,
    RECORD_BYTES,
    SAMPLE_TIMEOUT_S,
    admin_of,
    first_write,
    write_to_leader,
)
from benchmarks.cluster import Measure
from benchmarks.floor import running_floor
from benchmarks.load import Driven, Target, drive, error_at, produce_frame, program
from benchmarks.replicated_floor import running_replicated_floor
from benchmarks.shared import shared_clusters
from benchmarks.warming import JVM_LONG_S_MIN, warm_up
from raftlog.base.protocol.batches import CRC_START, Record, encode_batch
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError
from raftlog.compile import CompileError

TOPIC: Final = "small"
SPREAD_TOPIC: Final = "spread"
SPREAD_PARTITIONS: Final = 6
# Connections, and requests in flight on each.
SHAPES: Final = ((1, 1), (1, 5), (10, 1), (10, 5), (100, 1), (100, 5))
SECONDS: Final = 1.0
# A JVM compiles what runs often, and each shape has its own branches.
WARM_UP_SHAPES: Final = ((1, 1), (10, 1), (100, 1), (100, 5))
WARM_UP_SHAPE_S: Final = 0.5
SEQUENCE_AT: Final = 53  # In a batch.


class Requests:
    """Produce requests of one idempotent producer, as bytes.

    Only the correlation id, the sequence and the CRC change.
    """

    def __init__(
        self,
        producer_id: int,
        *,
        records: int = 1,
        acks: int = -1,
        topic: str = TOPIC,
        partition: int = 0,
    ) -> None:
        """`producer_id` -1 stands for a producer without idempotence."""
        now_ms = time.time_ns() // 1_000_000
        has_sequence = producer_id >= 0
        batch = encode_batch(
            [Record(0, now_ms, None, b"v" * RECORD_BYTES)] * records,
            producer_id=producer_id,
            producer_epoch=0 if has_sequence else -1,
            base_sequence=0 if has_sequence else -1,
        )
        self._frame = bytearray(
            produce_frame(
                topic, partition, bytes(batch), acks=acks, client_id=f"producer-{producer_id}"
            )
        )
        self.batch_bytes = len(batch)
        self._batch_at = self._frame.index(batch)
        self._batch_end = self._batch_at + len(batch)
        self._records = records if has_sequence else 0
        self._sequence = 0
        self._sent = 0
        self._error_at = error_at(topic)

    def next(self) -> bytes:
        frame = self._frame
        at = self._batch_at
        struct.pack_into(">i", frame, 8, self._sent)
        self._sent += 1
        if self._records:
            struct.pack_into(">i", frame, at + SEQUENCE_AT, self._sequence)
            struct.pack_into(
                ">I",
                frame,
                at + CRC_START - 4,
                crc32c(memoryview(frame)[at + CRC_START : self._batch_end]),
            )
            self._sequence += self._records
        return bytes(frame)

    def check(self, response: bytes, number: int) -> None:
        """Raises ClientError if this is not the good response to the request with this number."""
        correlation_id = struct.unpack_from(">i", response, 4)[0]
        code = struct.unpack_from(">h", response, self._error_at)[0]
        if correlation_id != number or code:
            raise ClientError(
                f"the response to request {number} has the correlation id {correlation_id} and "
                f"the error code {code}"
            )


class Frames(Protocol):
    """The requests of a connection, one after the other."""

    def next(self) -> bytes: ...

    def check(self, response: bytes, number: int) -> None: ...


class Client[T: Frames]:
    """One connection with its requests."""

    def __init__(self, node: Node, requests: T) -> None:
        self.requests = requests
        self.received = 0
        self.socket = socket.create_connection((HOST, node.port), timeout=SAMPLE_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._pending = b""

    def send(self, count: int) -> None:
        self.socket.sendall(
            self.requests.next()
            if count == 1
            else b"".join([self.requests.next() for _ in range(count)])
        )

    def receive(self) -> int:
        """Return how many responses have arrived. Raises ClientError for an error."""
        part = self.socket.recv(1 << 16)
        if not part:
            raise ClientError(f"the node closed a connection after {self.received} responses")
        data = self._pending + part if self._pending else part
        at = count = 0
        while len(data) - at >= 4 and len(data) - at >= (
            size := 4 + int.from_bytes(data[at : at + 4], "big")
        ):
            self.requests.check(data[at : at + size], self.received)
            self.received += 1
            count += 1
            at += size
        self._pending = data[at:]
        return count


def exchange(
    clients: Sequence[Client[Any]], *, in_flight: int, count: int = 0, seconds: float = 0.0
) -> int:
    """Keep `in_flight` requests open on each connection.

    Stop when `count` requests are answered or the time is over.

    Return the number of responses.
    """
    selector = selectors.DefaultSelector()
    for client in clients:
        selector.register(client.socket, selectors.EVENT_READ, client)
        client.send(in_flight)
    deadline_s = time.monotonic() + (seconds or SAMPLE_TIMEOUT_S)
    answered = 0
    open_requests = in_flight * len(clients)
    while open_requests:
        ready = selector.select(SAMPLE_TIMEOUT_S)
        if not ready:
            raise ClientError(f"no response within {SAMPLE_TIMEOUT_S:.0f} s")
        is_over = time.monotonic() > deadline_s
        for key, _ in ready:
            client: Client[Any] = key.data
            found = client.receive()
            answered += found
            open_requests -= found
            if found and not is_over and not (count and answered + open_requests >= count):
                client.send(found)
                open_requests += found
    selector.close()
    return answered


def connect(node: Node, count: int, *, first_id: int, **options: int) -> list[Client[Requests]]:
    """Connect idempotent producers to a node. Their ids begin with `first_id`."""
    return [Client(node, Requests(first_id + number, **options)) for number in range(count)]


type Shape = tuple[int, int]


class Loaded(NamedTuple):
    """A server under one workload.

    `run` takes a shape and the seconds. The first of `pids` is the leader.
    """

    run: Callable[[Shape, float], Driven]
    pids: Sequence[int]
    name: str = "floor"

    def warm(self) -> None:
        """Warm the server with a mixture of shapes."""
        print(f"  {self.name}:", end="", file=sys.stderr, flush=True)
        warm_up(
            lambda: sum(self.run(shape, WARM_UP_SHAPE_S).requests for shape in WARM_UP_SHAPES),
            self.pids,
            jvm_s_min=JVM_LONG_S_MIN,
        )

    def settle(self, shape: Shape) -> None:
        """Run one shape on a warm server until its own rate is steady."""
        print(f"  {self.name}, {described(shape)}:", end="", file=sys.stderr, flush=True)
        warm_up(lambda: self.run(shape, WARM_UP_SHAPE_S).requests, self.pids, jvm_s_min=0)


def small_requests(
    runs: int,
    kinds: Sequence[type[LocalCluster]],
    *,
    nodes: int = 1,
    shapes: Sequence[Shape] = SHAPES,
) -> list[list[Measure]]:
    """Small produce requests from 1, 10 and 100 connections with 1 and 5 requests in flight each.

    The kinds are measured alternately.

    Single nodes that do not flush also get the requests of the client in C. Three nodes stay
    running and warm for the next workloads. In the rows for compiled nodes and for the floor, these
    replace the first kind, and flush if it does. The other kinds repeat their samples. After an
    error, the result has the rows that are complete.
    """
    measures: list[list[Measure]] = [[] for _ in kinds]
    with ExitStack() as stack:
        flushes = kinds[0].flushes
        compiled = [
            flushing(kind, shares=kinds[0].shares_flushes) if flushes else kind
            for kind in compiled_kinds()
        ]
        if nodes == 1:
            clusters = [stack.enter_context(running_cluster(nodes, kind)) for kind in kinds]
        else:
            clusters = stack.enter_context(shared_clusters(kinds, nodes=nodes))
        clusters += [stack.enter_context(running_cluster(nodes, kind)) for kind in compiled]
        try:
            if nodes == 1 and not flushes:
                _measure_spread(runs, clusters, measures)
            servers = [idempotent(cluster) for cluster in clusters]
            for server in servers:
                server.warm()
            floor = running_replicated_floor(
                TOPIC,
                Requests(0).batch_bytes,
                replicas=nodes,
                flushes=flushes,
                shares_flushes=kinds[0].shares_flushes,
            )
            port, pids = stack.enter_context(floor)
            servers.append(idempotent_to(Node(0, port, Path()), pids))
            for shape in shapes:
                what = (
                    f"one small record a request, {described(shape)}, {counted(nodes, 'replica')}"
                )
                rows = _alternate(runs, servers, shape, what)
                add_rows(measures, rows[: len(clusters)], compiled_what="  with compiled modules")
                steps = "appends and flushes" if flushes else "appends"
                _add_floor(measures, rows, f"Python that only {steps}, one process a replica")
        except ClientError as error:
            if not measures[0]:
                raise
            print(f"the remaining small requests failed: {error}", file=sys.stderr)
    return measures


def compiled_kinds() -> list[type[LocalCluster]]:
    """Return the kind of cluster with compiled nodes, or nothing if they can't be compiled here."""
    if not CompiledCluster.is_measured:
        return []
    try:
        CompiledCluster.compile()
    except CompileError as reason:
        print(f"skipped compiled nodes: {reason}", file=sys.stderr)
        return []
    return [CompiledCluster]


def _measure_spread(
    runs: int, clusters: Sequence[LocalCluster], measures: Sequence[list[Measure]]
) -> None:
    """Add the rows of the client in C, if it can be built."""
    try:
        program()
    except NoCompiler as reason:
        print(f"skipped small requests with acks=1: {reason}", file=sys.stderr)
        return
    servers = [_spread(cluster) for cluster in clusters]
    for server in servers:
        server.warm()
    with running_floor("produce", SPREAD_TOPIC) as (port, pid):
        servers.append(Loaded(partial(_drive_spread, port), [pid]))
        for shape in SHAPES:
            what = f"one small record a request, acks=1, {described(shape)}"
            rows = _alternate(runs, servers, shape, what)
            add_rows(measures, rows[:-1], compiled_what=f"{what}, compiled")
            _add_floor(measures, rows, "a server in Python that only appends and answers")


def _add_floor(measures: Sequence[list[Measure]], rows: Sequence[list[Measure]], what: str) -> None:
    """Add the rate of the floor, which is the last of `rows`, in the place of the first kind."""
    for found, (rate, _) in zip(measures, (rows[-1], *rows[1:]), strict=False):
        found.append(replace(rate, what=f"  floor: {what}"))


def add_rows(
    measures: Sequence[list[Measure]], rows: Sequence[list[Measure]], *, compiled_what: str
) -> None:
    """Add the rows of each kind.

    If there is one more item in `rows`, it is that of the compiled nodes.
    """
    for place, found in enumerate(measures):
        found += rows[place]
        if len(rows) > len(measures):
            rate, cost = rows[place or -1]
            found += [
                replace(rate, what=compiled_what),
                replace(cost, what=f"{cost.what}, compiled"),
            ]


def _alternate(
    runs: int, servers: Sequence[Loaded], shape: Shape, what: str
) -> list[list[Measure]]:
    """Return two rows for each server: its requests per second, and its CPU time for each."""
    measures = [
        [Measure(what, "/s"), Measure("  CPU of the leader per request", "µs")] for _ in servers
    ]
    for server in servers:
        server.settle(shape)
    for _ in range(runs):
        for server, (rate, cost) in zip(servers, measures, strict=True):
            used_s = cpu_s(server.pids[0])
            requests, seconds = server.run(shape, SECONDS)
            cost.samples.append(1e6 * (cpu_s(server.pids[0]) - used_s) / requests)
            rate.samples.append(requests / seconds)
    return measures


def described(shape: Shape) -> str:
    return f"{counted(shape[0], 'connection')}, {shape[1]} in flight"


def _pids(leader: Node, cluster: LocalCluster) -> list[int]:
    return [
        node.process.pid
        for node in sorted(cluster.nodes.values(), key=lambda node: node is not leader)
        if node.process is not None
    ]


def idempotent(cluster: LocalCluster) -> Loaded:
    """Create the topic for the client in Python."""
    first_write(cluster, TOPIC, acks=-1)
    leader = cluster.nodes[cluster.leaders(TOPIC)[0]]
    return idempotent_to(leader, _pids(leader, cluster))._replace(name=cluster.name)


def idempotent_to(leader: Node, pids: Sequence[int]) -> Loaded:
    producer_ids = itertools.count(1_000_000, max(count for count, _ in SHAPES))

    def run(shape: Shape, seconds: float) -> Driven:
        count, in_flight = shape
        clients = connect(leader, count, first_id=next(producer_ids))
        try:
            # The first request of a producer takes longer.
            exchange(clients, in_flight=1, count=count)
            began_s = time.monotonic()
            return Driven(
                exchange(clients, in_flight=in_flight, seconds=seconds), time.monotonic() - began_s
            )
        finally:
            for client in clients:
                client.socket.close()

    return Loaded(run, pids)


def _spread(cluster: LocalCluster) -> Loaded:
    """Create the topic for the client in C, on a single node."""
    first_write(cluster, TOPIC, acks=-1)
    with admin_of(cluster) as admin:
        admin.create_topic(SPREAD_TOPIC, partitions=SPREAD_PARTITIONS, replication_factor=1)

    def is_writable() -> bool:
        for partition in range(SPREAD_PARTITIONS):
            write_to_leader(cluster, SPREAD_TOPIC, partition=partition)
        return True

    wait_until(is_writable, what="all partitions to take records", timeout_s=SAMPLE_TIMEOUT_S)
    node = cluster.nodes[1]
    return Loaded(partial(_drive_spread, node.port), _pids(node, cluster), cluster.name)


def _drive_spread(port: int, shape: Shape, seconds: float) -> Driven:
    """Each connection writes to one of the partitions."""
    count, in_flight = shape
    return drive(
        [Target(port, SPREAD_TOPIC, number % SPREAD_PARTITIONS) for number in range(count)],
        in_flight=in_flight,
        seconds=seconds,
    )


def batch_records() -> int:
    """Return how many records of RECORD_BYTES fit into a batch of BATCH_BYTES."""
    return BATCH_BYTES // (RECORD_BYTES + 8)
