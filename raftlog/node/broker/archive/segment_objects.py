"""Reads the objects of remote segments through a cache, and verifies them.

A segment has three objects: its log, its indexes, and a manifest with their checksums. The log is
read in blocks of `BLOCK_BYTES`. Segments from Apache Kafka have no such checksums, so the caller
verifies their batches.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import astuple

from raftlog.base.background import OccasionalWork
from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    CorruptMessage,
    ObjectDamaged,
    ObjectMissing,
    StoreError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol import archive_report as problem_kinds
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.slices import Turns, in_slices
from raftlog.node.broker.archive.archive import Archive
from raftlog.node.broker.archive.cache import Cache
from raftlog.node.broker.archive.successors import replace_by_merged
from raftlog.node.broker.replication.partitions.archive_interface import READ_BYTES_MAX
from raftlog.node.core.archive.objects import (
    BLOCK_BYTES,
    INDEXES,
    LOG,
    MANIFEST,
    Indexes,
    Manifest,
    key_of,
)
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment, SegmentState
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.stores.limits import MANIFEST_BYTES_MAX

# For one block. A store that hangs must not keep its loads for ever.
READ_TIMEOUT_MS: Final = 60_000
BLOCKS_PER_TURN: Final = 4  # Many may arrive at once, and each is checked.
WINDOW_BLOCKS: Final = 12  # This many blocks of one read are loaded at the same time.
SEARCH_PAUSE_MS: Final = 30_000  # Between two searches for the merged segment that replaced one.
READING: Final = "reading from the archive"
RECHECKING: Final = "checking whether the archive can be read again"


class SegmentSource(NamedTuple):
    """A remote segment, and the key of its objects."""

    key: str
    name: ArchiveName
    segment: RemoteSegment

    @classmethod
    def of(cls, name: ArchiveName, segment: RemoteSegment) -> SegmentSource:
        return cls(key_of(name, segment), name, segment)


class SegmentObjects:
    """The objects of all remote segments. All coroutines raise StoreError, or ObjectDamaged.

    Blocks have their own lane in the cache, because they wait for the read quota. Uploads and new
    followers need only the other objects, and so do not wait.
    """

    def __init__(self, archive: Archive) -> None:
        self._archive = archive
        self.cache = Cache(archive.settings.archive_cache_bytes)
        self._checksums = Turns(BLOCKS_PER_TURN)
        self._large_read = asyncio.Lock()  # One at a time: each has a batch of any size in memory.
        # The segment, the suffix and the position of the last read, if it has failed.
        self._failed: tuple[SegmentSource, str, int] | None = None
        self._following = asyncio.Lock()
        # On a read-only archive: the last missing segment, and the monotonic time from which the
        # store may be searched for it again.
        self._searched: SegmentSource | None = None
        self._search_ms = 0
        self._rechecking = OccasionalWork(
            partial(archive.unexpected.lasting, self._recheck, RECHECKING), RECHECKING
        )

    async def close(self) -> None:
        await self._rechecking.close()
        await self.cache.close()

    async def manifest(self, source: SegmentSource) -> Manifest:
        return await self.cache.get((source.key, MANIFEST), partial(self._load_manifest, source))

    async def indexes(self, source: SegmentSource) -> Indexes:
        manifest = await self.manifest(source)
        return await self.cache.get(
            (source.key, INDEXES), partial(self._load_indexes, source, manifest)
        )

    async def oldest_open(self, source: SegmentSource) -> Offset | None:
        """Return the start of the oldest transaction that is open at a segment's end, or None."""

        async def load(indexes: Indexes) -> tuple[Offset | None, int]:
            return (await self.producers(source, indexes)).transactions.oldest_start, 0

        return await self.cache.get((source.key, "open"), partial(load, await self.indexes(source)))

    async def producers(self, source: SegmentSource, indexes: Indexes) -> ProducerStates:
        """Return the producers as of the end of a segment."""
        with self.checking(source, INDEXES):
            return await in_slices(
                ProducerStates.from_snapshot(
                    indexes.producers, end_offset=source.segment.end_offset, now_ms=0
                )
            )

    async def read(self, source: SegmentSource, position: int, size_bytes: int) -> Buffer:
        """Return bytes of the log, fewer at its end."""
        end = min(position + size_bytes, source.segment.size_bytes)
        if end - position <= READ_BYTES_MAX:
            parts = [part async for part in self._parts(source, position, end)]
            return parts[0] if len(parts) == 1 else b"".join(parts)
        async with self._large_read:
            content = bytearray()
            async for part in self._parts(source, position, end):
                # Evict the finished blocks first, so that one large read does not empty the cache.
                self.cache.demote((source.key, (position + len(content)) // BLOCK_BYTES - 1))
                content += part
                await asyncio.sleep(0)
            return content

    async def _parts(
        self, source: SegmentSource, start: int, end: int
    ) -> AsyncIterator[memoryview]:
        numbers = range(start // BLOCK_BYTES, (end - 1) // BLOCK_BYTES + 1)
        manifest = await self.manifest(source)
        for number in numbers:
            for later in range(number + 1, min(number + WINDOW_BLOCKS, numbers.stop)):
                self.cache.prefetch(
                    (source.key, later),
                    partial(self._load_block, source, manifest, later),
                    lane=LOG,
                )
            block = await self.cache.get(
                (source.key, number), partial(self._load_block, source, manifest, number), lane=LOG
            )
            block_start = number * BLOCK_BYTES
            yield memoryview(block)[max(start - block_start, 0) : end - block_start]

    async def uncached_blocks(self, source: SegmentSource) -> AsyncIterator[Buffer]:
        """Yield the whole log as the store has it now, without evicting the consumers' blocks."""
        manifest = await self.manifest(source)
        for number in range((source.segment.size_bytes - 1) // BLOCK_BYTES + 1):
            block, _ = await self._load_block(source, manifest, number)
            yield block

    def forget(self, source: SegmentSource) -> None:
        """Let the next read get the manifest and the indexes from the store."""
        for suffix in (MANIFEST, INDEXES):
            self.cache.forget((source.key, suffix))

    def read_ahead(self, source: SegmentSource, position: int, block_count: int) -> int:
        """Begin to load blocks of the log from a position on.

        Return how many of them lie beyond its end.
        """
        first = position // BLOCK_BYTES
        self.cache.demote((source.key, first - 1))
        numbers = range(
            first, min(first + block_count, (source.segment.size_bytes - 1) // BLOCK_BYTES + 1)
        )
        manifest = self.cache.peek((source.key, MANIFEST))
        if manifest is None:
            self.cache.prefetch((source.key, MANIFEST), partial(self._load_manifest, source))
        else:
            for number in numbers:
                self.cache.prefetch(
                    (source.key, number),
                    partial(self._load_block, source, manifest, number),
                    lane=LOG,
                )
        return block_count - len(numbers)

    @contextmanager
    def checking(
        self, source: SegmentSource, suffix: str, *, block: int | None = None
    ) -> Iterator[None]:
        """Report an error in the content of an object or block, and raise it as ObjectDamaged.

        The object is dropped from the cache, because it may be repaired before the next read.
        """
        work = f"reading {source.key}{suffix}"
        if block is not None:
            work += f" at byte {block * BLOCK_BYTES}"
        try:
            yield
        except (ValueError, CorruptMessage, UnsupportedForMessageFormat) as error:
            self.cache.forget((source.key, MANIFEST))
            if block is None:
                self.cache.forget((source.key, INDEXES))
                for number in range(source.segment.size_bytes // BLOCK_BYTES + 1):
                    self.cache.forget((source.key, number))
            offsets = f"{source.segment.start_offset} to {source.segment.end_offset - 1}"
            damage = (
                f"{source.key}{suffix}, which has the offsets {offsets}, can't be used: {error}"
            )
            self._archive.failed(
                work, ObjectDamaged(damage), kind=problem_kinds.DAMAGE, segment_key=source.key
            )
            raise ObjectDamaged(damage) from None
        self._archive.succeeded(work)

    async def _load_manifest(self, source: SegmentSource) -> tuple[Manifest, int]:
        content = await self._get(source, MANIFEST, end=MANIFEST_BYTES_MAX)
        with self.checking(source, MANIFEST):
            manifest = Manifest.parse(content)
            _, segment = manifest.described()
            blocks = None if manifest.checksums is None else manifest.checksums.blocks
            if (segment.id, segment.size_bytes) != (source.segment.id, source.segment.size_bytes):
                raise ValueError("it describes another segment")
            if blocks is not None and len(blocks) != (segment.size_bytes - 1) // BLOCK_BYTES + 1:
                raise ValueError("it lacks checksums")
        return manifest, 4 * len(content)

    async def _load_indexes(self, source: SegmentSource, manifest: Manifest) -> tuple[Indexes, int]:
        size_bytes = max(
            (each.position + each.size for each in astuple(manifest.segment_indexes) if each),
            default=0,
        )
        # With one more byte, a longer object fails its checksum.
        content = await self._get(source, INDEXES, end=size_bytes + 1)
        with self.checking(source, INDEXES):
            return Indexes.parse(manifest, content), len(content)

    async def _load_block(
        self, source: SegmentSource, manifest: Manifest, number: int
    ) -> tuple[Buffer, int]:
        start = number * BLOCK_BYTES
        end = min(start + BLOCK_BYTES, source.segment.size_bytes)
        await self._archive.pace_fetch(end - start)
        content = await self._get(source, LOG, start=start, end=end)
        await self._checksums.wait()
        with self.checking(source, LOG, block=number):
            if len(content) != end - start:
                raise ValueError(f"it is shorter than {source.segment.size_bytes} bytes")
            if (
                manifest.checksums is not None
                and crc32c(content) != manifest.checksums.blocks[number]
            ):
                raise ValueError(f"its bytes {start} to {end - 1} do not match their checksum")
        return content, len(content)

    async def _get(self, source: SegmentSource, suffix: str, *, start: int = 0, end: int) -> Buffer:
        archive = self._archive
        archive.fetches.count += 1
        try:
            content = await _in_time(
                partial(archive.store.get, source.key + suffix, start=start, end=end)
            )
        except StoreError as error:
            if isinstance(error, ObjectMissing) and archive.settings.archive_read_only:
                await self._follow_merge(source)
            # It is no problem if the retention or a merge has deleted the segment during the read.
            if self._is_needed(source):
                archive.fetches.error_count += 1
                archive.failed(READING, error)
                self._failed = (source, suffix, start)
                self._rechecking.wake()
            raise
        self._failed = None
        archive.succeeded(READING)
        archive.fetches.size_bytes += len(content)
        return content

    async def _follow_merge(self, source: SegmentSource) -> None:
        """Put the merged segment that has replaced a missing one into the catalog.

        This read still fails, but the consumer's next fetch finds the merged segment.
        """
        async with self._following:
            now_ms = self._archive.clock.monotonic_ms()
            is_searched = self._searched == source and now_ms < self._search_ms
            if not self._is_needed(source) or is_searched:
                return
            self._searched = source
            self._search_ms = now_ms + SEARCH_PAUSE_MS
            await replace_by_merged(self._archive, source.name, source.segment)

    def _is_needed(self, source: SegmentSource) -> bool:
        return (
            self._archive.topic.catalog.of(source.name).state_of(source.segment.id)
            is SegmentState.COPY_FINISHED
        )

    async def _recheck(self) -> None:
        """Retry the last failed read, and clear the problem when it works or its segment is gone.

        Without this, the problem would stay for ever if no consumer tries again.
        """
        failure_count = 0
        while (failed := self._failed) is not None:
            source, suffix, start = failed
            failure_count += 1
            await self._archive.rest(failure_count)
            with suppress(StoreError):
                if self._is_needed(source):
                    key = source.key + suffix
                    await _in_time(
                        partial(self._archive.store.get, key, start=start, end=start + 1)
                    )
                if self._failed is failed:
                    self._failed = None
                    self._archive.succeeded(READING)


async def _in_time(get: Callable[[], Awaitable[Buffer]]) -> Buffer:
    try:
        async with asyncio.timeout(READ_TIMEOUT_MS / 1000):
            return await get()
    except TimeoutError:
        raise StoreError(f"the archive did not answer within {READ_TIMEOUT_MS // 1000} s") from None
