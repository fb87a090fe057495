"""Writes the segment that replaces a damaged one.

It has the suffix `.cleaned` until it is complete, as in a compaction. So a crash leaves either the
old segment or the new one.
"""

from __future__ import annotations

from contextlib import closing
from typing import Final

from raftlog.core.log.epochs import EpochCache
from raftlog.core.log.placeholders import Placeholder, placeholders
from raftlog.environment import Buffer, Files
from raftlog.errors import StorageError
from raftlog.ids import Offset
from raftlog.protocol.batches import BatchHeader, parse_header
from raftlog.storage.damage.inspection import ExpectedSegment, inspect
from raftlog.storage.segments.indexes import RELATIVE_OFFSET_MAX, AbortedIndex
from raftlog.storage.segments.segment import Segment
from raftlog.storage.segments.segment_checksums import Seal
from raftlog.storage.segments.segment_reader import SegmentReader

SEGMENT_BYTES_MAX: Final = 2**31 - 1  # Kafka's indexes have positions of 32 bits.


class SegmentWriter:
    """Fills a new segment with batches, in order. Each method raises StorageError."""

    def __init__(
        self, segment: Segment, files: Files, epochs: EpochCache, *, timestamp_ms: int
    ) -> None:
        """Placeholders get `timestamp_ms`, so that retention does not delete them too early."""
        self.segment = segment
        self.end_offset: Offset = segment.base_offset
        self.missing: list[range] = []  # The offsets of the placeholders that wait for a repair.
        self._files = files
        self._epochs = epochs
        self._timestamp_ms = timestamp_ms

    def has_room_for(self, header: BatchHeader) -> bool:
        """True if the index can hold the position and the offset of this batch."""
        segment = self.segment
        return (
            segment.size_bytes + header.size_bytes <= SEGMENT_BYTES_MAX
            and header.last_offset - segment.base_offset <= RELATIVE_OFFSET_MAX
        )

    def append(self, header: BatchHeader, batch: Buffer) -> None:
        assert header.base_offset >= self.end_offset
        self.segment.write((batch,))
        self.segment.note_times(header)
        self.segment.has_empty_batches |= not header.record_count
        self.segment.added(
            last_offset=header.last_offset,
            max_timestamp_ms=header.max_timestamp_ms,
            size_bytes=len(batch),
        )
        self.end_offset = header.end_offset

    def append_placeholder(self, kind: Placeholder, offsets: range) -> None:
        """Append placeholders for as many of `offsets` as fit. `end_offset` tells how many did."""
        # A damaged batch may end with the last offset that the index can hold. If the placeholder
        # ended earlier, the next segment would begin inside that batch.
        index_end = self.segment.base_offset + RELATIVE_OFFSET_MAX + 1
        batch_end = offsets.start + RELATIVE_OFFSET_MAX  # No batch has more offsets.
        offsets = range(offsets.start, min(offsets.stop, index_end, batch_end))
        if not offsets:
            return
        for batch in placeholders(kind, offsets, self._epochs, timestamp_ms=self._timestamp_ms):
            self.append(parse_header(batch), batch)
        if kind is Placeholder.MISSING:
            self.missing.append(offsets)

    async def finish(self, aborted: AbortedIndex, *, keeps_layout: bool) -> None:
        """Sync the segment, read it back to verify it, and then write and sync its indexes.

        The segment takes the entries of `aborted` whose markers are within its offsets. Raises
        StorageError if the new segment reads back damaged: no repair can work on such a disk.
        """
        segment = self.segment
        for place in range(len(aborted)):
            if segment.base_offset <= aborted[place].last_offset < self.end_offset:
                segment.aborted.append(aborted[place])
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
        if keeps_layout or found.has_gaps:
            segment.seal = Seal(
                size_bytes=segment.size_bytes, end_offset=self.end_offset, gaps_crc=found.gaps_crc
            )
        await segment.sync_all()
