"""Serves the records of this broker's partitions that are in the archive.

The readers are fetches, searches by time, new followers, and the repair of damaged logs.

A read uses only a segment whose leader epochs match the local log. The range of a segment that
matches is called a part. An offset counts as deleted only if the log start offset has passed it. A
missing object is an error of the store, so no consumer skips records because of it.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Generator
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    ApiError,
    CorruptMessage,
    ObjectDamaged,
    ObjectMissing,
    OffsetOutOfRange,
    RequestTimedOut,
    StoreError,
)
from raftlog.base.ids import REMOTE_METADATA_TOPIC, LeaderEpoch, Offset, ProducerId
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    BatchHeader,
    iterate_batches,
    iterate_headers,
    parse_header,
    size_at,
    verify,
)
from raftlog.base.protocol.control_records import encode_skip
from raftlog.base.slices import in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.replica_state import TieredReplicaState, archive_name
from raftlog.node.broker.archive.segment_objects import READING, SegmentObjects, SegmentSource
from raftlog.node.broker.replication.partitions.archive_interface import (
    READ_BYTES_MAX,
    ArchivedLogEnd,
    ArchivedRecords,
)
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.core.archive.backups import Head, backup_key
from raftlog.node.core.archive.objects import BLOCK_BYTES, INDEXES, LOG, MANIFEST, Manifest
from raftlog.node.core.archive.retention import PARTS_PER_SLICE, start_after_deletions
from raftlog.node.core.archive.segments import Part
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.storage.archive.archived_backups import list_backup, read_head
from raftlog.node.storage.log.retention_reasons import GONE_FROM_ARCHIVE
from raftlog.node.storage.reads import timestamps
from raftlog.node.storage.reads.consumer_reads import reaches, without_empty_batches
from raftlog.node.storage.reads.timestamps import TimestampOffset
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX, get_limited

SEARCH_BYTES: Final = 64 * 1024
# A tenth of a millisecond. Each of 32 reads may have a slice in one turn of the event loop.
BATCHES_PER_SLICE: Final = 100
ABORTED_PER_SLICE: Final = 1000
AHEAD_BLOCKS_MAX: Final = 24  # With 50 ms for each request, they allow more than 400 MiB/s.
CURSORS_MAX: Final = 1024
# Cached for segments without a largest timestamp. 300 bytes each.
LARGEST_TIMES_MAX: Final = 65_536
# A consumer shares the memory for reading ahead until it has not fetched for this time.
READER_MS: Final = 2000


class _Cursor(NamedTuple):
    """A consumer's place in a segment."""

    position: int  # The byte at which its next fetch will begin.
    read_ms: int  # The monotonic time of its last fetch.
    ahead_blocks: int  # The number of blocks that are loaded ahead of it.


class _Batches(NamedTuple):
    """The complete batches at the start of some bytes."""

    size_bytes: int
    end_offset: Offset
    has_transactions: bool
    has_empty_batches: bool


class ArchivedLogs:
    """Implements `ArchiveInterface`, which documents the public methods."""

    def __init__(
        self,
        archive: Archive,
        files: SegmentObjects,
        tiered_state_of: Callable[[Partition], TieredReplicaState],
    ) -> None:
        self._archive = archive
        self._files = files
        self._tiered_state_of = tiered_state_of
        # By the segment's key and the next offset. The least recently used comes first.
        self._cursors: OrderedDict[tuple[str, Offset], _Cursor] = OrderedDict()
        # The largest timestamps of parts, by segment id, start offset and end offset.
        self._largest_ms: OrderedDict[tuple[bytes, Offset, Offset], int] = OrderedDict()

    @property
    def fetch_wait_ms(self) -> int:
        return self._archive.settings.remote_fetch_max_wait_ms

    @property
    def results_bytes_max(self) -> int:
        return self._files.cache.size_bytes_max // 2

    # --- Finding segments ---

    def _known_part(self, partition: Partition, offset: Offset) -> Part | None:
        log = partition.log
        return self._archive.topic.catalog.of(archive_name(partition)).part_at(
            offset, log.epochs, end_offset=log.log_end_offset
        )

    async def _part(self, partition: Partition, offset: Offset) -> Part:
        """Return the segment with an offset that is not local.

        Raises OffsetOutOfRange if it was deleted.
        """
        if (part := self._known_part(partition, offset)) is not None:
            return part

        # The catalog may be out of date, or a former leader may have deleted the segment.
        remote = (await self._archive.topic.sync()).of(archive_name(partition))
        log = partition.log
        partition.advance_start(
            start_after_deletions(
                remote,
                log.epochs,
                start_offset=log.log_start_offset,
                local_start_offset=log.local_start_offset,
            ),
            GONE_FROM_ARCHIVE,
        )
        if offset < log.log_start_offset:
            raise OffsetOutOfRange(f"offset {offset} of {partition.name} was deleted")
        if (part := self._known_part(partition, offset)) is not None:
            return part
        problem = (
            f"offset {offset} is not on this broker, "
            f"and {REMOTE_METADATA_TOPIC} names no segment with it"
        )
        work = f"reading {partition.name} at offset {offset}"
        self._archive.failed(work, StoreError(problem), kind=problem_kinds.PARTITION)
        raise StoreError(problem)

    async def copied_end(self, partition: Partition) -> Offset | None:
        tiered_state = self._tiered_state_of(partition)
        await tiered_state.update(await self._archive.topic.sync())
        if tiered_state.copied_end > partition.log.log_start_offset:
            return tiered_state.copied_end
        return None

    async def end_after(
        self,
        partition: Partition,
        offset: Offset,
        *,
        is_in_leader: Callable[[LeaderEpoch, Offset], Awaitable[bool]],
    ) -> ArchivedLogEnd:
        name = archive_name(partition)
        problem = f"no segment in the archive reaches offset {offset} of the leader's log"
        remote = (await self._archive.topic.sync()).of(name)
        # Try marked segments last, because they may be damaged or about to be deleted.
        candidates = sorted(
            remote.reaching(offset),
            key=lambda segment: (remote.is_marked(segment), segment.end_offset),
        )
        for segment in candidates:
            if await is_in_leader(segment.epoch_at(segment.end_offset), segment.end_offset):
                source = SegmentSource.of(name, segment)
                try:
                    indexes = await self._files.indexes(source)
                    await self._files.producers(source, indexes)  # Only to check them.
                    with self._files.checking(source, INDEXES):
                        return ArchivedLogEnd(
                            segment.end_offset,
                            EpochCache.from_text(bytes(indexes.epochs).decode()).entries(),
                            indexes.producers,
                        )
                except (ObjectDamaged, ObjectMissing) as damage:  # The next segment may do.
                    problem = str(damage)
        raise StoreError(problem)

    # --- Backups, for a repair ---

    async def backup_head(self, partition: Partition) -> Head | None:
        store = self._archive.store
        name = archive_name(partition)
        head = await read_head(store, name, await list_backup(store, name), notice=lambda _: None)
        if head is None or head.stamp.generation != self._archive.claim.generation_min:
            return None  # Another owner's backup may have other records with the same epochs.
        return head

    async def read_backup(
        self, partition: Partition, head: Head, offset: Offset, *, size_bytes_max: int
    ) -> Buffer:
        piece = next(
            (each for each in head.pieces if each.start_offset <= offset < each.end_offset), None
        )
        if piece is None:
            return b""
        name = archive_name(partition)
        key = backup_key(name, piece.stamp)
        try:
            manifest = await get_limited(self._archive.store, key + MANIFEST, MANIFEST_BYTES_MAX)
            _, segment = Manifest.parse(manifest).described()
        except ValueError as error:
            raise ObjectDamaged(f"{key}{MANIFEST} can't be used: {error}") from None
        source = SegmentSource(key, name, segment)
        position = await self._first_with_record(partition, source, offset)
        if position >= segment.size_bytes:
            return b""
        first = await self._header_at(source, position)
        content = await self._files.read(source, position, max(size_bytes_max, first.size_bytes))
        whole_bytes = sum(header.size_bytes for _, header in iterate_headers(content))
        return memoryview(content)[:whole_bytes]

    # --- Fetches ---

    async def read(
        self,
        partition: Partition,
        offset: Offset,
        *,
        size_bytes_max: int,
        batch_bytes_max: int,
        end_offset: Offset,
        is_committed: bool,
    ) -> ArchivedRecords:
        try:
            return await self._read(
                partition,
                offset,
                size_bytes_max=size_bytes_max,
                batch_bytes_max=batch_bytes_max,
                end_offset=end_offset,
                is_committed=is_committed,
            )
        except ApiError, StoreError:
            raise
        except Exception as error:
            raise StoreError(self._archive.unexpected.note(READING, error)) from None

    async def _read(
        self,
        partition: Partition,
        offset: Offset,
        *,
        size_bytes_max: int,
        batch_bytes_max: int,
        end_offset: Offset,
        is_committed: bool,
    ) -> ArchivedRecords:
        if offset >= end_offset:
            return ArchivedRecords(b"")
        part = await self._part(partition, offset)
        self._archive.succeeded(f"reading {partition.name} at offset {offset}")
        source = SegmentSource.of(archive_name(partition), part.segment)
        end_offset = min(end_offset, part.end_offset)

        with self._files.checking(source, LOG):
            position = await self._first_with_record(partition, source, offset)
            head: Buffer = b""
            if position < source.segment.size_bytes:
                head = await self._files.read(source, position, HEADER_BYTES)
            # Compaction has removed the rest of this range, so the consumer must skip it.
            if not len(head) or parse_header(head).base_offset >= end_offset:
                return ArchivedRecords(
                    encode_skip(end_offset - 1, epoch=partition.log.epochs.epoch_at(end_offset - 1))
                )
            if size_at(head) > batch_bytes_max:
                return ArchivedRecords(b"", needed_bytes=size_at(head))
            content = await self._files.read(
                source, position, max(min(size_bytes_max, READ_BYTES_MAX), size_at(head))
            )
            is_checked = (await self._files.manifest(source)).checksums is not None
            found = await in_slices(
                _whole_batches(
                    content,
                    end_offset=end_offset,
                    segment_end=source.segment.end_offset,
                    is_checked=is_checked,
                )
            )

        aborted = (
            await self._aborted(partition, part, found.end_offset)
            if is_committed and found.has_transactions
            else ()
        )
        if not found.size_bytes:
            return ArchivedRecords(b"")
        position += found.size_bytes
        self._move_on(partition, source, offset, found.end_offset, position)
        # The next fetch needs no request if the rest of this block can fill it.
        is_next_cached = (
            position < source.segment.size_bytes
            and max(size_bytes_max, found.size_bytes) < -position % BLOCK_BYTES
        )
        batches: Buffer = memoryview(content)[: found.size_bytes]
        if found.has_empty_batches:
            batches = await in_slices(without_empty_batches(batches))
        return ArchivedRecords(batches, aborted, is_next_cached=is_next_cached)

    async def _first_with_record(
        self, partition: Partition, source: SegmentSource, offset: Offset
    ) -> int:
        """Return the position of the first batch with a record at or after `offset`.

        Return the size of the segment if there is none.
        """
        position = await self._start_for(source, offset)
        while position < source.segment.size_bytes:
            header = await self._header_at(source, position)  # A large batch is not read for this.
            # The header decides if the batch begins late enough, or has a record at each offset.
            if (
                header.record_count
                and header.last_offset >= offset
                and (header.base_offset >= offset or header.record_count > header.last_offset_delta)
            ):
                return position
            # Skip a large batch by its header, if the block checksums vouch for that header.
            if (
                header.last_offset < offset
                and header.size_bytes > SEARCH_BYTES
                and (await self._files.manifest(source)).checksums is not None
            ):
                position += header.size_bytes
                continue
            for header, batch in iterate_batches(await self._batches_at(source, position)):
                if (
                    header.last_offset >= offset
                    and header.record_count
                    and (
                        header.base_offset >= offset
                        or await reaches(partition.log, offset, header, batch)
                    )
                ):
                    return position
                position += verify(batch).size_bytes
            await asyncio.sleep(0)
        return position

    async def _start_for(self, source: SegmentSource, offset: Offset) -> int:
        """Return the position of a batch from which to search for `offset`."""
        cursor = self._cursors.get((source.key, offset))
        if cursor is not None or offset <= source.segment.start_offset:
            return 0 if cursor is None else cursor.position
        indexes = await self._files.indexes(source)
        position = indexes.position_for(offset - source.segment.start_offset)
        if not 0 < position < source.segment.size_bytes:
            return 0
        try:
            # The index of a segment from Kafka may be damaged.
            if (await self._files.manifest(source)).checksums is None:
                verify(await self._batches_at(source, position))
            header = await self._header_at(source, position)
            return position if header.base_offset <= offset else 0
        except CorruptMessage:
            return 0

    async def _header_at(self, source: SegmentSource, position: int) -> BatchHeader:
        header = parse_header(await self._files.read(source, position, HEADER_BYTES))
        if not HEADER_BYTES <= header.size_bytes <= source.segment.size_bytes - position:
            raise CorruptMessage(f"the batch at byte {position} does not fit")
        return header

    async def _batches_at(self, source: SegmentSource, position: int) -> Buffer:
        """Return at least one whole batch, and perhaps a part of another one."""
        size_bytes = (await self._header_at(source, position)).size_bytes
        rest_of_block = -position % BLOCK_BYTES or BLOCK_BYTES
        return await self._files.read(
            source, position, max(size_bytes, min(SEARCH_BYTES, rest_of_block))
        )

    def _move_on(
        self,
        partition: Partition,
        source: SegmentSource,
        offset: Offset,
        next_offset: Offset,
        position: int,
    ) -> None:
        """Remember where a consumer continues, and read ahead of it.

        The read-ahead grows with each fetch, up to the consumer's share of the cache.
        """
        now_ms = self._archive.clock.monotonic_ms()
        before = self._cursors.pop((source.key, offset), None)
        blocks_max = self._files.cache.size_bytes_max // (2 * BLOCK_BYTES)  # Half of the cache.
        reader_count = 1
        for cursor in reversed(self._cursors.values()):
            if now_ms - cursor.read_ms > READER_MS or reader_count > blocks_max:
                break
            reader_count += 1
        wanted_blocks = 0 if before is None else 2 * before.ahead_blocks + 2
        ahead_blocks = min(wanted_blocks, blocks_max // reader_count, AHEAD_BLOCKS_MAX)

        next_key = None  # The segment in which the consumer continues.
        left_blocks = ahead_blocks
        if next_offset < source.segment.end_offset:
            next_key = source.key
            left_blocks = self._files.read_ahead(source, position, ahead_blocks)

        # Spend the remaining blocks on the following segments, up to the start of the local log.
        end_offset = source.segment.end_offset
        while (left_blocks or next_key is None) and end_offset < partition.log.local_start_offset:
            part = self._known_part(partition, end_offset)
            if part is None or part.segment.start_offset != end_offset:
                break
            following = SegmentSource.of(archive_name(partition), part.segment)
            if next_key is None:
                next_key = following.key
                position = 0
            left_blocks = self._files.read_ahead(following, 0, left_blocks)
            end_offset = part.segment.end_offset

        if next_key is not None:
            self._cursors[next_key, next_offset] = _Cursor(position, now_ms, ahead_blocks)
        if len(self._cursors) > CURSORS_MAX:
            self._cursors.popitem(last=False)

    async def _aborted(
        self, partition: Partition, part: Part, end_offset: Offset
    ) -> list[tuple[ProducerId, Offset]]:
        """Return the aborted transactions with records from the start of a part to `end_offset`.

        Their markers may be in any later segment.
        """
        log = partition.log
        found = list[tuple[ProducerId, Offset]]()
        while True:
            source = SegmentSource.of(archive_name(partition), part.segment)
            indexes = await self._files.indexes(source)
            for number, aborted in enumerate(indexes.aborted_from(part.start_offset), 1):
                if aborted.last_offset >= part.end_offset:
                    break
                if aborted.first_offset < end_offset:
                    found.append((aborted.producer_id, aborted.first_offset))
                if aborted.last_stable_offset >= end_offset:
                    return found
                if number % ABORTED_PER_SLICE == 0:
                    await asyncio.sleep(0)
            # Later segments matter only if a transaction from before `end_offset` is still open.
            if part.end_offset == part.segment.end_offset:
                oldest = await self._files.oldest_open(source)
                if oldest is None or oldest >= end_offset:
                    return found
            # After the last remote segment, the local index has the remaining markers.
            if (
                part.end_offset >= log.local_start_offset
                and self._known_part(partition, part.end_offset) is None
            ):
                if log.lacks_archived_producers:  # The local index may lack these transactions.
                    raise StoreError(
                        f"{partition.name} has to read its producers from the archive first"
                    )
                if log.damage.replay_offset is not None:
                    raise StoreError(f"{partition.name} has to be repaired first")
                return found + [
                    (each.producer_id, each.first_offset)
                    for each in log.segments.aborted_between(part.end_offset, end_offset)
                ]
            part = await self._part(partition, part.end_offset)

    # --- Searches by time ---

    async def find_time(
        self, partition: Partition, timestamp_ms: int | None
    ) -> TimestampOffset | None:
        timeout_ms = self._archive.settings.remote_list_offsets_request_timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                return await (
                    self._newest(partition)
                    if timestamp_ms is None
                    else self._search(partition, timestamp_ms)
                )
        except TimeoutError:
            raise RequestTimedOut(
                f"the archive did not find a time in {partition.name} within {timeout_ms} ms"
            ) from None

    async def _next_part(self, partition: Partition, offset: Offset) -> Part | None:
        """Return the part with the first record from `offset` on, or None if that is local."""
        log = partition.log
        while (offset := max(offset, log.log_start_offset)) < log.local_start_offset:
            try:
                return await self._part(partition, offset)
            except OffsetOutOfRange:
                continue
        return None

    async def _search(self, partition: Partition, timestamp_ms: int) -> TimestampOffset | None:
        log = partition.log
        offset = 0
        count = 0
        while True:
            while (part := await self._next_part(partition, offset)) is not None:
                claimed_ms = await self._claimed_ms(partition, part)
                if claimed_ms >= timestamp_ms:
                    found = await self._search_in(partition, part, timestamp_ms)
                    if found is not None:
                        return found
                offset = part.end_offset
                count += 1
                if count % PARTS_PER_SLICE == 0:
                    await asyncio.sleep(0)
            local_start_offset = log.local_start_offset
            found = await timestamps.offset_for_timestamp(log, timestamp_ms)
            # If a segment has left the disk meanwhile, both searches may have missed it.
            if log.local_start_offset == local_start_offset:
                return found

    async def _claimed_ms(self, partition: Partition, part: Part) -> int:
        """Return an upper bound of the timestamps in a part.

        If its segment does not state a largest timestamp, the records are read once.
        """
        if part.segment.max_timestamp_ms >= 0:
            return part.segment.max_timestamp_ms
        key = (part.segment.id, part.start_offset, part.end_offset)
        largest_ms = self._largest_ms.get(key)
        if largest_ms is None:
            largest_ms = self._largest_ms[key] = await self._largest_in(partition, part)
            if len(self._largest_ms) > LARGEST_TIMES_MAX:
                self._largest_ms.popitem(last=False)
        return largest_ms

    async def _search_in(
        self, partition: Partition, part: Part, timestamp_ms: int
    ) -> TimestampOffset | None:
        source = SegmentSource.of(archive_name(partition), part.segment)
        offset = part.start_offset
        if part.segment.max_timestamp_ms >= 0:  # Otherwise the time index may lack records, too.
            indexes = await self._files.indexes(source)
            offset = max(
                offset, part.segment.start_offset + indexes.relative_offset_for(timestamp_ms)
            )
        with self._files.checking(source, LOG):
            position = await self._start_for(source, offset)
            while position < source.segment.size_bytes:
                for header, batch in iterate_batches(await self._batches_at(source, position)):
                    position += verify(batch).size_bytes
                    if header.base_offset >= part.end_offset:
                        return None
                    if (
                        timestamps.may_reach(header, timestamp_ms)
                        and header.last_offset >= part.start_offset
                    ):
                        found = await timestamps.first_in_batch(
                            partition.log,
                            header,
                            batch,
                            timestamp_ms,
                            start_offset=part.start_offset,
                        )
                        if found is not None:
                            return found
                await asyncio.sleep(0)
        return None

    async def _newest(self, partition: Partition) -> TimestampOffset | None:
        """Return the first record with the largest timestamp.

        The largest timestamp of a segment is only an upper bound, because its record may have been
        deleted or compacted.
        """
        local = await timestamps.offset_of_max_timestamp(partition.log)
        parts: list[Part] = []
        claimed_ms: dict[Offset, int] = {}  # By the start of each part.
        offset = 0
        while (part := await self._next_part(partition, offset)) is not None:
            parts.append(part)
            offset = part.end_offset
            claimed_ms[part.start_offset] = await self._claimed_ms(partition, part)
            if len(parts) % PARTS_PER_SLICE == 0:
                await asyncio.sleep(0)

        # Try the highest bound first, and stop when no bound can beat a known timestamp.
        parts.sort(key=lambda part: -claimed_ms[part.start_offset])
        largest_ms = 0 if local is None else local.timestamp_ms
        if not parts or claimed_ms[parts[0].start_offset] < largest_ms:
            return local
        for part in parts:
            if claimed_ms[part.start_offset] < largest_ms:
                break
            if (found := await self._search(partition, claimed_ms[part.start_offset])) is not None:
                return found
            largest_ms = max(largest_ms, await self._largest_in(partition, part))
        return await self._search(partition, largest_ms) or local

    async def _largest_in(self, partition: Partition, part: Part) -> int:
        """Return the largest timestamp of a part."""
        source = SegmentSource.of(archive_name(partition), part.segment)
        largest_ms = -1
        with self._files.checking(source, LOG):
            position = await self._start_for(source, part.start_offset)
            while position < source.segment.size_bytes:
                for header, batch in iterate_batches(await self._batches_at(source, position)):
                    position += verify(batch).size_bytes
                    if header.base_offset >= part.end_offset:
                        return largest_ms
                    batch_ms = await timestamps.largest_in_batch(
                        partition.log, header, batch, start_offset=part.start_offset
                    )
                    largest_ms = max(largest_ms, batch_ms)
                await asyncio.sleep(0)
        return largest_ms


def _whole_batches(
    content: Buffer, *, end_offset: Offset, segment_end: Offset, is_checked: bool
) -> Generator[None, None, _Batches]:
    """Return how much of `content` is complete batches below `end_offset`.

    Their CRCs are verified, unless `is_checked` says that block checksums have covered them. The
    generator yields between slices of work.
    """
    position = 0
    next_offset = -1
    has_transactions = False
    count = 0
    has_empty_batches = False
    while position + HEADER_BYTES <= len(content):
        if position + size_at(content, position) > len(content):
            break
        header = parse_header(content, position) if is_checked else verify(content, position)
        if header.base_offset < next_offset or header.end_offset > segment_end:
            raise CorruptMessage(f"a batch has the offset {header.base_offset}")
        if header.end_offset > end_offset:
            break
        position += header.size_bytes
        next_offset = header.end_offset
        count += 1
        has_transactions = has_transactions or header.is_transactional
        has_empty_batches = has_empty_batches or not header.record_count
        if count % BATCHES_PER_SLICE == 0:
            yield
    return _Batches(position, next_offset, has_transactions, has_empty_batches)
