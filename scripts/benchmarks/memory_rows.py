"""The rows of `scripts/bench memory`: one for each kind of heavy client."""

from __future__ import annotations

import itertools
import socket
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from clusters.local_cluster import HOST, wait_until

from benchmarks import archive_clusters
from benchmarks.client import PRODUCE_VERSION, TIMEOUT_MS, admin_of
from benchmarks.delayed_link import delayed_link
from benchmarks.measures import MEBIBYTE
from benchmarks.memory_clients import (
    PATIENCE_S,
    RECORD_BYTES,
    Clients,
    batch_of,
    consume,
    fetch,
    fetch_frame,
    frame_of,
    join_share_group,
    produce,
    produce_frames,
    repeated,
    share_fetch,
)
from benchmarks.memory_node import PARTITIONS, TOPIC, LimitedCluster, Plan, Result
from raftlog.base.protocol.apis import ApiKey
from raftlog.clients.children.processes import stop_processes
from raftlog.clients.connection.errors import ClientError

BACKLOG_RECORDS: Final = 5  # In each partition: 50 MB in all.
LONG_BACKLOG_RECORDS: Final = 30  # A single consumer needs more for a steady rate.
REAL_CONSUMERS_MAX: Final = 12  # More of them would take the CPU time that the node needs.
BATCHES_PER_PRODUCER: Final = 3
ROUND_TRIP_S: Final = 0.08
POLL_S: Final = 0.1


@contextmanager
def _idle(
    plan: Plan, count: int = 1, *, configs: Mapping[str, str] | None = None, **options: Any
) -> Iterator[LimitedCluster]:
    with LimitedCluster(plan, count, **options) as cluster:
        cluster.start_idle(configs or {})
        yield cluster


@contextmanager
def _measured(cluster: LimitedCluster) -> Iterator[Clients]:
    with cluster.measuring(), Clients(cluster) as clients:
        try:
            yield clients
        except (OSError, ClientError) as error:  # The node may be killed while clients connect.
            cluster.result.errors.append(str(error))


def _fill(cluster: LimitedCluster, count: int, record_bytes: int = RECORD_BYTES) -> None:
    """Write `count` records to each partition, one at a time, which needs little memory."""
    frames = produce_frames(batch_of(1, random_bytes=record_bytes))
    with socket.create_connection((HOST, cluster.nodes[1].port), PATIENCE_S) as connection:
        for _ in produce(connection, frames * count):
            pass


def catch_up(
    plan: Plan, count: int, *, is_committed: bool = True, is_real: bool = True, **options: Any
) -> Result:
    settings = {} if is_committed else {"isolation.level": "read_uncommitted"}
    with _idle(plan, **options) as cluster:
        _fill(cluster, BACKLOG_RECORDS)
        with _measured(cluster) as clients:
            if is_real and count <= REAL_CONSUMERS_MAX:
                consumers = [clients.consumer(settings) for _ in range(count)]
                readers = [consume(each, end_offset=BACKLOG_RECORDS) for each in consumers]
                clients.run(readers, to_the_end=True)
            else:
                read = partial(fetch, end_offset=BACKLOG_RECORDS, is_committed=is_committed)
                clients.run([read(clients.connect()) for _ in range(count)])
    return cluster.result


def single_consumer(plan: Plan, count: int, *, listener: str | None = None) -> Result:
    with _idle(plan, listener=listener) as cluster:
        _fill(cluster, LONG_BACKLOG_RECORDS)
        link = delayed_link(
            port=cluster.link_port, server_port=cluster.second_port, round_trip_s=ROUND_TRIP_S
        )
        with link, _measured(cluster) as clients:
            # Otherwise librdkafka pauses for a second whenever its queue is full.
            consumers = [clients.consumer({"fetch.queue.backoff.ms": 1}) for _ in range(count)]
            readers = [consume(each, end_offset=LONG_BACKLOG_RECORDS) for each in consumers]
            clients.run(readers, to_the_end=True)
    return cluster.result


def producers(plan: Plan, count: int, *, expanded_mb: int = 0, **options: Any) -> Result:
    if expanded_mb:
        batch = batch_of(1000, random_bytes=800, zero_bytes=1000 * expanded_mb - 800)
    else:
        batch = batch_of(10, random_bytes=RECORD_BYTES)
    frames = produce_frames(batch)
    with _idle(plan, **options) as cluster, _measured(cluster) as clients:
        loads = ([frames[number % PARTITIONS]] * BATCHES_PER_PRODUCER for number in range(count))
        clients.run([produce(clients.connect(), load) for load in loads])
    return cluster.result


def share_groups(plan: Plan, count: int) -> Result:
    # A lone node can't create the topic of the share groups' state with three replicas.
    settings = {
        "share.coordinator.state.topic.replication.factor": "1",
        "share.coordinator.state.topic.min.isr": "1",
    }
    with _idle(plan, settings=settings) as cluster:
        _fill(cluster, BACKLOG_RECORDS)
        topic_id = cluster.metadata(topic=TOPIC).topics[0].topic_id
        with _measured(cluster) as clients:
            readers = []
            for number in range(count):
                client = clients.wire_client()
                member = join_share_group(client, f"group-{number}")
                readers.append(share_fetch(client, member, topic_id, end_offset=BACKLOG_RECORDS))
            clients.run(readers)
    return cluster.result


def archive_readers(plan: Plan, count: int) -> Result:
    configs = {
        "segment.bytes": str(MEBIBYTE),
        "remote.storage.enable": "true",
        "local.retention.bytes": "1",
    }
    with tempfile.TemporaryDirectory(prefix="raftlog-archive-") as place:
        settings = archive_clusters.SETTINGS | archive_clusters.in_directory(Path(place))
        with _idle(plan, configs=configs, settings=settings) as cluster:
            _fill(cluster, BACKLOG_RECORDS)
            # This record does not fit into the segment of the backlog, and so closes it.
            _fill(cluster, 1, MEBIBYTE - BACKLOG_RECORDS * RECORD_BYTES)
            _wait_until_archived(cluster)
            with _measured(cluster) as clients:
                read = partial(fetch, end_offset=BACKLOG_RECORDS)
                clients.run([read(clients.connect()) for _ in range(count)])
    return cluster.result


def _wait_until_archived(cluster: LimitedCluster) -> None:
    with admin_of(cluster) as admin:

        def has_left_the_disk() -> bool:
            time.sleep(POLL_S)
            starts = admin.find_offsets(TOPIC, at="earliest-local").values()
            return all((start.offset or 0) >= BACKLOG_RECORDS for start in starts)

        wait_until(has_left_the_disk, what="the backlog to be archived", timeout_s=PATIENCE_S)


def follower(plan: Plan, backlog_mb: int) -> Result:
    """Node 1 leads, node 2 stays in sync, and node 3 catches up. Its start is part of the time."""
    with _idle(plan, 3) as cluster:
        stop_processes([cluster.nodes[3].process])
        _fill(cluster, backlog_mb // PARTITIONS, 10**6)

        def is_over() -> bool:
            time.sleep(POLL_S)
            return not cluster.are_all_running() or not cluster.under_replicated(TOPIC)

        wait_until(
            lambda: cluster.under_replicated(TOPIC) == PARTITIONS,
            what="node 3 to leave each ISR",
            timeout_s=PATIENCE_S,
        )
        cluster.start(3)
        began_s = time.monotonic()
        with _measured(cluster):
            wait_until(is_over, what="node 3 to catch up", timeout_s=PATIENCE_S)
            if cluster.are_all_running():
                cluster.result.mb_per_s.append(backlog_mb / (time.monotonic() - began_s))
    return cluster.result


def beside_stuck(plan: Plan, count: int, *, sent: Callable[[], bytes], **options: Any) -> Result:
    """Measure a healthy producer and a healthy consumer, in this order, beside stuck clients."""
    frames = produce_frames(batch_of(1, random_bytes=RECORD_BYTES))
    with _idle(plan, **options) as cluster:
        _fill(cluster, BACKLOG_RECORDS)
        with _measured(cluster) as clients, clients.stuck(count, sent()):
            # The stuck clients get a head start, to take all that they can.
            time.sleep(plan.seconds / 4)
            writer = produce(clients.connect(), itertools.cycle(frames))
            reader = repeated(partial(fetch, clients.connect(), end_offset=BACKLOG_RECORDS))
            clients.run([writer], [reader])
    return cluster.result


def _half_a_request(size_mb: int) -> bytes:
    batch = batch_of(10, random_bytes=RECORD_BYTES)
    partitions = [{"index": index, "records": batch} for index in range(size_mb)]
    topics = [{"name": TOPIC, "partition_data": partitions}]
    fields = {"acks": 1, "timeout": TIMEOUT_MS, "topic_data": topics}
    frame = frame_of(ApiKey.PRODUCE, PRODUCE_VERSION, fields)
    return frame[: len(frame) // 2]


def _whole_fetch() -> bytes:
    return fetch_frame(dict.fromkeys(range(PARTITIONS), 0))


class Row(NamedTuple):
    run: Callable[[Plan, int], Result]
    size: int  # The number of clients. For a follower, the backlog in MB.


_SCALED_ROWS: Final = {
    "consumers": Row(catch_up, 12),
    "uncommitted": Row(partial(catch_up, is_committed=False), 12),
    "consumers-tls": Row(partial(catch_up, listener="SSL"), 12),
    "fetches": Row(partial(catch_up, is_real=False), 50),
    "producers": Row(producers, 200),
    "producers-tls": Row(partial(producers, listener="SSL"), 200),
    "compressed": Row(partial(producers, expanded_mb=30), 20),
    "recompressed": Row(
        partial(producers, expanded_mb=30, configs={"compression.type": "lz4"}), 20
    ),
    "share": Row(share_groups, 12),
    "archive": Row(archive_readers, 12),
    "follower": Row(follower, 100),
    "half-requests": Row(partial(beside_stuck, sent=partial(_half_a_request, 1)), 200),
    "half-large-requests": Row(partial(beside_stuck, sent=partial(_half_a_request, 50)), 12),
    "never-read": Row(partial(beside_stuck, sent=_whole_fetch), 50),
    "never-read-tls": Row(partial(beside_stuck, sent=_whole_fetch, listener="SSL"), 50),
}
ROWS: Final = {
    **_SCALED_ROWS,
    "none-stuck": Row(partial(beside_stuck, sent=bytes), 0),
    "single": Row(single_consumer, 1),
    "single-tls": Row(partial(single_consumer, listener="SSL"), 1),
    "single-80ms": Row(partial(single_consumer, listener="FAR"), 1),
    **{f"{name}-x10": Row(row.run, 10 * row.size) for name, row in _SCALED_ROWS.items()},
}
