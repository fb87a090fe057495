"""Decides whether a segment and its indexes are intact. It reads the segment once.

An inspection changes no file. `_Walk` checks each batch's CRC, offsets and leader epoch, and then
the end of the segment. `_IndexCheck` compares the indexes with the same batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from raftlog.base.errors import CorruptMessage, UnsupportedForMessageFormat
from raftlog.base.ids import NO_LEADER_EPOCH, NO_TIMESTAMP, LeaderEpoch, Offset, ProducerId
from raftlog.base.protocol.batches import HEADER_BYTES, TRANSACTIONAL, BatchHeader, size_at, verify
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.placeholders import is_missing, stands_for_damage
from raftlog.node.storage.segments.indexes import (
    AbortedIndex,
    OffsetIndex,
    TimeIndex,
    index_end,
)
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.old_formats import OLD_FORMAT_REASON, has_old_format
from raftlog.node.storage.segments.segment_checksums import Newest, Seal, with_gap
from raftlog.node.storage.segments.segment_reader import SegmentReader

CHUNK_BYTES: Final = 1024 * 1024
BATCHES_PER_SLICE: Final = 400  # Checked in one turn of the event loop, in about a millisecond.
NEVER: Final = 2**63 - 1  # Larger than any offset, position or timestamp.
MISSING_REASON: Final = "the records were damaged, and no other copy has replaced them yet"
SEAL_REASON: Final = "the offsets of the batches differ from their checksum"
ABORTED_REASON: Final = "the index of aborted transactions does not match the segment"


@dataclass(frozen=True)
class Pace:
    """How much an inspection checks at once, and how it waits between these slices."""

    pause: Callable[[int, int], Awaitable[None]]  # Called with the slice's bytes and batch count.
    slice_bytes: int = CHUNK_BYTES  # A larger batch is a slice of its own.
    slice_batches: int = BATCHES_PER_SLICE
    uses_cache: bool = False  # If False, flushed segments are read from the disk itself.


FULL_SPEED: Final = Pace(lambda _bytes, _batches: asyncio.sleep(0), uses_cache=True)


@dataclass(frozen=True, kw_only=True)
class ExpectedSegment:
    """What the log knows about a segment."""

    base_offset: Offset
    end_offset: Offset  # Where the next segment begins, or the log ends.
    size_bytes: int
    epochs: EpochCache
    is_closed: bool = True
    is_end_known: bool = True  # If False, `end_offset` is only an estimate.
    seal: Seal | None = None
    may_be_compacted: bool = False  # Apache Kafka's cleaner leaves gaps between segments.
    # A mirror leaves no gaps, and one lost batch of it can have more offsets than an index reaches.
    is_mirrored: bool = False

    @property
    def is_dense(self) -> bool:
        """True if the segment should have no gaps: it was not compacted, and none is sealed."""
        return not self.may_be_compacted and not (self.seal and self.seal.gaps_crc)


@dataclass(frozen=True, kw_only=True)
class SegmentIndexes:
    """The indexes that are compared with the batches."""

    offsets: OffsetIndex
    times: TimeIndex
    aborted: AbortedIndex
    are_complete: bool = True  # Those of the active segment may lack their newest entries.


@dataclass(kw_only=True)
class Inspection:
    """The result for one segment.

    An inspection ends at the first `problem`. Then `missing`, the gaps and the results for the
    indexes and epochs are incomplete.
    """

    problem: str | None = None  # Why the batches are damaged.
    # The first offset after the intact batches. None for a read error.
    problem_offset: Offset | None = None
    # The offsets of placeholders that wait for a repair.
    missing: list[range] = field(default_factory=list)
    gaps_crc: int = 0
    ends_early: bool = False  # The next segment begins later, after a gap or `missing` offsets.
    is_unreadable: bool = False  # The problem is a read error.
    is_old_format: bool = False  # The format is v0 or v1. That is not damage: keep the segment.
    is_seal_wrong: bool = False  # Some batch may have a wrong offset, but it is unknown which.
    are_indexes_wrong: bool = False
    is_aborted_wrong: bool = False
    are_epochs_wrong: bool = False  # The log's epoch cache is wrong, and the batches are right.
    # The longest distance between two entries of the offset index, not counting its last batch.
    longest_unindexed_bytes: int = 0
    # None if the indexes were not checked, or if a header understates the times of its records.
    newest: Newest | None = None

    @property
    def reason(self) -> str:
        """Why the segment must be closed to readers. Meaningful only if something was found."""
        return self.problem or (ABORTED_REASON if self.is_aborted_wrong else MISSING_REASON)


async def inspect(
    reader: SegmentReader,
    expected: ExpectedSegment,
    indexes: SegmentIndexes | None = None,
    pace: Pace = FULL_SPEED,
) -> Inspection:
    """Read a segment, and return what is wrong with it."""
    walk = _Walk(expected, indexes, pace)
    size_bytes = min(reader.size_bytes, expected.size_bytes)
    wanted_bytes = pace.slice_bytes
    try:
        while walk.position < size_bytes:
            position = walk.position
            left_bytes = size_bytes - position
            chunk = await reader.read(position, min(wanted_bytes, left_bytes))
            try:
                wanted_bytes = walk.feed(chunk, left_bytes=left_bytes)
            except CorruptMessage, UnsupportedForMessageFormat:
                await pace.pause(len(chunk), walk.slice_batch_count)  # These were read, too.
                raise
            await pace.pause(walk.position - position, walk.slice_batch_count)
        _require_whole_file(reader, expected)
        walk.finish()
    except (CorruptMessage, UnsupportedForMessageFormat) as error:
        walk.result.is_unreadable = reader.read_error is not None
        walk.result.problem = reader.read_error or f"at byte {walk.position}, {error}"
        walk.result.problem_offset = None if walk.result.is_unreadable else walk.next_offset
        if walk.position == 0 and not walk.result.is_unreadable and await has_old_format(reader):
            walk.result.is_old_format = True
            walk.result.problem = OLD_FORMAT_REASON
    return walk.result


def _require_whole_file(reader: SegmentReader, expected: ExpectedSegment) -> None:
    if reader.is_missing:
        raise CorruptMessage("the file is missing")
    # An unreadable block reads as zeros. If it had only zeros, the batches look intact.
    if reader.read_error is not None:
        raise CorruptMessage(reader.read_error)
    if reader.size_bytes < expected.size_bytes:
        raise CorruptMessage(f"the file was cut: it had {expected.size_bytes} bytes")


def has_known_epoch(header: BatchHeader, epochs: EpochCache) -> bool:
    """True unless the log has another leader epoch for the offsets of this batch."""
    known = epochs.epoch_at(header.last_offset)
    return header.leader_epoch == known or NO_LEADER_EPOCH in (known, header.leader_epoch)


class _Walk:
    """Checks the batches of a segment in order. Each method raises CorruptMessage at damage."""

    def __init__(
        self, expected: ExpectedSegment, indexes: SegmentIndexes | None, pace: Pace
    ) -> None:
        self.result = Inspection()
        self._pace = pace
        self.position = 0
        self.slice_batch_count = 0  # How many batches the last `feed` has checked.
        self._expected = expected
        self.next_offset = expected.base_offset
        self._last_position = 0  # Where the last checked batch begins.
        self._first_gap_position: int | None = None  # Where the batch after the first gap begins.
        self._epoch: LeaderEpoch | None = None  # Expected of the batches below `_epoch_end`.
        self._epoch_end: Offset = 0
        # The last batch, if its epoch differs from the log's epoch cache. See `_check_epoch`.
        self._unexplained: BatchHeader | None = None
        self._indexes = _IndexCheck(indexes, expected, self.result) if indexes is not None else None

    def feed(self, chunk: memoryview, *, left_bytes: int) -> int:
        """Check batches from the start of `chunk`. Return how many bytes the next call needs."""
        at = 0
        self.slice_batch_count = 0
        for _ in range(self._pace.slice_batches):
            if at == left_bytes:
                break
            if left_bytes - at < HEADER_BYTES:
                raise CorruptMessage("the file ends in the header of a batch")
            if len(chunk) - at < HEADER_BYTES:
                break
            size_bytes = size_at(chunk, at)
            if size_bytes > left_bytes - at:
                raise CorruptMessage(
                    f"a batch of {size_bytes} bytes reaches beyond the end of the file"
                )
            if size_bytes > len(chunk) - at:
                return max(size_bytes, self._pace.slice_bytes)
            self._check(verify(chunk, at), chunk, at)
            at += size_bytes
            self.position += size_bytes
            self.slice_batch_count += 1
        # Ask for the rest of this chunk first: joining it with more bytes would copy it again.
        return len(chunk) - at if len(chunk) - at >= HEADER_BYTES else self._pace.slice_bytes

    def _check(self, header: BatchHeader, chunk: memoryview, at: int) -> None:
        base_offset = header.base_offset
        end_offset = base_offset + header.last_offset_delta + 1
        if base_offset != self.next_offset:
            self._note_gap(base_offset)
        self.next_offset = end_offset
        self._last_position = self.position
        # Look the epoch up only where it changes, in the batches or in the log's epoch cache.
        if header.leader_epoch != self._epoch or end_offset > self._epoch_end:
            self._check_epoch(header)
        if header.record_count == 0 and is_missing(header):
            self._note_missing(range(base_offset, end_offset))
        if self._indexes is not None:
            self._indexes.check(header, self.position, chunk, at)

    def _note_gap(self, end_offset: Offset) -> None:
        if end_offset < self.next_offset:
            raise CorruptMessage(f"offset {end_offset} follows offset {self.next_offset - 1}")
        if self._first_gap_position is None:
            self._first_gap_position = self.position
        self.result.gaps_crc = with_gap(
            self.result.gaps_crc, start_offset=self.next_offset, end_offset=end_offset
        )

    def _note_missing(self, offsets: range) -> None:
        missing = self.result.missing
        if missing and missing[-1].stop == offsets.start:
            offsets = range(missing.pop().start, offsets.stop)
        missing.append(offsets)

    def _check_epoch(self, header: BatchHeader) -> None:
        """Compare a batch's leader epoch with the log's epoch cache.

        A single batch that differs is damaged. Two in a row that differ and have the same epoch
        prove that the cache is wrong. So the decision about a batch that differs waits for the next
        batch.
        """
        previous = self._unexplained
        self._unexplained = None
        if self.result.are_epochs_wrong:
            return
        if previous is not None:
            is_same = header.leader_epoch == previous.leader_epoch
            if not is_same or has_known_epoch(header, self._expected.epochs):
                raise _wrong_epoch(previous)
            self.result.are_epochs_wrong = True
        elif has_known_epoch(header, self._expected.epochs):
            later_starts = self._expected.epochs.starts_between(header.last_offset, NEVER)
            self._epoch = header.leader_epoch
            self._epoch_end = later_starts[0] if later_starts else NEVER
        else:
            self._unexplained = header
            self._epoch = None

    def finish(self) -> None:
        """Check where the segment ends."""
        expected = self._expected
        if self._unexplained is not None:
            raise _wrong_epoch(self._unexplained)
        if expected.is_end_known and self.next_offset > expected.end_offset:
            raise CorruptMessage(f"the last batch ends after offset {expected.end_offset - 1}")
        rest = range(self.next_offset, expected.end_offset)
        self.result.ends_early = expected.is_closed and bool(rest)
        if expected.seal is not None:
            self._check_seal(expected.seal)
        if self.result.ends_early:
            self._check_rest(rest)
        if self._indexes is not None:
            self._indexes.finish(size_bytes=self.position, end_offset=self.next_offset)

    def _check_seal(self, seal: Seal) -> None:
        if self.position < seal.size_bytes and self.result.ends_early:
            raise self._lacks_end()
        # A file of another size may be an older version, from before a compaction. Without
        # compaction, a larger one is the original, which an operator has put over its placeholders.
        has_valid_size = self.position == seal.size_bytes or (
            self.position > seal.size_bytes
            and self._expected.is_dense
            and self.next_offset == seal.end_offset
            and not self.result.gaps_crc
        )
        if not has_valid_size or seal.gaps_crc not in (None, self.result.gaps_crc):
            self.result.is_seal_wrong = True
            raise CorruptMessage(SEAL_REASON)

    def _check_rest(self, rest: range) -> None:
        """Check the offsets between the last batch and the next segment."""
        seal = self._expected.seal
        if self.result.missing and self.result.missing[-1].stop == rest.start:
            self._note_missing(rest)  # See `SegmentWriter.append_placeholder`.
        elif seal is None and self._is_last_offset_doubtful():
            self.result.is_seal_wrong = True
            raise CorruptMessage("the last batch has a gap on both sides, and no other one has")
        elif not (self._may_end_early() if seal is None else seal.end_offset >= rest.stop):
            raise self._lacks_end()

    def _lacks_end(self) -> CorruptMessage:
        return CorruptMessage(
            f"offsets {self.next_offset} to {self._expected.end_offset - 1} are missing"
        )

    # --- adoption: the guesses about a segment without a seal, which are made only once ---

    def _is_last_offset_doubtful(self) -> bool:
        """True if a segment that ends early has no gap except the one before its last batch.

        That batch's base offset may be damaged: no CRC covers it, and no later batch can contradict
        it. But compaction often leaves a single batch, so a segment's only batch is suspected only
        if the time index disagrees with it.
        """
        if self._expected.may_be_compacted or self._first_gap_position != self._last_position:
            return False
        is_contradicted = self._indexes is not None and self._indexes.has_time_entry_in_gap
        return self._last_position > 0 or is_contradicted or self._expected.is_mirrored

    def _may_end_early(self) -> bool:
        """True if the gap before the next segment is no damage.

        Only Apache Kafka leaves such gaps.
        """
        expected = self._expected
        if self.result.missing or (self._indexes is not None and self._indexes.has_entries_left):
            return False  # A repair has written the file, or the indexes name later batches.
        # Without a seal, nothing proves the end. Accept the gap if Kafka can have left it: by
        # compaction, or because the next offset does not fit into this segment's index.
        is_out_of_reach = expected.end_offset >= index_end(expected.base_offset)
        may_be_kafkas = not expected.is_mirrored and (self.result.gaps_crc != 0 or is_out_of_reach)
        return expected.may_be_compacted or may_be_kafkas


def _wrong_epoch(header: BatchHeader) -> CorruptMessage:
    return CorruptMessage(
        f"the batch at offset {header.base_offset} has the wrong leader epoch {header.leader_epoch}"
    )


class _IndexCheck:
    """Compares index entries with the batches, in one pass over both.

    Apache Kafka indexes different batches than raftlog does. Any entry that matches is valid.
    """

    def __init__(
        self, indexes: SegmentIndexes, expected: ExpectedSegment, result: Inspection
    ) -> None:
        self._indexes = indexes
        self._expected = expected
        self._result = result
        self._offset_entries = indexes.offsets.entries()
        self._time_entries = indexes.times.entries()
        self._entry_offset, self._entry_position = next(self._offset_entries, (NEVER, NEVER))
        self._time_ms, self._time_offset = next(self._time_entries, (NEVER, NEVER))
        self.has_time_entry_in_gap = False
        self._indexed_position = 0
        self._last_position = 0
        self._max_timestamp_ms = NO_TIMESTAMP
        self._max_timestamp_offset = expected.base_offset
        self._has_understated_times = False
        # The first offset in this segment of each open transaction.
        self._first_offsets: dict[ProducerId, Offset] = {}
        self._aborted_place = 0  # The first `.txnindex` entry whose marker was not seen yet.
        self._marker_offset = self._next_marker_offset()

    @property
    def has_entries_left(self) -> bool:
        """True if the indexes have entries for batches that were not seen yet."""
        return self._entry_position != NEVER or self._time_offset != NEVER

    def check(self, header: BatchHeader, position: int, chunk: memoryview, at: int) -> None:
        if position >= self._entry_position:
            self._check_offset_entry(header, position)
        self._last_position = position
        if header.max_timestamp_ms > self._max_timestamp_ms:
            self._max_timestamp_ms = header.max_timestamp_ms
            self._max_timestamp_offset = header.base_offset + header.last_offset_delta
        if header.max_timestamp_ms < header.base_timestamp_ms:  # Cheaper than the property.
            self._has_understated_times |= header.understates_time
        while self._time_offset <= header.base_offset + header.last_offset_delta:
            self._result.are_indexes_wrong |= self._time_ms != self._max_timestamp_ms
            self.has_time_entry_in_gap |= self._time_offset < header.base_offset
            self._time_ms, self._time_offset = next(self._time_entries, (NEVER, NEVER))
        while self._marker_offset <= header.base_offset + header.last_offset_delta:
            self._check_aborted_entry(header, chunk[at : at + header.size_bytes])
        if header.attributes & TRANSACTIONAL:
            self._check_transaction(header, chunk[at : at + header.size_bytes])
        elif self._first_offsets and stands_for_damage(header):
            self._first_offsets.clear()  # The destroyed batches may have had their markers.

    def _check_offset_entry(self, header: BatchHeader, position: int) -> None:
        is_right = position == self._entry_position and header.base_offset <= self._entry_offset
        self._result.are_indexes_wrong |= not is_right
        self._note_unindexed()
        self._indexed_position = position
        self._entry_offset, self._entry_position = next(self._offset_entries, (NEVER, NEVER))

    def _note_unindexed(self) -> None:
        unindexed_bytes = self._last_position - self._indexed_position
        self._result.longest_unindexed_bytes = max(
            self._result.longest_unindexed_bytes, unindexed_bytes
        )

    def _next_marker_offset(self) -> Offset:
        aborted = self._indexes.aborted
        has_next = self._aborted_place < len(aborted)
        return aborted[self._aborted_place].last_offset if has_next else NEVER

    def _check_aborted_entry(self, header: BatchHeader, batch: memoryview) -> None:
        """Check that the next `.txnindex` entry points to an abort marker.

        A false entry would hide committed records. A gap or a batch without records proves nothing,
        because the marker may have been there.
        """
        if self._marker_offset < self._expected.base_offset:
            self._result.is_aborted_wrong = True
        elif self._marker_offset >= header.base_offset and header.record_count:
            marker = end_marker(header, batch)
            self._result.is_aborted_wrong |= marker is None or marker.committed
        self._aborted_place += 1
        self._marker_offset = self._next_marker_offset()

    def _check_transaction(self, header: BatchHeader, batch: memoryview) -> None:
        """Track the open transactions, and check that each abort has its `.txnindex` entry."""
        if not header.is_control:
            self._first_offsets.setdefault(header.producer_id, header.base_offset)
            return
        first_offset = self._first_offsets.pop(header.producer_id, None)
        marker = end_marker(header, batch)
        if first_offset is None or marker is None or marker.committed:
            return
        entry = self._indexes.aborted.ending_at(header.last_offset)
        is_right = (
            entry is not None
            and entry.producer_id == header.producer_id
            and entry.first_offset <= first_offset
        )
        self._result.is_aborted_wrong |= not is_right

    def finish(self, *, size_bytes: int, end_offset: Offset) -> None:
        if not self._has_understated_times:
            self._result.newest = Newest(
                timestamp_ms=self._max_timestamp_ms, offset=self._max_timestamp_offset
            )
        self._result.are_indexes_wrong |= self.has_entries_left
        expected = self._expected
        aborted = self._indexes.aborted
        if len(aborted) and expected.is_closed and expected.is_end_known:
            self._result.is_aborted_wrong |= aborted.last_offset >= expected.end_offset
        offsets = self._indexes.offsets
        if len(offsets):  # No later entry limits the offset of the last one.
            self._result.are_indexes_wrong |= offsets.last_entry_offset() >= end_offset
        if self._indexes.are_complete:
            self._note_unindexed()
            has_junk = self._indexes.offsets.is_file_longer or self._indexes.times.is_file_longer
            indexed_ms, _ = self._indexes.times.last_entry
            lacks_newest = size_bytes > 0 and indexed_ms != self._max_timestamp_ms
            self._result.are_indexes_wrong |= has_junk or lacks_newest
