"""Compares index entries with the batches of their segment.

An index is only a cache, and its file has no checksum.

To check a whole index would read the whole segment. So an entry that comes from a file is checked
when it is used.
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.environment import Buffer
from raftlog.ids import NO_TIMESTAMP, Offset
from raftlog.protocol.batches import HEADER_BYTES, MAGIC, BatchHeader, parse_header
from raftlog.storage.segments.indexes import OffsetIndex
from raftlog.storage.segments.scanning import Scan
from raftlog.storage.segments.stepwise_reads import Steps


def _header(data: Buffer, *, start_offset: Offset, room_bytes: int) -> BatchHeader | None:
    """Return the header in `data`, or None unless it looks like that of a batch from `start_offset`
    on with at most `room_bytes`.
    """
    if len(data) < HEADER_BYTES:
        return None
    header = parse_header(data)
    is_batch = (
        header.magic == MAGIC
        and HEADER_BYTES <= header.size_bytes <= room_bytes
        and header.last_offset_delta >= 0
    )
    return header if is_batch and header.base_offset >= start_offset else None


def names_batch(index: OffsetIndex, position: int, data: Buffer, size_bytes: int) -> bool:
    """Return True if `data` begins with the very batch that the entry at `position` names.

    The segment has `size_bytes`.
    """
    start_offset, last_offset = index.offsets_at(position)
    header = _header(data, start_offset=start_offset, room_bytes=size_bytes - position)
    return header is not None and header.last_offset == last_offset


def fits(index: OffsetIndex, position: int, size_bytes: int) -> Steps[bool]:
    """Return True if a batch begins at an entry's `position`, after the offset of the entry before
    and not after its own.

    Works in steps.

    Kafka's followers write one entry for several batches, with the position of the first and the
    offset of the last. If the batch does not have the entry's offset, a second one must follow it.
    """
    start_offset, last_offset = index.offsets_at(position)
    for _ in range(2):
        if position + HEADER_BYTES > size_bytes:
            return False
        header = _header(
            (yield position, HEADER_BYTES),
            start_offset=start_offset,
            room_bytes=size_bytes - position,
        )
        if header is None or header.base_offset > last_offset:
            return False
        # Kafka's cleaner names the last record that it has kept, which may be inside the batch.
        if last_offset <= header.last_offset:
            break
        position = position + header.size_bytes
        start_offset = header.end_offset
    return True


def newest_in(
    scan: Scan, is_wanted: Callable[[], bool], on_header: Callable[[BatchHeader], None]
) -> Steps[tuple[int, Offset]]:
    """Return the largest timestamp in ms that `scan` finds, and the last offset of the first batch
    that has it.

    Works in steps.
    """
    timestamp_ms = NO_TIMESTAMP
    offset = 0
    while is_wanted() and (wanted := scan.wanted()) is not None:
        for _, header, _ in scan.feed((yield wanted)):
            on_header(header)
            if header.max_timestamp_ms > timestamp_ms:
                timestamp_ms = header.max_timestamp_ms
                offset = header.last_offset
    return timestamp_ms, offset
