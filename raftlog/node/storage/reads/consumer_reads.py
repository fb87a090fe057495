"""Reads a log for consumers. A read below the end returns at least one record.

A compacted log has batches without records, and batches whose last records are gone. Java's
consumer advances by the last offset of a batch. Other clients need a record to advance:

- kafkajs fetches the same offset again and again.
- librdkafka takes the response for a partial batch, and doubles its fetch size until it fails.

All of them also advance by control records and by records of aborted transactions. kafka-go panics
at two empty batches in a row, so empty batches between records are left out, too.

Followers need the empty batches, so they read the log directly.
"""

from __future__ import annotations

import asyncio
import itertools
import struct
from collections.abc import Generator
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import (
    BATCH_BYTES_MIN,
    HEADER_BYTES,
    PREFIX_BYTES,
    READING_HEADER,
    BatchHeader,
    iterate_headers,
    parse_header,
)
from raftlog.base.protocol.control_records import encode_skip
from raftlog.base.protocol.partial_batches import place_records
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.segments.unpacking import unpack

HEADERS_SEEN_MAX: Final = 32  # `has_record` looks at no more batches than this.
# Skipped in one turn of the event loop. That is 1,000 empty batches, or 1 ms.
SKIPPED_BYTES: Final = 64 * 1024
BATCHES_PER_SLICE: Final = 1000

_unpack_header: Final = READING_HEADER.unpack_from


def has_record(batches: Buffer, offset: Offset) -> bool:
    """Return True if one of the first batches surely has a record at or after `offset`.

    This is asked in every fetch.
    """
    try:
        base_offset, _, _, last_offset_delta, record_count = _unpack_header(batches)
    except struct.error:
        return True  # The file is damaged. The consumer will find out.
    # If no record was removed from the first batch, it has the one at `offset`.
    if record_count and (base_offset >= offset or record_count > last_offset_delta):
        return True
    headers = itertools.islice(iterate_headers(batches), 1, HEADERS_SEEN_MAX)
    return any(header.record_count for _, header in headers)  # All of them begin after `offset`.


def without_empty_batches(batches: Buffer) -> Generator[None, None, Buffer]:
    """Return `batches` without those that have no records.

    Damaged ones stay, for the consumer to find. Works in slices.
    """
    view = memoryview(batches)
    kept: list[memoryview] = []
    kept_end = position = count = 0
    while position + HEADER_BYTES <= len(view):
        _, length, _, _, record_count = _unpack_header(view, position)
        if length < BATCH_BYTES_MIN:
            break
        if length == BATCH_BYTES_MIN and not record_count:
            kept.append(view[kept_end:position])
            kept_end = position + HEADER_BYTES
        position += PREFIX_BYTES + length
        count += 1
        if count % BATCHES_PER_SLICE == 0:
            yield
    return b"".join([*kept, view[kept_end:]]) if kept else batches


async def read_records(
    log: Log,
    offset: Offset,
    *,
    size_bytes_max: int,
    end_offset: Offset,
    minimum_one_batch: bool,
    is_checked: bool = False,
) -> Buffer:
    """As `Log.read_cold`, but skip ahead to the first batch with a record at or after `offset`.

    If there is no such batch below `end_offset`, return a control record at the last skipped
    offset, so that the consumer continues after it. With `is_checked`, all batches are checked,
    also those that are skipped.
    """
    read = log.read_checked if is_checked else log.read_cold
    batches = await read(
        offset,
        size_bytes_max=size_bytes_max,
        end_offset=end_offset,
        minimum_one_batch=minimum_one_batch,
    )
    if not len(batches) and not minimum_one_batch:
        return batches  # The response may have no room.
    if len(batches) and has_record(batches, offset):
        return batches

    next_offset, is_record_next = await _skip(log, offset, end_offset, is_checked=is_checked)
    if is_record_next:
        return await read(
            next_offset,
            size_bytes_max=size_bytes_max,
            end_offset=end_offset,
            minimum_one_batch=minimum_one_batch,
        )
    if next_offset > offset:
        return encode_skip(next_offset - 1, epoch=log.epochs.epoch_at(next_offset - 1))
    return b""


async def _skip(
    log: Log, offset: Offset, end_offset: Offset, *, is_checked: bool
) -> tuple[Offset, bool]:
    """Skip the offsets that have no record, from `offset` on.

    Return the offset after them, and whether a batch with a record is there.
    """
    read = log.read_checked if is_checked else log.read_cold
    next_offset = offset
    while next_offset < end_offset:
        batches = await read(
            next_offset, size_bytes_max=SKIPPED_BYTES, end_offset=end_offset, minimum_one_batch=True
        )
        if not len(batches):  # The next batch reaches beyond `end_offset`.
            return min(await _end_of_gap(log, next_offset), end_offset), False
        for position, header in iterate_headers(batches):
            # A damaged count of 0 must not hide the batch.
            has_content = header.length > BATCH_BYTES_MIN
            if has_content and (
                header.base_offset >= offset
                or await reaches(log, offset, header, memoryview(batches)[position:])
            ):
                return max(header.base_offset, offset), True
            next_offset = header.end_offset
        await asyncio.sleep(0)
    return next_offset, False


async def _end_of_gap(log: Log, offset: Offset) -> Offset:
    """Return where the next batch begins, or `offset` if that is in a batch.

    After a crash, the high watermark can be older than a compaction, and so lie in a gap. The read
    is checked, because a damaged offset looks like a gap.
    """
    batches = await log.read_checked(
        offset, size_bytes_max=1, end_offset=log.log_end_offset, minimum_one_batch=True
    )
    return max(parse_header(batches).base_offset, offset) if len(batches) else offset


async def reaches(log: Log, offset: Offset, header: BatchHeader, batch: memoryview) -> bool:
    """Return whether a batch that begins before `offset` has a record at or after it."""
    if header.record_count > header.last_offset_delta:
        return True

    def has_later_record(content: bytes) -> bool:
        return any(record.offset >= offset for record in place_records(header, content))

    try:
        return await unpack(header, batch, log.config, has_later_record)
    except CorruptMessage, MessageTooLarge:
        return True  # The consumer will find out.
