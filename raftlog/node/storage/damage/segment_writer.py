"""Writes the segment that replaces a damaged one.

It has the suffix `.cleaned` until it is complete, as in a compaction. So a crash leaves either the
old segment or the new one.
"""

from __future__ import annotations

from contextlib import closing

from raftlog.base.environment import Buffer, Files
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import BatchHeader, parse_header
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.placeholders import Placeholder, is_missing, placeholders
from raftlog.node.storage.damage.inspection import ExpectedSegment, inspect
from raftlog.node.storage.segments.indexes import SEGMENT_BYTES_MAX, AbortedIndex, index_end
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_checksums import Seal
from raftlog.node.storage.segments.segment_reader import SegmentReader


class SegmentWriter:
    """Fills a new segment with batches, in order. Each method raises StorageError."""

    def __init__(
        self,
        segment: Segment,
        files: Files,
        epochs: EpochCache,
        *,
        timestamp_ms: int,
        former: Seal | None = None,
    ) -> None:
        """Placeholders get `timestamp_ms`, so that retention does not delete them too early.

        `former` is the seal of the segment that the new one replaces.
        """
        self.segment = segment
        self.end_offset: Offset = segment.base_offset
        self.missing: list[range] = []  # The offsets of the placeholders that wait for a repair.
        # The sealed bytes were written again with other gaps. If they are this replica's own
        # batches, one has a wrong offset, and it is unknown which.
        self.contradicts_seal = False
        self.has_copies = False  # Set by the caller before it appends from another source.
        self._former = former
        self._files = files
        self._epochs = epochs
        self._timestamp_ms = timestamp_ms

    def has_room_for(self, header: BatchHeader) -> bool:
        """True if the index can hold the position and the offset of this batch."""
        segment = self.segment
        return (
            segment.size_bytes + header.size_bytes <= SEGMENT_BYTES_MAX
            and header.last_offset < segment.index_end
        )

    def append(self, header: BatchHeader, batch: Buffer) -> None:
        assert header.base_offset >= self.end_offset
        self.segment.write((batch,))
        self.segment.added_batch(header)
        self.end_offset = header.end_offset
        former = self._former
        if former and former.gaps_crc and former.size_bytes == self.segment.size_bytes:
            # Placeholders, or the first batches of a larger copy, may reach that size by chance.
            self.contradicts_seal = (
                not (self.missing or is_missing(header))
                and (not self.has_copies or self.end_offset == former.end_offset)
                and former.gaps_crc != self.segment.gaps_crc
            )

    def append_placeholder(self, kind: Placeholder, offsets: range) -> None:
        """Append placeholders for as many of `offsets` as fit. `end_offset` tells how many did.

        A placeholder for missing offsets also stands for those that do not fit. A segment of their
        own might begin inside a batch of the other replicas.
        """
        end_offset = min(offsets.stop, self.segment.index_end, index_end(offsets.start) - 1)
        fitting = range(offsets.start, end_offset)
        if not fitting:
            return
        for batch in placeholders(kind, fitting, self._epochs, timestamp_ms=self._timestamp_ms):
            self.append(parse_header(batch), batch)
        if kind is Placeholder.MISSING:
            self.missing.append(offsets)
            self.end_offset = offsets.stop

    async def finish(self, aborted: AbortedIndex) -> None:
        """Sync the segment, read it back to verify it, and then write its indexes and its seal.

        The segment takes the entries of `aborted` whose markers are within its offsets.

        Raises StorageError if the new segment reads back damaged: no repair works on such a disk.
        """
        segment = self.segment
        for transaction in aborted.ending_in(range(segment.base_offset, self.end_offset)):
            segment.aborted.append(transaction)
        segment.complete()
        expected = ExpectedSegment(
            base_offset=segment.base_offset,
            end_offset=self.end_offset,
            size_bytes=segment.size_bytes,
            # Skip the check of epochs: after a crash, the log does not know the newest ones yet.
            epochs=EpochCache(),
        )
        await segment.sync_later()
        with closing(SegmentReader.open(self._files, segment.path())) as reader:
            found = await inspect(reader, expected)
        if found.problem is not None:
            raise StorageError(
                f"{segment.path()} is damaged just after it was written: {found.problem}"
            )
        if self.missing and self._former and self._former.gaps_crc != 0 and not segment.gaps_crc:
            segment.gaps_crc = None  # The placeholders may cover all gaps of the damaged segment.
        segment.seal = segment.seal_at(self.end_offset)
        await segment.sync_all()
