"""The log of one partition: how it is created, opened, flushed and closed.

A log has parts with one task each: `segments` (LogSegments), `epochs`, `producers`, their
snapshots, and `flusher` (LogFlusher), which knows what is on disk. Its other methods are in
appending.py, reading.py, removal.py, tiered.py, log_checks.py and derived_files.py.

Appends, reads from the page cache and truncations are synchronous and run on the event loop, so
they are never interleaved. A method that may wait for the disk is a coroutine. Segments may be
truncated, removed or replaced while it waits. So it notes `segments.changes` first, and compares
that counter after an `await`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Clock
from raftlog.base.errors import DiskFull, KafkaStorageError, StorageError
from raftlog.base.ids import NO_UUID, Offset, TopicId, TopicPartition
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.log.appending import LogAppends
from raftlog.node.storage.log.derived_files import DerivedFiles
from raftlog.node.storage.log.loading import Loaded, Loader, SegmentRepaired
from raftlog.node.storage.log.log_identity import LogIdentity, identify
from raftlog.node.storage.log.producer_snapshots import ProducerSnapshots
from raftlog.node.storage.log.recovery_bounds import NOTHING_STORED, RecoveryBounds
from raftlog.node.storage.log.tiered import TieredLog
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.side_files import checkpoints, flush_marks
from raftlog.node.storage.side_files.checkpoints import RebuiltFile

logger = logging.getLogger(__name__)


class Log(LogAppends, DerivedFiles, TieredLog):
    """One partition's log. Open one with `Log.open`, make a new one with `Log.create`."""

    # --- opening and closing ----------------------------------------------------------------------

    @classmethod
    def create(
        cls,
        directory: PartitionDirectory,
        *,
        topic_partition: TopicPartition,
        topic_id: TopicId,
        config: TopicConfig,
        clock: Clock,
    ) -> Log:
        """Return a new, empty log and create its directory. Raises StorageError.

        Nothing is synced here. After a power loss, the metadata log says which partitions to create
        again.
        """
        directory.files.make_directory(directory.path)
        segment = Segment(
            directory, 0, index_interval_bytes=config.index_interval_bytes, now_ms=clock.wall_ms()
        )
        try:
            checkpoints.replace_unsynced(
                directory.files,
                directory.file(checkpoints.PARTITION_METADATA),
                checkpoints.format_partition_metadata(topic_id),
            )
            segment.create(config.segment_bytes if config.preallocate else 0)
        except DiskFull:
            # The next attempt may be in another log directory, so no half of a log may stay.
            if all(name.startswith(checkpoints.PARTITION_METADATA) for name in directory.names()):
                directory.files.remove_tree(directory.path)
            raise
        loaded = Loaded(
            segments=[segment],
            epochs=EpochCache(),
            producers=ProducerStates(),
            snapshots=ProducerSnapshots(directory),
            local_start_offset=0,
            log_end_offset=0,
            recovery_point=0,
        )
        log = cls(
            directory,
            loaded,
            topic_partition=topic_partition,
            topic_id=topic_id,
            config=config,
            clock=clock,
        )
        log.flusher.assume_unsynced()
        return log

    @classmethod
    async def open(
        cls,
        directory: PartitionDirectory,
        *,
        topic_partition: TopicPartition,
        config: TopicConfig,
        clock: Clock,
        bounds: RecoveryBounds = NOTHING_STORED,
        is_synced_later: bool = False,
        identity: LogIdentity | None = None,
    ) -> Log:
        """Return the log in `directory`. After a crash, recover it within `bounds`.

        Its topic id is NO_UUID if no file has one. `is_synced_later` means that the caller syncs
        the whole file system before the log is used. Raises StorageError.
        """
        topic_id, stated_id = identity or identify(directory, clean_shutdown=bounds.clean_shutdown)
        loader = partial(
            Loader,
            directory,
            clock,
            index_interval_bytes=config.index_interval_bytes,
            bounds=bounds,
            is_synced_later=is_synced_later,
            topic_id=topic_id,
            repaired=set(),
        )
        loaded = None
        # This loop ends, because all attempts share `repaired`: a segment causes at most one retry.
        while loaded is None:
            try:
                loaded = await loader().load()
            except SegmentRepaired:
                directory.handles.close_in(directory.path)
        log = cls(
            directory,
            loaded,
            topic_partition=topic_partition,
            topic_id=topic_id,
            config=config,
            clock=clock,
        )
        if not bounds.clean_shutdown:
            log.flusher.assume_unsynced()
            # A log without a topic id has no partition.metadata to sync.
            log.flusher.is_identity_synced = topic_id.int == 0
        if stated_id == NO_UUID and topic_id != NO_UUID:
            log.restore_topic_id(topic_id)
        elif stated_id != topic_id:
            log.overruled_topic_id = stated_id
        return log

    def set_topic_id(self, topic_id: TopicId) -> None:
        """Write the topic id, which was lost in a crash or damaged. Raises StorageError."""
        if topic_id != self.topic_id and len(self.epochs):
            self.flusher.forget_epochs()  # The file of the epochs also has the topic id.
        self.topic_id = self.flusher.topic_id = topic_id
        self.overruled_topic_id = NO_UUID
        self.write_topic_id()

    def restore_topic_id(self, topic_id: TopicId) -> None:
        """As `set_topic_id`, and report the file as damaged."""
        path = self._directory.file(checkpoints.PARTITION_METADATA)
        logger.warning("%s is missing or damaged, and is written again", path)
        self.set_topic_id(topic_id)
        self.damage.rebuilt += (RebuiltFile(path, "it did not have the id of the topic"),)

    async def close(self) -> None:
        """Flush, write a producer snapshot and close: the next start need not check this log.

        Raises KafkaStorageError.
        """
        if self._failure is None:
            try:
                self.segments.active.complete()
                self.segments.active.write_indexes()
            except StorageError as error:
                raise KafkaStorageError(str(error)) from error
            self._snapshots.begin(self.producers, self.log_end_offset)
            await self.flush()
        self.refuse_appends("it is closed")
        self.segments.close()

    async def write_all(self) -> bool:
        """Write everything that `close` would sync, and refuse further appends.

        closing.py has the steps that follow. Return False, and write nothing, if the log has failed
        or is closed. Raises KafkaStorageError.
        """
        if self._failure is not None:
            return False
        self.refuse_appends("it is closed")
        self._snapshots.begin(self.producers, self.log_end_offset)
        try:
            self.segments.active.complete()
            await self.flusher.write_all()
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error
        return True

    def close_synced(self) -> None:
        """Close a log that is on disk as a whole."""
        self.flusher.recovery_point = self.log_end_offset
        self.segments.close()

    def abandon(self) -> None:
        """Close the files without writing anything.

        This is for a log that is taken out of use, and for a simulated crash.
        """
        self._snapshots.abandon()
        self.segments.abandon()
        self.refuse_appends("it is closed")

    def moved(self, path: str) -> None:
        """Note that the directory was renamed. The next sync makes its new name durable."""
        self._directory.path = path
        self.segments.are_names_synced = self.flusher.is_identity_synced = False

    def take_over(self, former: Log) -> None:
        """Adopt the state of a log with the same records, which this log replaces.

        Some of that state can't be derived from the remaining records.
        """
        assert self.local_start_offset == former.local_start_offset
        assert self.log_end_offset == former.log_end_offset
        self.log_start_offset = former.log_start_offset
        self.epochs.clear()
        for epoch, start_offset in former.epochs.entries():
            self.epochs.assign(epoch, start_offset)
        self.unconfirmed_epoch_starts = former.unconfirmed_epoch_starts
        self.producers = former.producers
        self.purge_count = former.purge_count
        self.compaction_limit = former.compaction_limit
        self._snapshots.begin(self.producers, self.log_end_offset)

    # --- changes that other parts of the broker ask for -------------------------------------------

    def attach(
        self,
        *,
        compacted_offset: Offset,
        on_rolled: Callable[[TopicPartition], None],
        on_truncated: Callable[[TopicPartition], None],
        on_checkpoint_due: Callable[[], None],
        on_damage: Callable[[TopicPartition], None],
    ) -> None:
        """Make this log a part of a log directory, which gets its events from now on."""
        self.compacted_offset = compacted_offset
        self.on_rolled = on_rolled
        self.on_truncated = on_truncated
        self.on_checkpoint_due = on_checkpoint_due
        self.on_damage = on_damage

    def include_lost_records(self, start_offset: Offset) -> None:
        """Move the local start back to records whose segment is lost, so that they are repaired.

        Records below the log start offset stay deleted.
        """
        start_offset = max(start_offset, self.log_start_offset)
        self.local_start_offset = min(self.local_start_offset, start_offset)
        assert self.log_start_offset <= self.local_start_offset <= self.log_end_offset

    def skip_to(self, end_offset: Offset) -> None:
        """Move the end over offsets that have no records, and begin a new segment there.

        Raises KafkaStorageError.
        """
        assert end_offset > self.log_end_offset
        self.log_end_offset = end_offset
        self.roll()

    def begin_copy(self) -> None:
        """Pause compaction, because the log is being copied to another disk."""
        self.is_copied = True

    def end_copy(self) -> None:
        self.is_copied = False

    def keep_tombstones(self, *, is_needed: bool) -> None:
        """Say whether a backup needs the tombstones and markers that compaction would remove."""
        self.keeps_tombstones = is_needed

    def limit_compaction(self, end_offset: Offset | None) -> None:
        """Let compaction stop at this offset. None removes the limit."""
        self.compaction_limit = end_offset

    def note_purge(self) -> None:
        """Note that tombstones or markers may be gone, so that readers of the whole log restart."""
        self.purge_count += 1

    def note_zero_copy(self, end_offset: Offset) -> None:
        """Note that a socket may refer to the pages of records below this offset."""
        assert self.allows_zero_copy
        self.zero_copy_end_offset = max(self.zero_copy_end_offset, end_offset)

    def note_pages_released(self, start_offset: Offset) -> None:
        """Note that no socket refers to the pages of records from this offset on."""
        self.zero_copy_end_offset = min(self.zero_copy_end_offset, start_offset)

    def suspend_zero_copy(self) -> None:
        assert self.allows_zero_copy, "only one task at a time may prepare a truncation"
        self.allows_zero_copy = False

    def resume_zero_copy(self) -> None:
        assert not self.allows_zero_copy
        self.allows_zero_copy = True

    # --- flushing ---------------------------------------------------------------------------------

    async def flush(self) -> None:
        """Bring everything appended so far to disk and move the recovery point there.

        On a full disk, this waits for room. Raises KafkaStorageError.
        """
        async with self._flushing:
            try:
                await self.flusher.room.retry(self._flush_once)
            except StorageError as error:
                # The files of an abandoned log may be gone, and nothing relies on them.
                if not self.segments.is_abandoned:
                    raise self._fail(error) from error

    async def _flush_once(self) -> None:
        if self.segments.is_abandoned:
            return
        # A second fsync would succeed without saving what the first one has lost.
        if self.failed:
            raise KafkaStorageError(self._failure)
        await self.flusher.flush(self.log_end_offset, on_missing=self._suspect_missing)

    async def flush_completely(self) -> None:
        """Repeat `flush` until no segment is removed or replaced during it."""
        changes = None
        while changes != self.segments.changes:
            changes = self.segments.changes
            await self.flush()

    def _suspect_missing(self, segment: Segment) -> None:
        self.suspect(segment.base_offset, f"{segment.path()} is missing", is_confirmed=True)

    def _leave_missing_segment(self) -> bool:
        """Switch to a new file if the file of the active segment is missing, and return True.

        One lost file is damage to this log, not a failure of the disk. Raises KafkaStorageError.
        """
        segment = self.segments.active
        try:
            if not segment.is_missing():
                return False
            if self.offsets_of(segment):
                self._suspect_missing(segment)
                self.roll()
            else:
                logger.warning(
                    "%s is missing, and is created again. It had no records", segment.path()
                )
                segment.create()
                self.segments.are_names_synced = False
        except StorageError:
            return False  # The caller reports the error of its write.
        return True

    @property
    def is_mark_due(self) -> bool:
        """True if the active segment has grown so much that it needs a new flush mark."""
        active = self.segments.active
        return active.size_bytes - active.marked_bytes >= flush_marks.GROWTH_BYTES_MIN

    async def flush_and_mark(self) -> None:
        """Flush, then write a flush mark, so that recovery need not check these records.

        See side_files/flush_marks.py. Raises KafkaStorageError.
        """
        if self._failure is None and self._snapshots.is_begun:
            # Write the pending snapshot of a roll first. The mark's snapshot would replace it.
            await self.flush()
        if self._failure is not None or self._snapshots.is_begun:
            return
        active = self.segments.active
        changes = self.segments.changes
        try:
            active.write_indexes()
            mark = active.flush_mark()
            self._snapshots.begin(self.producers, self.log_end_offset)
            await self.flush()
            # The mark is written after the flush, and only if it still describes the segment.
            if mark is not None and changes == self.segments.changes and self._failure is None:
                flush_marks.write(self._directory, mark)
                active.marked_bytes = mark.size_bytes
                self._snapshots.keep(self.segments.bases, is_marked=True)
        except DiskFull as error:
            self.flusher.room.note_refusal(error)  # The mark stays due.
        except StorageError as error:
            raise self._fail(error) from error

    async def sync_later(self) -> bool:
        """Bring the records that are there now to disk, off the event loop.

        Return False if the log is closed. Raises KafkaStorageError.
        """
        if self._failure is not None:
            return False
        try:
            await self.flusher.sync_later(self.log_end_offset, on_missing=self._suspect_missing)
        except StorageError as error:
            if self.segments.is_abandoned:
                return False
            raise self._fail(error) from error
        return True

    def settle_soon(self, done: Callable[[], object]) -> bool:
        """Put the unsynced records into the journal's next commit, and call `done` after it.

        The log may still be unsettled then. Return False, and never call `done`, if the log needs
        `sync_later` instead.
        """
        flusher = self.flusher
        if self._failure is not None or flusher.journal is None:
            return False
        return flusher.journal.save(flusher.ticket, done)

    async def settle(self) -> None:
        """Sync until all records may be acknowledged, or the log is closed.

        Raises KafkaStorageError.
        """
        while not self.is_settled:
            committed = asyncio.Event()
            if self.settle_soon(committed.set):
                await committed.wait()
            elif not await self.sync_later():
                return

    def is_flush_due(self, now_ms: int) -> bool:
        """Return whether records have waited for `flush.ms` to be brought to disk.

        `now_ms` is monotonic.
        """
        return (
            self.flusher.synced_offset < self.log_end_offset
            and now_ms - self.flusher.flushed_ms >= self.config.flush_ms
        )
