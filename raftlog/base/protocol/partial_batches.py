"""Compacts batches without decoding their records.

Compaction copies the remaining records as they are. The batch keeps its offsets, producer and
sequences, so a producer's last sequence stays known.
Source: https://kafka.apache.org/documentation/#recordbatch, KIP-534 (delete horizon).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import (
    ATTRIBUTES_POSITION,
    BATCH_BYTES_MIN,
    COMPRESSION_MASK,
    DELETE_HORIZON,
    HEADER_BYTES,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    PREFIX_BYTES,
    BatchHeader,
    build_batch,
)
from raftlog.base.protocol.codec_calls import Steps, compressing
from raftlog.base.protocol.compression import Compression, decompress_bounded
from raftlog.base.protocol.record_fields import read_varint
from raftlog.base.protocol.record_keys import REMOVED, STEP_RECORDS, RecordCopier

COPY_BYTES: Final = 1 << 20  # A copy holds the GIL, so large data is copied in parts.


class PlacedRecord(NamedTuple):
    """Where a record is in its batch's content: from `start` to `end`, exclusive.

    Its timestamp delta is at `body`.
    """

    start: int
    body: int
    end: int
    offset: Offset
    timestamp_delta_ms: int
    key: bytes | None
    has_value: bool


def content_of(
    header: BatchHeader, batch: Buffer, *, size_bytes_max: int, is_trial: bool = False
) -> bytes:
    """Return the decompressed records of a batch.

    Raises CorruptMessage, or MessageTooLarge beyond `size_bytes_max`.
    """
    payload = memoryview(batch)[HEADER_BYTES : header.size_bytes]
    codec = header.compression
    return bytes(
        decompress_bounded(payload, codec, size_bytes_max=size_bytes_max, is_trial=is_trial)
    )


def uncompressed(header: BatchHeader, batch: Buffer, *, size_bytes_max: int) -> bytes:
    """Return the batch without compression, for a reader that checks no CRC.

    The GIL is released often, so other threads can run. Raises the same errors as `content_of`.
    """
    payload = memoryview(batch)[HEADER_BYTES : header.size_bytes]
    content = decompress_bounded(payload, header.compression, size_bytes_max=size_bytes_max)

    # Correct the attributes and the length. The CRC stays as it was.
    head = bytearray(batch[:HEADER_BYTES])
    head[ATTRIBUTES_POSITION] &= ~COMPRESSION_MASK
    head[PREFIX_BYTES - 4 : PREFIX_BYTES] = (BATCH_BYTES_MIN + len(content)).to_bytes(4)

    parts = [bytes(head), *copied_parts(content)]
    del content  # Free it before the join makes another copy.
    return b"".join(parts)  # This releases the GIL if all parts are bytes.


def copied_parts(content: Buffer) -> list[bytes]:
    """Copy `content` in parts of COPY_BYTES."""
    starts = range(0, len(content), COPY_BYTES)
    return [bytes(content[start : start + COPY_BYTES]) for start in starts]


def place_records(header: BatchHeader, content: bytes) -> Iterator[PlacedRecord]:
    """Yield the place of each record.

    Raises CorruptMessage if the records contradict the header.
    """
    base_offset = header.base_offset
    last_delta = header.last_offset_delta
    previous_delta = -1
    position = 0
    try:
        for _ in range(header.record_count):
            start = position
            size_bytes, position = read_varint(content, position)
            end = position + size_bytes
            body = position + 1  # Skip one byte of attributes, which are unused.
            timestamp_delta_ms, position = read_varint(content, body)
            offset_delta, position = read_varint(content, position)
            key_bytes, position = read_varint(content, position)
            key = None
            if key_bytes >= 0:
                key = content[position : position + key_bytes]
                position += key_bytes
            value_bytes, position = read_varint(content, position)
            if not (
                previous_delta < offset_delta <= last_delta
                and position + max(value_bytes, 0) <= end <= len(content)
            ):
                raise IndexError
            previous_delta = offset_delta
            yield PlacedRecord(
                start,
                body,
                end,
                base_offset + offset_delta,
                timestamp_delta_ms,
                key,
                value_bytes >= 0,
            )
            position = end
    except IndexError:
        raise CorruptMessage(
            f"a record of the batch at offset {base_offset} is malformed"
        ) from None


def with_records(
    header: BatchHeader,
    content: bytes,
    states: bytes | bytearray,
    *,
    delete_horizon_ms: int | None = None,
) -> Steps[bytes]:
    """Return the batch without the records whose state is REMOVED. It is compressed as before.

    At least one record must stay. `delete_horizon_ms` is the new delete horizon, if there is one.
    """
    attributes = header.attributes
    base_ms = header.base_timestamp_ms
    if delete_horizon_ms is not None:
        # The horizon replaces the base timestamp, from which the timestamps of the records count.
        attributes |= DELETE_HORIZON
        base_ms = delete_horizon_ms
    copier = RecordCopier(content, shift_ms=header.base_timestamp_ms - base_ms)
    parts = []
    for index in range(0, len(states), STEP_RECORDS):
        if index:
            yield None
        parts.append(copier.step(bytes(states[index : index + STEP_RECORDS])))

    largest_ms = header.max_timestamp_ms
    if not header.is_log_append_time:
        largest_ms = header.base_timestamp_ms + copier.largest_delta_ms
    changed = header._replace(
        attributes=attributes,
        base_timestamp_ms=base_ms,
        max_timestamp_ms=largest_ms,
        record_count=len(states) - states.count(REMOVED),
    )
    codec = Compression(header.compression)
    payload = yield from compressing(b"".join(parts), codec)
    return build_batch(changed, payload, compression=codec)


def without_records(header: BatchHeader) -> bytes:
    """Return the batch without records. It still has its offsets, epoch, producer and sequences.

    A transaction marker becomes an ordinary batch that keeps only its offset and leader epoch,
    because aiokafka fails on a control batch without records.
    """
    changed = header._replace(
        attributes=header.attributes & ~DELETE_HORIZON,
        base_timestamp_ms=NO_TIMESTAMP,
        record_count=0,
    )
    if header.is_control:
        changed = changed._replace(
            attributes=0,
            producer_id=NO_PRODUCER_ID,
            producer_epoch=NO_PRODUCER_EPOCH,
            base_sequence=NO_SEQUENCE,
        )
    return build_batch(changed, b"", compression=Compression.NONE)
