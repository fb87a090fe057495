"""Measure a node's start time and memory with an archive, and the time to add a replica."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from clusters.local_cluster import LocalCluster, memory_bytes, running_cluster, wait_until

from benchmarks import archive_clusters as steps
from benchmarks.archive_clusters import SEGMENT_BYTES, Plan
from benchmarks.client import admin_of
from benchmarks.holds import Holds, WatchedCluster
from benchmarks.measures import MEBIBYTE
from benchmarks.shared import pids_of
from raftlog.base.ids import REMOTE_METADATA_TOPIC, parse_uuid
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.errors import ClientError
from raftlog.node.core.archive import records
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, SNAPSHOT_KEY
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.ops.local.files.node_files import DATA_DIRECTORY

TOPIC: Final = "orders"
PARTITIONS: Final = 100
SEGMENT_RECORDS: Final = 60_000
REST_S: Final = 0.5  # Between a start and the look at the memory.
# They fill the partition quickly, and are the cheapest to copy between brokers.
LARGE_BATCH_RECORDS: Final = 255
REPLACED_SEGMENTS: Final = 100  # Two of them stay on the disk.


def start_and_memory(plan: Plan) -> None:
    with plan.place() as place, running_cluster(1, WatchedCluster, directory=place) as cluster:
        with admin_of(cluster) as admin:
            admin.create_topic(TOPIC, partitions=PARTITIONS)
        _starts(plan, cluster, "without an archive", runs=plan.runs)
    with (
        plan.place() as place,
        steps.archiving(
            place, steps.in_directory(place) | steps.QUICK_CLAIM, WatchedCluster
        ) as cluster,
    ):
        with admin_of(cluster) as admin:
            admin.create_topic(
                TOPIC,
                partitions=PARTITIONS,
                configs={"remote.storage.enable": "true", "retention.ms": -1},
            )
            admin.find_offsets(TOPIC, at="latest-tiered")
        _starts(plan, cluster, "with an empty archive", runs=plan.runs)
        _add_segments(cluster, plan.segment_count)
        name = f"with {plan.segment_count:,} remote segments"
        own = cluster.nodes[1].directory / DATA_DIRECTORY / SNAPSHOT_FILE
        shared = place / "archive" / SNAPSHOT_KEY
        _starts(
            plan, cluster, f"{name}, if all their snapshots are lost", runs=1, lost=(own, shared)
        )
        wait_until(shared.exists, what="the snapshot in the archive", timeout_s=steps.TIMEOUT_S)
        _starts(
            plan,
            cluster,
            f"{name} that it has never seen",
            runs=plan.runs,
            lost=(own,),
            has_targets=True,
        )
        _starts(plan, cluster, name, runs=plan.runs, has_targets=True)


def _starts(
    plan: Plan,
    cluster: LocalCluster,
    name: str,
    *,
    runs: int,
    lost: Sequence[Path] = (),
    has_targets: bool = False,
) -> None:
    """A node answers a question about the archive only when it knows all remote segments."""
    ready = plan.row(f"start of a node {name}", "s")
    knows = plan.row("  until it answers about the archive", "s", "< 2 s more" * has_targets)
    memory = plan.row("  memory (RSS)", "MiB", "< 100 MiB more" * has_targets)
    hold = plan.row(*steps.HOLD) if has_targets else []
    for _ in range(runs):
        cluster.stop()
        for path in lost:
            path.unlink(missing_ok=True)
        began_s = time.monotonic()
        cluster.start()
        cluster.wait_ready()
        ready.append(time.monotonic() - began_s)
        holds = Holds(cluster)
        with admin_of(cluster, timeout_s=steps.TIMEOUT_S) as admin:
            admin.find_offsets([(TOPIC, 0)], at="latest-tiered")
        knows.append(time.monotonic() - began_s)
        time.sleep(REST_S)
        hold.append(steps.longest_ms(holds))
        memory.append(memory_bytes(*pids_of(cluster)) / MEBIBYTE)


def _add_segments(cluster: LocalCluster, count: int) -> None:
    """Write the records of remote segments into the files of `__remote_log_metadata`.

    Clients can't write to that topic.

    They have no objects.
    """
    with admin_of(cluster) as admin:
        topic_id = parse_uuid(admin.describe_topic(TOPIC).topic_id or "")
        epoch = cluster.metadata(topic=REMOTE_METADATA_TOPIC).topics[0].partitions[0].leader_epoch
    now_ms = time.time_ns() // 1_000_000

    def values() -> Iterator[bytes]:
        for number in range(count):
            name = ArchiveName(TOPIC, topic_id, number % PARTITIONS)
            start_offset = number // PARTITIONS * SEGMENT_RECORDS
            segment = RemoteSegment(
                os.urandom(16),
                start_offset,
                start_offset + SEGMENT_RECORDS,
                SEGMENT_BYTES,
                now_ms,
                now_ms,
                ((0, start_offset),),
            )
            yield records.encode(records.added(name, segment, broker_id=1, has_aborted=False))
            yield records.encode(
                records.updated(
                    name, segment, SegmentState.COPY_FINISHED, broker_id=1, now_ms=now_ms
                )
            )

    cluster.kill(1)  # So the next start checks the file, and builds its indexes.
    with steps.segments_of(cluster, REMOTE_METADATA_TOPIC)[-1].open("ab") as file:
        for offset, value in enumerate(values()):
            file.write(
                encode_batch(
                    [Record(offset, now_ms, None, value)], base_offset=offset, leader_epoch=epoch
                )
            )
    cluster.start()
    cluster.wait_ready()
    with admin_of(cluster) as admin:
        if (
            found := admin.describe_offsets(REMOTE_METADATA_TOPIC).popitem()[1].end_offset
        ) != 2 * count:
            raise ClientError(f"{REMOTE_METADATA_TOPIC} has {found} records, not {2 * count}")


def replace_broker(plan: Plan) -> None:
    size_bytes = plan.replaced_bytes
    with (
        plan.place(3 * size_bytes) as place,
        steps.archiving(place, steps.in_directory(place), count=2) as cluster,
    ):
        steps.fill(
            cluster,
            TOPIC,
            steps.batch_of(LARGE_BATCH_RECORDS),
            size_bytes=size_bytes,
            segment_bytes=size_bytes // REPLACED_SEGMENTS,
        )
        plain_s = _new_replica_s(cluster)
        plan.row(
            f"an empty broker takes over a partition of {size_bytes / 10**9:g} GB "
            "that is not tiered",
            "s",
        ).append(plain_s)
        steps.tier(cluster, TOPIC)
        steps.trim(cluster, TOPIC, kept_count=2)
        tiered_s = _new_replica_s(cluster)
        plan.row("  the same, tiered, with 2 % of it on the disk", "s").append(tiered_s)
        plan.row("  not tiered, divided by tiered", "times", "> 10").append(plain_s / tiered_s)


def _new_replica_s(cluster: LocalCluster) -> float:
    """Return the time until a new replica on node 2 is in sync, and remove it again.

    Raises ClientError.
    """

    def is_in_sync() -> bool:
        return 2 in cluster.metadata(topic=TOPIC).topics[0].partitions[0].isr_nodes

    with admin_of(cluster) as admin:
        began_s = time.monotonic()
        admin.reassign({(TOPIC, 0): [1, 2]}, wait=False)
        wait_until(is_in_sync, what="the new replica", timeout_s=steps.TIMEOUT_S)
        seconds = time.monotonic() - began_s
        admin.reassign({(TOPIC, 0): [1]})
    data = cluster.nodes[2].directory / DATA_DIRECTORY
    wait_until(
        lambda: not any(data.glob(f"{TOPIC}-*")),
        what="the replica to be deleted",
        timeout_s=steps.TIMEOUT_S,
    )
    return seconds
