"""Finds out where the segments end on disks that lack room. Only whole segments can be freed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_report import Chunk, LogReport
from raftlog.clients.admin.queries.log_reports import log_reports
from raftlog.clients.admin.queries.offsets import known_bounds
from raftlog.clients.connection.brokers import Brokers

from .checks.disk_fixes import can_shrink, free_bytes_of, wanted_bytes
from .checks.disks import disks_of, seconds_left
from .facts import Directory, Facts, Replica

REPLICAS_MAX: Final = 2000  # Only this many of the largest replicas of a directory are asked for.
ESTIMATED_CHUNKS: Final = 50


def with_segments(
    brokers: Brokers, directories: Sequence[Directory], facts: Facts
) -> list[Directory]:
    """Add the segments to the replicas on disks that lack room, or will. Raises ClientError."""
    short = {
        (each.broker, each.path)
        for disk in disks_of(directories)
        if free_bytes_of(disk) < wanted_bytes(facts, disk) or seconds_left(facts, disk) is not None
        for each in disk
    }
    return [
        _with_chunks(brokers, each, facts) if (each.broker, each.path) in short else each
        for each in directories
    ]


def _with_chunks(brokers: Brokers, directory: Directory, facts: Facts) -> Directory:
    # Without a leader, nobody can delete the records.
    leaderless = {each.name for each in facts.partitions or () if each.leader < 0}
    largest = [
        each
        for each in sorted(directory.replicas, key=lambda each: -each.size_bytes)
        if each.size_bytes and can_shrink(facts, each.name.topic) and each.name not in leaderless
    ][:REPLICAS_MAX]
    reports = log_reports(brokers, directory.broker, (each.name for each in largest))
    reports |= _estimates(brokers, [each for each in largest if each.name not in reports], facts)
    replicas = (
        each._replace(start_offset=report.start_offset, chunks=report.chunks)
        if (report := reports.get(each.name))
        else each
        for each in directory.replicas
    )
    return directory._replace(replicas=tuple(replicas))


def _estimates(
    brokers: Brokers, replicas: Sequence[Replica], facts: Facts
) -> dict[TopicPartition, LogReport]:
    """Stand in for the reports of Apache Kafka and of earlier releases."""
    if not replicas:
        return {}
    starts, ends = known_bounds(brokers, [each.name for each in replicas])
    reports = {}
    for each in replicas:
        if each.name in starts and each.name in ends:
            segment_bytes = int(facts.topic_setting(each.name.topic, "segment.bytes") or 0)
            offsets = range(starts[each.name], ends[each.name])
            chunks = estimated_chunks(offsets, each.size_bytes, segment_bytes=segment_bytes)
            reports[each.name] = LogReport(offsets.start, tuple(chunks))
    return reports


def estimated_chunks(offsets: range, size_bytes: int, *, segment_bytes: int) -> Iterator[Chunk]:
    """PURE. Assume records of one size, and that each deletion ends just before a segment does."""
    step_bytes = max(size_bytes // ESTIMATED_CHUNKS, 1)
    counted_bytes = 0
    for position in range(segment_bytes + step_bytes, size_bytes, step_bytes):
        yield Chunk(offsets.start + -(-len(offsets) * position // size_bytes), step_bytes)
        counted_bytes += step_bytes
    yield Chunk(offsets.stop, size_bytes - counted_bytes)
