"""Zero-copy reads: large ranges of a log's files that a connection sends from the page cache.

A socket refers to the pages of a file until the peer has read them. That can take any time, and can
outlast this process. The peer would get wrong bytes if the file were truncated there, or written
again. Appending to a file, renaming it or removing it does no harm.

Invariant: a file is never truncated where a socket may refer to it.

- Only committed records are sent with zero-copy. The usual truncation after a change of leaders
  removes none of them.
- Before records are truncated that may have been committed, `take_back` makes sure that no socket
  refers to their pages. If one does, the file is replaced by a copy.
- `Log.truncate_to` refuses to remove what this process has sent with zero-copy, until `take_back`
  has run.

A range that is not sent yet keeps its file open. The number of such files is limited. Beyond the
limit, fetches get copies.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final

from raftlog.base.environment import HEAD_BYTES, Buffer, Files, Records
from raftlog.base.errors import (
    CorruptMessage,
    FilesHeld,
    KafkaStorageError,
    StorageError,
    UnsupportedForMessageFormat,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import HEADER_BYTES, READING_HEADER, size_at
from raftlog.node.storage.directories.set_aside_logs import require_room
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.copying import copy_segment
from raftlog.node.storage.segments.index_checks import names_batch
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_checks import SEARCH_BYTES
from raftlog.node.storage.segments.stepwise_reads import Steps, run_cached, run_cold

# Copying a smaller range is cheaper than the additional system calls.
ZERO_COPY_BYTES_MIN: Final = 128 * 1024


def read_range(
    log: Log,
    start_offset: Offset,
    *,
    size_bytes_max: int,
    end_offset: Offset,
    high_watermark: Offset,
) -> Records | None:
    """Return what `Log.read` would, as a range of the file.

    Return None if the read would wait for the disk. Return an empty result if the caller must copy
    the batches: they are too few, some are not committed, or the first one is larger than
    `size_bytes_max`. Raises as `Log.read`.
    """
    if log.damage.ranges:
        return b""  # `Log.read` stops at the damage.
    committed_end = min(end_offset, high_watermark)
    try:
        segment = _large_segment(log, start_offset, size_bytes_max, committed_end)
        if segment is None:
            return b""
        if not segment.is_index_loaded:
            return None
        found = _indexed_range(segment, start_offset, size_bytes_max, committed_end)
        if found is None:
            steps = _committed_range(
                segment, start_offset, size_bytes_max, end_offset, high_watermark
            )
            found = run_cached(segment, steps)
        if found is None:
            return None
        position, size_bytes, head = found
        if size_bytes < ZERO_COPY_BYTES_MIN:
            return b""
        log.note_zero_copy(high_watermark)
        return segment.file.zero_copy_range(position, size_bytes, head)
    except CorruptMessage:
        return b""
    except StorageError as error:
        raise log.suspect(start_offset, str(error)) from error


def bytes_ahead(log: Log, offset: Offset) -> int:
    """Estimate how much a read from `offset` can return, without waiting for the disk.

    The result is too large by up to one interval of the index, or more if that is not loaded.
    """
    return _bytes_from(log.segments.holding(offset), offset)


def _bytes_from(segment: Segment, offset: Offset) -> int:
    position = segment.index.position_for(offset) if segment.is_index_loaded else 0
    return segment.size_bytes - position


def _large_segment(
    log: Log, start_offset: Offset, size_bytes_max: int, end_offset: Offset
) -> Segment | None:
    """Return the segment of `start_offset`, or None if zero-copy is impossible or does not pay.

    Every read calls this. Raises StorageError.
    """
    if (
        size_bytes_max < ZERO_COPY_BYTES_MIN
        or not log.local_start_offset <= start_offset < end_offset
        or not log.allows_zero_copy
    ):
        return None
    segment = log.segments.holding(start_offset)
    if (
        _bytes_from(segment, start_offset) >= ZERO_COPY_BYTES_MIN
        and segment.file.supports_zero_copy()
    ):
        return segment
    return None


def _indexed_range(
    segment: Segment, offset: Offset, size_bytes_max: int, end_offset: Offset
) -> tuple[int, int, Buffer] | None:
    """As `_committed_range`, but read only two headers.

    Return None unless the offset index has both ends of the range, as it does for large batches.
    """
    index = segment.index
    file = segment.file
    start = index.position_reaching(offset)
    if start is None:
        return None
    end = index.boundary_before(start + size_bytes_max)
    if not start < end <= index.position_for(end_offset):
        return None

    head = file.read_at_cached(start, HEAD_BYTES)
    if head is None or len(head) < HEADER_BYTES:
        return None
    base_offset, _, _, last_offset_delta, _ = READING_HEADER.unpack_from(head)
    # Kafka may have written one entry for several batches.
    if not base_offset <= offset <= base_offset + last_offset_delta:
        return None
    following = file.read_at_cached(end, HEADER_BYTES)
    if following is None or len(following) < HEADER_BYTES:
        return None
    # Index entries that were not checked yet must match the batches that they point to.
    if start <= index.unchecked_position and not (
        names_batch(index, start, head, segment.size_bytes)
        and names_batch(index, end, following, segment.size_bytes)
    ):
        return None
    # If the following batch also fits, the range is shorter than that of `Log.read`.
    if end + size_at(following) <= start + size_bytes_max:
        return None
    return start, end - start, head


def _committed_range(
    segment: Segment,
    offset: Offset,
    size_bytes_max: int,
    end_offset: Offset,
    high_watermark: Offset,
) -> Steps[tuple[int, int, Buffer]]:
    """Return the position, the size and the head of the batches to send.

    The size is 0 if they are few, or if one is not committed.
    """
    start = yield from segment.find(offset)
    end = yield from segment.find_before(end_offset, start + size_bytes_max)
    if end - start < ZERO_COPY_BYTES_MIN:
        return start, 0, b""
    if high_watermark < end_offset:
        committed_end = yield from segment.find_before(high_watermark, end)
        if end > committed_end:
            return start, 0, b""
    head = yield start, HEAD_BYTES
    return start, end - start, head


async def load(
    log: Log, start_offset: Offset, *, size_bytes_max: int, ahead_bytes: int, end_offset: Offset
) -> None:
    """Load what `read_range` needs into the page cache, off the event loop.

    At least `ahead_bytes` are loaded. Errors are left to the next read.
    """
    with contextlib.suppress(StorageError, CorruptMessage):
        segment = _large_segment(log, start_offset, size_bytes_max, end_offset)
        if segment is None:
            return
        changes = log.segments.changes
        await log.segments.load_indexes(segment)
        if changes != log.segments.changes:
            return
        start = await run_cold(segment, segment.find(start_offset))
        if changes == log.segments.changes:
            await segment.file.load(start, max(size_bytes_max, ahead_bytes) + SEARCH_BYTES)


async def first_batch_bytes(log: Log, offset: Offset) -> int:
    """Return the size of the first batch of a read from `offset`, or 0 if that is unknown.

    Errors are left to the read itself.
    """
    with contextlib.suppress(StorageError, CorruptMessage, UnsupportedForMessageFormat):
        segment = log.segments.holding(offset)
        changes = log.segments.changes
        await log.segments.load_indexes(segment)
        if changes == log.segments.changes:
            size_bytes: int = await run_cold(segment, segment.batch_bytes(offset))
            return size_bytes
    return 0


@contextlib.contextmanager
def suspended(log: Log) -> Iterator[None]:
    """Disable zero-copy reads of a log within the block. Only one task at a time may do this."""
    log.suspend_zero_copy()
    try:
        yield
    finally:
        log.resume_zero_copy()


async def take_back(files: Files, log: Log, offset: Offset) -> None:
    """Make it safe to truncate the log at `offset`, although sockets may refer to its pages.

    This also covers the sockets of an earlier process. Zero-copy reads must stay `suspended` until
    the truncation.

    Raises StorageError if the copy can't be made, KafkaStorageError if the log's file fails, and
    FilesHeld if the log was changed meanwhile.
    """
    segments = log.segments
    if not segments.bases[0] <= offset < log.log_end_offset:
        return  # No file is cut.
    segment = segments.holding(offset)
    before = (segments.changes, log.log_end_offset)

    def require_unchanged() -> None:
        if segments.is_abandoned or before != (segments.changes, log.log_end_offset):
            raise FilesHeld(
                f"the log in {log.directory} has changed while it was prepared for a truncation"
            )

    try:
        require_unchanged()
        await segments.load_indexes(segment)
        require_unchanged()
        position = await run_cold(segment, segment.start_for(offset))
        require_unchanged()
        segment.close()  # From now on, ranges that are not sent yet count as in flight.
        is_in_flight = await segment.file.is_in_flight(position)
        if is_in_flight and log.flusher.ticket is not None:
            # The journal would sync the copy instead, whose name may not be on disk yet.
            await segment.sync_later()
    except StorageError as error:
        require_unchanged()
        raise KafkaStorageError(str(error)) from error

    # The sockets keep the pages of the old file, and the truncation changes only the copy.
    try:
        if is_in_flight:
            await require_room(files, log.directory, segment.size_bytes)
            await _replace(files, segment, require_unchanged)
            await files.sync_directory_later(log.directory)
    finally:
        # If the log was deleted, this replaces the error that its missing files have caused.
        require_unchanged()
    log.note_pages_released(offset)


async def _replace(files: Files, segment: Segment, require_unchanged: Callable[[], None]) -> None:
    """Put a copy in the place of a segment's file.

    A crash leaves one of them, and the next start removes a temporary file.
    """
    require_unchanged()
    path = segment.path()
    temporary = f"{path}.tmp"
    try:
        await copy_segment(files, segment, temporary)
        require_unchanged()
        files.set_modified_ms(temporary, files.modified_ms(path))
        segment.close()
        files.rename(temporary, path)
    finally:
        await files.remove_later(temporary)
