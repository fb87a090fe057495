"""Decides which small remote segments of a partition are merged into one.

A quiet partition adds a segment in each upload interval, and every broker keeps the description of
each segment in memory. So a run of adjacent small segments is merged as soon as the next segment
does not fit into it.

A merge has two steps: first the merged segment is uploaded, then its sources are deleted. So the
archive has all records at all times. The merged segment is an ordinary remote segment. It overlaps
its sources until they are deleted, as segments do after a failover.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from raftlog.base.config.topic import TopicConfig
from raftlog.base.ids import LeaderEpoch, Offset
from raftlog.node.core.archive.segments import RemotePartition, RemoteSegment

MERGED_BYTES_MAX: Final = 32 * 2**20  # A leader has one merged segment in memory at a time.
SOURCES_MIN: Final = 4
SOURCES_MAX: Final = 512
SPAN_INTERVALS: Final = 288  # A merged segment has the uploads of at most a day, by default.
RETENTION_PARTS: Final = 10  # Only whole segments expire, so each is a small part of the retention.
OFFSETS_MAX: Final = 2**31 - 1  # An index has relative offsets of 32 bits.
SEGMENTS_PER_SLICE: Final = 200
MERGED_SUFFIX: Final = b"mrgd"  # The id of a merged segment ends with this.

_START: Final = attrgetter("start_offset")


@dataclass(frozen=True, kw_only=True)
class Limits:
    """The largest merged segment of a topic."""

    size_bytes: int
    span_ms: int

    @classmethod
    def of(cls, config: TopicConfig, *, interval_ms: int) -> Limits:
        size_bytes = min(MERGED_BYTES_MAX, config.segment_bytes)
        span_ms = min(SPAN_INTERVALS * interval_ms, config.segment_ms)
        if config.retention_bytes >= 0:
            size_bytes = min(size_bytes, config.retention_bytes // RETENTION_PARTS)
        if config.retention_ms >= 0:
            span_ms = min(span_ms, config.retention_ms // RETENTION_PARTS)
        return cls(size_bytes=size_bytes, span_ms=span_ms)


@dataclass(frozen=True, kw_only=True)
class Step:
    """What to do next.

    - Without `sources`, there is nothing to do.
    - With `sources` but without `merged`, the sources are to be merged.
    - With both, `merged` has all records of the sources, and the sources are to be deleted.
    """

    settled_offset: Offset  # The next search may begin here.
    sources: Sequence[RemoteSegment] = ()
    merged: RemoteSegment | None = None


class _Run:
    """Adjacent segments that fit into one. `before` is the segment before them.

    The run's records were written after the upload of `before`, so its time span is measured from
    there. The first segment of a partition has no segment before it, and is never merged. Otherwise
    it could keep growing, and would never expire.
    """

    def __init__(self, before: RemoteSegment) -> None:
        self.before = before
        self.segments: list[RemoteSegment] = []
        self._size_bytes = 0

    @property
    def last(self) -> RemoteSegment:
        return self.segments[-1] if self.segments else self.before

    def try_add(self, segment: RemoteSegment, limits: Limits) -> bool:
        first = self.segments[0] if self.segments else segment
        fits = (
            (not self.segments or segment.start_offset == self.last.end_offset)
            and len(self.segments) < SOURCES_MAX
            and segment.size_bytes <= limits.size_bytes // SOURCES_MIN
            and self._size_bytes + segment.size_bytes <= limits.size_bytes
            and abs(segment.started_ms - self.before.started_ms) <= limits.span_ms
            # A search by time reads all of a segment that does not tell its largest timestamp.
            and (segment.max_timestamp_ms < 0) == (first.max_timestamp_ms < 0)
            and segment.end_offset - first.start_offset <= OFFSETS_MAX
        )
        if fits:
            self.segments.append(segment)
            self._size_bytes += segment.size_bytes
        return fits


def next_step(
    remote: RemotePartition,
    limits: Limits,
    *,
    offset: Offset,
    is_usable: Callable[[RemoteSegment], bool],
) -> Generator[None, None, Step]:
    """Search the segments from an offset on. Works in slices, between which they may change.

    `is_usable` returns True for a segment that is part of the log, and that a reader may rely on.
    """
    segments = remote.finished[bisect_left(remote.finished, offset, key=_START) :]
    run: _Run | None = None
    for number, segment in enumerate(segments, 1):
        if number % SEGMENTS_PER_SLICE == 0:
            yield
        settled_offset = offset if run is None else run.before.start_offset
        may_use = is_usable(segment)
        if may_use and (sources := sources_of(segment, remote)):
            return Step(settled_offset=settled_offset, sources=sources, merged=segment)
        if not may_use and is_merged(segment.id):
            continue  # It is damaged, or about to be deleted. Its sources may be merged again.
        if run is None:
            run = _Run(segment)
        elif not (may_use and run.try_add(segment, limits)):
            # The run is complete. One at the end of the log may still grow, so it is never merged.
            if len(run.segments) >= SOURCES_MIN:
                return Step(settled_offset=settled_offset, sources=run.segments)
            run = _Run(run.last)
            if not (may_use and run.try_add(segment, limits)):
                run = _Run(segment)
    return Step(settled_offset=offset if run is None else run.before.start_offset)


def is_merged(segment_id: bytes) -> bool:
    return segment_id.endswith(MERGED_SUFFIX)


def sources_of(merged: RemoteSegment, remote: RemotePartition) -> list[RemoteSegment]:
    """Return the finished segments that a merged one replaces, in the order of their offsets."""
    if not is_merged(merged.id):
        return []
    first = bisect_left(remote.finished, merged.start_offset, key=_START)
    end = bisect_left(remote.finished, merged.end_offset, key=_START)
    return [segment for segment in remote.finished[first:end] if contains(merged, segment)]


def contains(merged: RemoteSegment, segment: RemoteSegment) -> bool:
    """Return True if `merged` has all records of a segment, and more."""
    last_offset = segment.end_offset - 1
    return (
        merged.start_offset <= segment.start_offset
        and segment.end_offset <= merged.end_offset
        and segment.size_bytes < merged.size_bytes
        and merged.epoch_at(last_offset) == segment.epoch_at(last_offset)
    )


def merged_segment(sources: Sequence[RemoteSegment], *, random_bytes: bytes) -> RemoteSegment:
    """Return the description of the segment that merges these adjacent ones.

    `random_bytes` has 16 random bytes.
    """
    epochs: dict[LeaderEpoch, Offset] = {}
    for source in sources:
        for epoch, start_offset in source.epochs:
            epochs.setdefault(epoch, start_offset)
    return RemoteSegment(
        id=random_bytes[: -len(MERGED_SUFFIX)] + MERGED_SUFFIX,
        start_offset=sources[0].start_offset,
        end_offset=sources[-1].end_offset,
        size_bytes=sum(source.size_bytes for source in sources),
        max_timestamp_ms=max(source.max_timestamp_ms for source in sources),
        # Records without timestamps expire by this time, and the span of the next run begins here.
        started_ms=sources[-1].started_ms,
        epochs=tuple(sorted(epochs.items())),
    )
