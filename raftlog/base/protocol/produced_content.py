"""Decompresses a produced batch, and accepts the same framing as Kafka's Java codecs.

Stored batches are read with compression.py alone, which also reads linked LZ4 blocks.

Threads call these functions. The module is not compiled, because a compiled loop would block all
other threads.
"""

from __future__ import annotations

import struct
import sys
import zlib
from contextlib import suppress
from typing import Final, NamedTuple

from raftlog.base.errors import CorruptMessage, MalformedBatch
from raftlog.base.protocol.batches import HEADER_BYTES, BatchHeader
from raftlog.base.protocol.compression import (
    GZIP_WINDOW_BITS,
    SNAPPY_SIZE_CUT_OFF,
    Compression,
    blocks_max,
    decompress_bounded,
    is_one_snappy_stream,
    unusual_framing,
)

FLAWED_TRIAL_BYTES_MAX: Final = 64 * 1024

_LZ4_MAGIC: Final = b"\x04\x22\x4d\x18"
_LZ4_HEADER_BYTES: Final = 7  # Magic, flags, block size and checksum.
_LZ4_INDEPENDENT: Final = 0x20
_LZ4_BLOCK_CHECKSUMS: Final = 0x10
_LZ4_CONTENT_SIZE: Final = 0x08
_LZ4_CONTENT_CHECKSUM: Final = 0x04
_LZ4_DICTIONARY: Final = 0x01
_LZ4_BLOCK_SIZE_MASK: Final = 0x7FFFFFFF
_LZ4_EMPTY_BLOCK: Final = b"\0\0\0\x80"
_GZIP_SIZE_BYTES: Final = 4  # A member ends with the size of its content.
# The CRC and the size of an empty member, and the start of the next member. If these bytes are
# part of the data instead, the batch is only compressed again without need.
_GZIP_AFTER_EMPTY_MEMBER: Final = bytes(8) + b"\x1f\x8b\x08"
_SNAPPY_SIZE_BYTES: Final = 4
_XXH32_PRIMES: Final = (2654435761, 2246822519, 3266489917, 668265263, 374761393)
_UINT32: Final = 0xFFFFFFFF


class Content(NamedTuple):
    """The decompressed records of a batch."""

    records: bytes
    has_flawed_framing: bool = False  # Kafka ignores the flaw, but other readers may not.


def produced_content(
    header: BatchHeader, batch: bytes, *, size_bytes_max: int, is_trial: bool = False
) -> Content:
    """Decompress a batch, if Kafka can decompress it.

    Raises MalformedBatch, or MessageTooLarge beyond `size_bytes_max`. A trial also gives up on a
    large batch whose framing has a flaw, because the content has to be compressed again.
    """
    payload = memoryview(batch)[HEADER_BYTES:]
    codec = header.compression
    try:
        content = decompressed_payload(
            payload, codec, size_bytes_max=size_bytes_max, is_trial=is_trial
        )
    except MalformedBatch as error:
        records = None
        if SNAPPY_SIZE_CUT_OFF in str(error):
            records = _padded_snappy(payload, size_bytes_max)
        elif codec == Compression.LZ4:
            records = _lz4_blocks(payload, size_bytes_max)
        elif codec == Compression.GZIP:
            records = _padded_gzip(payload, size_bytes_max)
        if records is None:
            raise
        content = Content(records, has_flawed_framing=True)
    if is_trial and content.has_flawed_framing and len(content.records) > FLAWED_TRIAL_BYTES_MAX:
        raise unusual_framing()
    return content


def decompressed_payload(
    payload: memoryview, codec: int, *, size_bytes_max: int, is_trial: bool = False
) -> Content:
    """Like `produced_content`, for the bytes after a batch's header, and without a second try."""
    frame = payload
    if codec == Compression.LZ4:
        frame = payload[: _lz4_frame_bytes(payload, blocks_max(size_bytes_max, is_trial=is_trial))]
    try:
        records = bytes(
            decompress_bounded(frame, codec, size_bytes_max=size_bytes_max, is_trial=is_trial)
        )
    except CorruptMessage as error:
        raise MalformedBatch(str(error)) from None

    # librdkafka is stuck at a batch that has more than one member, stream or frame of these codecs.
    if codec == Compression.GZIP:
        is_single = _is_one_gzip_member(payload, len(records))
    elif codec == Compression.SNAPPY:
        is_single = is_one_snappy_stream(payload)
    else:
        is_single = len(frame) == len(payload)
    return Content(records, not is_single)


def _is_one_gzip_member(payload: memoryview, content_bytes: int) -> bool:
    """True if the last member of intact gzip data has all content, and follows no empty member."""
    last_bytes = int.from_bytes(payload[-_GZIP_SIZE_BYTES:], "little")
    return last_bytes == content_bytes and _GZIP_AFTER_EMPTY_MEMBER not in bytes(payload)


def _padded_snappy(payload: memoryview, size_bytes_max: int) -> bytes | None:
    """Return the content of snappy blocks after which there are too few bytes for a size."""
    for padding_bytes in range(1, _SNAPPY_SIZE_BYTES):
        with suppress(MalformedBatch):
            blocks = payload[:-padding_bytes]
            found = decompressed_payload(blocks, Compression.SNAPPY, size_bytes_max=size_bytes_max)
            return found.records
    return None


def _padded_gzip(payload: memoryview, size_bytes_max: int) -> bytes | None:
    """Return the content of an intact gzip member, if the bytes after it do not begin another."""
    inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
    try:
        records = inflater.decompress(payload, size_bytes_max)
    except zlib.error:
        return None
    is_padded = inflater.eof and not inflater.unused_data.startswith(b"\x1f\x8b")
    return records if is_padded else None


def _lz4_blocks(payload: memoryview, size_bytes_max: int) -> bytes | None:
    """Return the content of a frame if it can be read without the size and the checksum of that.

    Kafka checks neither of them. Raises MalformedBatch.
    """
    frame = payload[: _lz4_frame_bytes(payload)]
    flags, block_size = frame[len(_LZ4_MAGIC) : len(_LZ4_MAGIC) + 2]
    blocks_start = _lz4_header_bytes(flags)
    *descriptor, checksum = frame[len(_LZ4_MAGIC) : blocks_start]
    if checksum != _lz4_header_checksum(bytes(descriptor)):
        return None

    plain = bytes((flags & ~(_LZ4_CONTENT_SIZE | _LZ4_CONTENT_CHECKSUM), block_size))
    blocks = frame[blocks_start : -4 if flags & _LZ4_CONTENT_CHECKSUM else None]
    plain_frame = b"".join((_LZ4_MAGIC, plain, bytes((_lz4_header_checksum(plain),)), blocks))
    try:
        return bytes(
            decompress_bounded(plain_frame, Compression.LZ4, size_bytes_max=size_bytes_max)
        )
    except CorruptMessage:
        return None


def _lz4_header_checksum(descriptor: bytes) -> int:
    """Return the second byte of the xxHash32 of fewer than 16 bytes. cramjam does not offer it."""
    prime1, prime2, prime3, prime4, prime5 = _XXH32_PRIMES
    words_end = len(descriptor) // 4 * 4
    state = prime5 + len(descriptor)
    for (word,) in struct.iter_unpack("<I", descriptor[:words_end]):
        state = _rotated(state + word * prime3, 17) * prime4
    for byte in descriptor[words_end:]:
        state = _rotated(state + byte * prime5, 11) * prime1
    state &= _UINT32
    state = (state ^ state >> 15) * prime2 & _UINT32
    state = (state ^ state >> 13) * prime3 & _UINT32
    return (state ^ state >> 16) >> 8 & 0xFF


def _rotated(number: int, bits: int) -> int:
    """Rotate the lowest 32 bits to the left."""
    number &= _UINT32
    return (number << bits | number >> (32 - bits)) & _UINT32


def _lz4_header_bytes(flags: int) -> int:
    return _LZ4_HEADER_BYTES + (8 if flags & _LZ4_CONTENT_SIZE else 0)


def _lz4_frame_bytes(payload: memoryview, blocks_left: int = sys.maxsize) -> int:
    """Return the size of the first frame. Kafka reads no further.

    Raises MalformedBatch, or MessageTooLarge if the frame has more than `blocks_left` blocks.
    """
    if len(payload) < _LZ4_HEADER_BYTES or bytes(payload[: len(_LZ4_MAGIC)]) != _LZ4_MAGIC:
        raise MalformedBatch("the records are not an LZ4 frame")
    flags = payload[len(_LZ4_MAGIC)]
    if not flags & _LZ4_INDEPENDENT or flags & _LZ4_DICTIONARY:
        raise MalformedBatch(
            "the LZ4 frame has linked blocks or a dictionary, which Java clients can't read"
        )

    position = _lz4_header_bytes(flags)
    checksum_bytes = 4 if flags & _LZ4_BLOCK_CHECKSUMS else 0
    # Each block begins with its size. The size 0 is the end mark.
    while size := int.from_bytes(payload[position : position + 4], "little") & _LZ4_BLOCK_SIZE_MASK:
        if not blocks_left:
            raise unusual_framing()
        blocks_left -= 1
        position += 4 + size + checksum_bytes
    # Kafka takes an empty block for the end mark, so only the last block may be empty.
    if bytes(payload[position : position + 4]) == _LZ4_EMPTY_BLOCK:
        position += 4 + checksum_bytes
    position += 8 if flags & _LZ4_CONTENT_CHECKSUM else 4
    if position > len(payload):
        raise MalformedBatch("the LZ4 frame is cut off")
    return position
