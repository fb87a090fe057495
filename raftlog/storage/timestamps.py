"""Finding records of a log by their timestamps, for ListOffsets. Not bounded by the high watermark."""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

from raftlog.environment import Buffer
from raftlog.errors import CorruptMessage, MessageTooLarge, StorageError
from raftlog.ids import NO_TIMESTAMP, LeaderEpoch, Offset
from raftlog.protocol.batches import BatchHeader, iterate_batches
from raftlog.protocol.partial_batches import PlacedRecord, place_records
from raftlog.storage.log import Log
from raftlog.storage.steps import run_cold
from raftlog.storage.unpacking import unpack

READ_BYTES: Final = 64 * 1024


class TimestampOffset(NamedTuple):
    """A record found by its timestamp."""

    timestamp_ms: int
    offset: Offset
    leader_epoch: LeaderEpoch


async def offset_for_timestamp(log: Log, timestamp_ms: int) -> TimestampOffset | None:
    """Return the first record at or after `timestamp_ms`, or None."""
    while True:
        changes = log.segments.changes
        try:
            found = await _search(log, timestamp_ms)
        except StorageError:
            if changes == log.segments.changes:
                raise
            continue  # The files may be gone, which is no error of the disk.
        if changes == log.segments.changes:
            return found


async def _search(log: Log, timestamp_ms: int) -> TimestampOffset | None:
    for segment, _ in log.segments.with_ends(log.log_end_offset):
        if not segment.is_removed and segment.newest()[0] < timestamp_ms:
            await segment.check_newest()
        if segment.is_removed or segment.newest()[0] < timestamp_ms:
            continue
        await log.segments.load_indexes(segment)
        start_offset = await run_cold(segment, segment.offset_for(timestamp_ms))
        found = await _first_record(log, start_offset, timestamp_ms)
        if found is not None:
            return found
    return None


async def offset_of_max_timestamp(log: Log) -> TimestampOffset | None:
    """Return the first record with the largest timestamp, or None if the log is empty."""
    for segment, _ in log.segments.with_ends(log.log_end_offset):
        await segment.check_newest()
    found = [segment.newest() for segment, _ in log.segments.with_ends(log.log_end_offset) if segment.size_bytes]
    largest_ms, offset = max(found, key=lambda newest: newest[0], default=(NO_TIMESTAMP, 0))
    if largest_ms == NO_TIMESTAMP:
        return None
    return await _first_record(log, max(offset, log.log_start_offset), largest_ms) or await _newest_after_start(log)


async def _newest_after_start(log: Log) -> TimestampOffset | None:
    """Read the segments whose largest timestamp belongs to a record before the log's start, or to one that compaction has removed."""
    offset, largest_ms = log.log_start_offset, NO_TIMESTAMP
    for segment, end_offset in list(log.segments.with_ends(log.log_end_offset)):
        if segment.base_offset >= offset and segment.size_bytes and not segment.is_removed:
            newest_ms, newest_offset = segment.newest()
            if newest_ms <= largest_ms or await _first_record(log, max(newest_offset, log.log_start_offset), newest_ms) is not None:
                largest_ms, offset = max(largest_ms, newest_ms), end_offset
        while (offset := max(offset, log.log_start_offset)) < min(end_offset, log.log_end_offset):
            data = await log.read_cold(offset, size_bytes_max=READ_BYTES, end_offset=min(end_offset, log.log_end_offset), minimum_one_batch=True)
            offset = end_offset
            for header, batch in iterate_batches(data):
                largest_ms = max(largest_ms, await largest_in_batch(log, header, batch, start_offset=log.log_start_offset))
                offset = header.end_offset
            await asyncio.sleep(0)
    return None if largest_ms == NO_TIMESTAMP else await offset_for_timestamp(log, largest_ms)


async def _first_record(log: Log, start_offset: Offset, timestamp_ms: int) -> TimestampOffset | None:
    """Return the first record at or after `timestamp_ms`, from the batch that holds `start_offset` on."""
    while (start_offset := max(start_offset, log.log_start_offset)) < log.log_end_offset:
        data = await log.read_cold(start_offset, size_bytes_max=READ_BYTES, end_offset=log.log_end_offset, minimum_one_batch=True)
        if not len(data):
            return None
        for header, batch in iterate_batches(data):
            start_offset = header.end_offset
            if header.max_timestamp_ms < timestamp_ms or not header.record_count:
                continue
            found = await first_in_batch(log, header, batch, timestamp_ms, start_offset=log.log_start_offset)
            if found is not None:
                return found
            await asyncio.sleep(0)
        await asyncio.sleep(0)
    return None


async def first_in_batch(log: Log, header: BatchHeader, batch: Buffer, timestamp_ms: int, *, start_offset: Offset) -> TimestampOffset | None:
    """A batch that can't be opened counts as found with its first offset: a consumer that begins there skips nothing."""
    start_offset = max(header.base_offset, start_offset)

    def first_in(content: bytes) -> TimestampOffset | None:
        for record in place_records(header, content):
            record_ms = _time_of(header, record)
            if record.offset >= start_offset and record_ms >= timestamp_ms:
                return TimestampOffset(record_ms, record.offset, header.leader_epoch)
        return None

    try:
        return await unpack(header, batch, log.config, first_in)
    except (CorruptMessage, MessageTooLarge):
        return TimestampOffset(header.max_timestamp_ms, start_offset, header.leader_epoch)


async def largest_in_batch(log: Log, header: BatchHeader, batch: Buffer, *, start_offset: Offset) -> int:
    """Return the largest timestamp of the records from `start_offset` on, or NO_TIMESTAMP."""

    def largest_in(content: bytes) -> int:
        return max((_time_of(header, record) for record in place_records(header, content) if record.offset >= start_offset), default=NO_TIMESTAMP)

    if not header.record_count or header.last_offset < start_offset:
        return NO_TIMESTAMP
    try:
        return header.max_timestamp_ms if header.base_offset >= start_offset else await unpack(header, batch, log.config, largest_in)
    except (CorruptMessage, MessageTooLarge):
        return header.max_timestamp_ms


def _time_of(header: BatchHeader, record: PlacedRecord) -> int:
    return header.max_timestamp_ms if header.is_log_append_time else header.base_timestamp_ms + record.timestamp_delta_ms
