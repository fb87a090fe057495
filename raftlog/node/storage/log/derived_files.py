"""The methods of a log that rebuild its derived files.

These are the indexes, the leader epochs, the producer state and the topic id. They are built from
the batches or from the state in memory, while the log stays in use. A rebuild that finds the log
truncated after an `await` discards its result.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, StorageError, UnsupportedForMessageFormat
from raftlog.base.ids import NO_UUID, LeaderEpoch, Offset
from raftlog.base.protocol.batches import BatchHeader
from raftlog.base.slices import in_slices, others_run
from raftlog.node.core.log.placeholders import is_missing
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.damage.batch_checks import ascending_batches
from raftlog.node.storage.damage.epoch_scan import epochs_in
from raftlog.node.storage.damage.inspection import Inspection
from raftlog.node.storage.damage.replayed_aborts import ReplayedAborts
from raftlog.node.storage.log.reading import LogReads
from raftlog.node.storage.segments.log_segments import EndsEarly
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.scanning import CHUNK_BYTES, Scan
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    INDEX_SUFFIX,
)
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.checkpoints import RebuiltFile


class DerivedFiles(LogReads):
    """The methods of a log that rebuild files.

    Each method raises StorageError and KafkaStorageError, and returns early if the log is truncated
    meanwhile.
    """

    async def save_damage(self) -> None:
        if self._failure is None:
            await self.damage.save(self._directory)

    # --- the files of a segment ---

    async def rebuild_segment_files(
        self, segment: Segment, found: Inspection
    ) -> AsyncIterator[RebuiltFile]:
        """Rewrite the derived files of an intact segment, and yield those that were damaged."""
        # A sparse index is rebuilt, but is not reported as damage. It is valid, and may have been
        # written with another interval.
        interval_bytes = max(self.config.index_interval_bytes, segment.index_interval_bytes)
        is_sparse = found.longest_unindexed_bytes > 2 * interval_bytes
        needs_indexes = found.are_indexes_wrong or is_sparse
        if needs_indexes and await self._rebuild_indexes(segment) and found.are_indexes_wrong:
            yield RebuiltFile(
                segment.path(INDEX_SUFFIX),
                "the offset index or the time index did not match the segment",
            )
        if found.are_epochs_wrong and await self.rebuild_epochs():
            yield RebuiltFile(
                self._directory.file(checkpoints.LEADER_EPOCHS), "it did not match the batches"
            )
        if segment.is_removed:
            return
        # Do not wait for the next flush: an idle log may not have one for a long time.
        if segment.has_stale_index_files or segment.has_damaged_checksums:
            segment.write_indexes()
        for suffix in (ABORTED_INDEX_SUFFIX, CHECKSUMS_SUFFIX):
            if not segment.is_stored_as_known(suffix):
                segment.adopt_aborted(segment.aborted)
                segment.write_indexes()
                yield RebuiltFile(
                    segment.path(suffix), "it differed from what this node has written"
                )
        segment.write_checksums()
        if segment.has_unsynced_indexes and segment is not self.segments.active:
            await segment.sync_all()

    async def _rebuild_indexes(self, segment: Segment) -> bool:
        """Build a segment's indexes from its batches. Return False if that was not possible."""
        # Roll first, so that no batch is appended to the segment during the scan.
        if segment is self.segments.active:
            self.roll()
        if segment.is_removed or segment is self.segments.active:
            return False
        cut_count = segment.cut_count
        rebuilt = self.segments.new_segment(segment.base_offset)
        scan = Scan(0, segment.size_bytes, crc=False)
        async for found in segment.chunks(scan):
            if segment.is_removed or segment.cut_count != cut_count:
                return False
            for _, header, _ in found:
                segment.note_times(header)
                rebuilt.added_batch(header)
        if segment.is_removed or segment.cut_count != cut_count or scan.problem is not None:
            return False
        rebuilt.complete()
        segment.adopt_indexes(rebuilt)
        segment.write_indexes()
        # This makes the new indexes count among those that are in memory.
        await self.segments.load_indexes(segment)
        return True

    async def rebuild_epochs(self) -> bool:
        """Read the leader epochs of the local records from their batches.

        Return True if that has changed the epochs.
        """
        changes = self.segments.changes
        end_offset = self.log_end_offset
        paths = [segment.path() for segment in self.segments.from_offset(0)]
        found = await epochs_in(self._directory.files, paths)
        if changes != self.segments.changes:
            return False
        # Keep the epochs of the archived records, and of those appended during the scan.
        before = self.epochs.entries()
        older = [(epoch, start) for epoch, start in before if start < self.segments.bases[0]]
        newer = [(epoch, start) for epoch, start in before if start >= end_offset]
        self.epochs.clear()
        for epoch, start_offset in (*older, *found.entries(), *newer):
            self.epochs.assign(epoch, start_offset)
        self.epochs.truncate_from_start(self.log_start_offset)
        return self.epochs.entries() != before

    def correct_epoch(self, header: BatchHeader, epoch: LeaderEpoch) -> None:
        """Note the true epoch of one batch, and leave the batch itself to the repair.

        Nothing changes if the epoch does not fit between those of its neighbours.
        """
        if self.epochs.epoch_at(header.last_offset) != header.leader_epoch:
            return  # It was corrected while the other replicas were asked.
        epoch_before = self.epochs.epoch_at(header.base_offset - 1)
        epoch_after = self.epochs.epoch_at(header.end_offset)
        if not max(epoch_before, 0) <= epoch <= epoch_after:
            return
        entries = self.epochs.entries()
        self.epochs.truncate_from_end(header.base_offset)
        self.epochs.assign(epoch, header.base_offset)
        self.epochs.assign(epoch_after, header.end_offset)
        for later_epoch, start_offset in entries:
            if start_offset > header.end_offset:
                self.epochs.assign(later_epoch, start_offset)
        self.epochs.truncate_from_start(self.log_start_offset)
        reason = f"the batch at offset {header.base_offset} has leader epoch {epoch} elsewhere"
        self.suspect(header.base_offset, reason, is_confirmed=True)

    def add_lost_epochs(self, headers: Iterable[BatchHeader]) -> None:
        """Add the epochs that begin in lost batches, which a repair has fetched from elsewhere.

        Flush the log before the batches are stored. Otherwise their epochs would count as damaged.
        """
        for header in headers:
            if header.leader_epoch <= self.epochs.epoch_at(header.last_offset):
                continue
            entries = self.epochs.entries()
            self.epochs.assign(header.leader_epoch, header.base_offset)
            for epoch, start_offset in entries:
                if epoch > header.leader_epoch:
                    self.epochs.assign(epoch, start_offset)
        self.epochs.truncate_from_start(self.log_start_offset)

    # --- the files of the log ---

    async def rebuild_log_files(self) -> list[RebuiltFile]:
        """Rewrite the small files of the log that differ from memory, and return them."""
        rebuilt = [
            RebuiltFile(path, "its checksum does not match")
            for path in await self._snapshots.remove_damaged()
        ]
        async with self._flushing:
            if self._failure is not None:
                return rebuilt
            if not self._has_stored_epochs():
                self.flusher.forget_epochs()
                rebuilt.append(
                    RebuiltFile(
                        self._directory.file(checkpoints.LEADER_EPOCHS),
                        "it differed from what this node has written",
                    )
                )
            if self.topic_id != NO_UUID and not self._has_stored_topic_id():
                self.write_topic_id()
                rebuilt.append(
                    RebuiltFile(
                        self._directory.file(checkpoints.PARTITION_METADATA),
                        "it did not have the id of the topic",
                    )
                )
        return rebuilt

    def _has_stored_epochs(self) -> bool:
        """True if the file has the epochs of the flushed records, or will be written anyway."""
        if self.flusher.are_epochs_unknown or self.flusher.has_unsynced_cut:
            return True
        try:
            stored = checkpoints.read_epochs(
                self._directory.files,
                self._directory.file(checkpoints.LEADER_EPOCHS),
                self.topic_id,
            )
        except StorageError:
            return False
        end_offset = self.flusher.recovery_point
        stored.truncate_from_start(self.log_start_offset)
        stored.truncate_from_end(end_offset)
        flushed = [(epoch, start) for epoch, start in self.epochs.entries() if start < end_offset]
        return stored.entries() == flushed

    def _has_stored_topic_id(self) -> bool:
        path = self._directory.file(checkpoints.PARTITION_METADATA)
        try:
            stored_id = checkpoints.read(
                self._directory.files, path, checkpoints.parse_partition_metadata
            )
        except StorageError:
            return False
        return stored_id == self.topic_id

    def write_topic_id(self) -> None:
        """Write partition.metadata. The next flush brings it to disk."""
        path = self._directory.file(checkpoints.PARTITION_METADATA)
        checkpoints.replace_unsynced(
            self._directory.files, path, checkpoints.format_partition_metadata(self.topic_id)
        )
        self.segments.are_names_synced = self.flusher.is_identity_synced = False

    # --- producers and transactions ---

    async def snapshot_before(self, offset: Offset) -> tuple[ProducerStates, Offset]:
        """Return the producers of the last snapshot up to `offset`, and where a replay begins."""
        producers, next_offset = await self._begin_replay(offset)
        return producers, max(next_offset, self.local_start_offset)

    async def replay_from(self, offset: Offset) -> bool:
        """Read the producers and the aborted transactions again, from the segment with `offset` on.

        Return False if the log was changed meanwhile. The result is final only if the log has no
        damage. Raises CorruptMessage.
        """
        async with self._replaying:
            changes = self.segments.changes
            start_offset = self.segments.holding(offset).base_offset
            producers, next_offset = await self._begin_replay(start_offset)
            if changes != self.segments.changes:
                return False
            return await self._replay(producers, next_offset, start_offset=start_offset)

    async def _begin_replay(self, offset: Offset) -> tuple[ProducerStates, Offset]:
        """As `snapshot_before`, but also replay the deleted batches of the first segment."""
        reading = self._snapshots.read(now_ms=self._clock.expiry_ms(), offset_max=offset)
        producers, snapshot_offset = await in_slices(reading)
        return producers, max(snapshot_offset, self.segments.bases[0])

    async def restore_archived_producers(self, offset: Offset, snapshot: Buffer) -> bool:
        """Rebuild the producers from a snapshot of the archive, and store that snapshot.

        It replaces the lost snapshot at `offset`, where the first local segment begins. The local
        batches are replayed on top of it. Return False if the log was changed meanwhile. Raises
        CorruptMessage.
        """
        changes = self.segments.changes

        def is_wanted() -> bool:
            return changes == self.segments.changes and self._failure is None

        async with self._replaying:
            reading = ProducerStates.from_snapshot(
                snapshot, end_offset=offset, now_ms=self._clock.expiry_ms()
            )
            producers = await in_slices(reading)
            if not is_wanted() or not self.lacks_archived_producers:
                return False
            if self.damage.ranges:
                self.damage.replay_from(offset)  # The missing batches count after their repair.
                await self.save_damage()
            if not is_wanted() or not await self._replay(producers, offset, start_offset=offset):
                return False
            # The snapshot is written last. After a crash before that, the repair begins again.
            async with self._flushing:
                return is_wanted() and await self._snapshots.pin(offset, snapshot, is_wanted)

    async def _replay(
        self, producers: ProducerStates, next_offset: Offset, *, start_offset: Offset
    ) -> bool:
        """Apply the batches from `next_offset` on to `producers`, and make them the log's state.

        This also replaces the indexes of aborted transactions and the snapshots from `start_offset`
        on. Return False if the log was changed meanwhile, or if one of these snapshots is locked.
        """
        changes = self.segments.changes
        aborted = ReplayedAborts()
        while changes == self.segments.changes and next_offset < self.log_end_offset:
            next_offset = await self._replay_chunk(producers, next_offset, aborted)
            if next_offset < self.log_end_offset:
                await others_run()
        if changes != self.segments.changes or self._failure is not None:
            return False
        if self._snapshots.are_held_above(start_offset):
            return False

        # There is no `await` between the last batch and this line, so no append is missed.
        self.producers = producers
        for segment in self.segments.from_offset(start_offset):
            aborted.write_to(segment)
        self.segments.aborted_changed()
        self._snapshots.truncate(start_offset)
        self._snapshots.begin(producers, self.log_end_offset)

        for segment in self.segments.from_offset(start_offset):
            if segment.has_unsynced_indexes:
                await segment.sync_all()
        await self._directory.sync_later()
        return True

    async def replay_aborted(self, segment: Segment) -> bool:
        """Read the aborted transactions of one segment again, and leave the producers as they are.

        Return False if the log was changed meanwhile. Raises CorruptMessage.
        """
        changes = self.segments.changes
        async with self._replaying:
            producers, next_offset = await self._begin_replay(segment.base_offset)
            aborted = ReplayedAborts()
            while changes == self.segments.changes and next_offset < self.offsets_of(segment).stop:
                next_offset = await self._replay_chunk(producers, next_offset, aborted)
                await others_run()
            if changes != self.segments.changes or self._failure is not None:
                return False
            aborted.write_to(segment)
            self.segments.aborted_changed()

        if segment.has_unsynced_indexes:
            await segment.sync_all()
            await self._directory.sync_later()
        return True

    async def _replay_chunk(
        self, producers: ProducerStates, offset: Offset, aborted: ReplayedAborts
    ) -> Offset:
        """Replay the next batches, and return the offset after them.

        This reads also what is closed to readers.
        """
        changes = self.segments.changes
        try:
            batches = await self.segments.read_cold(offset, CHUNK_BYTES, None, True)
            if not len(batches):
                raise CorruptMessage(f"offset {offset} can't be read")
            checked = list(ascending_batches(batches, offset))
        except EndsEarly as early:
            if changes != self.segments.changes:
                return offset
            rest = range(offset, self.offsets_of(early.segment).stop)
            if any(found.is_doubtful and found.overlaps(rest) for found in self.damage.ranges):
                # Only a copy of the whole log repairs this gap, and that comes after the replay.
                aborted.note_missing(early.segment, rest)
                return rest.stop
            await self._require_valid_end(early)
            return offset
        except (StorageError, CorruptMessage, UnsupportedForMessageFormat) as error:
            if changes == self.segments.changes:
                raise self.suspect(offset, str(error)) from error
            return offset
        if changes != self.segments.changes:
            return offset

        now_ms = self._clock.expiry_ms()
        for header, batch in checked:
            offset = header.end_offset
            if is_missing(header):
                missing = range(header.base_offset, header.end_offset)
                aborted.note_missing(self.segments.holding(missing.start), missing)
            if header.producer_id < 0:
                continue
            ended = producers.update(
                header,
                base_offset=header.base_offset,
                now_ms=now_ms,
                marker=end_marker(header, batch),
            )
            if ended is not None:
                aborted.add(self.segments.holding(header.base_offset), ended)
        return offset
