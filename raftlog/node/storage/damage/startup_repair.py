"""Repairs a damaged segment at startup, and keeps the intact batches after the damage.

No other replica can be asked yet, so the damaged batches become placeholders, which the broker's
repair replaces later. The order of the steps makes a crash at any point safe:

1. The segment's offsets are closed to readers, and that is saved. So even after a restart, no
   reader skips a placeholder.
2. The new segment is written and synced as `.cleaned`. Startup removes such files.
3. It is renamed to `.swap`. From here on, startup completes the replacement.
4. The damaged file is renamed to `.damaged`, and the new one takes its name.
"""

from __future__ import annotations

import logging
from contextlib import closing
from dataclasses import dataclass

from raftlog.base.environment import Clock
from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.placeholders import Placeholder
from raftlog.node.storage.damage.inspection import SEAL_REASON, ExpectedSegment
from raftlog.node.storage.damage.intact_batches import Salvaged, batch_at, salvage
from raftlog.node.storage.damage.ranges import OFFSET_MAX, DamagedRange, KeptTail, LogDamage
from raftlog.node.storage.damage.segment_writer import SegmentWriter
from raftlog.node.storage.disk.free_space import has_room
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.segments.old_formats import OLD_FORMAT_REASON, has_old_format
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import CLEANED, LOG_SUFFIX, SWAP, file_name
from raftlog.node.storage.segments.segment_reader import WINDOW_BYTES, SegmentReader

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class StartupRepair:
    """Works on the files of one log that is not in use yet. Each method raises StorageError."""

    directory: PartitionDirectory
    clock: Clock
    damage: LogDamage
    cleaned_offset: Offset  # Below it, compaction may have left gaps.

    async def problem_of(self, segment: Segment, expected: ExpectedSegment) -> str | None:
        """Return why `repair` would change the segment, or None."""
        kept_bytes = 0
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            async for piece in salvage(reader, expected, ends_early=True):
                if isinstance(piece, range):
                    problem = f"offsets {piece.start} to {piece.stop - 1} are damaged"
                    return reader.read_error or problem
                if piece.is_corrected:
                    offset = piece.header.base_offset
                    return f"the header of the batch at offset {offset} is damaged"
                kept_bytes += len(piece.content)
        if kept_bytes < expected.size_bytes:
            return reader.read_error or f"the bytes from {kept_bytes} on are no intact batches"
        return None

    async def read_error_of(self, segment: Segment) -> str | None:
        """Return why a block of the segment can't be read, or None."""
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            for position in range(0, reader.size_bytes, WINDOW_BYTES):
                await reader.read(position, WINDOW_BYTES)
                if reader.read_error is not None:
                    break
        return reader.read_error

    async def reaches(self, segment: Segment, offset: Offset) -> bool:
        """True if the segment has `offset` or a later one, after wrong offsets are corrected."""
        expected = ExpectedSegment(
            base_offset=segment.base_offset,
            end_offset=offset,
            size_bytes=segment.size_bytes,
            epochs=EpochCache(),
            is_end_known=False,
        )
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            async for piece in salvage(reader, expected, ends_early=True):
                if isinstance(piece, Salvaged) and piece.header.last_offset >= offset:
                    return True
        return False

    async def has_false_offset(self, segment: Segment, expected: ExpectedSegment) -> bool:
        """True if recovery stopped at an intact batch only because a base offset is damaged.

        The damaged offset is in that batch or in the one before it. A torn write can't cause this,
        and a truncation here would leave the log with a wrong end offset.
        """
        last = segment.last_header()
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            following = await batch_at(reader, segment.size_bytes, reader.size_bytes)
            if last is None or following is None or following.header.base_offset >= last.end_offset:
                return False
            # The batches overlap. The answer is True if `salvage` corrects a header before it finds
            # any missing offsets.
            async for piece in salvage(reader, expected, ends_early=True):
                if isinstance(piece, range) or piece.is_corrected:
                    return isinstance(piece, Salvaged)
        return False

    async def repair(
        self,
        segment: Segment,
        expected: ExpectedSegment,
        epochs: EpochCache,
        problem: str,
        *,
        torn_offset: Offset = OFFSET_MAX,
    ) -> Segment:
        """Replace a damaged segment, and return the new one. The damaged file is kept.

        Damage at or after `torn_offset` counts as a torn write: the new segment ends before it.
        """
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            if await has_old_format(reader):
                raise StorageError(f"{segment.path()} can't be opened: {OLD_FORMAT_REASON}")
        logger.error("%s is damaged: %s", segment.path(), problem)

        # Close the offsets to readers, durably, before any placeholder exists.
        end_offset = expected.end_offset if expected.is_end_known else OFFSET_MAX
        self.damage.add(
            DamagedRange(
                start_offset=segment.base_offset,
                end_offset=end_offset,
                reason=problem,
                is_confirmed=True,
            )
        )
        await self.damage.save(self.directory)

        repaired = Segment(
            self.directory,
            segment.base_offset,
            index_interval_bytes=segment.index_interval_bytes,
            now_ms=self.clock.wall_ms(),
        )
        repaired.stage = CLEANED
        repaired.create()
        try:
            writer = SegmentWriter(
                repaired,
                self.directory.files,
                epochs,
                timestamp_ms=segment.newest_ms(),
                former=segment.seal,
            )
            await self._copy_intact(segment, expected, writer, torn_offset)
            await writer.finish(segment.aborted)
            if writer.contradicts_seal:
                self.damage.doubt(range(segment.base_offset, writer.end_offset), SEAL_REASON)
                await self.damage.save(self.directory)
        except BaseException:
            repaired.remove()
            raise

        # The `.swap` name must be on disk before the damaged segment loses its name.
        repaired.enter(SWAP)
        await self.directory.sync_later()
        segment.close()
        self.keep(file_name(segment.base_offset, LOG_SUFFIX))
        segment.remove()
        repaired.enter("")
        await self.directory.sync_later()
        return repaired

    async def _copy_intact(
        self,
        segment: Segment,
        expected: ExpectedSegment,
        writer: SegmentWriter,
        torn_offset: Offset,
    ) -> None:
        with closing(SegmentReader.open(self.directory.files, segment.path())) as reader:
            has_gaps = segment.seal is not None and segment.seal.gaps_crc
            is_dense = not has_gaps and segment.base_offset >= self.cleaned_offset
            async for piece in salvage(reader, expected, ends_early=False, is_dense=is_dense):
                if isinstance(piece, Salvaged):
                    writer.append(piece.header, piece.content)
                elif piece.start < torn_offset:
                    writer.append_placeholder(Placeholder.MISSING, piece)
                else:
                    return

    def keep(self, name: str) -> None:
        """Rename a file to `NAME.TIME_MS.damaged`, which takes it out of the log."""
        kept_name = self.damage.name_to_keep(name, now_ms=self.clock.wall_ms())
        self.directory.files.rename(self.directory.file(name), self.directory.file(kept_name))

    async def keep_tail(self, segment: Segment, expected: ExpectedSegment) -> None:
        """Save the bytes after the segment's end in a `.damaged` file.

        This is done only if they contain intact batches, and the disk has room. A power loss leaves
        such bytes. So does damage just before a crash, and then they may be the only copy.
        """
        files = self.directory.files
        with closing(SegmentReader.open(files, segment.path())) as reader:
            pieces = salvage(reader, expected, ends_early=True, position=segment.size_bytes)
            last = None
            async for piece in pieces:
                if isinstance(piece, Salvaged):
                    last = piece.header
            if last is None:
                return
            tail_bytes = reader.size_bytes - segment.size_bytes
            if not await has_room(files, self.directory.path, tail_bytes):
                return

            kept_name = self.damage.name_to_keep(
                file_name(segment.base_offset, LOG_SUFFIX), now_ms=self.clock.wall_ms()
            )
            logger.warning(
                "%s has intact batches after a damaged one: they are kept in %s",
                segment.path(),
                kept_name,
            )
            with closing(files.open(self.directory.file(kept_name), create=True)) as copy:
                for position in range(segment.size_bytes, reader.size_bytes, WINDOW_BYTES):
                    window = await reader.read(position, WINDOW_BYTES)
                    copy.write_at(position - segment.size_bytes, (window,))
                await copy.sync_later()
            self.damage.cut_tail = KeptTail(kept_name, last.leader_epoch, last.end_offset)
