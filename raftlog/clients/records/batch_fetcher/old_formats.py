"""The message formats 0 and 1, from before Kafka 0.11.

Clusters before Kafka 4.0 serve them as they were written.

A compressed message wraps other messages, and has the offset of the last one. Source:
https://kafka.apache.org/documentation/#messageset
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftlog.base.errors import CorruptMessage
from raftlog.base.ids import NO_TIMESTAMP, TopicPartition
from raftlog.base.protocol.batches import (
    COMPRESSION_MASK,
    LOG_APPEND_TIME,
    MAGIC,
    MAGIC_POSITION,
    PREFIX_BYTES,
    Record,
    encode_batch,
)
from raftlog.base.protocol.compression import Compression, decompress_bounded
from raftlog.clients.records.text.record_types import Consumed

LENGTH_MIN: Final = 14  # CRC, magic, attributes, and the sizes of key and value.
# After the magic number and a descriptor of two bytes. Format 0 has no longer descriptors.
LZ4_CHECKSUM_POSITION: Final = 6
# Uncompressed messages share a batch up to this size, which is far below any usual
# max.message.bytes. The header of a batch then costs about 1%.
MERGED_BYTES_MAX: Final = 4096

_HEADER: Final = struct.Struct(">qiIbb")  # Offset, length, CRC, magic, attributes.
_TIME: Final = struct.Struct(">q")
_SIZE: Final = struct.Struct(">i")


class Message(NamedTuple):
    offset: int
    magic: int
    attributes: int
    timestamp_ms: int | None
    key: memoryview | None
    value: memoryview | None


def message_size_at(data: bytes | memoryview, position: int) -> int:
    """Return the size in bytes of the message at `position`. Raises CorruptMessage."""
    length = int.from_bytes(data[position + 8 : position + PREFIX_BYTES], signed=True)
    if length < LENGTH_MIN:
        raise CorruptMessage(f"a message of length {length} is too small")
    return length + PREFIX_BYTES


def old_records(
    data: memoryview, partition: TopicPartition, *, size_bytes_max: int
) -> Iterator[Consumed]:
    """Yield the records of one message.

    Raises CorruptMessage, and MessageTooLarge if it wraps more than `size_bytes_max`.
    """
    outer = _parse(data)
    if not (compression := outer.attributes & COMPRESSION_MASK):
        yield _record(outer, partition, outer.offset, outer.timestamp_ms)
        return
    packed: bytes | memoryview = outer.value or b""
    if compression == Compression.LZ4 and outer.magic == 0:
        packed = _with_lz4_checksum(packed)
    content = memoryview(decompress_bounded(packed, compression, size_bytes_max=size_bytes_max))
    base_offset = 0
    if outer.magic:  # The inner offsets are relative.
        for last in _split(content):
            base_offset = outer.offset - int.from_bytes(last[:8], signed=True)
    for inner in map(_parse, _split(content)):
        if inner.attributes & COMPRESSION_MASK:
            raise CorruptMessage("a compressed message wraps another compressed one")
        timed = outer if outer.attributes & LOG_APPEND_TIME else inner
        yield _record(inner, partition, base_offset + inner.offset, timed.timestamp_ms)


def merged_size_at(data: memoryview, position: int) -> int:
    """Return the size of the messages at `position` that become one batch. Raises CorruptMessage.

    That is one compressed message, or some uncompressed ones. `data` ends with a whole message.
    """
    end = position + message_size_at(data, position)
    while end < len(data) and _is_plain(data, position) and _is_plain(data, end):
        next_end = end + message_size_at(data, end)
        if next_end - position > MERGED_BYTES_MAX:
            break
        end = next_end
    return end - position


def _is_plain(data: memoryview, position: int) -> bool:
    *_, magic, attributes = _HEADER.unpack_from(data, position)
    return bool(magic < MAGIC and not attributes & COMPRESSION_MASK)


def as_batch(messages: memoryview, partition: TopicPartition, *, size_bytes_max: int) -> bytes:
    """Return the batch for the messages of `merged_size_at`, or b"" if they have no record.

    It has their compression. A larger copy would reach `retention.bytes` before its source does.
    Raises the same errors as `old_records`.
    """
    records = [
        Record(
            old.offset,
            NO_TIMESTAMP if old.timestamp_ms is None else old.timestamp_ms,
            old.key,
            old.value,
        )
        for message in _split(messages)
        for old in old_records(message, partition, size_bytes_max=size_bytes_max)
    ]
    if not records:
        return b""
    *_, attributes = _HEADER.unpack_from(messages)
    compression = Compression(attributes & COMPRESSION_MASK)
    return encode_batch(
        records, base_offset=records[0].offset, compression=compression, keeps_offsets=True
    )


def _with_lz4_checksum(frame: bytes | memoryview) -> bytes:
    """Correct the checksum of the frame's header, a byte of xxHash32.

    In format 0, Kafka also hashed the magic number (KIP-57).
    """
    descriptor = frame[4:LZ4_CHECKSUM_POSITION]
    mask = 0xFFFFFFFF
    state = 0x165667B1 + len(descriptor)
    for byte in descriptor:
        state = (state + byte * 0x165667B1) & mask
        state = (state << 11 | state >> 21) * 0x9E3779B1 & mask
    for shift, prime in ((15, 0x85EBCA77), (13, 0xC2B2AE3D), (16, 1)):
        state = (state ^ state >> shift) * prime & mask
    return b"".join(
        (
            frame[:LZ4_CHECKSUM_POSITION],
            bytes([state >> 8 & 0xFF]),
            frame[LZ4_CHECKSUM_POSITION + 1 :],
        )
    )


def _split(content: memoryview) -> Iterator[memoryview]:
    position = 0
    while position < len(content):
        start = position
        position += message_size_at(content, start)
        yield content[start:position]


def _parse(data: memoryview) -> Message:
    try:
        offset, _, crc, magic, attributes = _HEADER.unpack_from(data)
        if zlib.crc32(data[MAGIC_POSITION:]) != crc:
            raise CorruptMessage("the CRC of a message does not match its content")
        at = _HEADER.size
        timestamp_ms = None
        if magic:  # Format 0 has no timestamp.
            (timestamp_ms,) = _TIME.unpack_from(data, at)
            at += _TIME.size
        parts = []
        for _ in ("key", "value"):
            (size,) = _SIZE.unpack_from(data, at)
            at += _SIZE.size
            parts.append(None if size < 0 else data[at : at + size])
            at += max(0, size)
        if at == len(data):
            return Message(offset, magic, attributes, timestamp_ms, *parts)
    except struct.error:
        pass
    raise CorruptMessage("one of its messages is malformed")


def _record(
    message: Message, partition: TopicPartition, offset: int, timestamp_ms: int | None
) -> Consumed:
    key, value = (None if part is None else bytes(part) for part in (message.key, message.value))
    return Consumed(*partition, offset, timestamp_ms, key, value, [])
