"""Compares a segment with its indexes and its flush mark, which are only caches.

See index_checks.py and flush_marks.py for the rules.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import Final
from zlib import crc32

from raftlog.compiled import mypyc_attr
from raftlog.errors import CorruptMessage, StorageError
from raftlog.ids import Offset
from raftlog.protocol.batches import HEADER_BYTES, BatchHeader, iterate_headers, parse_header
from raftlog.storage.segments import index_checks
from raftlog.storage.segments.indexes import (
    ABORTED_ENTRY_BYTES,
    OFFSET_ENTRY_BYTES,
    TIME_ENTRY_BYTES,
    AbortedIndex,
    OffsetIndex,
    TimeIndex,
)
from raftlog.storage.segments.old_formats import file_has_old_format
from raftlog.storage.segments.scanning import Scan, read_warm
from raftlog.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    INDEX_SUFFIX,
    TIME_INDEX_SUFFIX,
    SegmentFiles,
)
from raftlog.storage.segments.stepwise_reads import Steps, run_blocking, run_cold
from raftlog.storage.side_files.flush_marks import FlushMark

SEARCH_BYTES: Final = 16 * 1024  # Read at once to find a batch between two index entries.

# Operators set its level by this name.
logger = logging.getLogger("raftlog.storage.segment_checks")


@mypyc_attr(allow_interpreted_subclasses=True)
class CheckedSegment(SegmentFiles):
    """The methods of a segment that check an index entry or a flush mark before they rely on it."""

    __slots__ = ()

    def start_for(self, offset: Offset) -> Steps[int]:
        """Return the position of a batch from which to search for `offset`. Works in steps."""
        return (yield from self._checked(self.index.position_for(offset)))

    def _checked(self, position: int) -> Steps[int]:
        """Return a position from the index if its entry fits, else that of an earlier one that
        does, or 0.

        Works in steps.
        """
        index = self.index
        back_bytes = 1
        while 0 < position <= index.unchecked_position:
            position = index.boundary_before(position)
            cuts = self.cut_count
            if not position or (yield from index_checks.fits(index, position, self.size_bytes)):
                break
            if cuts == self.cut_count and not self.is_removed:
                self._report_damage(INDEX_SUFFIX)
            position = index.boundary_before(position - back_bytes)
            back_bytes = max(2 * back_bytes, SEARCH_BYTES)  # All entries may be wrong.
        return position

    def end_problem(self, *, end_offset: Offset, next_offset: Offset) -> str | None:
        """Return why batches may be lost between the last one and the next segment, or None.

        A file that was cut between two batches looks intact. Whatever reads producers from it must
        notice the gap, because a lost batch may have ended a transaction.
        """
        if end_offset >= next_offset or self.ends_early:
            return None
        layout = self.layout
        if layout and layout.size_bytes == self.size_bytes and layout.end_offset == next_offset:
            return None
        return f"offsets {end_offset} to {next_offset - 1} are missing"

    def offset_behind(self, offset: Offset, size_bytes: int) -> Offset | None:
        """Return an offset behind the `size_bytes` of batches that begin with `offset`, or None if
        that is not known.

        This may block for a few headers next to these batches.
        """
        index = self.index
        span = index.span_behind(offset, size_bytes)
        if span is None:
            return None
        if (
            index.unchecked_position
            and index.boundary_before(span[0] - 1) <= index.unchecked_position
        ):
            try:
                for position in span:
                    if not run_blocking(self, index_checks.fits(index, position, self.size_bytes)):
                        return None
            except StorageError:
                return None  # The next read of these batches reports it.
        return index.offsets_at(span[1])[1]

    def is_older_than(self, time_ms: int) -> bool:
        """Return True if all records are from before `time_ms`.

        May block, and for long unless `check_newest` came first.
        """
        if self.newest_ms() < time_ms and not self._is_newest_checked:
            run_blocking(self, self._check_newest())
        return self.newest_ms() < time_ms

    async def check_newest(self) -> None:
        """Make sure that `newest` is true, whatever the time index says.

        This reads batches once; the event loop runs in between.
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
        claimed = self.newest()
        cuts = self.cut_count
        size_bytes = self.size_bytes
        end_offset = self.base_offset

        def note(header: BatchHeader) -> None:
            nonlocal end_offset
            end_offset = header.end_offset
            self.note_times(header)

        def is_wanted() -> bool:
            return cuts == self.cut_count and not self.is_removed and not self._is_newest_checked

        start = yield from self.start_for(claimed[1])
        scan = Scan(start, size_bytes, crc=True)
        found = yield from index_checks.newest_in(scan, is_wanted, note)
        if found[0] != claimed[0] and start:
            scan = Scan(0, size_bytes, crc=True)
            found = yield from index_checks.newest_in(scan, is_wanted, note)
        elif start and is_wanted():
            yield from self._note_first_times(start)
        if not is_wanted():
            return
        if found[0] != claimed[0] and scan.problem is None:
            self._report_damage(TIME_INDEX_SUFFIX)
        is_damaged = scan.problem is not None and not file_has_old_format(self.file)
        if is_damaged:
            self.has_understated_times = True  # The batches behind the damage may be newer.
        is_complete = scan.problem is None and size_bytes == self.size_bytes
        if found[0] > self.max_timestamp_ms or (
            is_complete and (found[0] != claimed[0] or found[1] < claimed[1])
        ):
            self.max_timestamp_ms, self.max_timestamp_offset = (
                found[0],
                max(found[1], self.base_offset),
            )
        self.unconfirmed_end_offset = end_offset if is_complete or is_damaged else None
        self._is_newest_checked = True

    def _note_first_times(self, size_bytes: int) -> Steps[None]:
        """Look for understated timestamps in the first batches.

        To look at all would read the whole log. Works in steps.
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
            self.first_timestamp_ms = parse_header(
                await read_warm(self.file, 0, HEADER_BYTES)
            ).max_timestamp_ms

    def flush_mark(self) -> FlushMark | None:
        """Return the present state, or None if the last batch is not known. May block."""
        if not self._recent_ends:
            return None
        position = self._recent_positions[-1]
        indexes = (self.index, self.time_index, self.aborted)
        state = (
            self.base_offset,
            self._recent_ends[-1] + 1,
            self.size_bytes,
            position,
            crc32(self.file.read_at(position, HEADER_BYTES)),
        )
        counts, checksums = (
            [len(index) for index in indexes],
            [index.checksum() for index in indexes],
        )
        return FlushMark._make(
            (*state, *self.newest(), self._bytes_since_entry, *counts, *checksums)
        )

    def header_at(self, mark: FlushMark) -> BatchHeader | None:
        """Return the header of the last batch of a mark, or None if this segment does not have that
        batch there.

        May block.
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
        return (
            header
            if (mark.last_position + header.size_bytes, header.end_offset)
            == (mark.size_bytes, mark.end_offset)
            else None
        )

    def resume(self, mark: FlushMark) -> bool:
        """End at a mark, with the indexes of that moment.

        Return False, and change nothing, if the files do not have them. May block.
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
        if (index.checksum(), time_index.checksum(), aborted.checksum()) != (
            mark.offset_checksum,
            mark.time_checksum,
            mark.aborted_checksum,
        ):
            return False
        aborted.is_file_longer = len(content) > len(aborted) * ABORTED_ENTRY_BYTES
        self._reset()
        self._index = index
        self._time_index = time_index
        self.aborted = aborted
        self.size_bytes = self.marked_bytes = mark.size_bytes
        self.max_timestamp_ms, self.max_timestamp_offset = (
            mark.max_timestamp_ms,
            mark.max_timestamp_offset,
        )
        self._is_newest_checked = False
        self._bytes_since_entry = mark.bytes_since_entry
        self._recent_ends.append(mark.end_offset - 1)
        self._recent_positions.append(mark.last_position)
        return True
