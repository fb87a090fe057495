"""One round of compaction for one log.

Invariant: a record is removed in favour of a later one only if that later record is committed, on
disk and intact. A round has these steps:

1. Flush the log, and inspect the segments of the round for damage.
2. Read the dirty part, and find the superseded records. With many keys, read the whole log
   again, and sort its keys into buckets in a temporary file.
3. Copy the records that stay to new segments of at most `segment.bytes`. Each new segment is synced
   before it replaces the old ones. A segment without changes is not copied.
4. Merge the segments that have become small.

The round runs on the event loop, in slices of about a millisecond. A thread runs the codec
of a large batch. After a pause, the round raises `Abandoned` if the log has changed.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Final, Protocol

from msgspec import Struct

from raftlog.base.environment import Buffer, Clock, Files
from raftlog.base.errors import DiskFull, StorageError
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import HEADER_BYTES, BatchHeader, parse_header
from raftlog.base.protocol.codec_calls import Steps
from raftlog.base.protocol.record_keys import STEP_RECORDS
from raftlog.base.slices import in_slices
from raftlog.node.core.log.compaction import CompactionFilter, Joining
from raftlog.node.core.log.key_map import KeyMap, PartitionedKeyMap
from raftlog.node.storage.compaction.key_file import KeyFile
from raftlog.node.storage.damage.inspection import Pace
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments import scanning
from raftlog.node.storage.segments.indexes import TIME_ENTRY_BYTES
from raftlog.node.storage.segments.scanning import Found, Scan
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.unpacking import content_bytes_max

# The most segments that one new segment replaces. Their files are renamed without a pause, at 0.02
# ms each.
SEGMENTS_REPLACED_MAX: Final = 64
# A slice has about STEP_RECORDS records. A batch counts as this many more.
BATCH_RECORDS: Final = 16
COMPRESSED_BATCH_RECORDS: Final = 200
INT64_MAX: Final = 2**63 - 1
# A copy leaves this much of the disk free, or half of what was free at its start if that is less.
LEFT_FREE_BYTES: Final = 32 * 1024 * 1024
COPIES_PER_FREE_SPACE: Final = 16  # Replicas on the same disk make their copies at the same time.

type _Batch = tuple[BatchHeader, Buffer]


class Abandoned(Exception):
    """The round has stopped early, because the log has changed or can't be compacted now."""


class NoRoom(Abandoned):
    """The copy of a segment would take the last space, and so make the log directory fail."""


class Throttle(Protocol):
    """Limits the disk traffic of a round."""

    async def spend(self, size_bytes: int) -> None:
        """Wait until `size_bytes` more may be read or written."""


class LogToClean(Struct, frozen=True, kw_only=True):
    """What a round would do.

    The log was compacted below `first_dirty_offset`; from there to `end_offset` it is dirty.
    """

    first_dirty_offset: Offset
    end_offset: Offset
    clean_bytes: int
    dirty_bytes: int
    is_overdue: bool  # A record has waited for more than max.compaction.lag.ms.
    # All replicas have the records below `end_offset`, so tombstones and markers may be removed.
    may_purge: bool = True

    @property
    def ratio(self) -> float:
        total_bytes = self.clean_bytes + self.dirty_bytes
        return self.dirty_bytes / total_bytes if total_bytes else 0.0


def has_lag_limit(log: Log) -> bool:
    """True if deleted records must leave the log's files in time, even if it gets no new ones."""
    return log.config.max_compaction_lag_ms < INT64_MAX


async def assess(
    log: Log, *, cleaned_offset: Offset, stable_offset: Offset, now_ms: int, may_purge: bool = True
) -> LogToClean:
    """Return what a round would do below `stable_offset`.

    `stable_offset` is the high watermark, or the start of the oldest open transaction. The active
    segment is never compacted, nor is a segment with a record younger than `min.compaction.lag.ms`.
    `now_ms` is wall time. Raises StorageError.
    """
    config = log.config
    changes = log.segments.changes
    if not log.local_start_offset <= cleaned_offset <= log.log_end_offset:
        cleaned_offset = log.local_start_offset
    clean_bytes = dirty_bytes = 0
    end_offset = cleaned_offset
    is_overdue = False
    for segment, segment_end in log.segments.rolled():
        if segment_end <= cleaned_offset:
            clean_bytes += segment.size_bytes
            continue
        if segment_end > stable_offset:
            break
        if config.min_compaction_lag_ms > 0 or has_lag_limit(log):
            try:
                await segment.load_ages()
            except StorageError as error:
                # A bad block needs a repair. The directory can stay in use.
                if changes == log.segments.changes:
                    log.suspect(segment.base_offset, str(error))
                break
            # The files may be gone, which is not a disk error.
            if changes != log.segments.changes:
                break
            if segment.has_understated_times:
                newest_ms = segment.newest_ms()
            else:
                newest_ms, _ = segment.newest()
            lag_ms = config.min_compaction_lag_ms
            if lag_ms > 0 and newest_ms > now_ms - lag_ms:
                break
            oldest_ms = segment.roll_timestamp_ms()
            is_overdue = is_overdue or (
                oldest_ms is not None and 0 < oldest_ms < now_ms - config.max_compaction_lag_ms
            )
        dirty_bytes += segment.size_bytes
        end_offset = segment_end
    return LogToClean(
        first_dirty_offset=cleaned_offset,
        end_offset=end_offset,
        clean_bytes=clean_bytes,
        dirty_bytes=dirty_bytes,
        is_overdue=is_overdue,
        may_purge=may_purge,
    )


class CompactionRound:
    """One round for one log. Use it once."""

    def __init__(
        self,
        log: Log,
        plan: LogToClean,
        *,
        files: Files,
        clock: Clock,
        throttle: Throttle,
        map_bytes_max: int,
        free_bytes: Callable[[], int] = lambda: INT64_MAX,
        key_file_bytes_max: int = INT64_MAX,
    ) -> None:
        self._log = log
        self._plan = plan
        self._files = files
        self._clock = clock
        self._throttle = throttle
        self._free_bytes = free_bytes
        self._changes = log.segments.changes
        self._map_bytes_max = map_bytes_max
        self._key_file_bytes_max = key_file_bytes_max
        # Beyond one table, a file of keys is cheaper than further rounds.
        self._keys = self._map_in_memory(has_one_table=key_file_bytes_max > 0)
        self.has_key_file_failed = False
        self._records_in_slice = 0
        self._free_bytes_min = 0  # What the file that is being written must leave free.
        self._allowed_bytes = 0  # What it may take until the next measurement.
        self._is_purging = False  # The segment that is being filled may lack tombstones or markers.
        # True if the round has kept tombstones or markers only because it may not purge.
        self.has_postponed = False
        self.next_horizon_ms: int | None = None  # When the next tombstone may be removed.
        self.bytes_before = 0
        self.bytes_after = 0

    async def run(self) -> Offset:
        """Compact the log and return the offset below which it is clean.

        Raises Abandoned, RecordsDamaged, StorageError, KafkaStorageError. Replacements that were
        complete before the error stay.
        """
        self._check()
        self._log.segments.discard_swap()
        if self._log.flusher.recovery_point < self._plan.end_offset:
            # A power loss must not lose the last record of a key after its earlier ones are
            # removed.
            await self._log.flush()
            self._check()
        # No CRC covers the offset of a batch, and the new segment would hide its damage.
        for segment, _ in self._covered():
            await self._log.require_intact(segment, pace=Pace(self._pause, uses_cache=True))
            self._check()

        await self._find_superseded()
        # A round without dirty bytes only purges tombstones and markers.
        if self._keys.end_offset > self._plan.first_dirty_offset or not self._plan.dirty_bytes:
            now_ms = self._clock.trusted_wall_ms(self._log.config.delete_retention_ms)
            # The trusted time may lag behind the wall clock, to delay deletions. A new delete
            # horizon is stored as a timestamp, so that lag must not make it earlier.
            delay_ms = max(self._clock.wall_ms() - now_ms, 0)
            batch_filter = CompactionFilter(
                self._keys,
                is_last_of_producer=self._log.producers.is_last,
                now_ms=now_ms,
                delete_retention_ms=self._log.config.delete_retention_ms + delay_ms,
                may_purge=self._plan.may_purge,
                start_offset=self._log.local_start_offset if has_lag_limit(self._log) else 0,
            )
            for group in self._groups():
                await self._rewrite(group, batch_filter)
            self.has_postponed = batch_filter.has_postponed
            self.next_horizon_ms = batch_filter.next_horizon_ms
            await self._join()
        await in_slices(self._keys.free())
        return self._keys.end_offset

    def _map_in_memory(self, *, has_one_table: bool) -> KeyMap:
        return KeyMap(
            start_offset=self._plan.first_dirty_offset,
            size_bytes_max=self._map_bytes_max,
            content_bytes_max=content_bytes_max(self._log.config),
            has_one_table=has_one_table,
        )

    async def _find_superseded(self) -> None:
        """Fill the map of keys, with as much of the dirty part as possible."""
        await self._read_keys(self._keys)
        is_short = self._keys.is_full and self._keys.end_offset < self._plan.end_offset
        if not (is_short and self._keys.has_many_keys and self._key_file_bytes_max > 0):
            return
        # Each further round would read the clean part again, and the cost would be quadratic.
        partitioned = await self._partitioned_keys()
        self._check()
        if partitioned is not None:
            self._keys = partitioned
            return
        self.has_key_file_failed = True
        self._keys = self._map_in_memory(has_one_table=False)
        await self._read_keys(self._keys)

    def _covered(self) -> list[tuple[Segment, Offset]]:
        """Return the segments of this round, each with its end offset.

        A round that only purges may end inside a segment, and leaves that out.
        """
        return [
            (segment, end)
            for segment, end in self._log.segments.rolled()
            if end <= self._plan.end_offset
        ]

    async def _read_keys(
        self, keys: KeyMap, after_batch: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Pass the batches to a map, from its start until it is full."""
        for segment, segment_end in self._covered():
            if segment_end <= keys.start_offset:
                continue
            keys.transactions.expect(
                self._log.segments.aborted_in(segment.base_offset, segment.size_bytes)
            )
            async with contextlib.aclosing(self._chunks(segment, segment.size_bytes)) as chunks:
                async for chunk in chunks:
                    for _, header, batch in chunk:
                        await self._run(keys.learn(header, batch), header)
                        if keys.is_full:
                            return
                        if after_batch is not None:
                            await after_batch()
            keys.reach(segment_end)

    async def _partitioned_keys(self) -> KeyMap | None:
        """Return a map that reaches further than the full one.

        Return None if the memory or the disk is too small for it, or if its file is damaged.
        """
        keys = PartitionedKeyMap(
            size_bytes_max=self._map_bytes_max, content_bytes_max=self._keys.content_bytes_max
        )

        try:
            file = KeyFile(self._files, self._log.directory)
            try:
                return keys if await self._sort_keys(keys, file) else None
            finally:
                await file.remove()
        except NoRoom, DiskFull:
            return None

    async def _sort_keys(self, keys: PartitionedKeyMap, file: KeyFile) -> bool:
        """Fill the map through its file. Return True if it is of use. Raises NoRoom, DiskFull."""

        async def after_write(size_bytes: int) -> None:
            if file.size_bytes > self._key_file_bytes_max:
                raise NoRoom
            self._take_room(size_bytes)
            await self._pause(size_bytes)

        async def write_if_due() -> None:
            if keys.has_full_buffer:
                await file.write(keys, after_write)

        self._begin_file()
        await self._read_keys(keys, write_if_due)
        if keys.end_offset <= self._keys.end_offset:
            return False
        await file.write(keys, after_write)
        return await file.merge(keys, self._pause)

    async def _join(self) -> None:
        """Merge the segments that have become small.

        Otherwise a topic with few keys would keep a file for each old segment.
        """
        joining = Joining(is_last_of_producer=self._log.producers.is_last)
        for group in self._groups():
            if len(group) > 1:
                size_bytes = sum(segment.size_bytes for segment in group)
                await self._rewrite(group, joining)
                # The round has counted these bytes already.
                self.bytes_before -= size_bytes
                self.bytes_after -= size_bytes

    def _groups(self) -> list[list[Segment]]:
        """Return the segments to rewrite.

        Each group becomes one segment, which is not too large, and neither are its indexes.
        """
        config = self._log.config
        # An index gets an entry after `index.interval.bytes`, or for each batch if batches are
        # larger, and one at the end.
        index_entries_max = config.segment_index_bytes // TIME_ENTRY_BYTES - 1
        size_bytes_max = min(
            config.segment_bytes,
            index_entries_max * max(config.index_interval_bytes, HEADER_BYTES),
            self._free_bytes() // COPIES_PER_FREE_SPACE,
        )
        groups: list[list[Segment]] = []
        size_bytes = 0
        for segment, segment_end in self._covered():
            if segment.base_offset >= self._keys.end_offset:
                break
            size_bytes += segment.size_bytes
            group = groups[-1] if groups else None
            if (
                group is not None
                and size_bytes <= size_bytes_max
                and len(group) < SEGMENTS_REPLACED_MAX
                and segment_end < group[0].index_end
            ):
                group.append(segment)
            else:
                groups.append([segment])
                size_bytes = segment.size_bytes
        return groups

    async def _rewrite(
        self, group: Sequence[Segment], batch_filter: CompactionFilter | Joining
    ) -> None:
        """Replace the segments of `group` by one with the records that stay.

        A single segment without changes is kept.
        """
        log = self._log
        cleaned = log.segments.begin_cleaned(group[0].base_offset)
        try:
            changed = await self._fill(cleaned, group, batch_filter)
            if not changed and len(group) == 1:
                return
            cleaned.complete()
            end_offset = log.offsets_of(group[-1]).stop
            cleaned.seal = cleaned.seal_at(end_offset)
            await cleaned.sync_all()
            self._check()
            # Retention uses this time for a segment without timestamps.
            self._files.set_modified_ms(cleaned.path(), self._files.modified_ms(group[-1].path()))
            if self._is_purging and not log.prepare_purge(end_offset):
                raise Abandoned
            if not await log.replace_segments(cleaned, group):
                raise Abandoned
            self._changes = log.segments.changes
            if self._is_purging:
                log.note_purge()
        finally:
            await cleaned.remove_unless_used()

        self.bytes_before += sum(segment.size_bytes for segment in group)
        self.bytes_after += cleaned.size_bytes
        # The swap must be on disk before the old files are removed.
        await self._files.sync_directory_later(log.directory)
        for segment in group:
            await segment.wait_until_free()
            await segment.remove_later()

    async def _fill(
        self, cleaned: Segment, group: Sequence[Segment], batch_filter: CompactionFilter | Joining
    ) -> bool:
        """Copy the records that stay. Return whether any batch has changed.

        The copy of a single segment begins only when a batch changes.
        """
        changed = self._is_purging = False
        is_copying = len(group) > 1
        self._begin_file()
        for segment in group:
            batch_filter.transactions.expect(
                self._log.segments.aborted_in(segment.base_offset, segment.size_bytes)
            )
            end = segment.size_bytes if segment is group[-1] else None
            async with contextlib.aclosing(self._chunks(segment, segment.size_bytes)) as chunks:
                async for chunk in chunks:
                    kept, has_changes = await self._filter(chunk, batch_filter, end=end)
                    changed = changed or has_changes
                    for transaction in batch_filter.aborted:
                        cleaned.aborted.append(transaction)
                    batch_filter.aborted.clear()
                    if changed and not is_copying:
                        is_copying = True
                        position, _, _ = chunk[0]
                        await self._copy_unchanged(cleaned, segment, end=position)
                    if is_copying:
                        await self._write(cleaned, kept)
        return changed

    async def _filter(
        self, chunk: list[Found], batch_filter: CompactionFilter | Joining, *, end: int | None
    ) -> tuple[list[_Batch], bool]:
        """Return what stays of these batches, and whether any has changed.

        `end` is the position at which the last batch of the group ends, if it is in this segment.
        """
        kept: list[_Batch] = []
        has_changes = False
        for position, header, batch in chunk:
            steps = batch_filter.filter(header, batch, is_last=position + len(batch) == end)
            left = await self._run(steps, header)
            if left is batch:
                kept.append((header, batch))
                continue
            has_changes = True
            self._is_purging |= header.delete_horizon_ms is not None
            if left is not None:
                kept.append((parse_header(left), left))
        return kept, has_changes

    async def _copy_unchanged(self, cleaned: Segment, segment: Segment, *, end: int) -> None:
        """Copy the batches before the position `end`."""
        async with contextlib.aclosing(self._chunks(segment, end)) as chunks:
            async for chunk in chunks:
                await self._write(cleaned, [(header, batch) for _, header, batch in chunk])

    async def _write(self, cleaned: Segment, batches: Sequence[_Batch]) -> None:
        if not batches:
            return
        data = b"".join([batch for _, batch in batches])
        self._take_room(len(data))
        cleaned.write((data,))
        for header, _ in batches:
            cleaned.added_batch(header)
        await self._throttle.spend(len(data))

    def _begin_file(self) -> None:
        self._free_bytes_min = min(self._free_bytes() // 2, LEFT_FREE_BYTES)
        self._allowed_bytes = 0

    def _take_room(self, size_bytes: int) -> None:
        """Raise NoRoom unless the file that is being written may grow by this much."""
        self._allowed_bytes -= size_bytes
        if self._allowed_bytes < 0:
            rest_bytes = self._free_bytes() - self._free_bytes_min - size_bytes
            if rest_bytes < 0:
                raise NoRoom
            self._allowed_bytes = min(rest_bytes // COPIES_PER_FREE_SPACE, LEFT_FREE_BYTES)

    async def _pause(self, size_bytes: int, _batch_count: int = 0) -> None:
        await self._throttle.spend(size_bytes)
        await self._let_others_run()

    async def _chunks(self, segment: Segment, end: int) -> AsyncGenerator[list[Found]]:
        """Yield the batches before the position `end`. Raises RecordsDamaged, Abandoned.

        Their CRCs are checked, because a damaged batch must not get a new, valid CRC.
        """
        self._check()  # The file may be gone, which is not a disk error.
        file = self._files.open(segment.path())
        scan = Scan(0, end, crc=True)
        try:
            async for found in scanning.chunks(lambda: file, scan):
                await self._throttle.spend(sum(len(batch) for _, _, batch in found))
                self._check()
                if found:
                    self._records_in_slice = 0
                    yield found
            problem = scan.problem
        except StorageError as error:
            problem = str(error)  # A bad block needs a repair. The directory can stay in use.
        finally:
            file.close()
        self._check()
        if problem is not None:
            raise self._log.suspect(segment.base_offset, f"at byte {scan.position}, {problem}")

    async def _let_others_run(self) -> None:
        """Pause for one turn of the event loop. Raises Abandoned: see `_check`."""
        self._records_in_slice = 0
        await asyncio.sleep(0)
        self._check()

    async def _run[Result](self, steps: Steps[Result], header: BatchHeader) -> Result:
        """Return the result of the work on one batch."""
        if self._records_in_slice >= STEP_RECORDS:
            await self._let_others_run()
        self._records_in_slice += header.record_count + (
            COMPRESSED_BATCH_RECORDS if header.compression else BATCH_RECORDS
        )
        while True:
            try:
                codec_call = next(steps)
            except StopIteration as stop:
                result: Result = stop.value
                return result
            if codec_call is not None:
                await asyncio.get_running_loop().run_in_executor(None, codec_call.run)
            await self._let_others_run()

    def _check(self) -> None:
        """Raise Abandoned if the log has changed, is being moved, or has damage."""
        if self._changes != self._log.segments.changes or self._log.is_copied or self._log.damage:
            raise Abandoned
