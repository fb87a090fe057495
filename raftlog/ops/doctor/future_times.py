"""Finds the records whose timestamps are in the future. They block retention by time."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import iterate_batches
from raftlog.base.protocol.log_report import LogReport
from raftlog.clients.admin.queries.fetch import FetchLimits, fetch_partitions
from raftlog.clients.admin.queries.log_reports import leader_reports
from raftlog.clients.admin.queries.offsets import (
    MAX_TIMESTAMP,
    OffsetAt,
    known_bounds,
    list_offsets,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError

from .facts import Facts, FutureRecords

FUTURE_MS_MIN: Final = 2 * 3600_000  # By default, a broker accepts an hour.
SAMPLE_LIMITS: Final = FetchLimits(
    partition_bytes_max=256 * 1024, response_bytes_max=4 * 1024 * 1024
)
SAMPLES_MAX: Final = 200  # For each partition. The next diagnosis finds what lies beyond them.


def future_records(
    brokers: Brokers, facts: Facts, *, now_ms: int
) -> dict[TopicPartition, FutureRecords]:
    """Return what blocks each partition that has a retention by time. Raises ClientError."""
    # Retention follows the cluster's clock, which may be ahead of this machine's.
    ahead_ms = max((clock.ahead_ms for clock in facts.clocks or ()), default=0)
    future_ms = now_ms + max(int(ahead_ms), 0) + FUTURE_MS_MIN
    times = {
        partition.name: future_ms
        for partition in facts.partitions or ()
        if partition.leader >= 0 and _expires(facts, partition.name.topic)
    }
    firsts = _records_at(brokers, times)
    if not firsts:
        return {}
    known = firsts | _records_at(brokers, dict.fromkeys(firsts, MAX_TIMESTAMP))
    offsets = {name: max(at.offset, known[name].offset) + 1 for name, at in firsts.items()}
    blocked_ends = _blocked_ends(brokers, offsets, future_ms=future_ms)
    starts, ends = known_bounds(brokers, list(firsts))
    return {
        name: FutureRecords(
            first.offset,
            first.timestamp_ms,
            range(starts[name], blocked_ends[name]),
            is_all=blocked_ends[name] >= ends[name],
        )
        for name, first in firsts.items()
        if name in starts and name in ends
    }


def _expires(facts: Facts, topic: str) -> bool:
    deletes = "delete" in (facts.topic_setting(topic, "cleanup.policy") or "")
    return deletes and int(facts.topic_setting(topic, "retention.ms") or -1) >= 0


def _records_at(
    brokers: Brokers, times: Mapping[TopicPartition, int]
) -> dict[TopicPartition, OffsetAt]:
    found = list_offsets(brokers, times, retry_s=0) if times else {}
    return {name: at for name, at in found.items() if isinstance(at, OffsetAt) and at.offset >= 0}


def _blocked_ends(
    brokers: Brokers, offsets: Mapping[TopicPartition, int], *, future_ms: int
) -> dict[TopicPartition, int]:
    """Move each offset to the end of the last adjacent segment that has such a record.

    A segment keeps its largest timestamp even if that record is deleted, so all of it must go. No
    request finds the last record after a time, so the start of each further segment is read.
    """
    reports = leader_reports(brokers, offsets.keys())
    ends = {name: _segment_end(reports.get(name), offset) for name, offset in offsets.items()}
    moved = dict(ends)
    for _ in range(SAMPLES_MAX):
        samples = fetch_partitions(brokers, moved, SAMPLE_LIMITS, retry_s=0)
        moved = {
            name: _segment_end(reports.get(name), header.end_offset)
            for name, sample in samples.items()
            if not isinstance(sample, ClientError)
            for header, _ in iterate_batches(sample.data)
            if header.max_timestamp_ms >= future_ms
        }
        ends |= moved
        if not moved:
            break
    return ends


def _segment_end(report: LogReport | None, offset: int) -> int:
    """Round an offset up to the end of a segment. Apache Kafka does not tell where they end."""
    chunks = () if report is None else report.chunks
    return next((each.end_offset for each in chunks if each.end_offset >= offset), offset)
