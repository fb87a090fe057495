"""Tells a user where the segments of a replica end, and when its records have arrived."""

from __future__ import annotations

from raftlog.base.environment import Clock
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.log_report import Chunk, LogReport, joined
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions


def log_report(hosted: HostedPartitions, clock: Clock, name: TopicPartition) -> LogReport | None:
    """Return the report on a partition, or None if this broker does not host it."""
    partition = hosted.by_name.get(name)
    if partition is None:
        return None
    log = partition.log
    high_watermark = partition.high_watermark
    committed = (
        Chunk(end_offset, segment.size_bytes)
        for segment, end_offset in log.segments.with_ends(log.log_end_offset)
        if end_offset <= high_watermark
    )
    arrivals = partition.arrivals
    return LogReport(
        log.log_start_offset,
        tuple(joined(committed, size_bytes=log.segments.size_bytes)),
        () if arrivals is None else arrivals.report(now_ms=clock.monotonic_ms()),
    )
