"""The shared parts of `scripts/bench archive`.

These are its plan, clusters with an archive, and topics that are filled and then tiered.
"""

from __future__ import annotations

import os
import shutil
import struct
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from clusters.local_cluster import LocalCluster, running_cluster

from benchmarks.client import CORRELATION_ID_AT, SAMPLE_TIMEOUT_S, admin_of, pipelined
from benchmarks.holds import LOGGED_MS_MIN, Holds
from benchmarks.load import error_at, produce_frame
from benchmarks.measures import Measure
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.clients.connection.errors import ClientError
from raftlog.ops.local.files.node_files import DATA_DIRECTORY

RECORD_BYTES: Final = 1000
BATCH_RECORDS: Final = 16  # About 16 KiB, the default of Java's producer.
SEGMENT_BYTES: Final = 64 * 2**20
SPARE_BYTES: Final = 2 * 10**9  # This much of the disk stays free.
POLL_S: Final = 0.05  # Each question costs the node CPU time.
TIMEOUT_S: Final = 5 * SAMPLE_TIMEOUT_S
HOLD_MS_MAX: Final = 10
HOLD: Final = (
    f"  longest hold of the event loop, {LOGGED_MS_MIN} for any shorter one",
    "ms",
    f"< {HOLD_MS_MAX} ms",
)
# After a start, a node may write to the archive within two seconds.
QUICK_CLAIM: Final = {"archive.interval.ms": "5000"}
SETTINGS: Final = {
    "archive.exclude.topics": "*",  # Only tiered topics are archived.
    "archive.deleted.topics.retention.ms": "0",
    "log.initial.task.delay.ms": "0",
    "log.retention.check.interval.ms": "500",
    "log.segment.delete.delay.ms": "0",
    "remote.log.manager.task.interval.ms": "500",
    "rlmm.config.remote.log.metadata.topic.replication.factor": "1",
}


@dataclass(kw_only=True)
class Plan:
    """What is measured, and the rows so far."""

    directory: Path
    parts: tuple[str, ...]
    runs: int
    traffic_bytes: int
    segment_count: int
    replaced_bytes: int
    has_kafka: bool
    measures: list[Measure] = field(default_factory=list)

    def row(self, what: str, unit: str, target: str = "") -> list[float]:
        """Add a row, and return its samples."""
        self.measures.append(Measure(what, unit, target))
        return self.measures[-1].samples

    @contextmanager
    def place(self, size_bytes: int = 0) -> Iterator[Path]:
        """Yield a directory with room for so many bytes, and remove it afterwards.

        Raises ClientError.
        """
        if (free_bytes := shutil.disk_usage(self.directory).free) < size_bytes + SPARE_BYTES:
            raise ClientError(
                f"it needs {(size_bytes + SPARE_BYTES) // 10**6} MB, "
                f"and the disk has {free_bytes // 10**6}"
            )
        with tempfile.TemporaryDirectory(dir=self.directory) as path:
            yield Path(path)


def in_directory(place: Path) -> dict[str, str]:
    """Return the settings for an archive in a new directory."""
    (place / "archive").mkdir()
    return {"archive.url": str(place / "archive")}


@contextmanager
def archiving(
    place: Path, store: Mapping[str, str], kind: type[LocalCluster] = LocalCluster, count: int = 1
) -> Iterator[LocalCluster]:
    """Yield a running cluster.

    If the block fails, the end of a node's log is added to its error, because `place` will be
    removed.
    """
    with running_cluster(
        count, kind, directory=place / "nodes", settings={**SETTINGS, **store}
    ) as cluster:
        try:
            yield cluster
        except ClientError as error:
            problems = [
                line
                for line in cluster.nodes[1].log.read_text(errors="replace").splitlines()
                if "ERROR" in line
            ]
            raise ClientError("; node 1 has logged: ".join([str(error), *problems[-1:]])) from None


def longest_ms(holds: Holds) -> float:
    hold_ms, where = holds.longest()
    if hold_ms >= HOLD_MS_MAX:
        print(
            f"  the event loop was held for {hold_ms:.0f} ms, mostly by {where}",
            file=sys.stderr,
            flush=True,
        )
    return hold_ms


def restart(cluster: LocalCluster) -> None:
    cluster.stop()
    cluster.start()
    cluster.wait_ready()


def batch_of(record_count: int) -> bytes:
    return bytes(
        encode_batch(
            [
                Record(number, time.time_ns() // 1_000_000, None, os.urandom(RECORD_BYTES))
                for number in range(record_count)
            ]
        )
    )


def create(cluster: LocalCluster, topic: str, configs: Mapping[str, str | int]) -> None:
    """Create a topic whose only partition is on node 1, and wait for its leader.

    Raises ClientError.
    """
    with admin_of(cluster) as admin:
        admin.create_topic(topic, assignment=[[1]], configs=configs)
        admin.describe_offsets(topic)


def fill(
    cluster: LocalCluster, topic: str, batch: bytes, *, size_bytes: int, segment_bytes: int
) -> None:
    """Create a topic that is not tiered, and write one batch again and again.

    Raises ClientError.
    """
    create(cluster, topic, {"segment.bytes": max(2**20, segment_bytes)})
    frame = bytearray(produce_frame(topic, 0, batch, acks=1, client_id="archive"))

    def numbered(correlation_id: int) -> bytearray:
        struct.pack_into(">i", frame, 4 + CORRELATION_ID_AT, correlation_id)
        return frame

    if refused := pipelined(
        cluster.nodes[1], numbered, max(size_bytes, 2**21) // len(batch), error_at=error_at(topic)
    ):
        raise ClientError(f"{len(refused)} writes to {topic} were refused")


def segments_of(cluster: LocalCluster, topic: str) -> list[Path]:
    """Return the segments on node 1, the oldest first."""
    return sorted((cluster.nodes[1].directory / DATA_DIRECTORY / f"{topic}-0").glob("*.log"))


def tier(cluster: LocalCluster, topic: str) -> int:
    """Turn on tiered storage, and wait until the closed segments are in the archive.

    Return their size. Raises ClientError.
    """
    *closed, active = segments_of(cluster, topic)
    size_bytes = sum(path.stat().st_size for path in closed)
    with admin_of(cluster) as admin:
        admin.alter_configs("topic", topic, configs={"remote.storage.enable": "true"})
    wait_for_offset(cluster, topic, "latest-tiered", int(active.stem) - 1)
    return size_bytes


def trim(cluster: LocalCluster, topic: str, *, kept_count: int = 1) -> int:
    """Let all but the last segments leave the disk.

    Return the first local offset. Raises ClientError.
    """
    kept = segments_of(cluster, topic)[-kept_count:]
    with admin_of(cluster) as admin:
        admin.alter_configs(
            "topic",
            topic,
            configs={"local.retention.bytes": sum(path.stat().st_size for path in kept)},
        )
    wait_for_offset(cluster, topic, "earliest-local", int(kept[0].stem))
    return int(kept[0].stem)


def wait_for_offset(cluster: LocalCluster, topic: str, at: str, offset: int) -> None:
    """Raises ClientError."""
    deadline_s = time.monotonic() + TIMEOUT_S
    with admin_of(cluster) as admin:
        while (found := admin.find_offsets(topic, at=at).popitem()[1].offset or 0) < offset:
            if time.monotonic() > deadline_s:
                raise ClientError(
                    f"the {at} offset of {topic} is {found} after {TIMEOUT_S:.0f} s, not {offset}"
                )
            time.sleep(POLL_S)
