"""Compares a segment with its indexes and its flush mark, which are only caches.

See index_checks.py and flush_marks.py for the rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final
from zlib import crc32

from raftlog.base.compiled import mypyc_attr
from raftlog.base.errors import CorruptMessage, StorageError
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    BatchHeader,
    iterate_headers,
    parse_header,
    size_at,
)
from raftlog.node.storage.segments import index_checks
from raftlog.node.storage.segments.indexes import (
    ABORTED_ENTRY_BYTES,
    OFFSET_ENTRY_BYTES,
    TIME_ENTRY_BYTES,
    AbortedIndex,
    OffsetIndex,
    TimeIndex,
)
from raftlog.node.storage.segments.old_formats import file_has_old_format
from raftlog.node.storage.segments.scanning import Scan, read_warm
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    INDEX_SUFFIX,
    TIME_INDEX_SUFFIX,
    SegmentFiles,
)
from raftlog.node.storage.segments.stepwise_reads import Steps, run_blocking, run_cold
from raftlog.node.storage.side_files.flush_marks import FlushMark

SEARCH_BYTES: Final = 16 * 1024  # Read at once to find a batch between two index entries.
HEADERS_BYTES: Final = 1024  # Read at once where only the headers matter.

logger = logging.getLogger(__name__)


@mypyc_attr(allow_interpreted_subclasses=True)
class CheckedSegment(SegmentFiles):
    """The methods of a segment that check an index entry or a flush mark before they rely on it."""

    __slots__ = ()

    def start_for(self, offset: Offset) -> Steps[int]:
        """Return the position of a batch from which to search for `offset`. Works in steps."""
        return (yield from self._checked(self.index.position_for(offset)))

    def _checked(self, position: int) -> Steps[int]:
        """Return `position` if its index entry matches the batches. Works in steps.

        Otherwise return the position of an earlier entry that matches, or 0.
        """
        index = self.index
        back_bytes = 1
        while 0 < position <= index.unchecked_position:
            position = index.boundary_before(position)
            cuts = self.cut_count
            if not position or (yield from index_checks.fits(index, position, self.size_bytes)):
                break
            # A mismatch is damage only if the segment was not truncated or removed meanwhile.
            if cuts == self.cut_count and not self.is_removed:
                self._report_damage(INDEX_SUFFIX)
            position = index.boundary_before(position - back_bytes)
            # Double the step: all entries may be wrong.
            back_bytes = max(2 * back_bytes, SEARCH_BYTES)
        return position

    def end_problem(self, *, end_offset: Offset, next_offset: Offset) -> str | None:
        """Return why batches may be lost between this segment and the next one, or None.

        A file that was cut between two batches looks intact. Code that rebuilds producer state from
        it must notice the gap, because a lost batch may have ended a transaction.
        """
        if end_offset >= next_offset or self.ends_early or self.is_sealed_at(next_offset):
            return None
        return f"offsets {end_offset} to {next_offset - 1} are missing"

    def is_ordered_at(self, offset: Offset, *, end_offset: Offset) -> Steps[bool]:
        """Compare the first batch that reaches `offset` with its neighbours. Works in steps.

        No CRC covers a base offset, and a wrong one looks like a gap. But unless the batch stays
        inside a true gap, it overlaps a neighbour or `end_offset`, where the segment ends. Only a
        few headers are read. Raises CorruptMessage.
        """
        size_bytes = self.size_bytes
        start = position = data_position = yield from self.start_for(offset - 1)
        data = memoryview(b"")
        next_offset = self.base_offset
        while position < size_bytes:
            if position + HEADER_BYTES > data_position + len(data):
                data = memoryview((yield position, min(HEADERS_BYTES, size_bytes - position)))
                data_position = position
            header = parse_header(data, position - data_position)
            may_follow_gap = self.known_gaps_crc != 0 or 0 < position == start
            is_next = header.base_offset == next_offset or (
                header.base_offset > next_offset and may_follow_gap
            )
            if not is_next or header.end_offset > end_offset:
                return False
            if next_offset > offset:
                return True
            next_offset = header.end_offset
            position = position + size_at(data, position - data_position)
        return next_offset == end_offset or self.ends_early

    def offset_behind(self, offset: Offset, size_bytes: int) -> Offset | None:
        """Return an offset after the `size_bytes` of batches that begin with `offset`.

        Return None if the index can't tell. This may block to read a few nearby headers.
        """
        index = self.index
        span = index.span_behind(offset, size_bytes)
        if span is None:
            return None
        first_position, last_position = span
        # Entries that were loaded from the file are checked before they are trusted.
        if (
            index.unchecked_position
            and index.boundary_before(first_position - 1) <= index.unchecked_position
        ):
            try:
                for position in span:
                    if not run_blocking(self, index_checks.fits(index, position, self.size_bytes)):
                        return None
            except StorageError:
                return None  # The next read of these batches reports it.
        _, entry_offset = index.offsets_at(last_position)
        return entry_offset

    def is_older_than(self, time_ms: int) -> bool:
        """Return True if all records are from before `time_ms`.

        This may block for a long time, unless `check_newest` was called first.
        """
        if self.newest_ms() < time_ms and not self._is_newest_checked:
            run_blocking(self, self._check_newest())
        return self.newest_ms() < time_ms

    async def check_newest(self) -> None:
        """Verify `newest` against the batches, because the time index may be damaged.

        The batches are read only once, and the event loop runs between the reads.
        """
        while not self._is_newest_checked and not self.is_removed:
            was_loaded = self.is_index_loaded
            cuts = self.cut_count
            try:
                if self._index is None or self._time_index is None:
                    await self.load_indexes()
                await run_cold(self, self._check_newest())
            except StorageError:
                if not self.is_removed:
                    raise
            if self.is_removed:
                self.close()
            elif not was_loaded and cuts == self.cut_count:
                self.forget_indexes()
            await asyncio.sleep(0)

    def _check_newest(self) -> Steps[None]:
        """Compare `newest` with the batches from its offset on.

        If it is wrong, find it in all batches. A truncation ends this early.
        """
        claimed_ms, claimed_offset = self.newest()
        cuts = self.cut_count
        size_bytes = self.size_bytes
        end_offset = self.base_offset

        def note(header: BatchHeader) -> None:
            nonlocal end_offset
            end_offset = header.end_offset
            self.note_times(header)

        def is_wanted() -> bool:
            return cuts == self.cut_count and not self.is_removed and not self._is_newest_checked

        start = yield from self.start_for(claimed_offset)
        scan = Scan(start, size_bytes, crc=True)
        found_ms, found_offset = yield from index_checks.newest_in(scan, is_wanted, note)
        if found_ms != claimed_ms and start:
            # The time index is wrong, so the largest timestamp may be in any batch.
            scan = Scan(0, size_bytes, crc=True)
            found_ms, found_offset = yield from index_checks.newest_in(scan, is_wanted, note)
        elif start and is_wanted():
            yield from self._note_first_times(start)
        if not is_wanted():
            return

        if found_ms != claimed_ms and scan.problem is None:
            self._report_damage(TIME_INDEX_SUFFIX)
        is_damaged = scan.problem is not None and not file_has_old_format(self.file)
        if is_damaged:
            self.has_understated_times = True  # The batches after the damage may be newer.

        # Any scan may raise the timestamp. Only a scan that saw the last batch may lower it.
        is_complete = scan.problem is None and size_bytes == self.size_bytes
        is_claim_wrong = found_ms != claimed_ms or found_offset < claimed_offset
        if found_ms > self.max_timestamp_ms or (is_complete and is_claim_wrong):
            self.max_timestamp_ms = found_ms
            self.max_timestamp_offset = max(found_offset, self.base_offset)
        self.unconfirmed_end_offset = end_offset if is_complete or is_damaged else None
        self._is_newest_checked = True

    def _note_first_times(self, size_bytes: int) -> Steps[None]:
        """Look in the first batches for headers that understate the timestamps of their records.

        Looking at all batches would read the whole log. Works in steps.
        """
        data = yield 0, min(size_bytes, SEARCH_BYTES)
        with contextlib.suppress(CorruptMessage):  # A read of these batches reports it.
            self.note_times(parse_header(data))  # The first batch may be larger than what was read.
            for _, header in iterate_headers(data):
                self.note_times(header)

    def _report_damage(self, suffix: str) -> None:
        if not self._is_damage_reported:
            self._is_damage_reported = True
            logger.warning(
                "%s does not match its segment, so reads are slower until the next scrub. "
                "`raftlog cluster scrub` starts one now",
                self.path(suffix),
            )

    async def load_ages(self) -> None:
        """Read what `newest` and `roll_timestamp_ms` need, so that they do not block."""
        await self.check_newest()
        if self.first_timestamp_ms is None and self.size_bytes and not self.is_removed:
            data = await read_warm(self.file, 0, HEADER_BYTES)
            self.first_timestamp_ms = parse_header(data).max_timestamp_ms

    def flush_mark(self) -> FlushMark | None:
        """Return a mark of the current state, or None if the last batch is unknown. May block."""
        if not self._recent_ends:
            return None
        position = self._recent_positions[-1]
        index = self.index
        time_index = self.time_index
        last_header_crc = crc32(self.file.read_at(position, HEADER_BYTES))
        max_timestamp_ms, max_timestamp_offset = self.newest()
        return FlushMark(
            base_offset=self.base_offset,
            end_offset=self._recent_ends[-1] + 1,
            size_bytes=self.size_bytes,
            last_position=position,
            last_header_crc=last_header_crc,
            max_timestamp_ms=max_timestamp_ms,
            max_timestamp_offset=max_timestamp_offset,
            bytes_since_entry=self._bytes_since_entry,
            offset_entries=len(index),
            time_entries=len(time_index),
            aborted_entries=len(self.aborted),
            offset_checksum=index.checksum(),
            time_checksum=time_index.checksum(),
            aborted_checksum=self.aborted.checksum(),
        )

    def header_at(self, mark: FlushMark) -> BatchHeader | None:
        """Return the header of the mark's last batch. May block.

        Return None if this segment does not have that batch at that position.
        """
        if (
            mark.base_offset != self.base_offset
            or not mark.last_position + HEADER_BYTES <= mark.size_bytes <= self.size_bytes
        ):
            return None
        content = self.file.read_at(mark.last_position, HEADER_BYTES)
        if crc32(content) != mark.last_header_crc:
            return None
        header = parse_header(content)
        end_position = mark.last_position + header.size_bytes
        if end_position != mark.size_bytes or header.end_offset != mark.end_offset:
            return None
        return header

    def resume(self, mark: FlushMark) -> bool:
        """Restore the segment's size and indexes to the moment of a flush mark. May block.

        Return False, and change nothing, if the index files do not begin with the mark's entries.
        """
        index = OffsetIndex.parse(
            self.base_offset,
            self._read_index_now(INDEX_SUFFIX)[: mark.offset_entries * OFFSET_ENTRY_BYTES],
        )
        time_index = TimeIndex.parse(
            self.base_offset,
            self._read_index_now(TIME_INDEX_SUFFIX)[: mark.time_entries * TIME_ENTRY_BYTES],
        )
        content = self._read_index_now(ABORTED_INDEX_SUFFIX)
        try:
            aborted = AbortedIndex.parse(content[: mark.aborted_entries * ABORTED_ENTRY_BYTES])
        except ValueError:
            return False
        found = (index.checksum(), time_index.checksum(), aborted.checksum())
        if found != (mark.offset_checksum, mark.time_checksum, mark.aborted_checksum):
            return False

        aborted.is_file_longer = len(content) > len(aborted) * ABORTED_ENTRY_BYTES
        # The checksum file has this. Recovery does not read the batches before the mark.
        has_empty_batches = self.has_empty_batches
        self._reset()
        self.gaps_crc = None
        self.has_empty_batches = has_empty_batches
        self._index = index
        self._time_index = time_index
        self.aborted = aborted
        self.size_bytes = self.marked_bytes = mark.size_bytes
        self.max_timestamp_ms = mark.max_timestamp_ms
        self.max_timestamp_offset = mark.max_timestamp_offset
        self._is_newest_checked = False
        self._bytes_since_entry = mark.bytes_since_entry
        self._recent_ends.append(mark.end_offset - 1)
        self._recent_positions.append(mark.last_position)
        return True
