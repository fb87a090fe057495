"""Opening a log. After a clean shutdown, its files are trusted.

After a crash, every batch of the segments above the recovery point is checked. The log is cut before the first bad one, and
indexes, leader epochs and producers are rebuilt from the rest. The first of these segments is checked only behind its flush mark, if it has one.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Generator
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec import Struct

from raftlog.core.log.epochs import EpochCache
from raftlog.core.log.producers import EndMarker, ProducerStates
from raftlog.environment import Buffer, Clock
from raftlog.errors import CorruptMessage, StorageError
from raftlog.ids import Offset
from raftlog.protocol.batches import BatchHeader, decode_batch
from raftlog.protocol.control_records import ControlType, control_type_of, coordinator_epoch_of
from raftlog.slices import in_slices
from raftlog.storage import flush_marks
from raftlog.storage.checkpoints import LEADER_EPOCHS
from raftlog.storage.handles import PartitionDirectory
from raftlog.storage.producer_snapshots import SNAPSHOT_SUFFIX, ProducerSnapshots
from raftlog.storage.scanning import Found, Scan
from raftlog.storage.segment import Segment
from raftlog.storage.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CLEANED,
    DELETED,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SUFFIXES,
    SWAP,
    TIME_INDEX_SUFFIX,
    file_name,
)
from raftlog.storage.steps import run_cold

SEGMENTS_PER_SLICE: Final = 200  # Looked at in one turn of the event loop, 0.01 ms each.
UNCOMMITTED_BYTES_MAX: Final = 128 * 2**20  # Read from each log to find repeated batches. More means an old high watermark.
UNCOMMITTED_BATCHES_MAX: Final = 10_000
RECALLED_INDEX_ENTRIES: Final = 32  # Also read before a flush mark: about so many batches, and at least 128 KiB by default.
RECALLED_BYTES: Final = 6 * 2**20  # Fewer entries are read if they have this much. It holds five batches of the default maximum size.
RECALLED_AGE_MS_MAX: Final = 15 * 60_000  # Producers give a batch up after 2 to 5 minutes by default.

logger = logging.getLogger(__name__)


class Loaded(Struct):
    """The content of a log that was opened."""

    segments: list[Segment]  # Oldest first, at least one.
    epochs: EpochCache
    producers: ProducerStates
    snapshots: ProducerSnapshots
    log_start_offset: Offset
    log_end_offset: Offset
    recovery_point: Offset
    earliest_offset: Offset = 0  # Below `log_start_offset` if the log may be tiered. See tiered.py.


@dataclass(slots=True)
class Loader:
    """Opens one log. Use it once."""

    directory: PartitionDirectory
    clock: Clock
    index_interval_bytes: int
    recovery_point: Offset
    log_start_offset: Offset
    clean_shutdown: bool
    high_watermark: Offset | None = None
    is_synced_later: bool = False  # After a crash, the caller syncs the whole file system before the log is used.
    segments: list[Segment] = field(default_factory=list)
    epochs: EpochCache = field(default_factory=EpochCache)
    producers: ProducerStates = field(default_factory=ProducerStates)
    snapshots: ProducerSnapshots = field(init=False)
    cut_bytes: int = 0

    async def load(self) -> Loaded:
        """Return the log's content, repaired if necessary. Raises StorageError, which names the path."""
        names = set(await self._finish_replacing())
        await in_slices(self._find_files(names))
        self._read_epochs(names)
        if not self.segments:
            self._begin_at(self.log_start_offset)
        end_offset, first = await self._trusted(names)
        marked = None if self.clean_shutdown or first == len(self.segments) else self._resume(self.segments[first], names)
        if marked is not None:
            end_offset = marked.end_offset
        if self.clean_shutdown:
            self.snapshots.truncate(end_offset)
        await self._restore_producers(end_offset, marked=None if marked is None else self.segments[first])
        if first < len(self.segments):
            trusted_offset, end_offset = end_offset, await self._recover_from(first, names, marked)
            self.snapshots.truncate(max(trusted_offset, self.recovery_point))
        elif self.segments[-1].size_bytes >= flush_marks.AT_START_BYTES_MIN:
            self._mark(self.segments[-1], names)
        loaded = self._finish(end_offset)
        if not self.clean_shutdown and not self.is_synced_later:
            await sync_recovered(self.segments[-1], self.directory)
        return loaded

    def _mark(self, active: Segment, names: set[str]) -> None:
        """After a clean stop, the whole segment is on disk."""
        mark = active.flush_mark()
        if mark is None:
            return
        if flush_marks.FLUSH_MARK not in names or flush_marks.read(self.directory) != mark:
            flush_marks.write(self.directory, mark)
        active.marked_bytes = mark.size_bytes

    def _resume(self, segment: Segment, names: set[str]) -> BatchHeader | None:
        """Let the segment end at the log's flush mark, and return its last batch. Return None if there is no mark that fits."""
        mark = flush_marks.read(self.directory) if flush_marks.FLUSH_MARK in names else None
        if mark is None or mark.end_offset > self.recovery_point:
            return None
        header = segment.header_at(mark)
        if header is None or self.epochs.epoch_at(header.last_offset) != header.leader_epoch:
            return None
        return header if segment.resume(mark) else None

    async def _finish_replacing(self) -> list[str]:
        """Complete or undo a compaction that a crash has interrupted. Return the names of the files afterwards.

        A `.swap` segment is complete and takes its place. As in Kafka, it does not count at or above a `.cleaned` file.
        """
        names = self.directory.names()
        if not any(name.endswith((CLEANED, DELETED, SWAP)) for name in names):
            return names
        stages = {stage: [name for name in names if name.endswith(stage) and _base_of(name) >= 0] for stage in (CLEANED, DELETED, SWAP)}
        usable_end = min((_base_of(name) for name in stages[CLEANED]), default=None)
        logs = {_base_of(name) for name in stages[SWAP] if name.endswith(LOG_SUFFIX + SWAP)}
        usable = {base for base in logs if usable_end is None or base < usable_end}
        for name in (*stages[CLEANED], *stages[DELETED], *(name for name in stages[SWAP] if _base_of(name) not in usable)):
            self.directory.remove(name)
        for base_offset in sorted(usable):
            await self._finish_swap(base_offset, names)
        if stages[SWAP]:
            self.directory.sync()
        return self.directory.names()

    async def _finish_swap(self, base_offset: Offset, names: list[str]) -> None:
        """Put a `.swap` segment in the place of those that it covers."""
        segment = self._segment(base_offset)
        segment.stage = SWAP
        segment.stat()
        await segment.load_indexes()
        end_offset, _ = await segment.load_tail()
        logger.info("%s: completing a compaction: %s replaces offsets %d to %d", self.directory, segment.path(), base_offset, end_offset)
        for name in names:
            if name.endswith(SUFFIXES) and base_offset <= _base_of(name) < end_offset:
                self.directory.remove(name)
        segment.enter("")

    def _find_files(self, names: set[str]) -> Generator[None]:
        snapshots = []
        for name in names:
            if name.endswith(".tmp"):
                self.directory.remove(name)
            elif name.endswith(LOG_SUFFIX) and (stem := name.removesuffix(LOG_SUFFIX)).isdigit():
                self.segments.append(self._segment(int(stem)))
            elif name.endswith(SNAPSHOT_SUFFIX) and (stem := name.removesuffix(SNAPSHOT_SUFFIX)).isdigit():
                snapshots.append(int(stem))
        self.segments.sort(key=lambda segment: segment.base_offset)
        for number, segment in enumerate(self.segments, 1):
            segment.stat()
            if number % SEGMENTS_PER_SLICE == 0:
                yield
        self.snapshots = ProducerSnapshots(self.directory, snapshots)
        self.snapshots.keep({segment.base_offset for segment in self.segments}, is_marked=flush_marks.FLUSH_MARK in names)

    def _segment(self, base_offset: Offset) -> Segment:
        return Segment(self.directory, base_offset, index_interval_bytes=self.index_interval_bytes, now_ms=self.clock.wall_ms())

    def _begin_at(self, offset: Offset) -> None:
        segment = self._segment(offset)
        segment.create()
        self.segments.append(segment)

    def _read_epochs(self, names: set[str]) -> None:
        if LEADER_EPOCHS not in names:
            return
        path = self.directory.file(LEADER_EPOCHS)
        try:
            self.epochs = EpochCache.from_text(self.directory.files.read(path).decode())
        except ValueError as error:
            raise StorageError(f"{path} can't be read: {error}") from None

    async def _trusted(self, names: set[str]) -> tuple[Offset, int]:
        """Return where the trusted part of the log ends, and the index of the first segment that must be checked."""
        first = await in_slices(self._first_to_recover(names))
        if first < len(self.segments):
            return self.segments[first].base_offset, first
        active = self.segments[-1]
        end_offset, problem = await active.load_tail()
        if problem is None:
            return end_offset, first
        logger.warning("%s was closed cleanly, but is damaged: %s; checking all of its batches", active.path(), problem)
        return active.base_offset, first - 1

    def _first_to_recover(self, names: set[str]) -> Generator[None, None, int]:
        for place, segment in enumerate(self.segments):
            if place % SEGMENTS_PER_SLICE == SEGMENTS_PER_SLICE - 1:
                yield
            is_active = place == len(self.segments) - 1
            # A segment that ends at the recovery point may have got its last time index entry after the flush.
            if not self.clean_shutdown and (is_active or self.segments[place + 1].base_offset >= self.recovery_point):
                return place
            stem = file_name(segment.base_offset, "")
            if segment.size_bytes and not (stem + INDEX_SUFFIX in names and stem + TIME_INDEX_SUFFIX in names):
                return place
            if stem + ABORTED_INDEX_SUFFIX in names:
                try:
                    segment.load_aborted()
                except ValueError as error:
                    logger.warning("%s is built again: %s", segment.path(ABORTED_INDEX_SUFFIX), error)
                    return place
        return len(self.segments)

    # --- producers ----------------------------------------------------------------------------------------------------

    async def _restore_producers(self, end_offset: Offset, *, marked: Segment | None) -> None:
        """Read the producers as of `end_offset` from the newest snapshot and the trusted batches after it.

        `marked` is the segment that ends there at its flush mark. The crash may have kept the responses to its last batches from their producers.
        """
        self.producers, position = await in_slices(self.snapshots.read(now_ms=self.clock.expiry_ms(), offset_max=end_offset))
        starts = (self.high_watermark, None if marked is None else self._recall_start(marked))
        for start_offset in sorted(start for start in starts if start is not None and start < position):
            if not len(self.producers) or await self._recall(start_offset, position):
                break
        if position < end_offset:
            async for found in self._batches(position, end_offset):
                self._add_producers(found)

    def _recall_start(self, marked: Segment) -> Offset | None:
        """Return where the last batches before a flush mark begin, or None if the log has been idle for too long to get them again.

        All producers share this range. An earlier batch that is repeated is refused, as Kafka does after each snapshot.
        """
        written_ms = max(marked.max_timestamp_ms, self.directory.files.modified_ms(marked.path()))  # Producers may set old timestamps.
        if self.clock.wall_ms() - written_ms > RECALLED_AGE_MS_MAX:
            return None
        for entries in range(1, RECALLED_INDEX_ENTRIES + 1):
            offset = marked.index.offset_before(entries)
            if marked.size_bytes - marked.index.position_for(offset) >= RECALLED_BYTES:
                break
        return offset

    async def _recall(self, start_offset: Offset, end_offset: Offset) -> bool:
        """Add the batches in a range to their producers. Return False, and add none, if they are too many.

        A snapshot has only the last batch of each producer. Earlier ones that were not acknowledged are sent again, and must be recognized.
        """
        left_bytes, left_count = UNCOMMITTED_BYTES_MAX, UNCOMMITTED_BATCHES_MAX
        async with aclosing(self._batches(start_offset, end_offset)) as chunks:
            async for found in chunks:
                for _, header, _ in found:
                    self.producers.recall(header)
                    left_bytes -= header.size_bytes
                left_count -= len(found)
                if left_bytes < 0 or left_count < 0:
                    self.producers.keep_last_batches()  # Those between the recalled ones and the last are missing.
                    return False
        return True

    async def _batches(self, start_offset: Offset, end_offset: Offset) -> AsyncGenerator[list[Found]]:
        """Yield the trusted batches from `start_offset` to the end of the last segment that begins before `end_offset`."""
        for place, segment in enumerate(self.segments):
            if segment.base_offset >= end_offset or start_offset >= end_offset:
                break
            if place + 1 < len(self.segments) and self.segments[place + 1].base_offset <= start_offset:
                continue
            await segment.load_indexes()
            scan = Scan(await run_cold(segment, segment.start_for(start_offset)), segment.size_bytes, crc=False)
            async for found in segment.chunks(scan):
                yield [item for item in found if item[1].base_offset >= start_offset]

    def _add_producers(self, found: list[Found], *, recovered: Segment | None = None) -> None:
        """Replay batches. Aborted transactions are added to the index of a `recovered` segment. The others have theirs."""
        now_ms = self.clock.expiry_ms()
        for _, header, batch in found:
            if header.producer_id >= 0:
                aborted = self.producers.update(header, base_offset=header.base_offset, now_ms=now_ms, marker=end_marker(header, batch))
                if aborted is not None and recovered is not None:
                    recovered.aborted.append(aborted)

    # --- recovery -----------------------------------------------------------------------------------------------------

    async def _recover_from(self, first: int, names: set[str], marked: BatchHeader | None) -> Offset:
        """Check the segments from `first` on, cut the log before the first bad batch, and return its end offset.

        `marked` is the last batch of the first of them that is trusted.
        """
        end_offset = self.segments[first].base_offset
        self.epochs.truncate_from_end(end_offset if marked is None else marked.end_offset)
        for place in range(first, len(self.segments)):
            segment = self.segments[place]
            # A gap means that the crash has lost a segment. Only Kafka's compaction leaves gaps, and below the recovery point.
            if segment.base_offset < end_offset or segment.base_offset > max(end_offset, self.recovery_point):
                self._cut(place, f"{segment.path()} does not begin where the segment before it ends", offset=end_offset)
                break
            behind = marked if place == first else None
            if behind is None and (aborted := file_name(segment.base_offset, ABORTED_INDEX_SUFFIX)) in names:
                self.directory.remove(aborted)
            problem = await segment.recover(partial(self._recovered, segment), behind=behind)
            last_offset = segment.last_offset
            end_offset = segment.base_offset if last_offset is None else last_offset + 1
            if problem is not None:
                self.cut_bytes += segment.file.size() - segment.size_bytes
                segment.file.truncate(segment.size_bytes)
                segment.file.sync()
                self._cut(place + 1, problem, offset=end_offset)
                break
            if place < len(self.segments) - 1:
                segment.seal()
                if self.segments[place + 1].base_offset < self.recovery_point:
                    await segment.sync_all()  # An index was missing. The next flush begins at the recovery point.
                else:
                    segment.write_indexes()
        self.recovery_point = min(self.recovery_point, end_offset)
        return end_offset

    def _recovered(self, segment: Segment, found: list[Found]) -> None:
        for _, header, _ in found:
            if header.leader_epoch != self.epochs.latest_epoch and header.leader_epoch >= 0:
                self.epochs.assign(header.leader_epoch, header.base_offset)
        self._add_producers(found, recovered=segment)

    def _cut(self, place: int, problem: str, *, offset: Offset | None = None) -> None:
        """Remove the segments from `place` on, and log how much was lost."""
        for segment in self.segments[place:]:
            self.cut_bytes += segment.size_bytes
            segment.remove()
        del self.segments[place:]
        logger.warning("%s: cut %d bytes at offset %s: %s", self.directory, self.cut_bytes, offset, problem)

    def _finish(self, end_offset: Offset) -> Loaded:
        start_offset = max(self.log_start_offset, self.segments[0].base_offset)
        if start_offset > end_offset:
            logger.warning("%s: the log ends at %d, below its start offset %d; it is emptied", self.directory, end_offset, start_offset)
            for segment in self.segments:
                segment.remove()
            self.segments.clear()
            self._begin_at(start_offset)
            self.producers.clear()
            self.snapshots.truncate(-1)
            end_offset = start_offset
        self.epochs.truncate_from_end(end_offset)
        self.epochs.truncate_from_start(self.log_start_offset)
        recovery_point = end_offset if self.clean_shutdown else min(self.recovery_point, end_offset)
        return Loaded(self.segments, self.epochs, self.producers, self.snapshots, start_offset, end_offset, recovery_point, self.log_start_offset)


async def sync_recovered(active: Segment, directory: PartitionDirectory) -> None:
    """A log may have been cut just before the crash, or by its recovery. A power loss must not undo this below newer records."""
    await active.file.sync_later()
    await directory.sync_later()


def _base_of(name: str) -> Offset:
    """Return the base offset in the name of a segment's file, or -1."""
    stem = name.partition(".")[0]
    return int(stem) if stem.isdigit() else -1


def end_marker(header: BatchHeader, batch: Buffer) -> EndMarker | None:
    """Return how a control batch ends a transaction, or None for any other batch."""
    if not header.is_control or header.producer_id < 0:
        return None
    try:
        record = decode_batch(batch)[0]
        control_type = control_type_of(record)
        if control_type not in (ControlType.ABORT, ControlType.COMMIT):
            return None
        return EndMarker(committed=control_type == ControlType.COMMIT, coordinator_epoch=coordinator_epoch_of(record))
    except (CorruptMessage, IndexError):
        return None
