"""Measure uploads to the archive, reads from it, and what uploads cost the producers."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from clusters import seaweed
from clusters.kafka_cluster import TieredKafkaCluster
from clusters.local_cluster import HOST, LocalCluster, cpu_s, wait_until
from confluent_kafka import Producer

from benchmarks import archive_clusters as steps
from benchmarks.archive_clusters import (
    BATCH_RECORDS,
    HOLD,
    RECORD_BYTES,
    SEGMENT_BYTES,
    Plan,
    longest_ms,
)
from benchmarks.client import SAMPLE_TIMEOUT_S, admin_of
from benchmarks.cold_reading import LINGERS_MS, NEW, p99_ms
from benchmarks.holds import Holds, WatchedCluster
from benchmarks.load import Target, drive
from benchmarks.measures import MEBIBYTE
from benchmarks.reading import FETCH_BYTES, connect, fetch, fetch_frame
from benchmarks.shared import pids_of
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import DATA_DIRECTORY, edit_properties
from raftlog.ops.local.ports import free_ports

DELAY_S: Final = 0.05
JVM_WARM_UP_RUNS: Final = 2
ERROR_AT: Final = 32  # In a response of Fetch v11 with its length, without the name of the topic.
RECORDS_SIZE_AT: Final = ERROR_AT + 34
EMPTY_FETCHES_MAX: Final = 40  # In a row. Each may wait for half a second.
MAXIMAL_RATE_S: Final = 1.0
LATENCY_S: Final = 4.0
IN_FLIGHT: Final = 5  # The default of Java's producer.
PLAIN = "plain"
TIERED = "tiered"
COPIED = "copied"
LOADS = (PLAIN, TIERED, COPIED)
# The control does the least that any upload to a directory does, and as often as a node looks for
# work.
COPIER: Final = """
import os, pathlib, shutil, sys, time
source, target = map(pathlib.Path, sys.argv[1:])
print(flush=True)
while True:
    for path in sorted(source.glob("*.log"))[:-1]:
        if not (target / path.name).exists():
            with open(shutil.copy(path, target), "rb") as file:
                os.fsync(file.fileno())
    time.sleep(0.5)
"""


# --- Uploads and reads ---


def upload_and_read(plan: Plan) -> None:
    size_bytes = 2 * (plan.runs + JVM_WARM_UP_RUNS) * plan.traffic_bytes
    with (
        plan.place(size_bytes) as place,
        steps.archiving(place, steps.in_directory(place), WatchedCluster) as cluster,
    ):
        _read(plan, "a directory", cluster, _upload(plan, "a directory", cluster))
    if plan.has_kafka:
        with (
            plan.place(size_bytes) as place,
            steps.archiving(place, steps.in_directory(place), TieredKafkaCluster) as cluster,
        ):
            name = f"a directory, {cluster.name}"
            _read(plan, name, cluster, _upload(plan, name, cluster))
    if not seaweed.is_installed():
        print(f"S3 is skipped: {seaweed.MISSING}", file=sys.stderr)
        return
    with (
        plan.place(size_bytes) as place,
        seaweed.Seaweed(place / "s3") as s3,
        steps.archiving(place, s3.settings("shop"), WatchedCluster) as cluster,
    ):
        topics = _upload(plan, "S3", cluster)
        _read(plan, "S3", cluster, topics)
        if "read" in plan.parts:
            with delaying_proxy(s3.ports["s3.port"]) as port:
                edit_properties(
                    cluster.nodes[1].config, {"archive.s3.endpoint": f"http://{HOST}:{port}"}
                )
                steps.restart(cluster)
                _read(plan, f"S3, {1000 * DELAY_S:.0f} ms added to each request", cluster, topics)


def _rows(
    plan: Plan, part: str, cluster: LocalCluster, *rows: tuple[str, str, str]
) -> list[list[float]]:
    """Return the samples of these rows and of the holds.

    Those that are not shown are lists of their own.
    """
    is_shown = part in plan.parts
    is_ours = isinstance(cluster, WatchedCluster)
    found = [
        plan.row(what, unit, target * is_ours) if is_shown else [] for what, unit, target in rows
    ]
    return [*found, plan.row(*HOLD) if is_shown and is_ours else []]


def _note(rows: Sequence[list[float]], values: Sequence[float], *, run: int) -> None:
    """Add a sample to each row. Runs below 0 warm up."""
    for samples, value in zip(rows, values, strict=True):
        samples += [value] * (run >= 0)


def _upload(plan: Plan, store: str, cluster: LocalCluster) -> dict[int, str]:
    """Fill and tier a topic for each run, and return them."""
    rows = _rows(
        plan,
        "upload",
        cluster,
        (f"upload to {store}", "MiB per CPU s", "> 100"),
        ("  by the clock", "MiB/s", ""),
    )
    topics = {
        run: f"tiered{run}"
        for run in range(0 if isinstance(cluster, WatchedCluster) else -JVM_WARM_UP_RUNS, plan.runs)
    }
    batch = steps.batch_of(BATCH_RECORDS)
    segment_bytes = min(SEGMENT_BYTES, plan.traffic_bytes // 2)
    (pid,) = pids_of(cluster)
    for run, topic in topics.items():
        steps.fill(
            cluster,
            topic,
            batch,
            size_bytes=plan.traffic_bytes + MEBIBYTE // 2,
            segment_bytes=segment_bytes,
        )
        # Otherwise the node's own syncs would count as a part of the upload.
        for path in steps.segments_of(cluster, topic):
            with path.open("rb") as file:
                os.fsync(file.fileno())
        holds = Holds(cluster)
        before_s = cpu_s(pid)
        began_s = time.monotonic()
        size_mib = steps.tier(cluster, topic) / MEBIBYTE
        _note(
            rows,
            (
                size_mib / max(cpu_s(pid) - before_s, 0.01),
                size_mib / (time.monotonic() - began_s),
                longest_ms(holds),
            ),
            run=run,
        )
    return topics


def _read(plan: Plan, store: str, cluster: LocalCluster, topics: Mapping[int, str]) -> None:
    """Read each topic once, so that no cache of the node has it."""
    if "read" not in plan.parts:
        return
    rows = _rows(
        plan,
        "read",
        cluster,
        (f"one consumer reads from {store}", "MiB/s", "> 200"),
        ("  by the node's CPU time", "MiB per CPU s", ""),
    )
    ends = {topic: steps.trim(cluster, topic) for topic in topics.values()}
    (pid,) = pids_of(cluster)
    for run, topic in topics.items():
        holds = Holds(cluster)
        before_s = cpu_s(pid)
        began_s = time.monotonic()
        size_mib = read_to(cluster.nodes[1].port, topic, ends[topic]) / MEBIBYTE
        _note(
            rows,
            (
                size_mib / (time.monotonic() - began_s),
                size_mib / max(cpu_s(pid) - before_s, 0.01),
                longest_ms(holds),
            ),
            run=run,
        )


def read_to(port: int, topic: str, end_offset: int) -> int:
    """Fetch the equal batches before an offset without opening them.

    Return their size. Raises ClientError.
    """
    buffer = memoryview(bytearray(2 * FETCH_BYTES))
    batch_bytes = len(steps.batch_of(BATCH_RECORDS))
    count = empty_count = 0
    with connect(port) as connection:
        while (offset := count * BATCH_RECORDS) < end_offset:
            fetch(connection, fetch_frame(topic, offset), buffer)
            (code,), (size_bytes,) = (
                struct.unpack_from(form, buffer, at + len(topic))
                for form, at in ((">h", ERROR_AT), (">i", RECORDS_SIZE_AT))
            )
            empty_count = empty_count + 1 if size_bytes < batch_bytes else 0
            if code or empty_count > EMPTY_FETCHES_MAX:
                raise ClientError(
                    f"a fetch of {topic} at offset {offset} has "
                    + (f"the error code {code}" if code else "no records")
                )
            count += max(size_bytes, 0) // batch_bytes
    return count * batch_bytes


@contextlib.contextmanager
def delaying_proxy(target_port: int) -> Iterator[int]:
    """Yield the port of a proxy for a port on this machine.

    It holds each request of HTTP back for DELAY_S.
    """

    def copy(source: socket.socket, target: socket.socket, delay_s: float) -> None:
        buffer = memoryview(bytearray(MEBIBYTE))
        with contextlib.suppress(OSError):
            while size := source.recv_into(buffer):
                if delay_s and bytes(buffer[:8]).startswith(
                    (b"GET /", b"HEAD /", b"PUT /", b"POST /", b"DELETE /")
                ):
                    time.sleep(delay_s)
                target.sendall(buffer[:size])
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def serve(client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, connect(target_port) as server:
            server.settimeout(None)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=copy, args=(client, server, DELAY_S), daemon=True).start()
            copy(server, client, 0)

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=serve, args=(listener.accept()[0],), daemon=True).start()

    (port,) = free_ports(1)
    with socket.create_server((HOST, port)) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield port


# --- The producers' latency ---


def latency(plan: Plan) -> None:
    """A p99 varies much, so there are more rounds than runs.

    Each has the three loads, and begins with another one.
    """
    with (
        plan.place(10 * 10**9) as place,
        steps.archiving(place, steps.in_directory(place), WatchedCluster) as cluster,
    ):
        steps.create(cluster, NEW, {})
        maximal_per_s = []
        for run in range(plan.runs):
            with _loaded_topic(cluster, PLAIN, run) as target:
                driven = drive(
                    [target],
                    seconds=MAXIMAL_RATE_S,
                    in_flight=IN_FLIGHT,
                    records=BATCH_RECORDS,
                    record_bytes=RECORD_BYTES,
                )
            maximal_per_s.append(driven.requests / driven.seconds)
        rate_per_s = statistics.median(maximal_per_s) / 4
        plan.row("a quarter of the maximal rate of writes", "MiB/s").append(
            rate_per_s * len(steps.batch_of(BATCH_RECORDS)) / MEBIBYTE
        )
        rows = []
        for linger_ms in LINGERS_MS:
            rows += [
                plan.row(f"  p99 of a producer with linger.ms={linger_ms} during uploads", "ms"),
                plan.row("    without uploads", "ms"),
            ]
            rows.append(plan.row("    with them, divided by without", "times", "< 1.2"))
            rows.append(
                plan.row(
                    "    control: while another process copies the segments, divided by without",
                    "times",
                )
            )
        rows += [plan.row("  uploaded before the load ended", "%"), plan.row(*HOLD)]
        own = {"bootstrap.servers": cluster.bootstrap_servers, "acks": 1, "log_level": 2}
        producers = [Producer(own | {"linger.ms": linger_ms}) for linger_ms in LINGERS_MS]
        for producer in producers:  # It connects.
            producer.produce(NEW, b"", partition=0)
            producer.flush(SAMPLE_TIMEOUT_S)
        for run in range(2 * plan.runs + 1):
            order = (LOADS * 2)[run % len(LOADS) :][: len(LOADS)]
            found = {
                kind: _under_load(cluster, producers, kind, plan.runs + run, rate_per_s)
                for kind in order
            }
            p99s_ms = zip(*(found[kind][0] for kind in LOADS), strict=True)
            compared = (
                value
                for plain, tiered, copied in p99s_ms
                for value in (tiered, plain, tiered / plain, copied / plain)
            )
            _note(rows, (*compared, *found[TIERED][1:]), run=run)


@contextlib.contextmanager
def _loaded_topic(cluster: LocalCluster, kind: str, run: int) -> Iterator[Target]:
    """Yield a new topic.

    Afterwards, delete all of it at once, so that this disturbs no other load.
    """
    topic = f"{kind}{run}"
    place = cluster.directory.parent
    steps.create(
        cluster,
        topic,
        {"segment.bytes": SEGMENT_BYTES, "remote.storage.enable": str(kind == TIERED).lower()},
    )
    data = cluster.nodes[1].directory / DATA_DIRECTORY
    with _copying(data / f"{topic}-0", place) if kind == COPIED else contextlib.nullcontext():
        yield Target(cluster.nodes[1].port, topic, 0)
    with admin_of(cluster) as admin:
        admin.delete_topic(topic)
    wait_until(
        lambda: not any(data.glob(f"{topic}-*")),
        what=f"{topic} to be deleted",
        timeout_s=steps.TIMEOUT_S,
    )
    for folder in (place / "archive").glob(f"{topic}-*"):  # The node would do it a minute later.
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def _copying(source: Path, place: Path) -> Iterator[None]:
    with (
        tempfile.TemporaryDirectory(dir=place) as target,
        subprocess.Popen(
            [sys.executable, "-I", "-c", COPIER, source, target], stdout=subprocess.PIPE
        ) as copier,
    ):
        try:
            assert copier.stdout is not None
            copier.stdout.readline()
            yield
            if copier.poll() is not None:
                raise ClientError("the process that copies the segments has failed")
        finally:
            copier.kill()


def _under_load(
    cluster: LocalCluster, producers: Sequence[Producer], kind: str, run: int, rate_per_s: float
) -> tuple[list[float], float, float]:
    """Measure the producers under load.

    Return the p99 of each producer, the percentage of the load that was uploaded meanwhile, and the
    longest hold of the event loop.
    """
    with (
        _loaded_topic(cluster, kind, run) as target,
        ThreadPoolExecutor(1 + len(producers)) as threads,
    ):
        holds = Holds(cluster)
        shape = {"in_flight": IN_FLIGHT, "records": BATCH_RECORDS, "record_bytes": RECORD_BYTES}
        load = threads.submit(
            partial(drive, [target], seconds=LATENCY_S, requests_per_s=rate_per_s, **shape)
        )
        found = list(threads.map(partial(p99_ms, is_over=load.done), producers))
        hold_ms = longest_ms(holds)
        with admin_of(cluster) as admin:
            tiered_offset = (
                admin.find_offsets(target.topic, at="latest-tiered").popitem()[1].offset or 0
            )
        return found, 100 * tiered_offset / (load.result().requests * BATCH_RECORDS), hold_ms
