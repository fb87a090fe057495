"""The remote segments of one partition, and which of them hold the records of a log.

Segments may overlap, and after an unclean election some have records that the log never had. So a
record is looked up by its offset and its leader epoch: two records with the same offset and epoch
are the same.

A segment is *marked* before it is deleted for a reason that may be temporary, or if only its `.log`
is intact. A marked segment can still be read, but nothing relies on it any more. The mark is an
empty segment with the inverted id, whose upload never finishes. So Kafka can read the record of a
mark, and eventually deletes it.
"""

from __future__ import annotations

import enum
from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, Offset, TopicId, TopicName
from raftlog.node.core.log.epochs import EpochCache

_START: Final = attrgetter("start_offset")
_INVERTED: Final = bytes(range(255, -1, -1))


class SegmentState(enum.IntEnum):
    """The steps in the life of a remote segment, with Kafka's numbers."""

    COPY_STARTED = 0
    COPY_FINISHED = 1
    DELETE_STARTED = 2
    DELETE_FINISHED = 3


class ArchiveName(NamedTuple):
    """A partition as the archive names it. The id tells topics of the same name apart."""

    topic: TopicName
    topic_id: TopicId
    partition: int

    def __str__(self) -> str:
        return f"{self.topic}-{self.partition}"


class RemoteSegment(Struct, frozen=True, array_like=True, gc=False):
    """A range of a log in the archive. Unlike in Kafka's records, `end_offset` is exclusive."""

    id: bytes  # The 16 bytes of a UUID.
    start_offset: Offset
    end_offset: Offset
    size_bytes: int
    max_timestamp_ms: int
    started_ms: int  # The wall time at which its upload began.
    # Each leader epoch with its first offset in this segment.
    epochs: tuple[tuple[LeaderEpoch, Offset], ...]

    @property
    def is_mark(self) -> bool:
        return self.size_bytes == 0

    @property
    def twin_id(self) -> bytes:
        """The id of a segment's mark, or of a mark's segment."""
        return self.id.translate(_INVERTED)

    def mark(self) -> RemoteSegment:
        return replace(self, id=self.twin_id, size_bytes=0)

    def epoch_at(self, offset: Offset) -> LeaderEpoch:
        return next(
            (epoch for epoch, start_offset in reversed(self.epochs) if start_offset <= offset),
            NO_LEADER_EPOCH,
        )

    def agreed_end(self, epochs: EpochCache, offset: Offset) -> Offset:
        """Return how far the segment has the same records as a log, from `offset` on.

        Where the log's epoch is unknown, the segment is assumed to agree.
        """
        if epochs.epoch_at(self.end_offset - 1) == self.epoch_at(self.end_offset - 1):
            # Then all earlier records are the same, although compaction may have hidden where an
            # epoch began.
            return self.end_offset
        own_borders = (start_offset for _, start_offset in self.epochs if start_offset > offset)
        borders = {offset, *own_borders, *epochs.starts_between(offset, self.end_offset)}
        for border in sorted(borders):
            if epochs.epoch_at(border) not in (NO_LEADER_EPOCH, self.epoch_at(border)):
                return border
        return self.end_offset


class Part(NamedTuple):
    """The offsets of a log that a remote segment holds."""

    segment: RemoteSegment
    start_offset: Offset
    end_offset: Offset

    @property
    def newest_ms(self) -> int:
        """The time for retention. Records without a timestamp count from their upload."""
        segment = self.segment
        return segment.max_timestamp_ms if segment.max_timestamp_ms >= 0 else segment.started_ms


class RemotePartition:
    """The remote segments of one partition. Only `add` and `update` change them."""

    __slots__ = (
        "_finished_by_id",
        "_offsets_max",
        "deleted_ends",
        "end_offset_max",
        "finished",
        "mark_count",
        "name",
        "removal_count",
        "unfinished",
    )

    def __init__(self, name: ArchiveName) -> None:
        self.name = name
        # Ordered by their start offsets. Only these may be read.
        self.finished: list[RemoteSegment] = []
        # The segments whose upload or deletion has started, by id.
        self.unfinished: dict[bytes, tuple[RemoteSegment, SegmentState]] = {}
        # The highest end offset of the finished segments that were deleted, by their last epoch.
        self.deleted_ends: dict[LeaderEpoch, Offset] = {}
        self.removal_count = 0  # Grows when a segment leaves `finished`.
        self.mark_count = 0  # Grows when a segment is marked.
        self.end_offset_max: Offset = 0  # No finished segment has ended later.
        self._finished_by_id: dict[bytes, RemoteSegment] = {}
        self._offsets_max = 0  # No segment has had more offsets.

    def add(self, segment: RemoteSegment, state: SegmentState = SegmentState.COPY_STARTED) -> None:
        """Add a segment, unless it is known."""
        if self.state_of(segment.id) is not None:
            return
        if state is not SegmentState.COPY_FINISHED:
            self.unfinished[segment.id] = (segment, state)
            self.mark_count += segment.is_mark
            return
        self._finished_by_id[segment.id] = segment
        self._offsets_max = max(self._offsets_max, segment.end_offset - segment.start_offset)
        self.end_offset_max = max(self.end_offset_max, segment.end_offset)
        insort(self.finished, segment, key=_START)

    def state_of(self, segment_id: bytes) -> SegmentState | None:
        if segment_id in self._finished_by_id:
            return SegmentState.COPY_FINISHED
        if segment_id not in self.unfinished:
            return None
        _, state = self.unfinished[segment_id]
        return state

    def is_marked(self, segment: RemoteSegment) -> bool:
        return bool(self.unfinished) and segment.twin_id in self.unfinished

    def doubtful(self) -> Iterator[RemoteSegment]:
        """Yield the segments that nothing may rely on.

        These are the unfinished segments, which include the marks, and the marked segments.
        """
        for segment, _ in self.unfinished.values():
            yield segment
            if segment.twin_id in self._finished_by_id:
                yield self._finished_by_id[segment.twin_id]

    def update(self, segment_id: bytes, state: SegmentState) -> None:
        """Move a segment to its next state.

        As in Kafka, a step back and a deletion that never started are ignored.
        """
        before = self.state_of(segment_id)
        if (
            before is None
            or state <= before
            or (state is SegmentState.DELETE_FINISHED and before is not SegmentState.DELETE_STARTED)
        ):
            return
        if before is SegmentState.COPY_FINISHED:
            segment = self._withdraw(segment_id)
        else:
            segment, _ = self.unfinished.pop(segment_id)
        if state is not SegmentState.DELETE_FINISHED:
            self.add(segment, state)

    def _withdraw(self, segment_id: bytes) -> RemoteSegment:
        segment = self._finished_by_id.pop(segment_id)
        first = bisect_left(self.finished, segment.start_offset, key=_START)
        del self.finished[self.finished.index(segment, first)]
        epoch = segment.epoch_at(segment.end_offset)
        self.deleted_ends[epoch] = max(self.deleted_ends.get(epoch, 0), segment.end_offset)
        self.removal_count += 1
        return segment

    def reaching(self, offset: Offset) -> Iterator[RemoteSegment]:
        """Yield the finished segments that hold `offset` or end there, whatever their epochs.

        The one that begins last comes first.
        """
        for place in range(bisect_right(self.finished, offset, key=_START) - 1, -1, -1):
            segment = self.finished[place]
            # No segment is long enough to reach the offset from here or from an earlier start.
            if segment.start_offset + self._offsets_max < offset:
                return
            if segment.end_offset >= offset:
                yield segment

    def part_at(
        self, offset: Offset, epochs: EpochCache, *, end_offset: Offset, is_whole: bool = False
    ) -> Part | None:
        """Return a segment that has the record of a log at `offset`, or None.

        The log is known up to `end_offset`.

        With `is_whole`, all of the segment's later records must be in that log, too, and it must
        not be marked. Only such a segment may stand in for local records.
        """
        # Every walk over a partition ends here. Without this shortcut, one long segment would make
        # `reaching` visit many others.
        if offset >= min(self.end_offset_max, end_offset):
            return None
        for segment in self.reaching(offset):
            if segment.end_offset <= offset:
                continue
            agreed_end = min(segment.agreed_end(epochs, offset), end_offset)
            if agreed_end <= offset:
                continue
            if not is_whole or (agreed_end == segment.end_offset and not self.is_marked(segment)):
                return Part(segment, offset, agreed_end)
        return None

    def parts_from(
        self, offset: Offset, epochs: EpochCache, *, end_offset: Offset, is_whole: bool = False
    ) -> Iterator[Part]:
        """Yield adjacent parts from `offset` on, up to the first offset that no segment has.

        The segments may change between two parts.
        """
        while True:
            part = self.part_at(offset, epochs, end_offset=end_offset, is_whole=is_whole)
            if part is None:
                return
            yield part
            offset = part.end_offset

    def has_range(
        self,
        epochs: EpochCache,
        *,
        start_offset: Offset,
        end_offset: Offset,
        high_watermark: Offset,
    ) -> bool:
        """Return True if the range is empty, or whole segments have all of the log's records in it.

        See `part_at` for what "whole" means.
        """
        parts = self.parts_from(start_offset, epochs, end_offset=high_watermark, is_whole=True)
        return end_offset <= start_offset or any(part.end_offset >= end_offset for part in parts)

    def next_start(self, offset: Offset) -> Offset | None:
        """Return where the first finished segment after `offset` begins, or None."""
        place = bisect_right(self.finished, offset, key=_START)
        return self.finished[place].start_offset if place < len(self.finished) else None
