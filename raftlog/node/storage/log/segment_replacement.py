"""Replaces the damaged segments of an open log.

Invariant: a range is closed to readers, on disk too, before its segment is replaced. It is opened
only after the new segment is on disk. So after a crash at any point, the repair begins again.

A replacement has these steps:

1. Save the damaged ranges, and flush the log.
2. Write a new segment from this replica's intact batches and from other sources. Offsets that no
   source has get a placeholder.
3. Sync the new segment, read it again, and swap it in.
4. Keep the old file as `*.damaged`, or remove it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Final

from raftlog.base.environment import Clock, Files
from raftlog.base.errors import RaftlogError, StorageError
from raftlog.node.core.log.placeholders import Placeholder, is_missing
from raftlog.node.storage.damage.inspection import SEAL_REASON
from raftlog.node.storage.damage.intact_batches import Salvaged, salvage
from raftlog.node.storage.damage.segment_writer import SegmentWriter
from raftlog.node.storage.disk.free_space import has_room
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.indexes import AbortedIndex
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_checksums import Seal
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX, file_name
from raftlog.node.storage.segments.segment_reader import WINDOW_BYTES, SegmentReader

type Piece = Salvaged | range
"""An intact batch, or offsets of which no intact copy was found."""

type Copies = Callable[[range], AsyncIterator[Piece]]
"""Yields what other sources, such as other replicas, have for these offsets, in order."""

NO_ROOM: Final = "the disk has no room for a copy of the segment"


class RepairPostponed(RaftlogError):
    """The repair can't be done now, and has changed nothing. Try again later."""


@dataclass(frozen=True, kw_only=True)
class Replacement:
    """The options for replacing one segment."""

    # This source is asked only for offsets whose batches are not taken from this replica.
    copies: Copies
    is_copied_whole: bool = False  # No batch of this replica is used.
    unfound: Placeholder = Placeholder.MISSING  # For the offsets that `copies` does not have.
    keeps_original: bool = True  # The old file stays beside the log, as `*.damaged`.
    must_be_complete: bool = False  # If an offset is not found, the old segment stays.


class SegmentReplacer:
    """Works on one log. Each method raises RepairPostponed, StorageError and KafkaStorageError."""

    def __init__(self, log: Log, files: Files, clock: Clock) -> None:
        self._log = log
        self._files = files
        self._clock = clock

    async def close_segment(self, segment: Segment) -> None:
        """Roll the log if this segment is active, and make sure that the segment has a file."""
        log = self._log
        if segment.is_removed:  # A new file with its name would become a segment at the next start.
            raise RepairPostponed("the log was cut")
        if segment is log.segments.active:
            log.roll()
        if segment is log.segments.active:
            raise RepairPostponed(f"{segment.path()} has no offsets yet")
        await self._restore_name(segment)

    async def _restore_name(self, segment: Segment) -> None:
        """Create the file of a segment again if it was deleted, or replaced by a shorter one.

        If this node still has the former file open, its content is copied. What can't be copied,
        for example because the disk is full, counts as damage.
        """
        path = segment.path()
        stored_bytes = self._files.size(path) if self._files.exists(path) else -1
        unlinked = segment.open_file
        if unlinked is not None and unlinked.size() > stored_bytes:
            with closing(self._files.open(path, create=True)) as copy, suppress(StorageError):
                for position in range(0, unlinked.size(), WINDOW_BYTES):
                    copy.write_at(position, (await unlinked.read_at_cold(position, WINDOW_BYTES),))
                    await asyncio.sleep(0)
        elif stored_bytes < 0:
            self._files.open(path, create=True).close()
        segment.close()  # The next read opens the file that has the name now.

    async def replace(self, segment: Segment, how: Replacement) -> list[range]:
        """Write a closed segment again, and return the offsets that are still missing."""
        log = self._log
        # This comes first: after a crash, readers must not pass the new placeholders.
        await log.save_damage()
        # As in a compaction: recovery after a crash must not check the new segment against the
        # checkpoints of the old one.
        await log.flush()
        if segment.is_removed or segment is log.segments.active:
            raise RepairPostponed("the log was cut")
        changes = log.segments.changes
        offsets = log.offsets_of(segment)
        if not await has_room(self._files, log.directory, segment.size_bytes):
            raise RepairPostponed(NO_ROOM)

        # The new segment is written, synced and read again before it takes the old one's place.
        self._require_unchanged(changes)
        writer = self._begin(offsets, timestamp_ms=self._newest_ms(segment), former=segment.seal)
        try:
            await self._fill(writer, segment, offsets, how, changes)
            rest = range(writer.end_offset, offsets.stop)
            if how.must_be_complete and (writer.missing or rest):
                first = writer.missing[0] if writer.missing else rest
                raise RepairPostponed(
                    f"offsets {first.start} to {first.stop - 1} can't be read, "
                    "and have no other copy"
                )
            await writer.finish(segment.aborted)
            if writer.contradicts_seal and not how.is_copied_whole:
                self._require_unchanged(changes)
                log.damage.doubt(offsets, SEAL_REASON)
                await log.save_damage()  # The swap replaces the seal, which is the only proof.
            self._require_unchanged(changes)
            # Retention uses this time for a segment without timestamps.
            modified_ms = self._files.modified_ms(segment.path())
            if not segment.is_sealed_at(offsets.stop):  # Younger segments may be lost after it.
                modified_ms = max(modified_ms, log.segments.holding(offsets.stop).modified_ms())
            self._files.set_modified_ms(writer.segment.path(), modified_ms)
            may_lack_markers = how.is_copied_whole and log.config.compacts
            if may_lack_markers and not log.prepare_purge(offsets.stop):
                raise RepairPostponed("a producer snapshot is open in another program")
            if not await log.replace_segments(writer.segment, [segment]):
                raise RepairPostponed("the log was cut, or its files are open in another program")
        except StorageError:
            # The files of a deleted log are gone, which is not a disk error.
            self._require_unchanged(changes)
            raise
        finally:
            with suppress(StorageError):  # Then the next start removes it.
                await writer.segment.remove_unless_used()

        await self._retire(segment, is_kept=how.keeps_original)
        # If the new segment has become full, the next attempt puts the rest into another one.
        if rest:
            await self.insert_missing(rest)
            return [*writer.missing, rest]
        return writer.missing

    async def insert_missing(self, offsets: range) -> None:
        """Add a segment with a placeholder for a hole. It is as old as the next segment."""
        changes = self._log.segments.changes
        modified_ms = self._log.segments.holding(offsets.stop).modified_ms()
        lost = self._log.segments.new_segment(offsets.start)
        with suppress(ValueError, StorageError):  # If its seal is left, that may admit gaps.
            lost.load_checksums()
        writer = self._begin(offsets, timestamp_ms=modified_ms, former=lost.seal)
        try:
            writer.append_placeholder(Placeholder.MISSING, offsets)
            await writer.finish(AbortedIndex())
            writer.segment.set_modified_ms(modified_ms)
            await writer.segment.wait_until_free()
            self._require_unchanged(changes)
            self._log.segments.insert(writer.segment)
        finally:
            with suppress(StorageError):  # Then the next start removes it.
                await writer.segment.remove_unless_used()
        await self._files.sync_directory_later(self._log.directory)

    def _begin(self, offsets: range, *, timestamp_ms: int, former: Seal | None) -> SegmentWriter:
        segment = self._log.segments.begin_cleaned(offsets.start)
        return SegmentWriter(
            segment, self._files, self._log.epochs, timestamp_ms=timestamp_ms, former=former
        )

    def _newest_ms(self, segment: Segment) -> int:
        try:
            return segment.newest_ms()
        except StorageError:
            return self._clock.wall_ms()

    def _require_unchanged(self, changes: int) -> None:
        """Raise RepairPostponed if the log was cut or deleted during an `await`."""
        if changes != self._log.segments.changes:
            raise RepairPostponed("the log has changed")

    async def _fill(
        self,
        writer: SegmentWriter,
        segment: Segment,
        offsets: range,
        how: Replacement,
        changes: int,
    ) -> None:
        """Write batches and placeholders up to the end of `offsets`, or until `writer` is full."""
        own = no_copies(offsets) if how.is_copied_whole else self._own_pieces(segment)
        async for own_piece in own:
            self._require_unchanged(changes)
            if isinstance(own_piece, Salvaged):
                writer.append(own_piece.header, own_piece.content)
            elif not await self._fill_from_copies(writer, own_piece, how):
                if own_piece.stop < offsets.stop:
                    raise RepairPostponed("the other copy is too large for this segment")
                return
        # A gap at the end is filled. Otherwise the segment would look as if it was cut short.
        writer.append_placeholder(Placeholder.COMPACTED, range(writer.end_offset, offsets.stop))

    async def _own_pieces(self, segment: Segment) -> AsyncIterator[Piece]:
        """Yield this replica's intact batches, and the offsets that need another source."""
        expected = self._log.expected(segment)
        with closing(SegmentReader.open(self._files, segment.path())) as reader:
            salvaged = salvage(reader, expected, ends_early=False, is_dense=expected.is_dense)
            async for piece in _merged(salvaged):
                yield piece

    async def _fill_from_copies(
        self, writer: SegmentWriter, offsets: range, how: Replacement
    ) -> bool:
        """Write what the other sources have for these offsets.

        Return False if the segment is full.
        """
        writer.has_copies = True
        # Records below the log start offset are deleted, and are not requested.
        start_offset = max(offsets.start, self._log.local_start_offset)
        wanted = range(min(start_offset, offsets.stop), offsets.stop)
        if not wanted:
            writer.append_placeholder(Placeholder.COMPACTED, range(writer.end_offset, offsets.stop))
        async for piece in how.copies(wanted):
            first_offset = piece.header.base_offset if isinstance(piece, Salvaged) else piece.start
            if first_offset <= wanted.start:  # This covers the deleted offsets before it, if any.
                writer.append_placeholder(
                    Placeholder.COMPACTED, range(writer.end_offset, first_offset)
                )
            if isinstance(piece, range):
                writer.append_placeholder(how.unfound, piece)
                if piece and writer.end_offset < piece.stop:
                    return False  # Otherwise the rest would be filled like a gap from compaction.
            elif first_offset < writer.end_offset or piece.header.end_offset > offsets.stop:
                # The batch overlaps this replica's own batches. It may be skipped only if it is
                # empty.
                if piece.header.record_count:
                    raise RepairPostponed(
                        f"the other copy has another batch at offset {first_offset}"
                    )
            elif not writer.has_room_for(piece.header):
                # The next segment begins at this batch, or as near to it as the index allows.
                gap = range(writer.end_offset, first_offset)
                writer.append_placeholder(Placeholder.COMPACTED, gap)
                return False
            else:
                writer.append(piece.header, piece.content)
        return True

    async def _retire(self, segment: Segment, *, is_kept: bool) -> None:
        """Remove the files of a replaced segment. Its `.log` is kept if it was damaged."""
        log = self._log
        if is_kept and self._files.size(segment.path()):
            name = log.damage.name_to_keep(
                file_name(segment.base_offset, LOG_SUFFIX), now_ms=self._clock.wall_ms()
            )
            self._files.rename(segment.path(), f"{log.directory}/{name}")
        await self._files.sync_directory_later(log.directory)
        await segment.wait_until_free()
        await segment.remove_later()


async def _merged(pieces: AsyncIterator[Piece]) -> AsyncIterator[Piece]:
    """Join the ranges and the placeholders that wait for a repair, where they follow each other.

    A missing batch may reach across their borders.
    """
    missing = range(0)
    async for piece in pieces:
        if isinstance(piece, Salvaged) and is_missing(piece.header):
            piece = range(piece.header.base_offset, piece.header.end_offset)
        if isinstance(piece, range):
            missing = range((missing or piece).start, piece.stop)
            continue
        if missing:
            yield missing
        missing = range(0)
        yield piece
    if missing:
        yield missing


async def no_copies(offsets: range) -> AsyncIterator[Piece]:
    """Report all offsets as not found."""
    if offsets:
        yield offsets
