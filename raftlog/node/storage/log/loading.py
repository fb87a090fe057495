"""Loads a log at startup, and recovers it after a crash.

After a clean shutdown, only the end of the log and its small files are checked. After a crash,
every batch in the segments above the recovery point is checked. The first of these segments is
checked only after its flush mark, if it has one (see node/storage/side_files/flush_marks.py).

Invariant: a bad batch counts as a torn write only if it may not have been on disk at a crash. The
log is truncated before the first torn write. Any other bad batch is damage, and its segment is
repaired instead. recovery_bounds.py has the offsets that decide this, and a table of the cases.

A *seal* records where a closed segment ends (see node/storage/segments/segment_checksums.py). A
*placeholder* is a batch that stands for damaged offsets (see node/core/log/placeholders.py).

The steps are:

1. Complete or undo an interrupted compaction.
2. Find the segments and snapshots, take leftover segments out, and read the leader epochs.
3. Find the end of the trusted part, which needs no recovery. Repair the damaged segments after it
   that were completely on disk.
4. Restore the producer state as of that offset.
5. Recover the other segments: check their batches, rebuild indexes, seals, epochs and producers.
6. After a crash, sync the active segment and the directory, unless the caller does that.

A repair or a truncation can change batches that were already replayed. Then `SegmentRepaired` is
raised, and `Log.open` starts over with a new `Loader`.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Generator
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple, NoReturn

from msgspec import Struct
from msgspec import field as msgspec_field

from raftlog.base.environment import Clock
from raftlog.base.errors import CorruptMessage, StorageError
from raftlog.base.ids import NO_UUID, Offset, TopicId
from raftlog.base.protocol.batches import HEADER_BYTES, MAGIC, BatchHeader, parse_header
from raftlog.base.slices import in_slices
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.damage.epoch_scan import continued_epochs, epochs_in
from raftlog.node.storage.damage.inspection import ExpectedSegment, has_known_epoch
from raftlog.node.storage.damage.ranges import (
    DAMAGE_FILE,
    DAMAGED_SUFFIX,
    OFFSET_MAX,
    DamagedRange,
    LogDamage,
)
from raftlog.node.storage.damage.startup_repair import StartupRepair
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.log.producer_snapshots import SNAPSHOT_SUFFIX, ProducerSnapshots
from raftlog.node.storage.log.recovered_epochs import RecoveredEpochs
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.segments.chain import check_chain, deletion_marker
from raftlog.node.storage.segments.interrupted_renames import has_swap_begun, undo_partial_deletions
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.scanning import Found, Scan
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    CLEANED,
    DELETED,
    DERIVED_SUFFIXES,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SUFFIXES,
    SWAP,
    TIME_INDEX_SUFFIX,
    base_of,
    file_name,
)
from raftlog.node.storage.segments.stepwise_reads import run_cold
from raftlog.node.storage.side_files import checkpoints, flush_marks
from raftlog.node.storage.side_files.checkpoints import LEADER_EPOCHS, RebuiltFile

# Handled in one turn of the event loop, at up to 0.05 ms each.
SEGMENTS_PER_SLICE: Final = 100

logger = logging.getLogger(__name__)


class Loaded(Struct):
    """The content of a log that was opened."""

    segments: list[Segment]  # Oldest first, at least one.
    epochs: EpochCache
    producers: ProducerStates
    snapshots: ProducerSnapshots
    local_start_offset: Offset
    log_end_offset: Offset
    recovery_point: Offset
    log_start_offset: Offset = 0  # Below the local start if the log may be tiered. See tiered.py.
    damage: LogDamage = msgspec_field(default_factory=LogDamage)
    # The leader epochs that their file has, or None if that is unknown. Loading may have cut some.
    written_epochs: EpochCache | None = msgspec_field(default_factory=EpochCache)
    unconfirmed_epoch_starts: set[Offset] = msgspec_field(default_factory=set)

    def __post_init__(self) -> None:
        # Unlike the stored offsets, these are in order, whatever the files have said.
        assert self.segments[0].base_offset <= self.local_start_offset
        assert self.log_start_offset <= self.local_start_offset
        assert self.local_start_offset <= self.log_end_offset
        assert self.recovery_point <= self.log_end_offset


class _Gap(NamedTuple):
    """The offsets from `start_offset` on are missing before the batch at `position`."""

    start_offset: Offset
    position: int


class SegmentRepaired(Exception):
    """A segment was changed after its first batches were replayed. Load the log again."""


@dataclass(slots=True)
class Loader:
    """Loads one log. Use an instance only once.

    A `number` is an index into `segments`.
    """

    directory: PartitionDirectory
    clock: Clock
    index_interval_bytes: int
    # The log's own files may correct `first_offset`, `log_start_offset` and `recovery_point`.
    bounds: RecoveryBounds
    topic_id: TopicId = NO_UUID
    # After a crash, the caller syncs the whole file system before the log is used.
    is_synced_later: bool = False
    segments: list[Segment] = field(default_factory=list)
    epochs: EpochCache = field(default_factory=EpochCache)
    stored_epochs: EpochCache = field(init=False)  # As they were before the recovery.
    scanned_epochs: EpochCache | None = None  # See `_scan_epochs`.
    producers: ProducerStates = field(default_factory=ProducerStates)
    snapshots: ProducerSnapshots = field(init=False)
    cut_bytes: int = 0
    damage: LogDamage = field(default_factory=LogDamage)
    # The base offsets of the segments that have raised `SegmentRepaired`, in any attempt. A segment
    # raises it only once, so the attempts end.
    repaired: set[Offset] = field(default_factory=set)
    are_epochs_rebuilt: bool = False
    recovered_offset: Offset = 0  # The end of the last batch that the recovery has read.
    last_gap: _Gap | None = None  # The gap directly before that batch, if there is one.
    # The segment whose recovery begins at its flush mark. Until then, it seems to end at the mark.
    resumed: Segment | None = None

    async def load(self) -> Loaded:
        """Return the log's content, repaired if necessary.

        Raises SegmentRepaired, and StorageError, which names the path.
        """
        names = set(await self._finish_replacing())
        await in_slices(self._find_files(names))
        await self._take_out_leftovers()
        self._find_snapshots(names)
        if DAMAGE_FILE in names:
            self.damage.load(self.directory)
        if not self.segments:
            self._begin_at(self.bounds.log_start_offset)
        await self._read_epochs(names)
        self.stored_epochs = EpochCache.from_text(self.epochs.to_text())
        try:
            return await self._load_segments(names)
        except StorageError:
            await self._repair_unreadable()
            raise

    async def _load_segments(self, names: set[str]) -> Loaded:
        closed_offset = self.bounds.closed_offset  # Recovery may lower the recovery point.
        end_offset, first = await self._find_trusted_part(names)
        await self._repair_flushed(first)

        # A flush mark extends the trusted part into the first segment that needs recovery.
        marked = None
        if not self.bounds.clean_shutdown and first < len(self.segments):
            marked = self._resume(self.segments[first], names)
        if marked is not None:
            end_offset = marked.end_offset
            self.resumed = self.segments[first]

        # Recovery replays its batches on top of the producers of the trusted part.
        if self.bounds.clean_shutdown:
            self.snapshots.truncate(end_offset)
        await self._restore_producers(end_offset)

        if first < len(self.segments):
            trusted_offset = end_offset
            end_offset = await self._recover_from(first, names, marked)
            self.snapshots.truncate(max(trusted_offset, self.bounds.recovery_point))
        elif self.segments[-1].size_bytes >= flush_marks.AT_START_BYTES_MIN:
            self._mark(self.segments[-1], names)

        loaded = self._finish(end_offset, closed_offset=closed_offset)
        if not self.bounds.clean_shutdown:
            await self._replace_torn_checksums()
        if not self.bounds.clean_shutdown and not self.is_synced_later:
            await sync_recovered(self.segments[-1], self.directory)
        return loaded

    async def _replace_torn_checksums(self) -> None:
        """Replace the checksum files that a crash has torn.

        Otherwise a later startup after a clean shutdown would report them as damage. The file of
        the active segment is written with its next flush.
        """
        for segment in self.segments[:-1]:
            if segment.has_damaged_checksums:
                await segment.sync_all()

    def _mark(self, active: Segment, names: set[str]) -> None:
        """Write a flush mark at the end of the active segment, which a clean stop has flushed."""
        mark = active.flush_mark()
        if mark is None:
            return
        if flush_marks.FLUSH_MARK not in names or flush_marks.read(self.directory) != mark:
            flush_marks.write(self.directory, mark)
        active.marked_bytes = mark.size_bytes

    def _resume(self, segment: Segment, names: set[str]) -> BatchHeader | None:
        """Load the segment up to the log's flush mark, and return the last batch before the mark.

        Return None if there is no mark, or if it does not match the segment.
        """
        mark = flush_marks.read(self.directory) if flush_marks.FLUSH_MARK in names else None
        if mark is None or mark.end_offset > self.bounds.recovery_point:
            return None
        header = segment.header_at(mark)
        if header is None or self.epochs.epoch_at(header.last_offset) != header.leader_epoch:
            return None
        return header if segment.resume(mark) else None

    async def _finish_replacing(self) -> list[str]:
        """Complete or undo a compaction that a crash has interrupted.

        Return the names of the files afterwards.

        A `.swap` segment is complete, and replaces the segments that it covers. As in Kafka, it is
        discarded if it begins at or above a `.cleaned` file. It is also discarded after this
        node's clean shutdown: the old segments are whole then, and it may be a copy's leftover.
        """
        names = self.directory.names()
        if not any(name.endswith((CLEANED, DELETED, SWAP)) for name in names):
            return names
        undo_partial_deletions(self.directory)
        names = self.directory.names()
        stages = {
            stage: [name for name in names if name.endswith(stage) and base_of(name) >= 0]
            for stage in (CLEANED, DELETED, SWAP)
        }
        usable_end = min(map(base_of, stages[CLEANED]), default=OFFSET_MAX)
        if self.bounds.clean_shutdown and not self.bounds.is_taken_over:
            usable_end = 0
        swap_bases = {base_of(name) for name in stages[SWAP] if name.endswith(LOG_SUFFIX + SWAP)}
        usable = {base for base in swap_bases if base < usable_end}
        unusable_swaps = [name for name in stages[SWAP] if base_of(name) not in usable]

        # One `.deleted` file stays. It proves that the first segments were deleted, and not lost.
        # The log directory removes it when its checkpoint has the new first segment.
        self.damage.deletion_marker = deletion_marker(names, self.bounds.first_offset)
        marker = None
        if self.damage.deletion_marker is not None:
            first_offset, marker = self.damage.deletion_marker
            self.bounds = replace(self.bounds, first_offset=first_offset)
        for name in (*stages[CLEANED], *stages[DELETED], *unusable_swaps):
            if name != marker:
                self.directory.remove(name)
        if marker is not None and self.directory.files.size(self.directory.file(marker)):
            # Only its name is needed, and the disk may be full.
            checkpoints.replace_unsynced(self.directory.files, self.directory.file(marker), b"")
        for base_offset in sorted(usable):
            await self._finish_swap(base_offset, names)
        if stages[SWAP]:
            self.directory.sync()
        return self.directory.names()

    async def _finish_swap(self, base_offset: Offset, names: list[str]) -> None:
        """Replace the segments that a `.swap` segment covers with that segment."""
        segment = self._segment(base_offset)
        segment.stage = SWAP
        segment.stat()
        await segment.load_indexes()
        end_offset, _ = await segment.load_tail()
        logger.info(
            "%s: completing a compaction: %s replaces offsets %d to %d",
            self.directory,
            segment.path(),
            base_offset,
            end_offset,
        )
        is_begun = has_swap_begun(self.directory, base_offset)
        for name in names:
            if is_begun and base_of(name) == base_offset and not name.endswith(LOG_SUFFIX):
                continue  # The file belongs to the new segment.
            if name.endswith(LOG_SUFFIX) and base_of(name) == base_offset and DAMAGE_FILE in names:
                # The swap was part of a repair, which keeps the damaged file.
                self._repairer.keep(name)
            elif name.endswith(SUFFIXES) and base_offset <= base_of(name) < end_offset:
                self.directory.remove(name)
        segment.enter("")

    def _find_files(self, names: set[str]) -> Generator[None]:
        """List the segments, and read their seals. Works in slices.

        Temporary files are removed. So are the side files of a segment that is gone. A later
        segment with that base offset would use them, and a stale `.txnindex` would hide records.
        Only the seal of a lost first segment stays, for `SegmentReplacer.insert_missing`.
        """
        first_seal = None
        first_offset = self.bounds.first_offset
        if first_offset is not None and any(name.endswith(LOG_SUFFIX) for name in names):
            first_seal = file_name(first_offset, CHECKSUMS_SUFFIX)
        for name in list(names):
            stem, dot, ending = name.rpartition(".")
            is_stray = stem + LOG_SUFFIX not in names and dot + ending in DERIVED_SUFFIXES
            if ending == "tmp" or (is_stray and stem.isdecimal() and name != first_seal):
                self.directory.remove(name)
                names.remove(name)
            elif dot + ending == LOG_SUFFIX and stem.isdecimal():
                self.segments.append(self._segment(int(stem)))
        self.damage.kept_names = tuple(
            sorted(name for name in names if name.endswith(DAMAGED_SUFFIX))
        )
        self.segments.sort(key=lambda segment: segment.base_offset)
        for number, segment in enumerate(self.segments, 1):
            segment.stat()
            if file_name(segment.base_offset, CHECKSUMS_SUFFIX) in names:
                self._read_checksums(segment)
            if number % SEGMENTS_PER_SLICE == 0:
                yield

    def _find_snapshots(self, names: set[str]) -> None:
        """List the snapshots, and remove the needless and the stale ones.

        A snapshot is stale if its open transactions may have lost their markers to the cleaner.
        Kafka and earlier releases keep those. The topic's config is not known yet, so the cleaner's
        checkpoint decides. A log that may be tiered keeps the snapshot of its archived batches.
        """
        stems = (n.removesuffix(SNAPSHOT_SUFFIX) for n in names if n.endswith(SNAPSHOT_SUFFIX))
        self.snapshots = ProducerSnapshots(
            self.directory, [int(stem) for stem in stems if stem.isdecimal()]
        )
        self.snapshots.keep(
            {segment.base_offset for segment in self.segments},
            is_marked=flush_marks.FLUSH_MARK in names,
        )
        first_offset = self.segments[0].base_offset if self.segments else 0
        pinned_offset = first_offset if self.bounds.log_start_offset < first_offset else None
        self.snapshots.remove_below(self.bounds.cleaned_offset, kept_offset=pinned_offset)

    async def _take_out_leftovers(self) -> None:
        """Take the segments out of the log that compaction or retention had already removed.

        They return if the directory was copied over an older copy of itself, as with two runs of
        rsync. A leftover that begins inside an earlier segment would make that seem to end there.
        Without a seal, only an empty segment is suspected.
        """
        leftovers = set(check_chain(self.segments).leftovers)
        previous: Segment | None = None
        for segment in list(self.segments):
            offset = segment.base_offset
            # An empty last segment is normal. If it is a stray after a crash, recovery removes it.
            is_new = segment is self.segments[-1] and offset >= self.bounds.recovery_point
            is_suspect = not is_new and (segment in leftovers or not segment.size_bytes)
            if previous is not None and is_suspect and await self._reaches(previous, offset):
                self._take_out([segment], f"{previous.path()} has its offsets")
            elif segment.size_bytes:
                previous = segment

        # Deleted records before a hole would give wrong producers, and look like damage. A start
        # above the recovery point may be that of a former topic.
        bounds = self.bounds
        starts = (0, bounds.log_start_offset, bounds.first_offset or 0)
        start_offset = max(offset for offset in starts if offset <= max(bounds.recovery_point, 0))
        deleted = [segment for segment in self.segments if segment.base_offset <= start_offset]
        for segment, following in pairwise(deleted):
            offset = following.base_offset
            if not segment.is_sealed_at(offset) and not await self._reaches(segment, offset - 1):
                earlier = self.segments[: self.segments.index(following)]
                self._take_out(earlier, f"the log begins at offset {start_offset}")

    def _take_out(self, leftovers: list[Segment], reason: str) -> None:
        for segment in leftovers:
            logger.warning("%s is a leftover, and leaves the log: %s", segment.path(), reason)
            if segment.size_bytes:
                self._repairer.keep(file_name(segment.base_offset, LOG_SUFFIX))
            segment.remove()
            self.segments.remove(segment)

    async def _reaches(self, segment: Segment, offset: Offset) -> bool:
        """True if the segment has a batch that ends at or after `offset`."""
        # Use a second object, so that the segment itself keeps no unchecked indexes.
        with (
            closing(self._segment(segment.base_offset)) as probe,
            suppress(StorageError, CorruptMessage),
        ):
            probe.stat()
            await probe.load_indexes()
            if not any(header.last_offset >= offset for header, _ in probe.batches_from(offset)):
                return False
            # No CRC covers that offset. The seal or the other batches must confirm it.
            is_sealed = segment.seal is not None and segment.seal.end_offset > offset
            return is_sealed or await self._repairer.reaches(probe, offset)
        return False

    def _read_checksums(self, segment: Segment) -> None:
        try:
            segment.load_checksums()
        except (ValueError, StorageError) as error:
            # After a crash, a torn file is expected and is not reported.
            if self.bounds.clean_shutdown:
                self._note_rebuilt(segment.path(CHECKSUMS_SUFFIX), error)

    def _note_rebuilt(self, path: str, reason: object) -> None:
        logger.warning("%s is built again: %s", path, reason)
        self.damage.rebuilt += (RebuiltFile(path, str(reason)),)

    @property
    def _repairer(self) -> StartupRepair:
        return StartupRepair(
            self.directory, self.clock, self.damage, cleaned_offset=self.bounds.cleaned_offset
        )

    def _segment(self, base_offset: Offset, *, is_stored: bool = True) -> Segment:
        return Segment(
            self.directory,
            base_offset,
            index_interval_bytes=self.index_interval_bytes,
            now_ms=self.clock.wall_ms(),
            is_stored=is_stored,
        )

    def _begin_at(self, offset: Offset) -> None:
        segment = self._segment(offset, is_stored=False)
        segment.create()
        self.segments.append(segment)

    async def _read_epochs(self, names: set[str]) -> None:
        try:
            if LEADER_EPOCHS in names:
                parse = partial(checkpoints.parse_epochs, topic_id=self.topic_id)
                self.epochs = checkpoints.read(
                    self.directory.files, self.directory.file(LEADER_EPOCHS), parse
                )
        except StorageError:
            await self._rebuild_epochs(
                "it can't be read, differs from its checksum, or is another topic's"
            )
            return
        first = self.segments[0]
        start_offset = max(first.base_offset, self.bounds.log_start_offset)
        has_flushed_records = first.size_bytes > 0 and self.bounds.recovery_point > start_offset
        if not len(self.epochs) and has_flushed_records:
            await self._rebuild_epochs("it is missing or empty")
        elif self.bounds.is_start_unknown:
            self._take_start_from_epochs()

    async def _rebuild_epochs(self, reason: str) -> None:
        """Read the leader epochs from all batches."""
        rebuilt = await epochs_in(
            self.directory.files, [segment.path() for segment in self.segments]
        )
        self._note_rebuilt(self.directory.file(LEADER_EPOCHS), reason)
        self.epochs = rebuilt
        self.stored_epochs = EpochCache.from_text(rebuilt.to_text())
        self.are_epochs_rebuilt = True

    def _take_start_from_epochs(self) -> None:
        """Take the log start offset from the first leader epoch, which begins there.

        This keeps deleted records hidden when the checkpoint of the log starts is lost.
        """
        first = self.segments[0]
        if not len(self.epochs) or first.size_bytes < HEADER_BYTES:
            return
        _, start_offset = self.epochs.entries()[0]
        if start_offset <= first.base_offset:
            return
        try:
            header = parse_header(first.file.read_at(0, HEADER_BYTES))
        except StorageError:
            return  # In doubt, no record is hidden. A read or the scrub reports the bad block.
        if header.leader_epoch >= 0 and header.base_offset < start_offset:
            self.bounds = replace(self.bounds, log_start_offset=start_offset)

    async def _find_trusted_part(self, names: set[str]) -> tuple[Offset, int]:
        """Return where the trusted part ends, and the number of the first segment to recover.

        That number is `len(segments)` if no segment needs recovery.
        """
        first = await in_slices(self._first_to_recover(names))
        if first < len(self.segments):
            return self.segments[first].base_offset, first

        # The shutdown was clean, so only the end of the active segment is checked.
        end_offset, problem = await self._load_tail()
        recovery_point = self.bounds.recovery_point
        is_end_unexpected = recovery_point > 0 and end_offset != recovery_point
        is_suspect = problem is not None or is_end_unexpected or not self._has_last_epoch()
        if is_suspect and await self._repair(len(self.segments) - 1):
            end_offset, problem = await self._load_tail()
        if problem is None:
            if not self._has_last_epoch():
                await self._rebuild_epochs("it lacks the epoch of the last batch")
            return end_offset, first

        # The end still can't be read. Recovery of the active segment rebuilds its indexes.
        active = self.segments[-1]
        self._note_rebuilt(active.path(INDEX_SUFFIX), problem)
        return active.base_offset, first - 1

    async def _load_tail(self) -> tuple[Offset, str | None]:
        active = self.segments[-1]
        try:
            return await active.load_tail()
        except StorageError as error:
            return active.base_offset, str(error)

    def _has_last_epoch(self) -> bool:
        header = self.segments[-1].last_header()
        return header is None or has_known_epoch(header, self.epochs)

    # --- damage -----------------------------------------------------------------------------------

    @property
    def _forgotten_offset(self) -> Offset:
        """The offset below which records are deleted, and their leader epochs no longer known."""
        return max(self.bounds.log_start_offset, self.stored_epochs.start_offset or 0)

    def _expected(self, number: int) -> ExpectedSegment:
        segment = self.segments[number]
        is_closed = number < len(self.segments) - 1
        bounds = self.bounds
        end_offset = self.segments[number + 1].base_offset if is_closed else bounds.recovery_point
        # After a crash, the file has no epochs that begin above the recovery point.
        epochs = self.stored_epochs.known_below(bounds.flushed_offset)
        if self.scanned_epochs is not None:
            epochs = self.scanned_epochs.known_below(bounds.torn_offset)
        return ExpectedSegment(
            base_offset=segment.base_offset,
            end_offset=end_offset,
            size_bytes=self.directory.files.size(segment.path()),
            epochs=epochs,
            is_closed=is_closed,
            is_end_known=is_closed or (bounds.clean_shutdown and segment.is_sealed_at(end_offset)),
        )

    async def _repair(self, number: int) -> bool:
        """Replace a segment if its batches are damaged. Return whether they were."""
        segment = self.segments[number]
        expected = self._expected(number)
        problem = await self._repairer.problem_of(segment, expected)
        if problem is not None:
            self.segments[number] = await self._repairer.repair(
                segment, expected, self.epochs, problem, torn_offset=self.bounds.torn_offset
            )
        return problem is not None

    async def _repair_flushed(self, first: int) -> None:
        """Repair damage in the segments that need recovery although they were on disk.

        Such a segment needs recovery because an index is missing, for example.
        """
        for number in range(first, len(self.segments)):
            is_closed = number < len(self.segments) - 1
            if self.bounds.clean_shutdown or (
                is_closed and self.segments[number + 1].base_offset < self.bounds.flushed_offset
            ):
                await self._repair(number)
        if first < len(self.segments) and any(
            found.end_offset > self.segments[first].base_offset for found in self.damage.ranges
        ):
            self.damage.replay_from(self.segments[first].base_offset)

    async def _repair_unreadable(self) -> None:
        """Repair a segment that has a bad block, if there is one, and then raise SegmentRepaired.

        A bad block is damage to one log, not a failure of the whole disk.
        """
        for number, segment in enumerate(self.segments):
            if segment.base_offset in self.repaired:
                continue
            if problem := await self._repairer.read_error_of(segment):
                await self._scan_epochs(segment)
                await self._repair_and_begin_again(number, problem)

    async def _scan_epochs(self, segment: Segment) -> None:
        """Find the leader epochs for the repair of batches that only a journal proves durable.

        The file of the epochs does not have them. With a wrong epoch, a placeholder would end the
        log, or no other replica could fill it.
        """
        start_offset = max(self.bounds.flushed_offset, segment.base_offset)
        if self.bounds.durable_offset <= start_offset:
            return
        found = await epochs_in(self.directory.files, [segment.path()])
        known = self.stored_epochs if start_offset == self.bounds.flushed_offset else self.epochs
        self.scanned_epochs = continued_epochs(
            known, found, start_offset=start_offset, bad=_header_after(segment)
        )

    async def _begin_again_if_damaged(self, number: int) -> None:
        await self._scan_epochs(self.segments[number])
        problem = await self._repairer.problem_of(self.segments[number], self._expected(number))
        if problem is not None:
            await self._repair_and_begin_again(number, problem)

    async def _repair_and_begin_again(self, number: int, problem: str) -> NoReturn:
        segment = self.segments[number]
        self.repaired.add(segment.base_offset)
        # The next attempt reads the producers without the missing batches.
        self.damage.replay_from(segment.base_offset)
        await self._repairer.repair(
            segment,
            self._expected(number),
            self.scanned_epochs or self.stored_epochs,
            problem,
            torn_offset=self.bounds.torn_offset,
        )
        raise SegmentRepaired

    def _first_to_recover(self, names: set[str]) -> Generator[None, None, int]:
        """Return the number of the first segment that needs recovery. Works in slices.

        The segments before it get their aborted transactions and their largest timestamps.
        """
        for number, segment in enumerate(self.segments):
            if number % SEGMENTS_PER_SLICE == SEGMENTS_PER_SLICE - 1:
                yield
            is_active = number == len(self.segments) - 1
            # A segment that ends at the recovery point may have got its last time index entry after
            # the flush.
            if not self.bounds.clean_shutdown and (
                is_active or self.segments[number + 1].base_offset >= self.bounds.recovery_point
            ):
                return number
            stem = file_name(segment.base_offset, "")
            has_indexes = stem + INDEX_SUFFIX in names and stem + TIME_INDEX_SUFFIX in names
            if segment.size_bytes and not has_indexes:
                self._note_rebuilt(segment.path(INDEX_SUFFIX), "an index of the segment is missing")
                return number
            if stem + ABORTED_INDEX_SUFFIX in names or stem + CHECKSUMS_SUFFIX in names:
                try:
                    segment.load_aborted(has_file=stem + ABORTED_INDEX_SUFFIX in names)
                except (ValueError, StorageError) as error:
                    # A crash explains a torn checksum file, and Apache Kafka an outdated one.
                    is_torn = segment.has_damaged_checksums and not self.bounds.clean_shutdown
                    if not is_torn and not (self.bounds.is_taken_over and segment.seal):
                        self._note_rebuilt(segment.path(ABORTED_INDEX_SUFFIX), error)
                    return number
            # Apache Kafka may have changed the segment, and has left its checksum file as it was.
            if not is_active and not self.bounds.is_taken_over:
                segment.adopt_stored_newest(end_offset=self.segments[number + 1].base_offset)
        return len(self.segments)

    # --- producers --------------------------------------------------------------------------------

    async def _restore_producers(self, end_offset: Offset) -> None:
        """Restore the producers as of `end_offset`, from a snapshot and the batches after it."""
        self.producers, position = await in_slices(
            self.snapshots.read(now_ms=self.clock.expiry_ms(), offset_max=end_offset)
        )
        async for found in self._batches(position, end_offset):
            self._add_producers(found)

    async def _batches(
        self, start_offset: Offset, end_offset: Offset
    ) -> AsyncGenerator[list[Found]]:
        """Yield the trusted batches from `start_offset` on, and note the damage among them.

        They reach to the end of the last segment that begins before `end_offset`.
        """
        for number, segment in enumerate(self.segments):
            if segment.base_offset >= end_offset or start_offset >= end_offset:
                break
            if (
                number + 1 < len(self.segments)
                and self.segments[number + 1].base_offset <= start_offset
            ):
                continue
            await segment.load_indexes()
            start = await run_cold(segment, segment.start_for(start_offset))
            scan = Scan(start, segment.size_bytes, crc=True)
            intact_offset = segment.base_offset
            async for found in segment.chunks(scan):
                if found:
                    _, last_header, _ = found[-1]
                    intact_offset = last_header.end_offset
                yield [
                    (position, header, batch)
                    for position, header, batch in found
                    if header.base_offset >= start_offset
                ]
            if scan.problem is not None:
                self._suspect(number, intact_offset, scan.problem)
            elif segment is not self.segments[-1] and segment is not self.resumed:
                self._suspect_early_end(number, intact_offset)

    def _suspect_early_end(self, number: int, end_offset: Offset) -> None:
        """Suspect a closed segment if its batches end early, and no valid gap explains that."""
        next_offset = self.segments[number + 1].base_offset
        problem = self.segments[number].end_problem(end_offset=end_offset, next_offset=next_offset)
        if problem is not None:
            self._suspect(number, end_offset, problem)

    def _suspect(self, number: int, offset: Offset, problem: str) -> None:
        """Mark a segment as damaged from `offset` on. Its repair also replays the producers."""
        base_offset = self.segments[number].base_offset
        end_offset = (
            self.segments[number + 1].base_offset if number + 1 < len(self.segments) else OFFSET_MAX
        )
        # No CRC covers the offset of a batch, so `offset` may lie outside the segment.
        start_offset = offset if base_offset <= offset < end_offset else base_offset
        self.damage.add(
            DamagedRange(start_offset=start_offset, end_offset=end_offset, reason=problem)
        )
        self.damage.replay_from(base_offset)

    def _add_producers(self, found: list[Found], *, recovered: Segment | None = None) -> None:
        """Apply batches to the producer state.

        If they are from a `recovered` segment, aborted transactions are added to its index. Other
        segments have their index already.
        """
        now_ms = self.clock.expiry_ms()
        for _, header, batch in found:
            if header.producer_id >= 0:
                aborted = self.producers.update(
                    header,
                    base_offset=header.base_offset,
                    now_ms=now_ms,
                    marker=end_marker(header, batch),
                )
                if aborted is not None and recovered is not None:
                    recovered.aborted.append(aborted)

    # --- recovery ---------------------------------------------------------------------------------

    async def _recover_from(
        self, first: int, names: set[str], marked: BatchHeader | None
    ) -> Offset:
        """Recover the segments from number `first` on, and return the log end offset.

        The log is truncated before the first bad batch. `marked` is the last batch before the flush
        mark of the first segment, if it has one.
        """
        end_offset = self.segments[first].base_offset
        epochs = RecoveredEpochs(
            self.epochs,
            stored=self.stored_epochs,
            start_offset=end_offset if marked is None else marked.end_offset,
            recovery_point=self.bounds.recovery_point,
            flushed_offset=self.bounds.flushed_offset,
        )
        for number in range(first, len(self.segments)):
            segment = self.segments[number]
            # A gap means that the crash has lost a segment, unless compaction has left it.
            is_after_loss = (
                segment.base_offset > max(end_offset, self.bounds.valid_gaps_end)
                and not self.bounds.clean_shutdown
                and not self.segments[number - 1].is_sealed_at(segment.base_offset)
            )
            if segment.base_offset < end_offset or is_after_loss:
                self._cut(
                    number,
                    f"{segment.path()} does not begin where the segment before it ends",
                    offset=end_offset,
                )
                break
            if number > first:
                self._suspect_early_end(number - 1, end_offset)

            after = marked if number == first else None
            problem = await self._recover_segment(segment, epochs, names, after=after)
            end_offset = segment.end_offset
            # Each of these checks may raise SegmentRepaired, so they come before the truncation.
            if problem is not None:
                await self._before_cut(number, end_offset)
            await self._check_last_offset(number)
            await self._check_last_epoch(number)
            if problem is not None:
                self.damage.had_bad_batch = True
                self.cut_bytes += segment.file.size() - segment.size_bytes
                segment.file.truncate(segment.size_bytes)
                segment.file.sync()
                self._cut(number + 1, problem, offset=end_offset)
                break
            if number < len(self.segments) - 1:
                await self._seal_recovered(number)

        epochs.finish(end_offset)
        recovery_point = min(self.bounds.recovery_point, end_offset)
        self.bounds = replace(self.bounds, recovery_point=recovery_point)
        return end_offset

    async def _recover_segment(
        self,
        segment: Segment,
        epochs: RecoveredEpochs,
        names: set[str],
        *,
        after: BatchHeader | None,
    ) -> str | None:
        """Replay a segment's batches: all of them, or those after the batch `after`.

        Return what is wrong with the first bad batch, or None.
        """
        if after is None:
            # The replay builds this index again.
            aborted_index = file_name(segment.base_offset, ABORTED_INDEX_SUFFIX)
            if aborted_index in names:
                self.directory.remove(aborted_index)
        self.recovered_offset = segment.base_offset if after is None else after.end_offset
        self.last_gap = None
        return await segment.recover(
            partial(self._recovered, segment, epochs),
            after=after,
            forgotten_offset=self._forgotten_offset,
        )

    async def _seal_recovered(self, number: int) -> None:
        """Seal a segment that is not the last one, and write its rebuilt indexes.

        Its seal stays if the crash can't have outdated it, or if offsets are missing at the end.
        """
        segment = self.segments[number]
        segment.complete()
        next_offset = self.segments[number + 1].base_offset
        is_valid = segment.seal is not None and (
            self.bounds.clean_shutdown or self._is_flushed_as_sealed(segment, next_offset)
        )
        if segment.end_offset != next_offset:
            segment.gaps_crc = None
        elif not is_valid:
            segment.seal = segment.seal_at(next_offset)
        if next_offset < self.bounds.recovery_point or self.bounds.clean_shutdown:
            # An index was missing. Sync it here, because a flush begins at the recovery point.
            await segment.sync_all()
        else:
            segment.write_indexes()

    def _is_flushed_as_sealed(self, segment: Segment, end_offset: Offset) -> bool:
        """False if the seal may be from before a truncation, and a crash has lost the new one."""
        return segment.is_sealed_at(end_offset) and end_offset <= self.bounds.valid_gaps_end

    async def _before_cut(self, number: int, end_offset: Offset) -> None:
        """Save the intact bytes after the first bad batch, which is at `end_offset`.

        Raises SegmentRepaired if that batch is damage and not a torn write, or if it contradicts
        the leader epoch of the batch before it.
        """
        segment = self.segments[number]
        expected = self._expected(number)
        may_repair = segment.base_offset not in self.repaired
        if may_repair and (
            end_offset < self.bounds.torn_offset
            or await self._repairer.has_false_offset(segment, expected)
        ):
            await self._begin_again_if_damaged(number)
        last = segment.last_header()
        if may_repair and last is not None and self._is_epoch_contradicted(segment, last):
            logger.warning(
                "%s: cut at offset %d: the next batch has a lower epoch",
                self.directory,
                last.base_offset,
            )
            await self._cut_and_begin_again(number, segment.size_bytes - last.size_bytes)
        await self._repairer.keep_tail(segment, expected)

    def _is_epoch_contradicted(self, segment: Segment, last: BatchHeader) -> bool:
        """True if `last` begins an epoch that is not stored, and the next batch has a lower one.

        Either of the two batches may be damaged. With an epoch that is too high, this log would win
        an election against longer logs.
        """
        if self.bounds.clean_shutdown:
            return False
        entry = (last.leader_epoch, last.base_offset)
        if entry not in self.epochs.entries() or entry in self.stored_epochs.entries():
            return False
        following = _header_after(segment)
        return following is not None and following.leader_epoch < last.leader_epoch

    async def _cut_and_begin_again(self, number: int, position: int) -> NoReturn:
        """Truncate a segment before a batch whose offset or epoch can't be trusted.

        The removed bytes are saved first.
        """
        segment = self.segments[number]
        segment.size_bytes = position
        await self._repairer.keep_tail(segment, self._expected(number))
        segment.file.truncate(position)
        segment.file.sync()
        self.repaired.add(segment.base_offset)
        raise SegmentRepaired

    async def _check_last_offset(self, number: int) -> None:
        """Check the offset of a recovered segment's last batch, if a gap comes before it.

        No CRC covers that offset, and the log would continue from it. If nothing confirms it, the
        segment is repaired or truncated, and SegmentRepaired is raised.

        The truncation is safe. A true gap is in a compacted log that this replica was fetching from
        the leader, so it can fetch the batch again.
        """
        segment = self.segments[number]
        gap = self.last_gap
        if gap is None or self.bounds.clean_shutdown or segment.base_offset in self.repaired:
            return
        expected = self._expected(number)
        seal = segment.seal
        if self.recovered_offset in (expected.end_offset, self.bounds.recovery_point) or (
            seal is not None and seal.gaps_crc and seal == segment.seal_at(seal.end_offset)
        ):
            return
        confirmed_offset = (
            self.bounds.valid_gaps_end if expected.is_closed else self.bounds.recovery_point
        )
        overlaps_next = expected.is_closed and self.recovered_offset > expected.end_offset
        # Only these two cases can be damage. In any other, the batch was not flushed, and bad bytes
        # after it are a torn write.
        if overlaps_next or gap.start_offset < confirmed_offset:
            await self._begin_again_if_damaged(number)
        if self.recovered_offset <= confirmed_offset:
            return

        logger.warning(
            "%s: cut at offset %d: the last batch follows a gap", self.directory, gap.start_offset
        )
        await self._cut_and_begin_again(number, gap.position)

    async def _check_last_epoch(self, number: int) -> None:
        """Repair a segment whose last batch is flushed, but differs from its stored leader epoch.

        No later batch could reveal that damage. Raises SegmentRepaired after a repair.
        """
        segment = self.segments[number]
        last = segment.last_header()
        if last is None or self.bounds.clean_shutdown or segment.base_offset in self.repaired:
            return
        if last.end_offset <= self.bounds.flushed_offset and not has_known_epoch(
            last, self.stored_epochs
        ):
            await self._begin_again_if_damaged(number)

    def _recovered(self, segment: Segment, epochs: RecoveredEpochs, found: list[Found]) -> None:
        """Apply batches that the recovery has checked to the epochs and the producers."""
        for position, header, _ in found:
            has_gap = header.base_offset > self.recovered_offset
            self.last_gap = _Gap(self.recovered_offset, position) if has_gap else None
            self.recovered_offset = header.end_offset
            epochs.add(header)
        self._add_producers(found, recovered=segment)

    def _cut(self, number: int, problem: str, *, offset: Offset | None = None) -> None:
        """Remove the segments from `number` on, and log how much was lost."""
        for segment in self.segments[number:]:
            self.cut_bytes += segment.size_bytes
            segment.remove()
        del self.segments[number:]
        logger.warning(
            "%s: cut %d bytes at offset %s: %s", self.directory, self.cut_bytes, offset, problem
        )

    def _finish(self, end_offset: Offset, *, closed_offset: Offset | None) -> Loaded:
        """Reconcile the start, the end and the leader epochs of the log, and return its content.

        `closed_offset` is where the log ended at a clean shutdown, or None after a crash.
        """
        if self.bounds.log_start_offset > end_offset == closed_offset:
            # The log ends where it was closed. So the start is wrong, perhaps that of a former
            # topic.
            logger.warning(
                "%s: the stored start offset %d is above the log's end, and is ignored",
                self.directory,
                self.bounds.log_start_offset,
            )
            self.bounds = replace(self.bounds, log_start_offset=self.segments[0].base_offset)
        start_offset = max(self.bounds.log_start_offset, self.segments[0].base_offset)
        if start_offset > end_offset:
            logger.warning(
                "%s: the log ends at %d, below its start offset %d; it is emptied",
                self.directory,
                end_offset,
                start_offset,
            )
            for segment in self.segments:
                segment.remove()
            self.segments.clear()
            self._begin_at(start_offset)
            self.producers.clear()
            self.snapshots.truncate(-1)
            end_offset = start_offset
        active = self.segments[-1]
        if self._is_flushed_as_sealed(active, closed_offset or end_offset):
            active.gaps_crc = active.known_gaps_crc
        active.seal = None
        self.epochs.truncate_from_end(end_offset)
        self.epochs.truncate_from_start(self.bounds.log_start_offset)
        recovery_point = end_offset
        if not self.bounds.clean_shutdown:
            recovery_point = min(self.bounds.recovery_point, end_offset)
        self.damage.had_bad_batch |= bool(self.repaired)
        self.damage.keep_within(range(start_offset, end_offset))
        return Loaded(
            segments=self.segments,
            epochs=self.epochs,
            producers=self.producers,
            snapshots=self.snapshots,
            local_start_offset=start_offset,
            log_end_offset=end_offset,
            recovery_point=recovery_point,
            log_start_offset=self.bounds.log_start_offset,
            damage=self.damage,
            written_epochs=None if self.are_epochs_rebuilt else self.stored_epochs,
            unconfirmed_epoch_starts=self._unconfirmed_epoch_starts(),
        )

    def _unconfirmed_epoch_starts(self) -> set[Offset]:
        """Return the start offsets of the epochs that come only from batches, not from the file."""
        stored = set(self.stored_epochs.entries())
        later = self.epochs.entries()[1:]
        return {start for epoch, start in later if (epoch, start) not in stored}


def _header_after(segment: Segment) -> BatchHeader | None:
    """Return the header of the batch at which recovery has stopped, unless it is garbage."""
    try:
        header = parse_header(segment.file.read_at(segment.size_bytes, HEADER_BYTES))
    except StorageError, CorruptMessage:
        return None
    return header if header.magic == MAGIC and header.base_offset == segment.end_offset else None


async def sync_recovered(active: Segment, directory: PartitionDirectory) -> None:
    """Sync the active segment and the directory of a log after a crash.

    The log may have been truncated just before the crash, or by its recovery. A power loss must not
    undo that truncation after newer records were appended.
    """
    await active.file.sync_later()
    await directory.sync_later()
