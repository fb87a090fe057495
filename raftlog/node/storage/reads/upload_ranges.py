"""Prepares a range of a log for an upload to the archive.

Invariant: damaged bytes on this disk never reach the archive, where they could become the only
copy. So the range is read twice:

1. `upload_range` checks each batch, builds new indexes, and computes a checksum for each block.
2. `content_of` yields the bytes, and compares their checksums with those of the first pass.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    CorruptMessage,
    OffsetOutOfRange,
    RaftlogError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import iterate_headers, verify
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.slices import in_slices, others_run
from raftlog.node.core.archive.objects import (
    ABORTED_ENTRY,
    BLOCK_BYTES,
    OFFSET_ENTRY,
    TIME_ENTRY,
    Indexes,
)
from raftlog.node.core.archive.segments import RemoteSegment
from raftlog.node.core.log.checkpoint_text import format_checkpoint
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.indexes import index_end
from raftlog.node.storage.segments.markers import end_marker

READ_BYTES: Final = 128 * 1024  # Read in one slice, which takes about a tenth of a millisecond.
SEND_BYTES: Final = 256 * 1024  # The same in the second pass.
BATCHES_PER_SLICE: Final = 32
# Readers load whole blocks, so more entries would save nothing.
INDEX_INTERVAL_BYTES: Final = 64 * 1024

type Pause = Callable[[], Awaitable[None]]
"""A function that is awaited between two slices."""


class RangeChanged(RaftlogError):
    """The log no longer has the range as it was. Begin again."""


class UploadRange(NamedTuple):
    """A range of a log, with all that its objects need besides the batches."""

    segment: RemoteSegment
    indexes: Indexes
    blocks: tuple[int, ...]  # The checksum of each block of the batches.
    record_count: int


async def upload_range(
    log: Log,
    producers: ProducerStates,
    *,
    start_offset: Offset,
    end_offset: Offset,
    segment_id: bytes,
    now_ms: int,
    is_valid: Callable[[], bool],
    size_bytes_max: int = sys.maxsize,
    pause: Pause = others_run,
) -> UploadRange | None:
    """Check and describe the batches of a range of committed records.

    Return None if the range has no batches. The result begins earlier than the range if its first
    batch does. It ends earlier if its last batch would reach beyond the range, or soon after
    `size_bytes_max` is reached.

    `producers` must be as of `start_offset`, and this function changes them. `is_valid` must return
    False once the range may have been truncated.

    Raises RangeChanged, KafkaStorageError, and CorruptMessage if the disk has a damaged batch.
    """
    scan = _Scan(producers, start_offset)
    checksums = _Checksums()

    def feed(chunk: Buffer) -> Generator[None, None, Offset]:
        offset = yield from scan.feed(chunk)
        # Returning `end_offset` ends the scan.
        return offset if scan.size_bytes < size_bytes_max else end_offset

    try:
        async for chunk in _chunks(
            log, start_offset, end_offset, is_valid, feed, pause, READ_BYTES, is_checked=True
        ):
            checksums.add(chunk)
    except UnsupportedForMessageFormat as error:
        raise CorruptMessage(str(error)) from None
    if not scan.size_bytes:
        return None

    # Leave out the producers that the log itself has forgotten.
    await in_slices(producers.forget(lambda producer_id, _: log.producers.get(producer_id) is None))
    snapshot = await in_slices(producers.to_snapshot())
    assert snapshot is not None
    if not is_valid() or log.log_start_offset > start_offset:
        raise RangeChanged(f"{log.topic_partition} has changed")

    # The epochs of the whole log up to the end of the range, and those within the range.
    history = [(epoch, start) for epoch, start in log.epochs.entries() if start < scan.end_offset]
    first_epoch = log.epochs.epoch_at(start_offset)
    if first_epoch == NO_LEADER_EPOCH:
        first_epoch = scan.first_epoch
    later_epochs = [(epoch, start) for epoch, start in history if start > start_offset]
    epochs = ((first_epoch, scan.start_offset), *later_epochs)

    scan.note_time()
    # A segment without a largest timestamp is searched completely, and its retention counts from
    # now.
    largest_ms = NO_TIMESTAMP if scan.has_understated_times else scan.max_timestamp_ms
    segment = RemoteSegment(
        segment_id, scan.start_offset, scan.end_offset, scan.size_bytes, largest_ms, now_ms, epochs
    )
    indexes = Indexes(
        scan.offsets,
        scan.times,
        snapshot,
        format_checkpoint(history or epochs).encode(),
        scan.aborted,
    )
    return UploadRange(segment, indexes, tuple(checksums.blocks), scan.record_count)


async def content_of(
    log: Log, found: UploadRange, *, is_valid: Callable[[], bool], pause: Pause = others_run
) -> AsyncIterator[Buffer]:
    """Yield the batches of an upload range, in parts of about one block.

    The checksums are compared just before the last part. So the caller must not publish the object
    until it has that part. Raises RangeChanged, KafkaStorageError.
    """
    segment = found.segment
    checksums = _Checksums()
    parts = list[Buffer]()
    sent_bytes = 0
    async for chunk in _chunks(
        log,
        max(segment.start_offset, log.local_start_offset),
        segment.end_offset,
        is_valid,
        _end_of,
        pause,
        SEND_BYTES,
    ):
        checksums.add(chunk)
        parts.append(chunk)
        if sent_bytes + BLOCK_BYTES <= checksums.size_bytes < segment.size_bytes:
            yield b"".join(parts)
            parts = []
            sent_bytes = checksums.size_bytes
    if checksums.size_bytes != segment.size_bytes or tuple(checksums.blocks) != found.blocks:
        raise RangeChanged(f"{log.topic_partition} has changed")
    yield b"".join(parts)


class MergedSegment:
    """The batches of adjacent remote segments, with the indexes of one segment for them all."""

    def __init__(self, start_offset: Offset) -> None:
        self.chunks: list[Buffer] = []
        self._scan = _Scan(ProducerStates(), start_offset)
        self._checksums = _Checksums()
        self._aborted = bytearray()
        self._last: Indexes | None = None

    def add(self, indexes: Indexes, blocks: Sequence[Buffer]) -> Generator[None]:
        """Add the next segment.

        Works in slices. Raises CorruptMessage, UnsupportedForMessageFormat.
        """
        content = bytearray()
        for block in blocks:
            content += block
            self._checksums.add(block)
            yield
        yield from self._scan.feed(content)
        self.chunks += blocks
        # Take the aborted transactions from the stored indexes. The scan does not know where the
        # transactions began that were open at its start.
        self._aborted += indexes.aborted
        self._last = indexes

    def described(self, segment: RemoteSegment) -> UploadRange:
        scan = self._scan
        last = self._last
        assert last is not None
        assert scan.size_bytes == segment.size_bytes
        scan.note_time()
        indexes = Indexes(scan.offsets, scan.times, last.producers, last.epochs, self._aborted)
        return UploadRange(segment, indexes, tuple(self._checksums.blocks), scan.record_count)


async def _chunks(
    log: Log,
    offset: Offset,
    end_offset: Offset,
    is_valid: Callable[[], bool],
    feed: Callable[[Buffer], Generator[None, None, Offset]],
    pause: Pause,
    size_bytes: int,
    *,
    is_checked: bool = False,
) -> AsyncIterator[Buffer]:
    """Yield whole batches. `feed` looks at each chunk, and returns the offset after it."""
    read = log.read_checked if is_checked else log.read_cold
    while offset < end_offset:
        chunk = None
        with suppress(OffsetOutOfRange):
            if is_valid():
                chunk = await read(
                    offset, size_bytes_max=size_bytes, end_offset=end_offset, minimum_one_batch=True
                )
        # Check again, because the log may have been truncated during the read.
        if chunk is None or not is_valid():
            raise RangeChanged(f"{log.topic_partition} has changed")
        if not len(chunk):
            return
        offset = await in_slices(feed(chunk), pause)
        yield chunk
        await (pause() if offset < end_offset else others_run())


class _Checksums:
    """The checksum of each block of the bytes so far."""

    def __init__(self) -> None:
        self.blocks: list[int] = []
        self.size_bytes = 0

    def add(self, chunk: Buffer) -> None:
        rest = memoryview(chunk)
        while len(rest):
            filled_bytes = self.size_bytes % BLOCK_BYTES
            part = rest[: BLOCK_BYTES - filled_bytes]
            rest = rest[BLOCK_BYTES - filled_bytes :]
            checksum = self.blocks.pop() if filled_bytes else 0
            self.blocks.append(crc32c(part, checksum))
            self.size_bytes += len(part)


def _end_of(chunk: Buffer) -> Generator[None, None, Offset]:
    end_offset = -1
    for number, (_, header) in enumerate(iterate_headers(chunk), 1):
        end_offset = header.end_offset
        if number % (4 * BATCHES_PER_SLICE) == 0:
            yield
    if end_offset < 0:
        raise RangeChanged("a batch is damaged")
    return end_offset


class _Scan:
    """The first pass: checks the batches, and builds their indexes."""

    def __init__(self, producers: ProducerStates, start_offset: Offset) -> None:
        self.start_offset = self.end_offset = start_offset
        self.first_epoch = NO_LEADER_EPOCH
        self.size_bytes = self.record_count = 0
        self.max_timestamp_ms = self._noted_ms = NO_TIMESTAMP
        self.has_understated_times = False
        # The offset index, the time index and the index of aborted transactions.
        self.offsets = bytearray()
        self.times = bytearray()
        self.aborted = bytearray()
        self._producers = producers
        self._max_timestamp_offset = start_offset
        self._indexed_bytes = 0

    def feed(self, chunk: Buffer) -> Generator[None, None, Offset]:
        view = memoryview(chunk)
        position = 0
        count = 0
        while position < len(view):
            header = verify(view, position)
            if not self.size_bytes:
                self.start_offset = min(self.start_offset, header.base_offset)
                self.first_epoch = header.leader_epoch
            elif header.base_offset < self.end_offset:
                raise CorruptMessage(
                    f"offset {header.base_offset} follows offset {self.end_offset - 1}"
                )

            size_bytes = header.size_bytes
            last_offset = header.last_offset
            if header.understates_time:
                self.has_understated_times = True
            if header.max_timestamp_ms > self.max_timestamp_ms:
                self.max_timestamp_ms = header.max_timestamp_ms
                self._max_timestamp_offset = last_offset
            is_entry_due = self.size_bytes - self._indexed_bytes >= INDEX_INTERVAL_BYTES
            if is_entry_due and last_offset < index_end(self.start_offset):
                self.offsets += OFFSET_ENTRY.pack(last_offset - self.start_offset, self.size_bytes)
                self._indexed_bytes = self.size_bytes
                self.note_time()
            if header.producer_id >= 0:
                marker = end_marker(header, view[position : position + size_bytes])
                aborted = self._producers.update(
                    header, base_offset=header.base_offset, now_ms=0, marker=marker
                )
                if aborted is not None:
                    self.aborted += ABORTED_ENTRY.pack(0, *aborted)

            self.size_bytes += size_bytes
            self.record_count += header.record_count
            self.end_offset = last_offset + 1
            position += size_bytes
            count += 1
            if count % BATCHES_PER_SLICE == 0:
                yield
        return self.end_offset

    def note_time(self) -> None:
        """Add the largest timestamp so far to the time index."""
        relative_offset = self._max_timestamp_offset - self.start_offset
        if self.max_timestamp_ms > self._noted_ms and relative_offset < index_end(0):
            self.times += TIME_ENTRY.pack(self.max_timestamp_ms, relative_offset)
            self._noted_ms = self.max_timestamp_ms
