"""The methods of a log whose first records are only in the archive.

As in Kafka, `log_start_offset` is what clients know as the start, and `local_start_offset` is where
the local records begin. The leader epochs reach back to `log_start_offset`.

Invariant: a producer snapshot at the first local segment has the state of all batches before it.
That snapshot and the leader epochs are on disk before a local segment is deleted.

If the snapshot is lost, the log may have forgotten producers and transactions. Until the broker has
read them from the archive, the log makes no snapshots for others, keeps its segments, and accepts
no batches of unknown producers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence

from raftlog.base.environment import Buffer
from raftlog.base.errors import DiskFull, KafkaStorageError, StorageError
from raftlog.base.ids import LeaderEpoch, Offset, ProducerId
from raftlog.base.slices import in_slices
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.removal import LogRemovals
from raftlog.node.storage.side_files import checkpoints


class TieredLog(LogRemovals):
    """The methods of a log for tiered storage. Each one raises KafkaStorageError.

    A method returns False or None if the log was changed or closed while it waited. A method that
    needs the producers also does so while the log `lacks_archived_producers`.
    """

    # The cache of `open_transactions_at`: ((offset, `segments.changes`), its last result).
    _open_at: tuple[tuple[Offset, int], Mapping[ProducerId, Offset]] | None = None

    async def open_transactions_at(self, offset: Offset) -> Mapping[ProducerId, Offset] | None:
        """Return where the transactions begin that are open at a local offset.

        The last result is kept, because consumers ask again and again while they wait for a repair.
        """
        wanted = (offset, self.segments.changes)
        if self._open_at is not None:
            known, starts = self._open_at
            if known == wanted:
                return starts
        producers = await self.producers_at(offset)
        if producers is None:
            return None
        self._open_at = wanted, producers.transactions.starts
        return producers.transactions.starts

    async def snapshot_at(self, offset: Offset) -> Buffer | None:
        """Return a snapshot of the producers as of a local offset."""
        producers = await self.producers_at(offset)
        return None if producers is None else await in_slices(producers.to_snapshot())

    async def producers_at(self, offset: Offset) -> ProducerStates | None:
        changes = self.segments.changes
        try:
            return await self._producers_at(offset)
        except StorageError as error:
            if changes == self.segments.changes:
                raise self._fail(error) from error
            return None

    async def drop_oldest(self, *, is_archived: Callable[[], bool] = lambda: True) -> bool:
        """Delete the first local segment. Its records stay part of the log, in the archive.

        The segment must be below the recovery point. It is deleted only if `is_archived` is still
        true at that moment.
        """
        changes = self.segments.changes
        offset = self.segments.bases[1]
        # This guarantees that the leader epochs of the segment are on disk.
        assert offset <= self.flusher.recovery_point
        snapshot = await self.snapshot_at(offset)

        async def drop(is_unchanged: Callable[[], bool]) -> bool:
            if snapshot is None:
                return False
            # The snapshot must be on disk before the batches are deleted.
            is_pinned = await self._snapshots.pin(offset, snapshot, is_unchanged)
            if not is_pinned or self.is_copied:
                return False

            self.segments.delete_oldest(1)
            self.local_start_offset = max(self.local_start_offset, self.segments.bases[0])
            self._forget_removed_damage()
            self._snapshots.keep(
                self.segments.bases, is_marked=self.segments.active.marked_bytes > 0
            )
            self.on_checkpoint_due()
            # Otherwise a power loss could bring this segment back, but not the next one.
            await self._directory.sync_later()
            return self.segments.bases[0] == offset

        def may_drop() -> bool:
            return self.config.remote_storage_enable and is_archived()

        return await self._change_start(changes, may_drop, drop)

    async def continue_at(
        self,
        offset: Offset,
        epochs: Sequence[tuple[LeaderEpoch, Offset]],
        snapshot: Buffer,
        *,
        is_wanted: Callable[[], bool],
    ) -> bool:
        """Move the end of an empty log to `offset`, because the archive has all earlier records.

        `epochs` and `snapshot` are as of that offset. They are synced before the log moves. A crash
        in between is safe, because a startup ignores them until the log ends at `offset`.

        Raises ValueError for a damaged snapshot.
        """
        changes = self.segments.changes
        start_offset = self.log_start_offset
        producers = await in_slices(
            ProducerStates.from_snapshot(
                snapshot, end_offset=offset, now_ms=self._clock.expiry_ms()
            )
        )
        history = [(epoch, start) for epoch, start in epochs if start < offset]

        async def move(is_unchanged: Callable[[], bool]) -> bool:
            self.flusher.forget_epochs()
            content = checkpoints.format_epochs(history, self.topic_id)
            await self._directory.files.replace_later(
                self._directory.file(checkpoints.LEADER_EPOCHS), content
            )
            if not is_unchanged() or not await self._snapshots.pin(offset, snapshot, is_unchanged):
                self._snapshots.truncate(self.log_end_offset)
                return False

            self.segments.start_at(offset)
            self.local_start_offset = self.log_end_offset = offset
            self.producers = producers
            self.epochs.clear()
            for epoch, start in history:
                self.epochs.assign(epoch, start)
            self.epochs.truncate_from_start(start_offset)
            # If a power loss brings back the former segment, recovery truncates the log at the gap.
            self.flusher.truncated(start_offset)
            return True

        def may_move() -> bool:
            is_empty = self.log_start_offset == self.log_end_offset == start_offset
            return is_wanted() and is_empty and start_offset < offset

        return await self._change_start(changes, may_move, move)

    async def _change_start(
        self,
        changes: int,
        is_wanted: Callable[[], bool],
        work: Callable[[Callable[[], bool]], Awaitable[bool]],
    ) -> bool:
        """Run `work` while no flush writes the same files.

        `work` gets a function that returns True while it may continue.
        """

        def is_unchanged() -> bool:
            return changes == self.segments.changes and self._failure is None and is_wanted()

        async with self._flushing:
            try:
                return is_unchanged() and await work(is_unchanged)
            except StorageError as error:
                if self.segments.is_abandoned:  # Its files may be gone.
                    return False
                if isinstance(error, DiskFull) and len(self.segments):  # The start has not moved.
                    self._snapshots.truncate(self.log_end_offset)
                    raise KafkaStorageError(str(error)) from error
                raise self._fail(error) from error
