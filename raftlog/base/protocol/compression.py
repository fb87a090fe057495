"""Compresses and decompresses the records of a batch: gzip, snappy, lz4 and zstd.

Snappy blocks are in the framing of snappy-java (xerial), as Java clients write them. librdkafka may
send a single block without framing, which is read as well. LZ4 has its standard frame format.

The time that a codec needs depends on its input as well as on its output: a batch may consist of
a hundred thousand empty blocks. A *trial* gives up on such data as it does on a large content.
"""

from __future__ import annotations

import enum
import io
import struct
import sys
import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import cramjam

from raftlog.base.environment import Buffer
from raftlog.base.errors import CorruptMessage, MessageTooLarge

# The first guess of the decompressed size, if the data does not give it.
OUTPUT_BYTES_MIN: Final = 1 << 16
OUTPUT_GROWTH: Final = 4  # Each further guess is larger by this factor.
# From this size on, larger steps would waste address space, which may be limited.
LARGE_OUTPUT_BYTES: Final = 1 << 23
LARGE_OUTPUT_GROWTH: Final = 2

XERIAL_MAGIC: Final = b"\x82SNAPPY\x00"
# Version, oldest compatible version.
_XERIAL_HEADER: Final = XERIAL_MAGIC + struct.pack(">ii", 1, 1)
_XERIAL_BLOCK_BYTES: Final = 32 * 1024
_INT32: Final = struct.Struct(">i")
# cramjam raises the same error for a full output buffer and for damaged data, and its texts may
# change. So each buffer ends with these arbitrary bytes, which a longer content overwrites.
_CANARY: Final = bytes.fromhex("c1f59be2a7d38efb")
SNAPPY_SIZE_CUT_OFF: Final = "the size of a snappy block is cut off"
GZIP_WINDOW_BITS: Final = 31
_GZIP_STEP_BYTES: Final = 32 * 1024  # zlib copies the rest of its input after each member.
# A trial reads this many blocks or members, and one more for each TRIAL_BLOCK_BYTES of its limit.
# Clients write blocks of 32 KiB or more.
TRIAL_BLOCKS_MIN: Final = 2
TRIAL_BLOCK_BYTES: Final = 16 * 1024


class Compression(enum.IntEnum):
    """The three lowest bits of a batch's attributes."""

    NONE = 0
    GZIP = 1
    SNAPPY = 2
    LZ4 = 3
    ZSTD = 4


_INTO: Final[Mapping[int, Callable[[Buffer, Buffer], Any]]] = {
    Compression.LZ4: cramjam.lz4.decompress_into,
    Compression.ZSTD: cramjam.zstd.decompress_into,
}


def compress(data: Buffer, compression: Compression, *, level: int | None = None) -> bytes:
    """Compress `data`. `level` is the codec's own, None for its default."""
    match compression:
        case Compression.NONE:
            return bytes(data)
        case Compression.GZIP:
            return bytes(cramjam.gzip.compress(data, level=None if level == -1 else level))
        case Compression.SNAPPY:
            return _compress_xerial(data)
        case Compression.LZ4:
            # Kafka's Java reader refuses blocks that depend on earlier ones. A checksum is not
            # needed: the batch has a CRC.
            encoder = cramjam.lz4.Compressor(
                level=level, content_checksum=False, block_linked=False
            )
            encoder.compress(data if isinstance(data, bytes) else bytes(data))
            return bytes(encoder.finish())
        case Compression.ZSTD:
            return bytes(cramjam.zstd.compress(data, level=level))


def decompress(data: Buffer, compression: int) -> bytes:
    """Decompress the records of a batch. Raises CorruptMessage."""
    try:
        match compression:
            case Compression.NONE:
                return bytes(data)
            case Compression.GZIP:
                return bytes(cramjam.gzip.decompress(data))
            case Compression.SNAPPY:
                return _decompress_snappy(memoryview(data))
            case Compression.LZ4:
                return bytes(cramjam.lz4.decompress(data))
            case Compression.ZSTD:
                return bytes(cramjam.zstd.decompress(data))
    except (cramjam.DecompressionError, struct.error) as error:
        raise CorruptMessage(f"records can't be decompressed: {error}") from None
    raise CorruptMessage(f"unknown compression {compression}")


def decompress_bounded(
    data: Buffer,
    compression: int,
    *,
    size_bytes_max: int,
    expected_bytes: int = 0,
    is_trial: bool = False,
) -> Buffer:
    """Decompress at most `size_bytes_max` bytes: a few bytes may expand to gigabytes.

    Raises CorruptMessage, or MessageTooLarge if there are more. `expected_bytes` is only a hint.
    A trial also raises MessageTooLarge for data that takes much longer than its size suggests.
    """
    if compression == Compression.NONE:
        if len(data) > size_bytes_max:
            raise _too_large(size_bytes_max)
        return data
    if compression == Compression.SNAPPY:
        return _decompress_snappy(memoryview(data), size_bytes_max, is_trial=is_trial)
    if compression == Compression.GZIP:
        return _decompress_gzip(memoryview(data), size_bytes_max, is_trial=is_trial)
    inflate = _INTO.get(compression)
    if inflate is None:
        raise CorruptMessage(f"unknown compression {compression}")

    # Guess the size of the output. If the buffer is too small, start again with a larger one.
    size_bytes = max(len(data) * OUTPUT_GROWTH, expected_bytes, OUTPUT_BYTES_MIN)
    size_bytes = min(size_bytes, size_bytes_max)
    while True:
        try:
            content = _inflated(inflate, data, size_bytes)
        except CorruptMessage as damage:
            if size_bytes >= size_bytes_max:
                raise
            # The canary also survives a content that has the same bytes, or a decoder that stops
            # before the end of a short buffer. Only the largest buffer proves the damage.
            try:
                content = _inflated(inflate, data, size_bytes_max)
            except MemoryError:
                raise damage from None
            size_bytes = size_bytes_max
        if content is not None:
            return content
        if size_bytes >= size_bytes_max:
            raise _too_large(size_bytes_max)
        growth = OUTPUT_GROWTH if size_bytes < LARGE_OUTPUT_BYTES else LARGE_OUTPUT_GROWTH
        size_bytes = min(size_bytes * growth, size_bytes_max)


def blocks_max(size_bytes_max: int, *, is_trial: bool) -> int:
    """Return how many blocks or members may be read."""
    return TRIAL_BLOCKS_MIN + size_bytes_max // TRIAL_BLOCK_BYTES if is_trial else sys.maxsize


def unusual_framing() -> MessageTooLarge:
    """Return the error with which a trial gives up."""
    return MessageTooLarge("the framing of the batch is too costly for a trial")


def _decompress_gzip(view: memoryview, size_bytes_max: int, *, is_trial: bool) -> bytes:
    """Decompress all members. zlib reads empty blocks 150 times as fast as cramjam does."""
    members_left = blocks_max(size_bytes_max, is_trial=is_trial)
    inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
    output = io.BytesIO()
    position = size_bytes = 0
    while True:
        step = view[position : position + _GZIP_STEP_BYTES]
        try:
            part = inflater.decompress(step, min(size_bytes_max - size_bytes + 1, sys.maxsize))
        except zlib.error as error:
            raise CorruptMessage(f"records can't be decompressed: {error}") from None
        size_bytes += len(part)
        if size_bytes > size_bytes_max:
            raise _too_large(size_bytes_max)

        position += len(step) - len(inflater.unused_data)
        if position == len(view):
            if not inflater.eof:
                raise CorruptMessage("records can't be decompressed: the gzip data is cut off")
            if len(part) == size_bytes:
                return part
            output.write(part)
            return output.getvalue()
        output.write(part)
        if inflater.eof:
            members_left -= 1
            inflater = zlib.decompressobj(GZIP_WINDOW_BITS)
        if not members_left or (is_trial and position > size_bytes + _GZIP_STEP_BYTES // 2):
            raise unusual_framing()


def _inflated(
    inflate: Callable[[Buffer, Buffer], Any], data: Buffer, size_bytes_max: int
) -> bytes | None:
    """Decompress into a new buffer. Return None if the content is larger than `size_bytes_max`.

    Raises CorruptMessage and MemoryError.
    """
    with _allocate(size_bytes_max + len(_CANARY)) as output:
        with output.getbuffer() as view:
            view[size_bytes_max:] = _CANARY
            try:
                size_bytes = inflate(data, view)
            except cramjam.DecompressionError as error:
                if bytes(view[size_bytes_max:]) != _CANARY:
                    return None
                raise CorruptMessage(f"records can't be decompressed: {error}") from None
        if size_bytes > size_bytes_max:
            return None
        output.truncate(size_bytes)
        return output.getvalue()


def _allocate(size_bytes: int) -> io.BytesIO:
    """Return a buffer to write into. Raises MemoryError.

    BytesIO lends its bytes object for writing, and returns it without a copy. So a large content is
    in memory only once.
    """
    return io.BytesIO(bytes(size_bytes))


def _too_large(size_bytes_max: int) -> MessageTooLarge:
    return MessageTooLarge(
        f"the records of the batch have more than {size_bytes_max} bytes when decompressed"
    )


def _compress_xerial(data: Buffer) -> bytes:
    view = memoryview(data)
    parts = [_XERIAL_HEADER]
    for start in range(0, len(view), _XERIAL_BLOCK_BYTES):
        block = bytes(cramjam.snappy.compress_raw(view[start : start + _XERIAL_BLOCK_BYTES]))
        parts += (_INT32.pack(len(block)), block)
    return b"".join(parts)


def _decompress_snappy(
    view: memoryview, size_bytes_max: int = sys.maxsize, *, is_trial: bool = False
) -> bytes:
    parts = []
    size_bytes_left = size_bytes_max
    for block in _snappy_blocks(view, blocks_max(size_bytes_max, is_trial=is_trial)):
        try:
            size_bytes_left -= cramjam.snappy.decompress_raw_len(block)
            if size_bytes_left < 0:
                raise _too_large(size_bytes_max)
            parts.append(bytes(cramjam.snappy.decompress_raw(block)))
        except cramjam.DecompressionError as error:
            raise CorruptMessage(f"records can't be decompressed: {error}") from None
    return b"".join(parts)


def is_one_snappy_stream(view: memoryview) -> bool:
    """True if intact snappy data has no framing, or the usual header and then only blocks."""
    if bytes(view[: len(XERIAL_MAGIC)]) != XERIAL_MAGIC:
        return True
    size_bytes = len(_XERIAL_HEADER)
    for block in _snappy_blocks(view):
        size_bytes += _INT32.size + len(block)
    return size_bytes == len(view) and bytes(view[: len(_XERIAL_HEADER)]) == _XERIAL_HEADER


def _snappy_blocks(view: memoryview, blocks_left: int = sys.maxsize) -> Iterator[memoryview]:
    if bytes(view[: len(XERIAL_MAGIC)]) != XERIAL_MAGIC:
        yield view
        return
    position = len(_XERIAL_HEADER)
    while position < len(view):
        if not blocks_left:
            raise unusual_framing()
        blocks_left -= 1
        if position + _INT32.size > len(view):
            raise CorruptMessage(SNAPPY_SIZE_CUT_OFF)
        (size,) = _INT32.unpack_from(view, position)
        if size < 0 and bytes(view[position : position + len(XERIAL_MAGIC)]) == XERIAL_MAGIC:
            position += len(_XERIAL_HEADER)  # snappy-java reads concatenated streams.
            continue
        position += _INT32.size
        if size < 0 or position + size > len(view):
            raise CorruptMessage("a snappy block is larger than the rest of its batch")
        yield view[position : position + size]
        position += size
