"""Finds records of a log by their timestamps, for ListOffsets.

The search does not stop at the high watermark.

Most closed segments have their largest timestamp in memory from the start, out of their checksum
file. A search passes them without opening a file. The others are checked against their batches
once, because their time index may be damaged.

The time index is built from the headers of batches. If a header understates the time of its
records, the index of that segment is not used. Instead, its batches are decoded once, and the
result stays in memory as `Segment.record_times`.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge, StorageError
from raftlog.base.ids import NO_TIMESTAMP, LeaderEpoch, Offset
from raftlog.base.protocol.batches import BatchHeader, iterate_batches
from raftlog.base.protocol.partial_batches import PlacedRecord, place_records
from raftlog.base.slices import paced_chunks
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.segments.segment_files import RecordTimes
from raftlog.node.storage.segments.stepwise_reads import run_cold
from raftlog.node.storage.segments.unpacking import unpack

READ_BYTES: Final = 64 * 1024
# So `Segment.record_times` has an entry for about each MiB.
READS_PER_ENTRY: Final = 16
SEGMENTS_PER_STEP: Final = 1000  # Passing them takes a fraction of a millisecond.


class TimestampOffset(NamedTuple):
    """A record found by its timestamp."""

    timestamp_ms: int
    offset: Offset
    leader_epoch: LeaderEpoch


async def offset_for_timestamp(log: Log, timestamp_ms: int) -> TimestampOffset | None:
    """Return the first record at or after `timestamp_ms`, or None."""
    return await _on_unchanged_segments(log, partial(_search, log, timestamp_ms))


async def offset_of_max_timestamp(log: Log) -> TimestampOffset | None:
    """Return the first record with the largest timestamp, or None if the log is empty."""
    return await _on_unchanged_segments(log, partial(_search_newest, log))


async def _on_unchanged_segments(
    log: Log, search: Callable[[], Awaitable[TimestampOffset | None]]
) -> TimestampOffset | None:
    """Repeat a search until no segment is truncated, removed or replaced during it."""
    while True:
        changes = log.segments.changes
        try:
            found = await search()
        except StorageError:
            if changes == log.segments.changes:
                raise
            continue  # The files may be gone, which is not a disk error.
        if changes == log.segments.changes:
            return found


async def _search(log: Log, timestamp_ms: int) -> TimestampOffset | None:
    async for segments in paced_chunks(log.segments.from_offset(0), SEGMENTS_PER_STEP):
        for segment in segments:
            newest_ms, _ = _proven_newest(log, segment) or await _newest_in(log, segment)
            if newest_ms < timestamp_ms or segment.is_removed:
                continue
            start_offset = await _start_for(log, segment, timestamp_ms)
            found = await _first_record(log, segment, start_offset, timestamp_ms)
            if found is not None:
                return found
    return None


async def _search_newest(log: Log) -> TimestampOffset | None:
    """Try the segments in the order of their largest timestamps.

    Such a timestamp is only an upper bound. Its record may be below the log start offset, or
    compaction may have removed it. The segments where this is the case are read batch by batch.
    """
    bounds: list[tuple[int, Offset, Segment]] = []
    async for segments in paced_chunks(log.segments.from_offset(0), SEGMENTS_PER_STEP):
        for segment in segments:
            bound_ms, offset = _proven_newest(log, segment) or await _newest_in(log, segment)
            bounds.append((bound_ms, offset, segment))

    largest_ms = NO_TIMESTAMP
    # The sort is stable, so the first of several segments with the same bound comes first.
    for bound_ms, offset, segment in sorted(bounds, key=itemgetter(0), reverse=True):
        if bound_ms <= largest_ms:
            break
        found = await _first_record(log, segment, offset, bound_ms)
        if found is not None:
            return found
        largest_ms = max(largest_ms, await _largest_undeleted_ms(log, segment))
    return None if largest_ms == NO_TIMESTAMP else await _search(log, largest_ms)


async def _start_for(log: Log, segment: Segment, timestamp_ms: int) -> Offset:
    """Return the offset from which to search a segment for `timestamp_ms`."""
    if segment.has_understated_times:
        return _start_by_record_times(segment, timestamp_ms)
    await log.segments.load_indexes(segment)
    with suppress(StorageError):  # The read of the batches finds out why.
        return await run_cold(segment, segment.offset_for(timestamp_ms))
    return segment.base_offset


def _start_by_record_times(segment: Segment, timestamp_ms: int) -> Offset:
    times = segment.record_times
    index = bisect_left(times, timestamp_ms, key=lambda entry: entry.largest_ms)
    return times[index].start_offset if index < len(times) else segment.base_offset


def _proven_newest(log: Log, segment: Segment) -> tuple[int, Offset] | None:
    """Return what `_newest_in` would return, or None if that needs a check."""
    if segment.is_newest_proven and not segment.is_removed and not log.damage.ranges:
        return segment.max_timestamp_ms, segment.max_timestamp_offset
    return None


async def _newest_in(log: Log, segment: Segment) -> tuple[int, Offset]:
    """Return a segment's largest timestamp or NO_TIMESTAMP, and an offset to search it from."""
    await log.check_newest(segment)
    if segment.has_understated_times:
        await _extend_record_times(log, segment, log.offsets_of(segment).stop)
    if segment.is_removed or not segment.size_bytes:
        return NO_TIMESTAMP, segment.base_offset
    if not segment.has_understated_times:
        return segment.newest()
    largest_ms = segment.record_times[-1].largest_ms if segment.record_times else NO_TIMESTAMP
    return largest_ms, _start_by_record_times(segment, largest_ms)


async def _extend_record_times(log: Log, segment: Segment, end_offset: Offset) -> None:
    """Extend `segment.record_times` to `end_offset`.

    Several searches may do this at the same time.
    """
    while not segment.is_removed:
        times = segment.record_times  # A truncation replaces the list.
        count = len(times)
        if times:
            last = times[-1]
        else:
            last = RecordTimes(segment.base_offset, segment.base_offset, NO_TIMESTAMP)
        entry = await _times_after(log, last, end_offset)
        if entry.end_offset <= entry.start_offset:
            return
        # Another search may have added the same entry meanwhile.
        if len(times) == count:
            times.append(entry)


async def _times_after(log: Log, last: RecordTimes, end_offset: Offset) -> RecordTimes:
    """Return the entry for the batches that follow those of `last`."""
    offset = last.end_offset
    largest_ms = last.largest_ms
    for _ in range(READS_PER_ENTRY):
        start_offset = max(offset, log.local_start_offset)
        data = await _read(log, start_offset, end_offset=end_offset)
        if not data:
            break
        for header, batch in iterate_batches(data):
            batch_ms = await largest_in_batch(log, header, batch, start_offset=start_offset)
            largest_ms = max(largest_ms, batch_ms)
            offset = header.end_offset
            await asyncio.sleep(0)
    return RecordTimes(last.end_offset, offset, largest_ms)


async def _largest_undeleted_ms(log: Log, segment: Segment) -> int:
    """Read a segment, and return the largest timestamp from the log start offset on."""
    largest_ms = NO_TIMESTAMP
    offset = segment.base_offset
    end_offset = log.offsets_of(segment).stop
    while data := await _read(log, offset, end_offset=end_offset):
        for header, batch in iterate_batches(data):
            batch_ms = await largest_in_batch(
                log, header, batch, start_offset=log.local_start_offset
            )
            largest_ms = max(largest_ms, batch_ms)
            offset = header.end_offset
        await asyncio.sleep(0)
    return largest_ms


async def _first_record(
    log: Log, segment: Segment, start_offset: Offset, timestamp_ms: int
) -> TimestampOffset | None:
    """Return a segment's first record at or after `timestamp_ms`, or None.

    The search begins with the batch at `start_offset`.
    """
    end_offset = log.offsets_of(segment).stop
    while data := await _read(log, start_offset, end_offset=end_offset):
        for header, batch in iterate_batches(data):
            start_offset = header.end_offset
            if not may_reach(header, timestamp_ms):
                continue
            found = await first_in_batch(
                log, header, batch, timestamp_ms, start_offset=log.local_start_offset
            )
            if found is not None:
                return found
            await asyncio.sleep(0)
        await asyncio.sleep(0)
    return None


async def _read(log: Log, start_offset: Offset, *, end_offset: Offset) -> Buffer:
    """Return the first batches that the log still has in this range, or nothing."""
    start_offset = max(start_offset, log.local_start_offset)
    end_offset = min(end_offset, log.log_end_offset)
    if start_offset >= end_offset:
        return b""
    return await log.read_checked(
        start_offset, size_bytes_max=READ_BYTES, end_offset=end_offset, minimum_one_batch=True
    )


def may_reach(header: BatchHeader, timestamp_ms: int) -> bool:
    """Return False if the header shows that its batch has no record at or after `timestamp_ms`."""
    return header.record_count > 0 and (
        header.max_timestamp_ms >= timestamp_ms or header.understates_time
    )


async def first_in_batch(
    log: Log, header: BatchHeader, batch: Buffer, timestamp_ms: int, *, start_offset: Offset
) -> TimestampOffset | None:
    """Return a batch's first record at or after both `timestamp_ms` and `start_offset`, or None.

    A batch that can't be decoded counts as a match at its first offset. A consumer that begins
    there skips nothing.
    """
    start_offset = max(header.base_offset, start_offset)

    def first_in(content: bytes) -> TimestampOffset | None:
        for record in place_records(header, content):
            record_ms = _time_of(header, record)
            if record.offset >= start_offset and record_ms >= timestamp_ms:
                return TimestampOffset(record_ms, record.offset, header.leader_epoch)
        return None

    try:
        return await unpack(header, batch, log.config, first_in)
    except CorruptMessage, MessageTooLarge:
        return TimestampOffset(header.largest_known_ms, start_offset, header.leader_epoch)


async def largest_in_batch(
    log: Log, header: BatchHeader, batch: Buffer, *, start_offset: Offset
) -> int:
    """Return the largest timestamp of the records from `start_offset` on, or NO_TIMESTAMP."""

    def largest_in(content: bytes) -> int:
        records = place_records(header, content)
        times = (_time_of(header, record) for record in records if record.offset >= start_offset)
        return max(times, default=NO_TIMESTAMP)

    if not header.record_count or header.last_offset < start_offset:
        return NO_TIMESTAMP
    if header.base_offset >= start_offset and not header.understates_time:
        return header.max_timestamp_ms
    try:
        return await unpack(header, batch, log.config, largest_in)
    except CorruptMessage, MessageTooLarge:
        return header.largest_known_ms


def _time_of(header: BatchHeader, record: PlacedRecord) -> int:
    if header.is_log_append_time:
        return header.max_timestamp_ms
    return header.base_timestamp_ms + record.timestamp_delta_ms
