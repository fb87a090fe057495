"""Turns the records of many batches into Arrow arrays at once.

If anything in the batches is unusual, `records.batch_fetcher.unpacking` parses them record by
record.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.base.protocol.batches import LOG_APPEND_TIME
from raftlog.base.protocol.record_fields import BadRecord, read_headers, read_varint
from raftlog.clients.records.batch_fetcher.unpacking import Packed
from raftlog.clients.records.text.record_types import Consumed

from .columns import HEADERS_TYPE
from .cursor import Cursor

RAW: Final = pa.schema(
    {
        "partition": pa.int32(),
        "offset": pa.int64(),
        "timestamp_ms": pa.int64(),
        "key": pa.binary(),
        "value": pa.binary(),
        "headers": HEADERS_TYPE,
    }
)


def _steps_after(byte: int) -> tuple[int, ...]:
    """Return the size of a record that begins with this byte, for each possible second byte.

    A record begins with its length as a varint. The size includes that varint. It is 0 if the
    length is negative, or if the varint has more than two bytes.
    """
    if byte & 1 or byte < 0x80:
        return (0 if byte & 1 else 1 + byte // 2,) * 256
    least = 2 + (byte - 0x80) // 2
    return (*range(least, least + 64 * 0x80, 64), *(0,) * 0x80)


# Looking up the sizes takes half the time of computing them.
STEPS: Final = tuple(map(_steps_after, range(256)))


def unpack(parts: Sequence[Packed | Consumed]) -> pa.RecordBatch:
    """Return the wanted records, with the columns RAW. Raises ClientError."""
    batches = [part for part in parts if isinstance(part, Packed)]
    if parts and len(batches) == len(parts):
        try:
            found = _all_at_once(batches)
        except IndexError, BadRecord:
            found = None
        if found is not None:
            return found
    return unpack_one_by_one(parts)


def unpack_one_by_one(parts: Sequence[Packed | Consumed]) -> pa.RecordBatch:
    """Return the same as `unpack`. For a few records, this saves its fixed cost of about 1 ms."""
    records = [
        record
        for part in parts
        for record in (part.records() if isinstance(part, Packed) else (part,))
    ]
    rows = [
        (
            each.partition,
            each.offset,
            _wrapped(each.timestamp_ms),
            each.key,
            each.value,
            each.headers,
        )
        for each in records
    ]
    return pa.RecordBatch.from_struct_array(pa.array(rows, pa.struct(RAW)))


def _wrapped(timestamp_ms: int | None) -> int:
    """Wrap a timestamp to 64 bits: a base timestamp plus a delta overflows as it does in Java."""
    return -1 if timestamp_ms is None else (timestamp_ms + 2**63) % 2**64 - 2**63


def _all_at_once(batches: Sequence[Packed]) -> pa.RecordBatch | None:
    """Parse all records with numpy. Return None if one is not as expected."""
    cursor = _joined(batches)
    if cursor is None or not len(cursor):
        return None

    # Repeat the fields of each batch header for all records of that batch.
    facts = [
        (
            key.partition,
            start,
            end,
            header.base_offset,
            header.end_offset,
            header.base_timestamp_ms,
            header.max_timestamp_ms,
            header.attributes,
        )
        for _, header, key, start, end, _ in batches
    ]
    counts = [batch.header.record_count for batch in batches]
    partitions, starts, ends, base_offsets, end_offsets, base_ms, max_ms, attributes = np.repeat(
        np.array(facts, np.int64).T, counts, axis=1
    )

    cursor.numbers()  # Skip the length of the record.
    cursor.at += 1  # The attributes of a record are unused.
    times_ms = np.where(attributes & LOG_APPEND_TIME, max_ms, base_ms + cursor.numbers())
    offsets = base_offsets + cursor.numbers()
    keys = _nullable_bytes(cursor)
    values = _nullable_bytes(cursor)
    headers = _headers(cursor)
    if not (cursor.is_complete() & (base_offsets <= offsets) & (offsets < end_offsets)).all():
        return None

    found = pa.record_batch(
        [
            pa.array(partitions.astype(np.int32)),
            pa.array(offsets),
            pa.array(times_ms),
            keys,
            values,
            headers,
        ],
        schema=RAW,
    )
    is_wanted = (starts <= offsets) & (offsets < ends)
    return found if is_wanted.all() else found.filter(is_wanted)


def _joined(batches: Sequence[Packed]) -> Cursor | None:
    """Return a cursor at the start of each record, or None if their sizes do not add up.

    This is the only Python loop over all records. Raises IndexError.
    """
    data = np.empty(sum(len(batch.content) for batch in batches), np.uint8)
    target = data.data
    sizes = [0]
    start = 0
    for batch in batches:
        content = batch.content
        # This copy also loads the batch into the CPU's cache, which speeds up the loop below.
        target[start : start + len(content)] = content
        start += len(content)
        at = 0
        for _ in range(batch.header.record_count):
            size = STEPS[content[at]][content[at + 1]] or _long_step(content, at)
            sizes.append(size)
            at += size
        if at != len(content) or batch.header.record_count < 0:
            return None
    bounds = np.fromiter(sizes, np.int64, len(sizes)).cumsum()
    return Cursor(data, bounds[:-1], bounds[1:])


def _long_step(content: bytes, at: int) -> int:
    """Return the size of a record with its length. Raises IndexError."""
    size, start = read_varint(content, at)
    if size < 0:
        raise IndexError
    return start - at + size


def _nullable_bytes(cursor: Cursor) -> pa.BinaryArray:
    sizes = cursor.numbers()
    return cursor.take(np.maximum(sizes, 0), sizes < 0)


def _headers(cursor: Cursor) -> pa.ListArray:
    """Read the headers, which end each record. Equal ones are parsed only once.

    Raises IndexError, BadRecord.
    """
    if (cursor.ends - cursor.at == 1).all() and not cursor.data[cursor.at].any():
        cursor.at += 1  # No record has headers. This case saves an eighth of the time of `unpack`.
        starts = np.zeros(len(cursor) + 1, np.int32)
        return pa.ListArray.from_arrays(starts, pa.array([], HEADERS_TYPE.value_type), HEADERS_TYPE)
    rests = cursor.take(cursor.ends - cursor.at).dictionary_encode()
    found = []
    for rest in rests.dictionary.to_pylist():
        headers, end = read_headers(rest, 0)
        if end != len(rest):
            raise IndexError
        found.append(headers)
    return pa.array(found, HEADERS_TYPE).take(rests.indices)
