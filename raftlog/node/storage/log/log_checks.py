"""The methods of a log that check its stored bytes, and close damaged ranges to readers.

A read that finds something wrong only suspects damage, and the whole segment is closed to readers
at once. The repair then inspects the segment, and opens the part that is intact. So a false alarm
delays readers briefly, but loses no data.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import closing, suppress

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    ApiError,
    CorruptMessage,
    KafkaStorageError,
    RecordsDamaged,
    StorageError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import Offset
from raftlog.base.slices import in_slices, others_run
from raftlog.node.storage.damage.batch_checks import BatchCheck
from raftlog.node.storage.damage.inspection import (
    FULL_SPEED,
    ExpectedSegment,
    Inspection,
    Pace,
    SegmentIndexes,
    inspect,
)
from raftlog.node.storage.damage.ranges import OFFSET_MAX, DamagedRange
from raftlog.node.storage.log.log_state import LogState
from raftlog.node.storage.segments.chain import Chain, check_chain
from raftlog.node.storage.segments.indexes import OffsetIndex, TimeIndex
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import INDEX_SUFFIX, TIME_INDEX_SUFFIX
from raftlog.node.storage.segments.segment_reader import SegmentReader
from raftlog.node.storage.segments.stepwise_reads import Steps, run_blocking, run_cached, run_cold

logger = logging.getLogger(__name__)


class LogChecks(LogState):
    """Checks batches that were read, and whole segments."""

    def suspect(self, offset: Offset, reason: str, *, is_confirmed: bool = False) -> ApiError:
        """Close the segment that has this offset to readers, until it is inspected.

        Return the error to raise to the reader.
        """
        segment = self.segments.holding(offset)
        offsets = self.offsets_of(segment)
        if self.segments.is_abandoned or not offsets:
            # There is nothing to repair.
            return KafkaStorageError(f"{segment.path()} can't be read: {reason}")
        if not self.damage.covers(offsets):
            logger.log(
                logging.ERROR if is_confirmed else logging.WARNING,
                "%s is closed to readers until it is checked and repaired: %s",
                segment.path(),
                reason,
            )
            self.damage.add(
                DamagedRange(
                    start_offset=offsets.start,
                    end_offset=offsets.stop,
                    reason=reason,
                    is_confirmed=is_confirmed,
                )
            )
            self.damage.has_no_copy = False
            self.on_damage(self.topic_partition)
        return self.damage.error_for(offsets, reason, self.topic_partition)

    def suspect_read(self, start_offset: Offset, reason: str) -> ApiError:
        """As `suspect`, for each segment that a read from `start_offset` may have used.

        A read that begins in the gap at the end of a segment gets the batches of a later one.
        """
        if self.segments.holding(start_offset).ends_early:
            for segment in self.segments.from_offset(start_offset)[1:]:
                if segment.size_bytes:
                    self.suspect(segment.base_offset, reason)
                    break
        return self.suspect(start_offset, reason)

    def offsets_of(self, segment: Segment) -> range:
        return range(segment.base_offset, self.segments.end_of(segment, self.log_end_offset))

    # --- batches that were read ---

    async def check(
        self,
        batches: Buffer,
        *,
        start_offset: Offset,
        end_offset: Offset,
        checks_gaps: bool = True,
    ) -> Offset:
        """Check the batches that a read of this range has returned, and return their end offset.

        With `checks_gaps`, the headers around a gap are compared too. Only if they disagree is the
        whole segment inspected. Raises RecordsDamaged, KafkaStorageError.

        If segments have changed since the read began, bad batches may raise nothing. So the caller
        must compare `segments.changes` and read again, as `read_checked` does.
        """
        changes = self.segments.changes
        check = BatchCheck(batches, start_offset, self.epochs)
        try:
            await in_slices(check.in_slices())
            if check.count and check.next_offset > self.log_end_offset:
                raise CorruptMessage(f"offset {check.next_offset - 1} is beyond the log's end")
        except (CorruptMessage, UnsupportedForMessageFormat) as error:
            if changes == self.segments.changes:
                raise self.suspect_read(start_offset, str(error)) from None
            return start_offset

        if not len(batches) and start_offset < min(end_offset, self.log_end_offset):
            check.jumps.append((start_offset, start_offset))
        for segment, steps in self._order_checks(check) if checks_gaps else ():
            with suppress(StorageError, CorruptMessage):
                await self.segments.load_indexes(segment)
                if changes != self.segments.changes or await run_cold(segment, steps):
                    continue
            await self.require_intact(segment)
        return check.next_offset

    def check_at_once(
        self,
        batches: Buffer,
        start_offset: Offset,
        *,
        count_max: int,
        checks_gaps: bool = True,
    ) -> int | None:
        """Return the number of batches if they are intact. Return None if only `check` can tell."""
        check = BatchCheck(batches, start_offset, self.epochs)
        with suppress(StorageError, CorruptMessage, UnsupportedForMessageFormat):
            check.advance(count_max)
            if check.is_done and (
                not (checks_gaps and check.jumps)
                or all(
                    segment.is_index_loaded and run_cached(segment, steps)
                    for segment, steps in self._order_checks(check)
                )
            ):
                return check.count
        return None

    def _order_checks(self, check: BatchCheck) -> Iterator[tuple[Segment, Steps[bool]]]:
        """Yield a comparison of the headers around each jump. A gap may end in a later segment."""
        for offset, base_offset in check.jumps:
            for segment in dict.fromkeys(map(self.segments.holding, (offset, base_offset))):
                yield segment, self._is_ordered(segment, max(offset, segment.base_offset))

    def _is_ordered(self, segment: Segment, offset: Offset) -> Steps[bool]:
        # The end is looked up at the first step, together with the size: the segment may grow.
        return (yield from segment.is_ordered_at(offset, end_offset=self.offsets_of(segment).stop))

    def check_cut(self, offset: Offset) -> None:
        """Check the few batches that a truncation at `offset` reads to find its position.

        Without this check, the log would be truncated at the damage, and an in-sync replica would
        lose committed records.

        This may block. Raises RecordsDamaged, KafkaStorageError.
        """
        segment = self.segments.holding(offset)
        if not segment.base_offset < offset < self.log_end_offset:
            return
        try:
            problem = self._problem_at_cut(segment, offset)
        except StorageError as error:
            raise self.suspect(offset, str(error)) from error
        if problem is not None:
            raise self.suspect(offset, problem)

    def _problem_at_cut(self, segment: Segment, offset: Offset) -> str | None:
        """Return what is wrong with the batches that lead up to `offset`, or None.

        No CRC covers a base offset. A wrong one overlaps a neighbour or the segment's end, so the
        batches before and after them are compared, too.
        """
        position = run_blocking(segment, segment.start_for(offset - 1))
        if position:
            first_offset, _ = segment.index.offsets_at(position)
            position = run_blocking(segment, segment.start_for(first_offset - 1))
        scan = Scan(position, segment.size_bytes, crc=True)
        segment_end = self.offsets_of(segment).stop
        end_offset = segment.base_offset
        is_reached = False
        while (wanted := scan.wanted()) is not None:
            for _, header, _ in scan.feed(segment.file.read_at(*wanted)):
                if header.base_offset < end_offset or header.end_offset > segment_end:
                    return f"a batch claims offset {header.base_offset} after {end_offset - 1}"
                if is_reached:
                    return None
                end_offset = header.end_offset
                is_reached = end_offset >= offset
        return None if is_reached else scan.problem

    # --- whole segments ---

    async def check_newest(self, segment: Segment) -> None:
        """As `Segment.check_newest`. Raises RecordsDamaged if the segment can't be read."""
        try:
            await segment.check_newest()
        except StorageError as error:
            raise self.suspect(segment.base_offset, str(error)) from error
        if segment.is_removed or segment is self.segments.active:
            return
        offsets = self.offsets_of(segment)
        end_offset = segment.unconfirmed_end_offset
        if end_offset is not None and segment.end_problem(
            end_offset=end_offset, next_offset=offsets.stop
        ):
            with suppress(RecordsDamaged):  # The damaged offsets are closed then.
                await self.require_intact(segment)
        segment.unconfirmed_end_offset = None
        # The records at a damaged end may be newer than all others.
        segment.has_understated_times |= self.damage.needs_inspection(offsets[-1:])

    async def require_intact(self, segment: Segment, *, pace: Pace = FULL_SPEED) -> None:
        """Inspect a segment now. Raises RecordsDamaged, KafkaStorageError."""
        try:
            found = await self.inspect(segment, pace=pace)
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error
        if found is not None and self.is_new_damage(found):
            raise self.suspect(segment.base_offset, found.reason)

    async def check_before_copy(self, offset: Offset) -> None:
        """Inspect a segment with gaps if a copy of it begins at `offset`.

        Only its seal shows a batch that has moved inside a gap, and the copy gets a new seal.
        Raises RecordsDamaged, KafkaStorageError.
        """
        segment = self.segments.holding(offset)
        if segment.known_gaps_crc and offset == max(segment.base_offset, self.local_start_offset):
            await self.require_intact(segment)

    def undeleted_damage(self) -> list[DamagedRange]:
        """Return the damage as reports show it: a closed segment may begin with deleted records."""
        undeleted = range(self.local_start_offset, OFFSET_MAX)
        return [each.within(undeleted) for each in self.damage.ranges if each.overlaps(undeleted)]

    def is_new_damage(self, found: Inspection) -> bool:
        """True if an inspection has found damage that readers could still meet."""
        if found.problem is not None or found.is_aborted_wrong:
            return True
        # Placeholders do no harm if they are closed already, or lie before the start of the log.
        missing = (
            range(max(offsets.start, self.local_start_offset), offsets.stop)
            for offsets in found.missing
        )
        return not all(self.damage.covers(offsets) for offsets in missing if offsets)

    async def inspect(self, segment: Segment, *, pace: Pace = FULL_SPEED) -> Inspection | None:
        """Read and check a segment and its indexes. Return None if it has left the log.

        An intact segment without a seal is adopted. Raises StorageError if a file can't be opened.
        """
        while not segment.is_removed and self._failure is None:
            cut_count = segment.cut_count
            was_closed = segment is not self.segments.active
            try:
                expected, found = await self._inspect_once(segment, pace)
            except StorageError:
                if segment.is_removed or self._failure is not None:
                    return None
                raise
            # Appends and a roll do not change the bytes that were read. A truncation does.
            is_active_again = was_closed and segment is self.segments.active
            is_truncated = segment.cut_count != cut_count or is_active_again
            if not is_truncated and not segment.is_removed:
                await self._adopt(segment, expected, found)
                if segment.cut_count == cut_count and not segment.is_removed:
                    return found
        return None

    async def _inspect_once(
        self, segment: Segment, pace: Pace
    ) -> tuple[ExpectedSegment, Inspection]:
        # The indexes are read first, so that they have no entries for batches that come later.
        indexes, are_files_whole = await self._stored_indexes(segment)
        if segment.is_removed:
            raise StorageError(f"{segment.path()} was removed")
        expected = self.expected(segment)
        # Bypassing the cache would force unflushed records to disk, and stall the appends.
        bypasses_cache = not pace.uses_cache and expected.end_offset <= self.flusher.recovery_point
        reader = SegmentReader.open(
            self._directory.files, segment.path(), bypasses_cache=bypasses_cache
        )
        with closing(reader):
            found = await inspect(reader, expected, indexes, pace)
        found.are_indexes_wrong |= not are_files_whole
        return expected, found

    async def _stored_indexes(self, segment: Segment) -> tuple[SegmentIndexes, bool]:
        """Return the indexes as their files have them, and whether those files are complete."""
        written = segment.written_entry_counts()
        is_required = segment.size_bytes > 0 and (
            segment is not self.segments.active or any(written)
        )
        contents = [
            await segment.read_index(suffix) for suffix in (INDEX_SUFFIX, TIME_INDEX_SUFFIX)
        ]
        if segment.has_stale_index_files or written != segment.written_entry_counts():
            # The files are outdated, which is not damage. The next flush writes them.
            contents = [None, None]
            is_required = False

        offset_content, time_content = contents
        offsets = OffsetIndex.parse(segment.base_offset, offset_content or b"")
        times = TimeIndex.parse(segment.base_offset, time_content or b"")
        offset_count, time_count = written
        is_short = len(offsets) < offset_count or len(times) < time_count
        are_files_whole = not is_required or (None not in contents and not is_short)
        indexes = SegmentIndexes(
            offsets=offsets,
            times=times,
            aborted=segment.aborted,
            are_complete=is_required and segment is not self.segments.active,
        )
        return indexes, are_files_whole

    def expected(self, segment: Segment) -> ExpectedSegment:
        """Return what this log knows about a segment now."""
        is_closed = segment is not self.segments.active
        offsets = self.offsets_of(segment)
        return ExpectedSegment(
            base_offset=segment.base_offset,
            end_offset=offsets.stop,
            size_bytes=segment.size_bytes,
            epochs=self.epochs,
            is_closed=is_closed,
            seal=segment.seal if is_closed else segment.seal_at(offsets.stop),
            may_be_compacted=self.config.compacts or segment.base_offset < self.compacted_offset,
            is_mirrored=self.config.has_mirrored_records,
        )

    # --- seals ---

    async def _adopt(self, segment: Segment, expected: ExpectedSegment, found: Inspection) -> None:
        """Seal what an inspection has found in an intact segment. Known gaps never change."""
        if found.problem is not None or not expected.is_closed:
            return
        segment.ends_early = found.ends_early
        if found.newest is None:
            segment.has_understated_times = True
        elif not found.missing:
            segment.adopt_newest(found.newest)  # The scrub stores it.
        if (
            segment.seal is None
            or segment.seal.size_bytes < segment.size_bytes  # The original file was put back.
            or (segment.seal.gaps_crc is None and not found.missing)
        ):
            segment.gaps_crc = found.gaps_crc
            segment.seal = segment.seal_at(expected.end_offset)
            try:
                segment.write_checksums()
            except StorageError as error:
                logger.warning("the seal of %s is not stored: %s", segment.path(), error)
            else:
                await segment.sync_side_files()  # A flush begins at the recovery point.

    def check_chain(self, first_offset: Offset) -> Chain:
        """Compare the segments with their seals. The first one should begin at `first_offset`."""
        return check_chain(
            self.segments.from_offset(0),
            first_offset=first_offset,
            start_offset=self.log_start_offset,
        )

    async def discard_seals(self) -> None:
        """Forget all seals, after a program that ignores them has run. Raises StorageError."""
        sealed = [each for each in self.segments.from_offset(0) if each.seal or each.gaps_crc]
        for segment in sealed:
            segment.discard_seal()
            await others_run()
        if sealed:
            await self._directory.sync_later()

    async def admits_gaps(self, offset: Offset) -> bool:
        """True if compaction can explain another replica's gap at `offset`. Raises StorageError.

        Compaction works on a prefix of the log, so a gap in any later segment counts. So does one
        in the segment before, because a lost segment has lost its seal too.
        """
        damaged = self.segments.holding(offset)
        if not self.expected(damaged).is_dense or (damaged.seal and damaged.seal.gaps_crc is None):
            return True
        for segment in self.segments.ending_at(damaged.base_offset):
            found = await self.inspect(segment) if segment.known_gaps_crc is None else None
            if segment.known_gaps_crc or (found and found.problem is None and found.gaps_crc):
                return True
        return False
