"""Compares index entries with the batches of their segment.

An index is only a cache, and its file has no checksum. Checking a whole index would read the whole
segment, so an entry that was loaded from a file is checked when it is used.
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.environment import Buffer
from raftlog.base.ids import NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import HEADER_BYTES, MAGIC, BatchHeader, parse_header
from raftlog.node.storage.segments.indexes import OffsetIndex
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.stepwise_reads import Steps


def _header(data: Buffer, *, start_offset: Offset, room_bytes: int) -> BatchHeader | None:
    """Return the header in `data` if it is plausible, else None.

    The batch must begin at or after `start_offset`, and have at most `room_bytes`.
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
    """Return True if `data` begins with exactly the batch that the entry at `position` names.

    `size_bytes` is the size of the segment.
    """
    start_offset, last_offset = index.offsets_at(position)
    header = _header(data, start_offset=start_offset, room_bytes=size_bytes - position)
    return header is not None and header.last_offset == last_offset


def fits(index: OffsetIndex, position: int, size_bytes: int) -> Steps[bool]:
    """Return True if the index entry at `position` matches the batches. Works in steps.

    A batch must begin there. Its base offset must be above the offset of the previous entry, and
    not above the offset of this entry.

    Kafka's followers write one entry for several batches, with the position of the first and the
    offset of the last. So if the batch ends before the entry's offset, a second batch must follow.
    """
    start_offset, last_offset = index.offsets_at(position)
    for _ in range(2):
        if position + HEADER_BYTES > size_bytes:
            return False
        data = yield position, HEADER_BYTES
        header = _header(data, start_offset=start_offset, room_bytes=size_bytes - position)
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
    """Return the largest timestamp in ms that `scan` finds, and its offset. Works in steps.

    The offset is the last one of the first batch with that timestamp. The scan stops early when
    `is_wanted` returns False.
    """
    timestamp_ms = NO_TIMESTAMP
    offset = 0
    while is_wanted() and (wanted := scan.wanted()) is not None:
        data = yield wanted
        for _, header, _ in scan.feed(data):
            on_header(header)
            if header.max_timestamp_ms > timestamp_ms:
                timestamp_ms = header.max_timestamp_ms
                offset = header.last_offset
    return timestamp_ms, offset
