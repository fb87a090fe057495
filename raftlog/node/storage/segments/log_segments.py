"""The segments of one log: finds, reads, rolls, truncates, deletes and replaces them.

The segments are sorted by base offset, and only the last one is appended to. A truncation removes
segments from the newest backwards, and retention from the oldest forwards, so that an interrupted
removal leaves no gap in the middle of the log.

Compaction replaces segments in Kafka's steps, so that a crash leaves the old ones or the new one:

1. `begin_cleaned` creates the new segment with the suffix `.cleaned`. Startup removes such files.
2. The caller fills, seals and syncs it.
3. `prepare_swap` renames it to `.swap` and syncs the directory. From here on, startup completes the
   replacement. So a truncation or deletion must call `discard_swap` first.
4. `swap` renames the old segments to `.replaced.deleted`, and then removes the new one's suffix.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final
from zlib import crc32

from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Buffer, Clock
from raftlog.base.errors import CorruptMessage, DiskFull, StorageError
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import parse_header
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.disk import locked_files
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.segments.segment import BEHIND, Segment
from raftlog.node.storage.segments.segment_files import (
    CLEANED,
    DELETED,
    LAST_DELETED,
    REPLACED,
    SWAP,
)
from raftlog.node.storage.segments.stepwise_reads import run_cached, run_cold

OFFSET_MAX: Final = 2**63 - 1
INDEXES_KEPT: Final = 4  # Rolled segments of a log whose indexes stay in memory after a read.


class EndsEarly(Exception):
    """A closed segment lacks offsets that are below the next one. It may be damaged."""

    def __init__(self, segment: Segment) -> None:
        super().__init__(f"{segment.path()} ends before the next segment begins")
        self.segment = segment


class LogSegments:
    """The segments of one log, oldest first.

    There is always at least one. Records are appended to the last one, `active`. Every method that
    changes files raises StorageError.
    """

    def __init__(
        self,
        directory: PartitionDirectory,
        segments: list[Segment],
        *,
        config: TopicConfig,
        clock: Clock,
    ) -> None:
        self.active = segments[-1]
        self.configure(config)
        # Grows when segments are truncated, removed or replaced, so that a task that waited
        # notices.
        self.changes = 0
        self.is_abandoned = False  # The log was deleted, has moved, or its disk has failed.
        self.are_names_synced = True  # The directory on disk has the names of all files.
        # Called with a deleted segment, and the delay in ms after which its files must be removed.
        self.on_deleted: Callable[[Segment, int], None] | None = None
        self._directory = directory
        self._clock = clock
        self._segments = segments
        self._bases = [segment.base_offset for segment in segments]
        # Rolled segments whose indexes are in memory, the latest last.
        self._read_lately: list[Segment] = []
        # The compacted segment that is about to replace others. Its files end with `.swap`.
        self._swapping: Segment | None = None
        # Cache: segments with abort markers. None until needed.
        self._aborting: list[Segment] | None = None
        # Cache: the size of all segments but the active one. None until needed.
        self._rolled_bytes: int | None = None

    def __len__(self) -> int:
        return len(self._segments)

    @property
    def bases(self) -> Sequence[Offset]:
        """Where each segment begins."""
        return self._bases

    @property
    def size_bytes(self) -> int:
        if self._rolled_bytes is None:
            self._rolled_bytes = sum(segment.size_bytes for segment in self._segments[:-1])
        return self._rolled_bytes + self.active.size_bytes

    def with_ends(self, log_end_offset: Offset) -> list[tuple[Segment, Offset]]:
        """Return each segment with the offset where it ends."""
        return list(zip(self._segments, [*self._bases[1:], log_end_offset], strict=True))

    def rolled(self) -> list[tuple[Segment, Offset]]:
        """Return all segments but the active one, each with the offset where it ends."""
        return list(zip(self._segments[:-1], self._bases[1:], strict=True))

    def from_offset(self, offset: Offset) -> list[Segment]:
        """Return the segment that holds `offset` and those after it."""
        return self._segments[max(bisect_right(self._bases, offset) - 1, 0) :]

    def holding(self, offset: Offset) -> Segment:
        """Return the segment that holds `offset`, or the first one."""
        return self._segments[max(bisect_right(self._bases, offset) - 1, 0)]

    def end_of(self, segment: Segment, log_end_offset: Offset) -> Offset:
        """Return where the next segment begins, or the log ends."""
        place = bisect_right(self._bases, segment.base_offset)
        return self._bases[place] if place < len(self._bases) else log_end_offset

    def ending_at(self, offset: Offset) -> list[Segment]:
        """Return the segment that ends at `offset` or holds it, and those after it."""
        return self._segments[max(bisect_left(self._bases, offset) - 1, 0) :]

    # --- reading ----------------------------------------------------------------------------------

    def read(
        self,
        start_offset: Offset,
        size_bytes_max: int,
        end_offset: Offset | None,
        minimum_one_batch: bool,
    ) -> Buffer | None:
        """Return whole batches of one segment, beginning with the one that holds `start_offset`.

        This reads only from the page cache. It returns None if the caller must use `read_cold`.
        No batch reaches beyond `end_offset`, where None means the end of the log.
        """
        bases = self._bases
        if start_offset >= bases[-1]:
            place = len(bases) - 1
        else:
            place = max(bisect_right(bases, start_offset) - 1, 0)
        while place < len(bases):
            segment = self._segments[place]
            if not segment.is_index_loaded:
                return None
            segment_end = self._end_within(place, end_offset)
            data = run_cached(
                segment, segment.read(start_offset, size_bytes_max, segment_end, minimum_one_batch)
            )
            if data is not BEHIND:
                return data
            place += 1
            if place < len(bases) and not segment.ends_early:
                return None  # `read_cold` finds out why the segment lacks the offset.
        return b""

    async def read_cold(
        self,
        start_offset: Offset,
        size_bytes_max: int,
        end_offset: Offset | None,
        minimum_one_batch: bool,
    ) -> Buffer:
        """Do what `read` does, off the event loop where the disk is needed.

        The caller must discard the result if `changes` grew meanwhile. Raises EndsEarly.
        """
        place = max(bisect_right(self._bases, start_offset) - 1, 0)
        while place < len(self._segments):
            segment = self._segments[place]
            segment_end = self._end_within(place, end_offset)
            await self.load_indexes(segment)
            data = await run_cold(
                segment, segment.read(start_offset, size_bytes_max, segment_end, minimum_one_batch)
            )
            if data is not BEHIND:
                _require_progress(data, start_offset)
                return data
            if segment.is_removed:
                break
            if segment is not self.active and not segment.ends_early:
                raise EndsEarly(segment)
            # Look the segment up again: the list may have changed during the awaits.
            place = self._segments.index(segment) + 1
        return b""

    def _end_within(self, place: int, end_offset: Offset | None) -> Offset | None:
        """Return `end_offset` if the segment at `place` may reach beyond it, else None."""
        if end_offset is None or (
            place + 1 < len(self._bases) and end_offset >= self._bases[place + 1]
        ):
            return None
        return end_offset

    async def load_indexes(self, segment: Segment) -> None:
        if not segment.is_index_loaded:
            await segment.load_indexes()
        if segment is not self.active:
            self._keep_indexes(segment)

    def _keep_indexes(self, segment: Segment) -> None:
        """Keep the indexes of a rolled segment in memory, and evict the least recently used."""
        self._forget_read(segment)
        self._read_lately.append(segment)
        if len(self._read_lately) > INDEXES_KEPT:
            self._read_lately.pop(0).forget_indexes()

    def _forget_read(self, segment: Segment) -> None:
        if segment in self._read_lately:
            self._read_lately.remove(segment)

    # --- aborted transactions ---------------------------------------------------------------------

    def add_aborted(self, transaction: AbortedTransaction) -> None:
        """Add a transaction that a marker in the active segment has aborted."""
        if self._aborting is not None and not len(self.active.aborted):
            self._aborting.append(self.active)
        self.active.aborted.append(transaction)

    def aborted_between(self, start_offset: Offset, end_offset: Offset) -> list[AbortedTransaction]:
        """Return the aborted transactions that have a batch or their marker between two offsets.

        The range must be below the last stable offset.
        """
        segments = self.with_aborted()
        found = list[AbortedTransaction]()
        first = bisect_left(segments, start_offset, key=lambda segment: segment.aborted.last_offset)
        for place in range(first, len(segments)):
            if segments[place].aborted.collect(start_offset, end_offset, found):
                break
        return found

    def aborted_in(self, start_offset: Offset, size_bytes: int) -> list[AbortedTransaction]:
        """Return the aborted transactions in `size_bytes` that were read from `start_offset`.

        The result may also include later transactions.
        """
        segment = self.holding(start_offset)
        end_offset = (
            segment.offset_behind(start_offset, size_bytes) if segment.is_index_loaded else None
        )
        if end_offset is None:
            end_offset = self.end_of(segment, OFFSET_MAX)
        return self.aborted_between(start_offset, end_offset)

    def with_aborted(self) -> list[Segment]:
        """Return the segments that have markers of aborted transactions."""
        if self._aborting is None:
            self._aborting = [segment for segment in self._segments if len(segment.aborted)]
        return self._aborting

    # --- rolling ----------------------------------------------------------------------------------

    def configure(self, config: TopicConfig) -> None:
        self.config = config
        self.active.index_interval_bytes = config.index_interval_bytes
        # Up to this age, no segment is rolled by time, whatever its jitter is.
        self._young_ms_max = config.segment_ms_max - config.segment_jitter_ms

    def must_roll(
        self, size_bytes: int, last_offset: Offset, *, max_timestamp_ms: int, now_ms: int
    ) -> bool:
        """Return whether the next batches, which end with `last_offset`, need a new segment."""
        config = self.config
        segment = self.active
        if segment.size_bytes == 0:
            fits = segment.fits(
                last_offset, size_bytes=size_bytes, index_bytes_max=config.segment_index_bytes
            )
            return not fits and last_offset > segment.base_offset
        if segment.size_bytes + size_bytes > config.segment_bytes:
            return True
        if not segment.fits(
            last_offset, size_bytes=size_bytes, index_bytes_max=config.segment_index_bytes
        ):
            return True

        # As in Kafka, age is measured by record timestamps, and by the clock if there are none.
        first_ms = segment.first_timestamp_ms
        if first_ms is None or first_ms < 0:
            first_ms = segment.roll_timestamp_ms()
        age_ms = now_ms - segment.created_ms if first_ms is None else max_timestamp_ms - first_ms
        if age_ms <= self._young_ms_max:
            return False  # The usual case, which need not compute the jitter.
        return age_ms > config.segment_ms_max - self._jitter_ms(segment)

    def _jitter_ms(self, segment: Segment) -> int:
        """Return how much earlier than segment.ms this segment is rolled.

        It differs between logs and segments.
        """
        config = self.config
        if not config.segment_jitter_ms:
            return 0
        return crc32(segment.path().encode()) % min(config.segment_jitter_ms, config.segment_ms_max)

    def new_segment(self, base_offset: Offset) -> Segment:
        interval_bytes = self.config.index_interval_bytes
        return Segment(
            self._directory,
            base_offset,
            index_interval_bytes=interval_bytes,
            now_ms=self._clock.wall_ms(),
        )

    def roll(self, base_offset: Offset) -> None:
        """Complete the active segment and begin a new one.

        After an error the old one stays active.
        """
        old = self.active
        new = self.new_segment(base_offset)
        old.complete()
        old.seal = old.seal_at(base_offset)
        try:
            old.write_indexes()
            self._begin(new)
        except StorageError:
            old.seal = None
            raise
        self._keep_indexes(old)

    def _begin(self, segment: Segment) -> None:
        segment.create(self.config.segment_bytes if self.config.preallocate else 0)
        self.are_names_synced = False
        self._segments.append(segment)
        self._bases.append(segment.base_offset)
        self.active = segment
        self._rolled_bytes = None

    # --- truncating and deleting ------------------------------------------------------------------

    def are_free_above(self, offset: Offset) -> bool:
        """True if no other program has a file open that a truncation to `offset` would remove."""
        return self._is_swap_free() and all(
            segment.is_free() for segment in self._segments[bisect_right(self._bases, offset) :]
        )

    def _is_swap_free(self) -> bool:
        return self._swapping is None or self._swapping.is_free()

    def truncate_to(self, offset: Offset) -> Offset:
        """Remove all batches that reach `offset` or beyond, and return the new log end offset."""
        self.discard_swap()
        while self.active.base_offset > offset:
            self._take_out(len(self._segments) - 1).remove()
            self.active = self._segments[-1]
        segment = self.active
        size_bytes, end_offset = segment.locate_end(offset)
        segment.truncate(size_bytes, end_offset=end_offset)
        self._forget_read(segment)
        self._changed()
        return end_offset

    def start_at(self, offset: Offset) -> None:
        """Remove all segments and begin an empty one."""
        self.discard_swap()
        self._mark_deletion(offset)
        while self._segments:
            self._take_out(len(self._segments) - 1).remove()
        self._begin(self.new_segment(offset))
        self._changed()

    def _mark_deletion(self, end_offset: Offset) -> None:
        """Store that the segments below `end_offset` go on purpose. See chain.py."""
        if end_offset > self._bases[0] and self.on_deleted is not None:
            marker = self.new_segment(end_offset - 1)
            marker.stage = LAST_DELETED
            self._directory.files.open(marker.path(), create=True).close()
            self.on_deleted(marker, 0)

    async def check_expired(
        self, now_ms: int, check: Callable[[Segment], Awaitable[None]] = Segment.check_newest
    ) -> None:
        """Call `check` for each segment that retention would delete at the wall time `now_ms`.

        This verifies their timestamps in advance, so that retention need not block the event loop.
        It begins again if segments were replaced meanwhile, so that no new one stays unchecked.
        """
        changes = None
        while changes != self.changes:
            changes = self.changes
            await self._check_expired_once(now_ms, check)

    async def _check_expired_once(
        self, now_ms: int, check: Callable[[Segment], Awaitable[None]]
    ) -> None:
        if not self.config.deletes or self.config.retention_ms < 0:
            return
        time_ms = now_ms - self.config.retention_ms
        for segment in self._segments.copy():
            if self.is_empty_active(segment):
                return
            if not segment.is_removed and segment.newest_ms() < time_ms:
                await check(segment)
            # Ask again: the check may have corrected the timestamp.
            if not segment.is_removed and segment.newest_ms() >= time_ms:
                return

    def is_empty_active(self, segment: Segment) -> bool:
        """True for an empty active segment, at which retention stops.

        Retention does not stop at the empty rolled segments that Kafka's cleaner leaves.
        """
        return segment is self.active and segment.size_bytes == 0

    def delete_oldest(self, count: int) -> None:
        """Delete up to `count` of the oldest segments.

        If `on_deleted` is set, their files are removed after `file.delete.delay.ms`, else at once.

        The deletion stops at a segment that another program has open. Skipping it would leave a
        gap, which the next startup would take for the end of the log.
        """
        if not self._is_swap_free():
            return
        self.discard_swap()
        with suppress(StorageError):  # Retention must also work on a full disk.
            self._mark_deletion(self._bases[count])
        for _ in range(count):
            if not self._segments[0].is_free():
                break
            if self.on_deleted is None:
                self._take_out(0).remove()
                continue
            try:
                self._segments[0].enter(DELETED)
            except DiskFull:
                break  # The longer names have no room yet.
            segment = self._take_out(0)
            segment.is_removed = True
            self.on_deleted(segment, self.config.file_delete_delay_ms)
        self.changes += 1

    def _take_out(self, place: int) -> Segment:
        segment = self._segments.pop(place)
        del self._bases[place]
        self._forget_read(segment)
        self._aborting = None
        self._rolled_bytes = None
        return segment

    def _changed(self) -> None:
        self.changes += 1
        self.are_names_synced = False
        self._aborting = None
        self._rolled_bytes = None

    # --- replacing segments by compacted ones -----------------------------------------------------

    def begin_cleaned(self, base_offset: Offset) -> Segment:
        """Return an empty segment to be filled, sealed and synced for `prepare_swap`.

        After a crash it is removed.
        """
        segment = self.new_segment(base_offset)
        segment.stage = CLEANED
        segment.create()
        return segment

    async def prepare_swap(self, cleaned: Segment, replaced: Sequence[Segment]) -> bool:
        """Mark `cleaned` as complete on disk. After a crash, startup then completes the swap.

        Return False, and remove `cleaned`, if the log has changed meanwhile, or if another program
        keeps one of the files open.
        """
        changes = self.changes
        await cleaned.wait_until_free()
        if changes != self.changes:
            cleaned.remove()
            return False

        cleaned.enter(SWAP)
        self._swapping = cleaned
        await self._directory.sync_later()

        # Wait until `swap` can rename all files. A change of the log ends the wait early.
        is_free = await locked_files.retry(
            lambda: (
                changes != self.changes
                or all(segment.is_free() for segment in (cleaned, *replaced))
            )
        )
        if changes != self.changes or not is_free:
            await locked_files.insist(self._is_swap_free, cleaned.path())
            self.discard_swap()
            return False
        self._swapping = None
        return True

    def swap(self, cleaned: Segment, replaced: Sequence[Segment]) -> None:
        """Replace adjacent rolled segments by a prepared one. The caller removes their files."""
        for segment in replaced:
            segment.enter(REPLACED)
        cleaned.enter("")
        place = self._segments.index(replaced[0])
        self._segments[place : place + len(replaced)] = [cleaned]
        self._bases[place : place + len(replaced)] = [cleaned.base_offset]
        for segment in replaced:
            segment.is_removed = True
            self._forget_read(segment)
        cleaned.forget_indexes()
        self._changed()

    def insert(self, complete: Segment) -> None:
        """Add a closed segment for offsets that no other one has."""
        complete.enter("")
        place = bisect_left(self._bases, complete.base_offset)
        assert place < len(self._bases)
        assert self._bases[place] != complete.base_offset
        self._segments.insert(place, complete)
        self._bases.insert(place, complete.base_offset)
        self._changed()

    def aborted_changed(self) -> None:
        """Drop the cache of `with_aborted`, after the aborted transactions of a segment changed."""
        self._aborting = None

    def discard_swap(self) -> None:
        """Remove a prepared replacement durably, before the log is truncated or loses segments.

        Otherwise a startup would complete the swap, and bring removed records back. This blocks if
        there is such a replacement.
        """
        if self._swapping is not None:
            self._swapping.remove()
            self._swapping = None
            self._directory.sync()

    # --- closing ----------------------------------------------------------------------------------

    def close(self) -> None:
        for segment in self._segments:
            segment.close()

    def abandon(self) -> None:
        """Close the files, and make a running flush skip the remaining segments."""
        self.changes += 1
        self.is_abandoned = self.are_names_synced = True
        for segment in self._segments:
            segment.is_removed = True
        self.close()


def _require_progress(batches: Buffer, start_offset: Offset) -> None:
    """Raise CorruptMessage if a reader would have to ask for `start_offset` again."""
    if not len(batches):
        return
    first = parse_header(batches)
    if first.size_bytes > len(batches) or first.end_offset <= start_offset:
        raise CorruptMessage(f"the batch at offset {start_offset} has a wrong length or offset")
