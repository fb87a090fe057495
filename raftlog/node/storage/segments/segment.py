"""One segment of a log: a `.log` file of record batches and its indexes.

The `.log` file is the source of truth, and the indexes are derived from it. An append has two
steps: `write` puts the bytes after `size_bytes`, and `added` then makes each batch visible. So a
failed write is never read. `sync_all` syncs the `.log` file before it writes and syncs the indexes.

A method that "works in steps" is a generator that does no I/O itself: see stepwise_reads.py.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from typing import Final

from msgspec import UNSET, UnsetType

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, StorageError
from raftlog.base.ids import NO_LEADER_EPOCH, Offset
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    BatchHeader,
    iterate_headers,
    parse_header,
    size_at,
)
from raftlog.node.storage.segments import index_checks
from raftlog.node.storage.segments.indexes import (
    ABORTED_ENTRY_BYTES,
    OFFSET_ENTRY_BYTES,
    TIME_ENTRY_BYTES,
    AbortedIndex,
)
from raftlog.node.storage.segments.scanning import Found, Scan, batches_between, chunks
from raftlog.node.storage.segments.segment_checks import SEARCH_BYTES, CheckedSegment
from raftlog.node.storage.segments.segment_checksums import (
    NO_CHECKSUMS,
    Newest,
    SegmentChecksums,
    with_gap,
)
from raftlog.node.storage.segments.segment_files import (
    ABORTED_INDEX_SUFFIX,
    CHECKSUMS_SUFFIX,
    INDEX_SUFFIX,
    TIME_INDEX_SUFFIX,
)
from raftlog.node.storage.segments.stepwise_reads import Steps, run_blocking, run_cold
from raftlog.node.storage.side_files import checked_json, checkpoints

# A segment remembers the exact positions of this many of its newest batches, because followers and
# most consumers read those.
RECENT_BATCHES_MAX: Final = 256
HINTS_MAX: Final = 64  # Positions where consumers will probably continue.

BEHIND: Final = memoryview(b"")
"""A read returns this object (compare with `is`) if the offset is after the last batch."""


class Segment(CheckedSegment):
    """Appends, syncs, recovers and reads the batches of a segment.

    Every method that touches files raises StorageError.
    """

    __slots__ = ()

    # --- appending --------------------------------------------------------------------------------

    def fits(self, last_offset: Offset, *, size_bytes: int, index_bytes_max: int) -> bool:
        """True if the indexes have room for `size_bytes` of batches that end with `last_offset`."""
        if last_offset >= self.index_end:
            return False
        if self._bytes_since_entry + size_bytes <= self.index_interval_bytes:
            # No index entry is due, as for nearly all small batches. Returning here saves 1 µs.
            return True
        return (
            (len(self.index) + 1) * OFFSET_ENTRY_BYTES <= index_bytes_max
            # The roll adds one more entry to the time index.
            and (len(self.time_index) + 2) * TIME_ENTRY_BYTES <= index_bytes_max
        )

    def write(self, buffers: Sequence[Buffer]) -> None:
        """Write bytes at the end. Readers see each batch only after `added` was called for it."""
        self.used = True
        file = self._file or self.file
        file.write_at(self.size_bytes, buffers)

    def added(self, *, last_offset: Offset, max_timestamp_ms: int, size_bytes: int) -> None:
        """Add a batch that `write` has written to the segment's size and indexes."""
        position = self.size_bytes
        if position == 0:
            self.first_timestamp_ms = max_timestamp_ms
        if max_timestamp_ms > self.max_timestamp_ms:
            self.max_timestamp_ms = max_timestamp_ms
            self.max_timestamp_offset = last_offset
        if self._bytes_since_entry > self.index_interval_bytes:
            self.index.append(last_offset, position)
            self.time_index.append(self.max_timestamp_ms, self.max_timestamp_offset)
            self._bytes_since_entry = 0
        self._bytes_since_entry += size_bytes
        ends = self._recent_ends
        ends.append(last_offset)
        self._recent_positions.append(position)
        if len(ends) > RECENT_BATCHES_MAX:
            del ends[: RECENT_BATCHES_MAX // 2], self._recent_positions[: RECENT_BATCHES_MAX // 2]
        self.size_bytes = position + size_bytes

    def added_batch(self, header: BatchHeader) -> None:
        """As `added`, and note all that the checksum file and retention need to know."""
        self.note_gap(start_offset=self.end_offset, end_offset=header.base_offset)
        self.note_times(header)
        self.has_empty_batches |= not header.record_count
        self.added(
            last_offset=header.last_offset,
            max_timestamp_ms=header.max_timestamp_ms,
            size_bytes=header.size_bytes,
        )

    def note_gap(self, *, start_offset: Offset, end_offset: Offset) -> None:
        if start_offset < end_offset and self.gaps_crc is not None:
            self.gaps_crc = with_gap(
                self.gaps_crc, start_offset=start_offset, end_offset=end_offset
            )

    # --- durability -------------------------------------------------------------------------------

    def complete(self) -> None:
        """Complete the time index and free preallocated space, after the last append."""
        self.time_index.append(self.max_timestamp_ms, self.max_timestamp_offset)
        self.unconfirmed_end_offset = None
        if self._may_be_reserved and not self.is_missing():
            self.file.truncate(self.size_bytes)
            self._may_be_reserved = False

    def write_indexes(self) -> None:
        """Write what the index files lack, without syncing them."""
        for index, suffix, entry_bytes in (
            (self._index, INDEX_SUFFIX, OFFSET_ENTRY_BYTES),
            (self._time_index, TIME_INDEX_SUFFIX, TIME_ENTRY_BYTES),
            (self.aborted, ABORTED_INDEX_SUFFIX, ABORTED_ENTRY_BYTES),
        ):
            if index is None:
                continue
            path = self.path(suffix)
            is_there = (
                self.size_bytes == 0 or index is self.aborted or self._directory.files.exists(path)
            )
            if index.written_count == len(index) and not index.is_file_longer and is_there:
                continue
            with closing(self._directory.files.open(path, create=True)) as file:
                start = index.written_count * entry_bytes
                # Avoid a needless truncation: after one to size 0, ext4 flushes the file on close.
                if file.size() != start:
                    file.truncate(start)
                content = index.unwritten()
                if content:
                    file.write_at(start, (content,))
            index.written_count = len(index)
            index.is_file_longer = False
            self._unsynced.append(suffix)
        self.has_stale_index_files = False
        self.write_checksums()

    def write_checksums(self) -> None:
        """Write the checksum file if it is out of date, without syncing it."""
        if self.aborted.written_count < len(self.aborted):
            return  # The file must describe the `.txnindex` on disk. `write_indexes` writes both.
        checksums = self.checksums()
        if checksums == self._written_checksums:
            return
        checkpoints.replace_unsynced(
            self._directory.files, self.path(CHECKSUMS_SUFFIX), checked_json.encode(checksums)
        )
        self._written_checksums = checksums
        self._unsynced.append(CHECKSUMS_SUFFIX)

    @property
    def has_damaged_checksums(self) -> bool:
        """True if the checksum file is known to be damaged, and has not been replaced yet."""
        return self._written_checksums is None

    def is_stored_as_known(self, suffix: str) -> bool:
        """True if the `.txnindex` or the checksum file has what was written to it. May block."""
        try:
            content = self._read_small(suffix)
        except StorageError:
            return False
        if suffix == ABORTED_INDEX_SUFFIX:
            return content == self.aborted.written()
        written = self._written_checksums
        if written is None:
            return True  # The damage is known already.
        expected = b"" if written is NO_CHECKSUMS else checked_json.encode(written)
        return content == expected

    def checksums(self) -> SegmentChecksums:
        return SegmentChecksums(
            seal=self.seal or (self.seal_at(self.end_offset) if self.gaps_crc else None),
            aborted_crc=self.aborted.checksum(),
            has_empty_batches=self.has_empty_batches or UNSET,
            newest=self._newest_to_store(),
        )

    def _newest_to_store(self) -> Newest | UnsetType:
        is_as_sealed = self.seal is not None and self.seal.size_bytes == self.size_bytes
        if not is_as_sealed or not self.is_newest_proven:
            return UNSET
        return Newest(timestamp_ms=self.max_timestamp_ms, offset=self.max_timestamp_offset)

    def adopt_stored_newest(self, *, end_offset: Offset) -> None:
        """Take the largest timestamp from the checksum file, if the segment is still as sealed."""
        stored = self._written_checksums
        if stored is not None and stored.newest is not UNSET and self.is_sealed_at(end_offset):
            self.adopt_newest(stored.newest)

    def adopt_newest(self, newest: Newest) -> None:
        """Take the largest timestamp that was found in all batches of this closed segment."""
        self.max_timestamp_ms = newest.timestamp_ms
        self.max_timestamp_offset = newest.offset
        self._is_newest_known = self._is_newest_checked = True
        self.unconfirmed_end_offset = None

    def discard_seal(self) -> None:
        """Forget the seal. That is durable once the directory is synced."""
        self.seal = None
        self.gaps_crc = None
        self._directory.files.remove(self.path(CHECKSUMS_SUFFIX))
        self._written_checksums = NO_CHECKSUMS
        self.write_checksums()

    def adopt_indexes(self, rebuilt: Segment) -> None:
        """Take the offset and time index of a segment with the same batches.

        The next `write_indexes` replaces the files.
        """
        self._index = rebuilt.index
        self._time_index = rebuilt.time_index
        self.index.is_file_longer = self.time_index.is_file_longer = True
        self.max_timestamp_ms, self.max_timestamp_offset = rebuilt.newest()
        self._is_newest_known = True
        self._is_damage_reported = False
        self._hints.clear()

    def adopt_aborted(self, aborted: AbortedIndex) -> None:
        """Replace the index of aborted transactions.

        The next `write_indexes` replaces the `.txnindex` and the checksum file.
        """
        aborted.written_count = 0
        aborted.is_file_longer = self._directory.files.exists(self.path(ABORTED_INDEX_SUFFIX))
        self.aborted = aborted
        self._written_checksums = None

    @property
    def has_unsynced_indexes(self) -> bool:
        return bool(self._unsynced)

    def sync(self) -> None:
        """Sync the `.log` file, blocking."""
        self.file.sync()

    async def sync_later(self) -> None:
        """As `sync`, off the event loop, unless the segment was removed."""
        if not self.is_removed:
            await self.file.sync_later()

    async def sync_all(self) -> None:
        """Sync the log and its indexes, unless the segment was removed."""
        await self.sync_later()
        # The segment may be removed during each await. Writing its indexes would then create
        # files that belong to no segment.
        if self.is_removed:
            return
        self.write_indexes()
        await self.sync_side_files()

    async def sync_side_files(self) -> None:
        """Sync the indexes and the checksum file, as far as they were written."""
        for suffix in self._unsynced.copy():
            if self.is_removed:
                return
            await self._sync_derived(suffix)
            if suffix in self._unsynced:
                self._unsynced.remove(suffix)

    async def _sync_derived(self, suffix: str) -> None:
        files = self._directory.files
        if not files.exists(self.path(suffix)):
            return  # It was removed from outside. The scrub or the next startup rebuilds it.
        with closing(files.open(self.path(suffix))) as file:
            await file.sync_later()

    def truncate(self, size_bytes: int, *, end_offset: Offset) -> None:
        """Cut the file to `size_bytes`. The segment then ends at `end_offset`."""
        index = self.index
        time_index = self.time_index
        self.file.truncate(size_bytes)
        self.cut_count += 1
        self.has_stale_index_files = True
        self.gaps_crc = 0 if self.known_gaps_crc == 0 or size_bytes == 0 else None
        self.seal = None
        self.ends_early = False
        self.size_bytes = size_bytes
        if size_bytes < self.marked_bytes:
            self.marked_bytes = 0
        index.truncate(size_bytes)
        time_index.truncate(end_offset)
        self.aborted.truncate(end_offset)
        self._bytes_since_entry = size_bytes - index.last_position
        keep = bisect_left(self._recent_positions, size_bytes)
        del self._recent_ends[keep:], self._recent_positions[keep:]
        self._hints.clear()
        self.record_times = []
        if size_bytes == 0:
            self.first_timestamp_ms = None
        self._restore_max_timestamp()

    def _restore_max_timestamp(self) -> None:
        """Find the largest timestamp: that of the last index entry or of a batch after it."""
        self.max_timestamp_ms, self.max_timestamp_offset = self.time_index.last_entry
        self._is_newest_known = True
        self._is_newest_checked = False
        # A read error can be ignored here: `check_newest` reads these batches again and reports it.
        with suppress(StorageError):
            position = (
                run_blocking(self, self.start_for(self.max_timestamp_offset))
                if len(self.time_index)
                else 0
            )
            self._see_timestamps(batches_between(self.file, position, self.size_bytes))

    def _see_timestamps(self, found: Iterable[Found]) -> None:
        for _, header, _ in found:
            if header.max_timestamp_ms > self.max_timestamp_ms:
                self.max_timestamp_ms = header.max_timestamp_ms
                self.max_timestamp_offset = header.last_offset

    # --- opening ----------------------------------------------------------------------------------

    def stat(self) -> None:
        """Read the size of an existing `.log` file.

        The file stays closed, and the indexes stay on disk, until they are needed.
        """
        self.size_bytes = self._directory.files.size(self.path())
        self.gaps_crc = None if self.size_bytes else 0
        self._index = self._time_index = None
        self._is_newest_known = self._is_newest_checked = False

    def load_aborted(self, *, has_file: bool) -> None:
        """Read the `.txnindex`, if there is one. Raises ValueError if it is damaged.

        If the segment has a checksum file, call `load_checksums` first.
        """
        aborted = (
            AbortedIndex.parse(self._read_small(ABORTED_INDEX_SUFFIX)) if has_file else self.aborted
        )
        written = self._written_checksums
        if written is None and len(aborted):
            raise ValueError("the file with its checksum is damaged")
        if (
            written is not None
            and written is not NO_CHECKSUMS
            and written.aborted_crc != aborted.checksum()
        ):
            raise ValueError("it differs from its checksum")
        self.aborted = aborted

    def load_checksums(self) -> None:
        """Read the checksum file. Raises ValueError if it is damaged."""
        self._written_checksums = None
        # If this raises, the value stays None, which marks the file as damaged.
        self._written_checksums = checked_json.decode(
            self._directory.files.read(self.path(CHECKSUMS_SUFFIX)), SegmentChecksums
        )
        self.seal = self._written_checksums.seal
        self.has_empty_batches = self._written_checksums.has_empty_batches is True

    def chunks(self, scan: Scan) -> AsyncIterator[list[Found]]:
        """Yield the batches that `scan` finds; the event loop runs in between."""
        return chunks(lambda: self.file, scan)

    async def recover(
        self,
        on_batches: Callable[[list[Found]], None],
        *,
        after: BatchHeader | None = None,
        forgotten_offset: Offset = 0,
    ) -> str | None:
        """Check the batches after a crash, write them again, and rebuild the indexes.

        The segment then ends before the first bad batch, but the file is not truncated. Return what
        is wrong with that batch, or None. `on_batches` is called with the good batches, in order.

        After `resume`, pass the last batch of the flush mark as `after`: the check starts after
        it. Otherwise the caller must remove the `.txnindex` file first. The leader epochs of
        batches below `forgotten_offset` are not checked.
        """
        if after is None:
            self._reset()
        self.has_stale_index_files = True
        self._may_be_reserved = True  # The crashed process may have reserved room.
        self._unsynced.append(CHECKSUMS_SUFFIX)  # Its seal may be only in the page cache.
        self.index.is_file_longer = self.time_index.is_file_longer = True
        scan = Scan(self.size_bytes, self.file.size(), crc=True)
        next_offset = self.end_offset
        epoch = NO_LEADER_EPOCH if after is None else after.leader_epoch
        if next_offset <= forgotten_offset:
            epoch = NO_LEADER_EPOCH

        async for found in self.chunks(scan):
            if found:
                # After a failed fsync, Linux marks the unwritten pages as clean. They can be read,
                # but no later fsync would put them on disk unless they are written again.
                first_position, _, _ = found[0]
                self.file.write_at(first_position, [batch for _, _, batch in found])
            for count, (_, header, _) in enumerate(found):
                if header.base_offset < next_offset or header.last_offset >= self.index_end:
                    on_batches(found[:count])
                    return f"offset {header.base_offset} where {next_offset} or more is expected"
                # A placeholder for deleted offsets has no epoch, because the log has forgotten it.
                if header.end_offset > forgotten_offset and header.leader_epoch != NO_LEADER_EPOCH:
                    # An older epoch shows a batch that was truncated before the crash.
                    if header.leader_epoch < epoch:
                        on_batches(found[:count])
                        return (
                            f"leader epoch {header.leader_epoch} after {epoch} at offset "
                            f"{header.base_offset}"
                        )
                    epoch = header.leader_epoch
                next_offset = header.end_offset
                self.added_batch(header)
            on_batches(found)
        return scan.problem

    def last_header(self) -> BatchHeader | None:
        """Return the header of the last batch, or None if its position is not known. May block."""
        if not self._recent_positions:
            return None
        return parse_header(self.file.read_at(self._recent_positions[-1], HEADER_BYTES))

    async def load_tail(self) -> tuple[Offset, str | None]:
        """Load a segment that was closed cleanly, by reading only the end of its file.

        Return its end offset, and what is wrong with its last batches or index entries, or None.
        """
        end = self.file.size()
        self.size_bytes = end
        start = self.index.last_position
        problem: str | None = None
        if start and not await run_cold(self, index_checks.fits(self.index, start, end)):
            start = 0
            problem = "the last entry of the index does not match the log"
        self.max_timestamp_ms, self.max_timestamp_offset = self.time_index.last_entry
        self._is_newest_known = True
        scan = Scan(start, end, crc=False)
        async for found in self.chunks(scan):
            self._see_timestamps(found)
            for position, header, _ in found:
                self._recent_ends.append(header.last_offset)
                self._recent_positions.append(position)
            del self._recent_ends[:-RECENT_BATCHES_MAX]
            del self._recent_positions[:-RECENT_BATCHES_MAX]
        self._bytes_since_entry = end - start
        indexed_ms, _ = self.time_index.last_entry
        if self.max_timestamp_ms > indexed_ms:
            problem = problem or "the time index lacks the largest timestamp"
        return self.end_offset, scan.problem or problem

    def roll_timestamp_ms(self) -> int | None:
        """Return the timestamp from which `segment.ms` counts: that of the first batch, or None.

        May block.
        """
        if self.first_timestamp_ms is None and self.size_bytes:
            # If the first batch is damaged, a read or the scrub reports that.
            with suppress(StorageError, CorruptMessage):
                first = parse_header(self.file.read_at(0, HEADER_BYTES))
                self.first_timestamp_ms = first.max_timestamp_ms
        if self.first_timestamp_ms is None or self.first_timestamp_ms < 0:
            return None
        return self.first_timestamp_ms

    def locate_end(self, offset: Offset) -> tuple[int, Offset]:
        """Return the size in bytes and the end offset after a truncation to `offset`. May block.

        A power loss during an earlier truncation can leave zeros after the last batch. The returned
        size excludes them.
        """
        size_bytes = 0
        end_offset = self.base_offset
        for position, header, batch in batches_between(
            self.file, run_blocking(self, self.start_for(offset - 1)), self.size_bytes
        ):
            if header.last_offset >= offset:
                if size_bytes == position:
                    # The log ends with its last batch, and not in a gap after that batch.
                    # Otherwise a follower would never fetch the offsets in the gap.
                    return position, end_offset
                # The search began at this batch, so the end of the previous one is not known.
                return position, min(header.base_offset, offset)
            size_bytes = position + len(batch)
            end_offset = header.end_offset
        return size_bytes, end_offset

    def batches_from(self, offset: Offset) -> Iterator[tuple[BatchHeader, memoryview]]:
        """Yield the batches from the one that holds `offset` on, and perhaps some before it.

        May block.
        """
        for _, header, batch in batches_between(
            self.file, run_blocking(self, self.start_for(offset)), self.size_bytes
        ):
            yield header, batch

    # --- reading ----------------------------------------------------------------------------------

    def offset_for(self, timestamp_ms: int) -> Steps[Offset]:
        """Return the offset from which to search for the first record at or after `timestamp_ms`.

        Works in steps.
        """
        entry_ms, offset = self.time_index.entry_before(timestamp_ms)
        if offset == self.base_offset:
            return offset
        try:
            position = yield from self.find(offset)
            # Trust the index entry only if its batch has the entry's timestamp.
            if position < self.size_bytes:
                data = yield position, HEADER_BYTES
                if parse_header(data).max_timestamp_ms == entry_ms:
                    return offset
        except CorruptMessage:
            # The batches are damaged or were cut meanwhile. The search finds that out.
            return offset
        self._report_damage(TIME_INDEX_SUFFIX)
        return self.base_offset

    def find(self, offset: Offset) -> Steps[int]:
        """Return the position of the first batch that ends at or after `offset`, or `size_bytes`.

        Works in steps.
        """
        ends = self._recent_ends
        if ends:
            at = bisect_left(ends, offset)
            if at == len(ends):
                return self.size_bytes
            if at > 0 or self._recent_positions[0] == 0:
                return self._recent_positions[at]
        # An earlier read may have stopped at this offset.
        hint = self._hints.get(offset)
        if hint is not None:
            return hint
        index = self.index
        # Otherwise, scan forward from the nearest index entry.
        position = index.position_for(offset)
        if 0 < position <= index.unchecked_position:
            position = yield from self._checked(position)
        while position < self.size_bytes:
            data = yield position, min(SEARCH_BYTES, self.size_bytes - position)
            before = position
            for at, header in iterate_headers(data):
                if header.last_offset >= offset:
                    return before + at
                position = before + at + header.size_bytes
            if position == before:  # The batch is larger than what was read.
                header = parse_header(data)
                if header.last_offset >= offset:
                    return position
                position += header.size_bytes
        return self.size_bytes

    def read(
        self,
        offset: Offset,
        size_bytes_max: int,
        end_offset: Offset | None,
        minimum_one_batch: bool,
    ) -> Steps[Buffer]:
        """Return whole batches, beginning with the one that holds `offset`. Works in steps.

        The read stops at `end_offset`, at `size_bytes_max` or at the end of the segment. With
        `minimum_one_batch`, the first batch is returned even if it is larger than `size_bytes_max`.
        Return BEHIND if `offset` is after the last batch.
        """
        start = yield from self.find(offset)
        if start == self.size_bytes:
            return BEHIND
        limit = self.size_bytes if end_offset is None else (yield from self.find(end_offset))
        if limit <= start:
            return b""
        if limit - start <= size_bytes_max:
            if end_offset is not None:
                self._leave_hint(end_offset, limit)
            return (yield start, limit - start)
        # Not everything fits. Find the last whole batch, starting at the last known boundary.
        boundary = self._boundary_before(start + size_bytes_max)
        if start < boundary <= self.index.unchecked_position:
            boundary = yield from self._checked(boundary)
        data = memoryview((yield start, max(size_bytes_max, HEADER_BYTES)))
        kept = max(boundary - start, 0)
        next_offset = None
        for at, header in iterate_headers(data[:size_bytes_max], kept):
            kept = at + header.size_bytes
            next_offset = header.end_offset
        if next_offset is not None:
            self._leave_hint(next_offset, start + kept)
        if kept == 0 and minimum_one_batch:
            if size_at(data) > self.size_bytes - start:
                raise CorruptMessage(
                    f"the batch at byte {start} reaches beyond the end of the file"
                )
            return (yield start, size_at(data))
        # A view would keep the whole buffer in memory for as long as a response is unsent.
        return data[:kept] if 2 * kept > len(data) else bytes(data[:kept])

    def batch_bytes(self, offset: Offset) -> Steps[int]:
        """Return the size of the batch that holds `offset`, or 0 if none does. Works in steps."""
        start = yield from self.find(offset)
        if start == self.size_bytes:
            return 0
        return min(size_at((yield start, HEADER_BYTES)), self.size_bytes - start)

    def find_before(self, end_offset: Offset, position_max: int) -> Steps[int]:
        """Return the position after the last whole batch within both limits. Works in steps.

        That batch is below `end_offset`, and ends at or before the byte `position_max`.
        """
        position = min(self._boundary_before(position_max), self.index.position_for(end_offset))
        if 0 < position <= self.index.unchecked_position:
            position = yield from self._checked(position)
        data = memoryview(b"")
        at = 0
        while position < min(position_max, self.size_bytes):
            if len(data) - at < HEADER_BYTES:
                data = memoryview((yield position, min(SEARCH_BYTES, self.size_bytes - position)))
                at = 0
            header = parse_header(data, at)
            size_bytes = size_at(data, at)
            is_too_large = position + size_bytes > min(position_max, self.size_bytes)
            if header.last_offset >= end_offset or is_too_large:
                self._leave_hint(header.base_offset, position)
                break
            position = position + size_bytes
            at = at + size_bytes
        return position

    def _boundary_before(self, position: int) -> int:
        recent = self._recent_positions
        if recent and position >= recent[0]:
            return recent[bisect_right(recent, position) - 1]
        return self.index.boundary_before(position)

    def _leave_hint(self, offset: Offset, position: int) -> None:
        if len(self._hints) >= HINTS_MAX:
            self._hints.clear()
        self._hints[offset] = position
