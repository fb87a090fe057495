"""Removes records from a log: at its end after a change of leaders, at its start when they are old,
in between by compaction.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from raftlog.core.log.producers import ProducerStates
from raftlog.errors import (
    CorruptMessage,
    FilesHeld,
    KafkaStorageError,
    RecordsDamaged,
    StorageError,
)
from raftlog.ids import Offset
from raftlog.slices import at_once, in_slices
from raftlog.storage.log.log_checks import LogChecks
from raftlog.storage.segments.markers import end_marker
from raftlog.storage.segments.scanning import Scan, read_warm
from raftlog.storage.segments.segment import Segment
from raftlog.storage.segments.stepwise_reads import run_cold

# The producers of a log of this size are read in one turn of the event loop.
REREAD_AT_ONCE_BYTES_MAX: Final = 256 * 1024


class LogRemovals(LogChecks):
    """The methods of a log that remove records."""

    # An offset, `segments.changes`, and the producers as of that offset.
    _prepared: tuple[Offset, int, ProducerStates] | None = None

    def require_free(self, offset: Offset = -1) -> None:
        """Raise FilesHeld if cutting the log at `offset`, or emptying it, would block until another
        program closes a file.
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
            return min(offset, self.earliest_offset)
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
        """Keep the recovery point on disk at or below `end_offset` while the caller cuts the log.

        Otherwise a start after a crash could take the cut for lost records, and the log would
        prove nothing in an election. Raises StorageError.
        """
        flusher = self.flusher
        flusher.announced_ends.append(end_offset)
        try:
            if self.needs_announcement(end_offset) and flusher.write_checkpoints is not None:
                assert self.on_cut_announced is not None
                self.on_cut_announced()
                await flusher.write_checkpoints()
            yield
        finally:
            flusher.announced_ends.remove(end_offset)

    def needs_preparation(self, offset: Offset) -> bool:
        """Return True if a cut at `offset` may hold the event loop for long, unless `prepare_cut`
        comes first.
        """
        is_inside = self.segments.bases[0] <= offset < self.log_end_offset
        return (
            is_inside
            and self.segments.size_bytes > REREAD_AT_ONCE_BYTES_MAX
            and not self.producers.can_truncate(offset)
        )

    async def prepare_cut(self, offset: Offset) -> None:
        """Read the producers as of `offset` in slices, if `truncate_to` needs them.

        It reads them itself if this fails or segments change.
        """
        changes = self.segments.changes
        if self.needs_preparation(offset) and self._prepared_for(offset) is None:
            with suppress(StorageError, RecordsDamaged):
                producers = await self._producers_at(offset)
                self._prepared = None if producers is None else (offset, changes, producers)

    def _prepared_for(self, offset: Offset) -> ProducerStates | None:
        return (
            self._prepared[2]
            if self._prepared is not None and self._prepared[:2] == (offset, self.segments.changes)
            else None
        )

    async def _producers_at(self, offset: Offset) -> ProducerStates | None:
        """Return the producers of the batches that end at or below `offset`, or None if the log was
        changed or closed meanwhile.

        The result is also None while the log `lacks_archived_producers`.
        Raises RecordsDamaged, KafkaStorageError, StorageError.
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
        scan = Scan(
            await run_cold(segment, segment.start_for(offsets.start)), segment.size_bytes, crc=True
        )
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
        """Cut all batches that reach `offset` or beyond; the end is at or below `offset`
        afterwards.

        Raises KafkaStorageError.

        A leader epoch that begins at the end is forgotten even if nothing is cut: this node led it
        without an append, and batches of an older epoch may follow. Raises FilesHeld, and changes
        nothing, if the batches were lent and not taken back.
        """
        if offset >= self.log_end_offset:
            self.epochs.truncate_from_end(self.log_end_offset)
            return
        if offset < self.segments.bases[0]:
            # A tiered log must not forget its remote records.
            self.truncate_fully_and_start_at(min(offset, self.earliest_offset))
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
            raise self._fail(error) from error
        self._snapshots.truncate(-1)
        self.epochs.clear()
        self.producers.clear()
        self.earliest_offset = self.log_start_offset = offset
        self._truncated(offset)
        self.flusher.recovery_point = offset

    def _truncated(self, end_offset: Offset) -> None:
        self.log_end_offset = end_offset
        self.zero_copy_end_offset = min(self.zero_copy_end_offset, end_offset)
        self.log_start_offset = min(self.log_start_offset, end_offset)
        self.earliest_offset = min(self.earliest_offset, end_offset)
        self.epochs.truncate_from_end(end_offset)
        self._forget_removed_damage()
        self._snapshots.truncate(end_offset)
        self.flusher.truncated(end_offset)
        if self.on_truncated is not None:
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

    def delete_old_segments(self, now_ms: int, high_watermark: Offset) -> int:
        """Delete segments below `high_watermark` that are below the log's start, too old, or too
        much.

        Return how many.

        Age and size count only if `cleanup.policy` has `delete`. `now_ms` is wall time. Old
        segments behind a young one are left to the next call. Raises KafkaStorageError.

        Those of a tiered log do not count here, unless its uploads are off and all its records are
        local. See `broker/archive`.
        """
        config = self.config
        segments = self.segments
        surplus_bytes = (
            segments.size_bytes - config.retention_bytes if config.retention_bytes >= 0 else -1
        )
        is_local = not config.remote_storage_enable or (
            config.remote_log_copy_disable and self.earliest_offset == self.log_start_offset
        )
        deletes = config.deletes and is_local
        count = 0
        is_old = deletes and config.retention_ms >= 0
        for segment, end_offset in segments.with_ends(self.log_end_offset):
            if end_offset > high_watermark or segments.is_empty_active(segment):
                break
            # `check_expired` has ended at the first young one.
            is_old = is_old and segment.is_older_than(now_ms - config.retention_ms)
            is_surplus = (
                deletes and surplus_bytes >= segment.size_bytes and config.retention_bytes >= 0
            )
            if not (is_old or is_surplus or end_offset <= self.log_start_offset):
                break
            surplus_bytes -= segment.size_bytes
            count += 1
        if config.remote_storage_enable and count > (
            hidden_count := bisect_right(segments.bases, self.log_start_offset) - 1
        ):
            start_offset = segments.bases[count] if count < len(segments) else self.log_end_offset
            # They go after a checkpoint. Otherwise a crash would leave them to be sought in the
            # archive.
            if self.advance_log_start(start_offset):
                count = hidden_count
        if count:
            self._delete_oldest(count)
        return count

    def _delete_oldest(self, count: int) -> None:
        if count == len(self.segments):
            self.roll()
        self.advance_log_start(self.segments.bases[count])
        self._forget_removed_damage()  # A scrub may have closed a segment below the start, too.
        try:
            self.segments.delete_oldest(count)
            self._snapshots.keep(
                self.segments.bases, is_marked=self.segments.active.marked_bytes > 0
            )
        except StorageError as error:
            raise KafkaStorageError(str(error)) from error

    async def replace_segments(self, cleaned: Segment, replaced: Sequence[Segment]) -> bool:
        """Put `cleaned` in the place of adjacent rolled segments.

        Return False, and remove it, if the log was cut meanwhile or they stay held.

        A crash at any point leaves either `cleaned` or the others. Raises StorageError,
        KafkaStorageError.
        """
        if not await self.segments.prepare_swap(cleaned, replaced):
            return False
        try:
            self.segments.swap(cleaned, replaced)
            self._snapshots.keep(
                self.segments.bases, is_marked=self.segments.active.marked_bytes > 0
            )
        except StorageError as error:
            raise self._fail(error) from error  # The next start completes it.
        return True
