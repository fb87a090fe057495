"""Removes records from a log: by truncation, by retention and by compaction.

A truncation (a "cut" in names) removes records at the end, after a change of leaders. `truncate_to`
itself is synchronous. These methods prepare for it:

- `end_after_cut` checks the batches at the truncation point, so that damage does not move it.
- `prepare_cut` reads the producer state as of that point, without blocking the event loop.
- `announced_cut` lowers the recovery point on disk, so that a startup after a crash does not take
  the truncation for lost records.

Retention removes whole segments at the start, and only below the high watermark. The log start
offset moves first, then the segments are renamed. The log directory removes their files later,
after it has written its checkpoints.

Compaction replaces segments so that a crash leaves either the old ones or the new one.
"""

from __future__ import annotations

import asyncio
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final, NamedTuple

from raftlog.base.errors import (
    CorruptMessage,
    DiskFull,
    FilesHeld,
    KafkaStorageError,
    RecordsDamaged,
    StorageError,
)
from raftlog.base.ids import Offset
from raftlog.base.slices import at_once, in_slices
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.log_checks import LogChecks
from raftlog.node.storage.log.retention_reasons import retention_reason
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.segments.scanning import Scan, read_warm
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.stepwise_reads import run_cold

# The producers of a log of this size are read in one turn of the event loop.
REREAD_AT_ONCE_BYTES_MAX: Final = 256 * 1024
LATE_MS_MIN: Final = 600_000  # Retries and catching up explain a smaller delay of a write.
WRITTEN_LATE: Final = (
    "They were written only recently, so their producer may have given old timestamps, "
    "or seconds instead of milliseconds; see `raftlog docs troubleshooting`"
)


class _PreparedCut(NamedTuple):
    """The producers as of the offset of a coming truncation."""

    offset: Offset
    changes: int  # They are valid while `segments.changes` has this value.
    producers: ProducerStates


class LogRemovals(LogChecks):
    """The methods of a log that remove records."""

    _prepared: _PreparedCut | None = None

    def require_free(self, offset: Offset = -1) -> None:
        """Raise FilesHeld if another program has locked a file that a truncation would remove.

        Without `offset`, this checks for emptying the whole log.
        """
        if offset < self.log_end_offset and (
            not self.segments.are_free_above(offset) or self._snapshots.are_held_above(offset)
        ):
            raise FilesHeld(
                f"the log can't be cut now: a file in {self.directory} is open in another program"
            )

    def end_after_cut(self, offset: Offset) -> Offset:
        """Return where the log would end after `truncate_to`. This may block.

        Raises RecordsDamaged, KafkaStorageError.
        """
        if offset >= self.log_end_offset:
            return self.log_end_offset
        if offset < self.segments.bases[0]:
            return min(offset, self.log_start_offset)
        self.check_cut(offset)
        try:
            _, end_offset = self.segments.holding(offset).locate_end(offset)
        except StorageError as error:
            raise self.suspect(offset, str(error)) from error
        return end_offset

    def needs_announcement(self, end_offset: Offset) -> bool:
        """Return True if the checkpoint may promise records from `end_offset` on."""
        return end_offset < self.flusher.recovery_point

    @asynccontextmanager
    async def announced_cut(self, end_offset: Offset) -> AsyncIterator[None]:
        """Keep the recovery point on disk at or below `end_offset` while the caller truncates.

        Otherwise a startup after a crash could take the truncation for lost records, and the log
        would be untrusted in an election. Raises StorageError.
        """
        flusher = self.flusher
        flusher.announced_ends.append(end_offset)
        try:
            if self.needs_announcement(end_offset) and flusher.write_checkpoints is not None:
                self.on_checkpoint_due()
                await flusher.write_checkpoints()
            yield
        finally:
            flusher.announced_ends.remove(end_offset)

    def needs_preparation(self, offset: Offset) -> bool:
        """Return True if a truncation may block the event loop for long without `prepare_cut`."""
        is_inside = self.segments.bases[0] <= offset < self.log_end_offset
        return (
            is_inside
            and self.segments.size_bytes > REREAD_AT_ONCE_BYTES_MAX
            and not self.producers.can_truncate(offset)
        )

    async def prepare_cut(self, offset: Offset) -> None:
        """Read the producers as of `offset` in slices, if `truncate_to` will need them.

        If this fails, or segments change, `truncate_to` reads them itself.
        """
        changes = self.segments.changes
        if self.needs_preparation(offset) and self._prepared_for(offset) is None:
            with suppress(StorageError, RecordsDamaged):
                producers = await self._producers_at(offset)
                self._prepared = (
                    None if producers is None else _PreparedCut(offset, changes, producers)
                )

    def _prepared_for(self, offset: Offset) -> ProducerStates | None:
        prepared = self._prepared
        if prepared is None or prepared.offset != offset:
            return None
        return prepared.producers if prepared.changes == self.segments.changes else None

    async def _producers_at(self, offset: Offset) -> ProducerStates | None:
        """Return the producers of the batches that end at or below `offset`.

        Return None if the log was changed or closed meanwhile, and while it
        `lacks_archived_producers`. Raises RecordsDamaged, KafkaStorageError, StorageError.
        """
        changes = self.segments.changes
        now_ms = self._clock.expiry_ms()

        def is_changed() -> bool:
            return changes != self.segments.changes or self._failure is not None

        if self.lacks_archived_producers:
            return None
        producers, start_offset = await in_slices(
            self._snapshots.read(now_ms=now_ms, offset_max=offset)
        )
        if self.lacks_archived_producers:  # The read has found the snapshot damaged.
            return None

        for segment, segment_end in self.segments.with_ends(self.log_end_offset):
            offsets = range(max(segment.base_offset, start_offset), min(segment_end, offset))
            if not offsets:
                continue
            self.damage.require_open(offsets, self.topic_partition)
            await self.segments.load_indexes(segment)
            if is_changed():
                return None
            try:
                problem = await self._add_producers(producers, segment, offsets, is_changed)
            except (StorageError, CorruptMessage) as error:
                problem = str(error)
            if is_changed():
                return None
            if problem is not None:
                raise self.suspect(segment.base_offset, problem)
        return producers

    async def _add_producers(
        self,
        producers: ProducerStates,
        segment: Segment,
        offsets: range,
        is_changed: Callable[[], bool],
    ) -> str | None:
        """Replay the batches of a segment that are within `offsets`.

        Return what is wrong with them, or None.
        """
        now_ms = self._clock.expiry_ms()
        position = await run_cold(segment, segment.start_for(offsets.start))
        scan = Scan(position, segment.size_bytes, crc=True)
        end_offset = offsets.start
        while not is_changed() and (wanted := scan.wanted()) is not None:
            for _, header, batch in scan.feed(await read_warm(segment.file, *wanted)):
                if header.end_offset > offsets.stop:
                    return None
                end_offset = header.end_offset
                if header.producer_id >= 0 and header.base_offset >= offsets.start:
                    producers.update(
                        header,
                        base_offset=header.base_offset,
                        now_ms=now_ms,
                        marker=end_marker(header, batch),
                    )
            await asyncio.sleep(0)
        if scan.problem is not None or is_changed():
            return scan.problem
        return self._end_problem(segment, end_offset)

    def _end_problem(self, segment: Segment, end_offset: Offset) -> str | None:
        if segment is self.segments.active:
            return None
        return segment.end_problem(end_offset=end_offset, next_offset=self.offsets_of(segment).stop)

    def truncate_to(self, offset: Offset) -> None:
        """Remove all batches that reach `offset` or beyond.

        Afterwards the log ends at or below `offset`. Raises KafkaStorageError. Raises FilesHeld,
        and changes nothing, if a socket may still refer to the batches: see reads/zero_copy.py.
        """
        if offset >= self.log_end_offset:
            # No batch is removed, but an epoch that begins at the end is. This node was its leader
            # without an append, and batches of an older epoch may follow.
            self.epochs.truncate_from_end(self.log_end_offset)
            return
        if offset < self.segments.bases[0]:
            # A tiered log must keep its start offset, which covers its archived records.
            self.truncate_fully_and_start_at(min(offset, self.log_start_offset))
            return
        if offset < self.zero_copy_end_offset:
            raise FilesHeld(
                f"the log can't be cut now: records in {self.directory} may be on their "
                "way to a client"
            )

        prepared = self._prepared_for(offset)
        self._prepared = None
        try:
            end_offset = self.segments.truncate_to(offset)
        except StorageError as error:
            raise self._fail(error) from error
        self._truncated(end_offset)
        if not self.producers.truncate(end_offset):
            self.producers = self._reread_producers() if prepared is None else prepared

    def truncate_fully_and_start_at(self, offset: Offset) -> None:
        """Remove everything; the log is empty and begins and ends at `offset`.

        Raises KafkaStorageError.
        """
        try:
            self.segments.start_at(offset)
        except StorageError as error:
            if isinstance(error, DiskFull) and len(self.segments):  # Nothing was removed yet.
                raise KafkaStorageError(str(error)) from error
            raise self._fail(error) from error
        self._snapshots.truncate(-1)
        self.epochs.clear()
        self.producers.clear()
        self.log_start_offset = self.local_start_offset = offset
        self._truncated(offset)
        self.flusher.recovery_point = offset

    def _truncated(self, end_offset: Offset) -> None:
        """Bring the state in memory in line with the new end, and tell the log directory."""
        self.log_end_offset = end_offset
        self.zero_copy_end_offset = min(self.zero_copy_end_offset, end_offset)
        self.local_start_offset = min(self.local_start_offset, end_offset)
        self.log_start_offset = min(self.log_start_offset, end_offset)
        self.epochs.truncate_from_end(end_offset)
        self._forget_removed_damage()
        self._snapshots.truncate(end_offset)
        self.flusher.truncated(end_offset)
        self.on_truncated(self.topic_partition)

    def _reread_producers(self) -> ProducerStates:
        """Read the producers from the newest snapshot and the batches after it.

        This blocks: see `prepare_cut`.
        """
        now_ms = self._clock.expiry_ms()
        producers, start_offset = at_once(self._snapshots.read(now_ms=now_ms))
        for segment, segment_end in self.segments.with_ends(self.log_end_offset):
            if segment_end <= start_offset:
                continue
            end_offset = max(segment.base_offset, start_offset)
            try:
                for header, batch in segment.batches_from(start_offset):
                    end_offset = header.end_offset
                    if header.producer_id >= 0 and header.base_offset >= start_offset:
                        producers.update(
                            header,
                            base_offset=header.base_offset,
                            now_ms=now_ms,
                            marker=end_marker(header, batch),
                        )
            except (StorageError, CorruptMessage) as error:
                self.suspect(segment.base_offset, str(error))
            if problem := self._end_problem(segment, end_offset):
                self.suspect(segment.base_offset, problem)
        if any(found.end_offset > start_offset for found in self.damage.ranges):
            self.damage.replay_from(start_offset)  # The repair reads them again.
            self.on_damage(self.topic_partition)
        return producers

    def delete_old_segments(
        self, now_ms: int, high_watermark: Offset, *, is_leader: bool = False
    ) -> int:
        """Apply retention, and return the number of segments that were deleted.

        A segment below `high_watermark` is deleted if it is below the log start offset, older than
        `retention.ms`, or beyond `retention.bytes`. Only the oldest segments are deleted: the first
        one that stays ends the search.

        Age and size count only if `cleanup.policy` has `delete`. For a tiered log they count only
        if its uploads are off and all its records are local. Otherwise `node/broker/archive`
        applies them.

        `now_ms` is wall time. Raises KafkaStorageError.
        """
        segments = self.segments
        count, expired_count = self._count_deletable(now_ms, high_watermark)
        if not count:
            return 0
        reason, level = self._why_deleted(count, expired_count, now_ms, is_leader=is_leader)
        if self.config.remote_storage_enable:
            hidden_count = bisect_right(segments.bases, self.local_start_offset) - 1
            if count > hidden_count:
                is_partial = count < len(segments)
                start_offset = segments.bases[count] if is_partial else self.log_end_offset
                # Only hide the other segments, and delete them after the next checkpoint.
                # Otherwise, after a crash, the log would look for their records in the archive.
                if self.delete_before(start_offset, reason, level):
                    count = hidden_count
        if count:
            self._delete_oldest(count, reason, level)
        return count

    def _count_deletable(self, now_ms: int, high_watermark: Offset) -> tuple[int, int]:
        """Return how many of the oldest segments retention may delete, and how many by age."""
        config = self.config
        segments = self.segments
        has_size_limit = config.retention_bytes >= 0
        surplus_bytes = segments.size_bytes - config.retention_bytes if has_size_limit else -1
        is_local = not config.remote_storage_enable or (
            config.remote_log_copy_disable and self.log_start_offset == self.local_start_offset
        )
        deletes = config.deletes and is_local
        count = expired_count = 0
        is_old = deletes and config.retention_ms >= 0
        for segment, end_offset in segments.with_ends(self.log_end_offset):
            if end_offset > high_watermark or segments.is_empty_active(segment):
                break
            # Age counts only up to the first young segment, where `check_expired` has stopped.
            is_old = is_old and self._is_older(segment, end_offset, now_ms - config.retention_ms)
            is_surplus = deletes and has_size_limit and surplus_bytes >= segment.size_bytes
            if not (is_old or is_surplus or end_offset <= self.local_start_offset):
                break
            surplus_bytes -= segment.size_bytes
            count += 1
            expired_count += is_old
        return count, expired_count

    def _why_deleted(
        self, count: int, expired_count: int, now_ms: int, *, is_leader: bool
    ) -> tuple[str, int]:
        """Return the reason and the level of the line about a deletion of the oldest segments."""
        expired = self.segments.from_offset(0)[:expired_count]
        newest_ms = max((segment.newest_ms() for segment in expired), default=None)
        reason = retention_reason(
            self.config, newest_ms=newest_ms, is_by_size=count > expired_count
        )
        # A new or repaired follower has young files with old records.
        if is_leader and newest_ms is not None:
            written_ms = expired[-1].modified_ms()
            is_recent = now_ms - written_ms < self.config.retention_ms // 2
            if is_recent and written_ms - newest_ms > LATE_MS_MIN:
                return f"{reason}. {WRITTEN_LATE}", logging.WARNING
        return reason, logging.INFO

    def _is_older(self, segment: Segment, end_offset: Offset, time_ms: int) -> bool:
        # Before adoption, a damaged end may cover whole lost segments, which were younger.
        return segment.is_older_than(time_ms) and (
            not self.damage.needs_inspection(range(end_offset - 1, end_offset))
            or self.segments.holding(end_offset).modified_ms() < time_ms
        )

    def _delete_oldest(self, count: int, reason: str, level: int) -> None:
        # A log always has an active segment.
        if count == len(self.segments):
            self.roll()
        self.delete_before(self.segments.bases[count], reason, level)
        self._forget_removed_damage()  # A scrub may have closed a segment below the start, too.
        try:
            self.segments.delete_oldest(count)
            self._snapshots.keep(
                self.segments.bases, is_marked=self.segments.active.marked_bytes > 0
            )
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error

    def prepare_purge(self, end_offset: Offset) -> bool:
        """Remove the producer snapshots that need the transaction markers below this offset.

        A replay from such a snapshot would never see its open transactions end. Call this before
        `replace_segments`, which syncs the removal. Return False if a file is locked. Raises
        StorageError.
        """
        return self._snapshots.remove_below(end_offset)

    async def replace_segments(self, cleaned: Segment, replaced: Sequence[Segment]) -> bool:
        """Replace adjacent closed segments with `cleaned`.

        Return False, and remove `cleaned`, if the log was truncated meanwhile or the old files stay
        locked.

        A crash at any point leaves either `cleaned` or the old segments. Raises StorageError,
        KafkaStorageError.
        """
        changes = self.segments.changes
        try:
            await self.flusher.revoke_expired_ticket()
        except StorageError as error:
            if not self.segments.is_abandoned:
                raise self._fail(error) from error
        if changes != self.segments.changes:
            await cleaned.remove_unless_used()
            return False
        if not await self.segments.prepare_swap(cleaned, replaced):
            return False
        try:
            self.segments.swap(cleaned, replaced)
            self._snapshots.keep(
                self.segments.bases, is_marked=self.segments.active.marked_bytes > 0
            )
        except StorageError as error:
            raise self._fail(error) from error  # The next startup completes the swap.
        return True
