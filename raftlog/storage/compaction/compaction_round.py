"""Compaction of one log.

A round reads the dirty part and remembers the last offset of each key. Then it copies the records
that stay to new segments of at most `segment.bytes`, which replace the old ones, and merges those
that have become small. It runs on the event loop in slices of about a millisecond; a thread takes
the large compressed batches.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Generator, Sequence
from typing import Final, Protocol, TypeVar

from msgspec import Struct

from raftlog.core.log.compaction import CompactionFilter, Joining, KeyOffsets
from raftlog.environment import Buffer, Clock, Files
from raftlog.ids import Offset
from raftlog.protocol.batches import HEADER_BYTES, BatchHeader, parse_header
from raftlog.slices import at_once, in_slices
from raftlog.storage.log.log import Log
from raftlog.storage.segments.indexes import RELATIVE_OFFSET_MAX, TIME_ENTRY_BYTES
from raftlog.storage.segments.scanning import Found, Scan, chunks
from raftlog.storage.segments.segment import Segment
from raftlog.storage.segments.segment_checksums import Layout, with_gap
from raftlog.storage.segments.segment_files import CLEANED
from raftlog.storage.segments.unpacking import content_bytes_max, small_content

# By one new segment: their files are renamed without a pause, 0.02 ms each.
SEGMENTS_REPLACED_MAX: Final = 64
BATCHES_PER_SLICE: Final = 64  # Small batches copied between two turns of the event loop.
INT64_MAX: Final = 2**63 - 1

Result = TypeVar("Result")


class Abandoned(Exception):
    """The log was truncated, deleted or closed during the round."""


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


async def assess(
    log: Log, *, cleaned_offset: Offset, stable_offset: Offset, now_ms: int, may_purge: bool = True
) -> LogToClean:
    """Return what a round would do below `stable_offset`: the high watermark, or the start of the
    oldest open transaction.

    The active segment is never compacted, nor a segment with a record younger than
    min.compaction.lag.ms. `now_ms` is wall time. Raises StorageError.
    """
    config = log.config
    changes = log.segments.changes
    if not log.log_start_offset <= cleaned_offset <= log.log_end_offset:
        cleaned_offset = log.log_start_offset
    clean_bytes = dirty_bytes = 0
    end_offset = cleaned_offset
    is_overdue = False
    for segment, segment_end in log.segments.rolled():
        if segment_end <= cleaned_offset:
            clean_bytes += segment.size_bytes
            continue
        if segment_end > stable_offset:
            break
        if config.min_compaction_lag_ms > 0 or config.max_compaction_lag_ms < INT64_MAX:
            await segment.load_ages()
            # The files may be gone, which is no error of the disk.
            if changes != log.segments.changes:
                break
            newest_ms = (
                segment.newest_ms() if segment.has_understated_times else segment.newest()[0]
            )
            if (
                config.min_compaction_lag_ms > 0
                and newest_ms > now_ms - config.min_compaction_lag_ms
            ):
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
        dirt: LogToClean,
        *,
        files: Files,
        clock: Clock,
        throttle: Throttle,
        map_bytes_max: int,
    ) -> None:
        self._log = log
        self._dirt = dirt
        self._files = files
        self._clock = clock
        self._throttle = throttle
        self._changes = log.segments.changes
        self._keys = KeyOffsets(
            start_offset=dirt.first_dirty_offset,
            size_bytes_max=map_bytes_max,
            content_bytes_max=content_bytes_max(log.config),
        )
        self._batches_in_slice = 0
        self._gaps_crc = 0  # Of the segment that is being filled.
        self._is_purging = False  # The segment that is being filled may lack tombstones or markers.
        # The round has kept tombstones or markers only because it may not purge.
        self.has_postponed = False
        self.bytes_before = 0
        self.bytes_after = 0

    async def run(self) -> Offset:
        """Compact the log and return the offset below which it is clean.

        Raises Abandoned, RecordsDamaged, StorageError, KafkaStorageError. Segments that were
        replaced before stay so.
        """
        self._check()
        self._log.segments.discard_swap()
        if self._log.flusher.recovery_point < self._dirt.end_offset:
            # A power loss must not take the last record of a key once the ones before it are
            # removed.
            await self._log.flush()
            self._check()
        # A damaged offset would remove the wrong value of a key, and the new segment would hide the
        # damage.
        for segment, _ in self._covered():
            await self._log.require_intact(segment)
            self._check()
        await self._learn()
        # The latter round only purges.
        if self._keys.end_offset > self._dirt.first_dirty_offset or not self._dirt.dirty_bytes:
            now_ms = self._clock.trusted_wall_ms()
            # A new delete horizon is a timestamp. It must not be earlier because deletion is
            # delayed.
            delay_ms = max(self._clock.wall_ms() - now_ms, 0)
            survival = CompactionFilter(
                self._keys,
                is_last_of_producer=self._log.producers.is_last,
                now_ms=now_ms,
                delete_retention_ms=self._log.config.delete_retention_ms + delay_ms,
                may_purge=self._dirt.may_purge,
            )
            for group in self._groups():
                await self._rewrite(group, survival)
            self.has_postponed = survival.has_postponed
            await self._join()
        return self._keys.end_offset

    def _covered(self) -> list[tuple[Segment, Offset]]:
        """Return the segments of this round, each with its end offset.

        A round that only purges may end inside a segment, and leaves that out.
        """
        return [
            (segment, end)
            for segment, end in self._log.segments.rolled()
            if end <= self._dirt.end_offset
        ]

    async def _learn(self) -> None:
        keys = self._keys
        for segment, segment_end in self._covered():
            if segment_end <= keys.start_offset:
                continue
            keys.transactions.expect(
                self._log.segments.aborted_in(segment.base_offset, segment.size_bytes)
            )
            async with contextlib.aclosing(self._batches(segment)) as found:
                async for _, header, batch in found:
                    await self._run(keys.learn(header, batch), is_large=_is_large(header, batch))
                    if keys.is_full:
                        return
            keys.reach(segment_end)

    async def _join(self) -> None:
        """Merge the segments that have become small: a topic with few keys would otherwise keep a
        file for each old segment.
        """
        joining = Joining(is_last_of_producer=self._log.producers.is_last)
        for group in self._groups():
            if len(group) > 1:
                size_bytes = sum(segment.size_bytes for segment in group)
                await self._rewrite(group, joining)
                self.bytes_before -= size_bytes  # They count as what the round has left.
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
            config.segment_bytes, index_entries_max * max(config.index_interval_bytes, HEADER_BYTES)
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
                and segment_end - group[0].base_offset <= RELATIVE_OFFSET_MAX
            ):
                group.append(segment)
            else:
                groups.append([segment])
                size_bytes = segment.size_bytes
        return groups

    async def _rewrite(
        self, group: Sequence[Segment], survival: CompactionFilter | Joining
    ) -> None:
        """Replace the segments of `group` by one with the records that stay.

        A single segment without changes is kept.
        """
        log = self._log
        cleaned = log.segments.begin_cleaned(group[0].base_offset)
        try:
            changed = await self._fill(cleaned, group, survival)
            if not changed and len(group) == 1:
                return
            cleaned.seal()
            end_offset = log.offsets_of(group[-1]).stop
            cleaned.layout = Layout(
                size_bytes=cleaned.size_bytes, end_offset=end_offset, gaps_crc=self._gaps_crc
            )
            await cleaned.sync_all()
            self._check()
            self._files.set_modified_ms(cleaned.path(), self._files.modified_ms(group[-1].path()))
            if not await log.replace_segments(cleaned, group):
                raise Abandoned
            self._changes = log.segments.changes
            log.purge_count += self._is_purging
        finally:
            if cleaned.stage == CLEANED:
                await _discard(cleaned)
        self.bytes_before += sum(segment.size_bytes for segment in group)
        self.bytes_after += cleaned.size_bytes
        await self._files.sync_directory_later(log.directory)
        for segment in group:
            await segment.wait_until_free()
            await segment.remove_later()

    async def _fill(
        self, cleaned: Segment, group: Sequence[Segment], survival: CompactionFilter | Joining
    ) -> bool:
        """Copy the records that stay. Return whether any batch has changed."""
        changed = self._is_purging = False
        self._gaps_crc = 0
        next_offset = cleaned.base_offset
        for segment in group:
            survival.transactions.expect(
                self._log.segments.aborted_in(segment.base_offset, segment.size_bytes)
            )
            async with contextlib.aclosing(self._batches(segment)) as found:
                async for position, header, batch in found:
                    is_last = segment is group[-1] and position + len(batch) == segment.size_bytes
                    left = await self._run(
                        survival.filter(header, batch, is_last=is_last),
                        is_large=_is_large(header, batch),
                    )
                    changed = changed or left is not batch
                    self._is_purging |= left is not batch and header.delete_horizon_ms is not None
                    for transaction in survival.aborted:
                        cleaned.aborted.append(transaction)
                    survival.aborted.clear()
                    if left is not None:
                        if header.base_offset > next_offset:
                            self._gaps_crc = with_gap(
                                self._gaps_crc,
                                start_offset=next_offset,
                                end_offset=header.base_offset,
                            )
                        next_offset = header.end_offset
                        cleaned.write((left,))
                        cleaned.note_times(parse_header(left))
                        cleaned.has_empty_batches |= len(left) == HEADER_BYTES
                        cleaned.added(
                            last_offset=header.last_offset,
                            max_timestamp_ms=parse_header(left).max_timestamp_ms,
                            size_bytes=len(left),
                        )
                        await self._throttle.spend(len(left))
        return changed

    async def _batches(self, segment: Segment) -> AsyncGenerator[Found]:
        """Yield all batches of a segment.

        Their CRCs are checked: a damaged batch must not get a new one.

        Raises RecordsDamaged, Abandoned.
        """
        self._check()  # The file may be gone, which is no error of the disk.
        file = self._files.open(segment.path())
        try:
            scan = Scan(0, segment.size_bytes, crc=True)
            async for found in chunks(lambda: file, scan):
                await self._throttle.spend(sum(len(batch) for _, _, batch in found))
                for item in found:
                    self._check()
                    yield item
                    await self._count_batch()
            if scan.problem is not None:
                self._check()
                raise self._log.suspect(
                    segment.base_offset, f"at byte {scan.position}, {scan.problem}"
                )
        finally:
            file.close()

    async def _count_batch(self) -> None:
        self._batches_in_slice += 1
        if self._batches_in_slice >= BATCHES_PER_SLICE:
            await self._turn()

    async def _turn(self) -> None:
        """Let other tasks run."""
        self._batches_in_slice = 0
        await asyncio.sleep(0)
        self._check()

    async def _run(self, slices: Generator[None, None, Result], *, is_large: bool) -> Result:
        if is_large:
            return await asyncio.get_running_loop().run_in_executor(None, at_once, slices)
        return await in_slices(slices, self._turn)

    def _check(self) -> None:
        if self._changes != self._log.segments.changes or self._log.is_copied or self._log.damage:
            raise Abandoned


def _is_large(header: BatchHeader, batch: Buffer) -> bool:
    """Return whether a batch is opened and written in a thread: a codec can't work in slices."""
    return header.compression != 0 and small_content(header, batch) is None


async def _discard(cleaned: Segment) -> None:
    """Remove an unfinished segment.

    It may only stay at a stop, because the next start would also discard later replacements above
    it.
    """
    if not cleaned.is_free():
        task = asyncio.current_task()
        if task is None or task.cancelling():
            return
        await cleaned.wait_until_free()
    cleaned.remove()
