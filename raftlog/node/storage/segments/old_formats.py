"""Distinguishes the message formats v0 and v1 from damage.

Apache Kafka wrote them before 0.11, or when a topic was configured for them, and keeps them in
compacted logs. raftlog can't read them. But they are intact, so no repair may replace them.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from raftlog.base.environment import Buffer, File
from raftlog.node.storage.segments.segment_reader import SegmentReader

OLD_FORMAT_REASON: Final = (
    "it is intact, but has the message format v0 or v1, which raftlog can't read. "
    "Start Apache Kafka on these directories, and copy the records to a new topic"
)
MESSAGE_BYTES_MAX: Final = 16 * 2**20  # A damaged length must not make the check read a large file.

_START: Final = struct.Struct(">qiIb")  # Offset, length, CRC and magic byte.
_LENGTH_END: Final = 12
_CRC_END: Final = 16


async def has_old_format(reader: SegmentReader) -> bool:
    """True if the segment begins with an old message."""
    size_bytes = _old_message_bytes(await reader.read(0, _START.size), reader.size_bytes)
    return size_bytes is not None and _is_intact(await reader.read(0, size_bytes))


def file_has_old_format(file: File) -> bool:
    """Do what `has_old_format` does, for a tool. It reads few bytes, and may block."""
    size_bytes = _old_message_bytes(file.read_at(0, _START.size), file.size())
    return size_bytes is not None and _is_intact(file.read_at(0, size_bytes))


def _old_message_bytes(start: Buffer, file_bytes: int) -> int | None:
    """Return the size of the old message that begins with these bytes, or None if they are none."""
    if len(start) < _START.size:
        return None
    _, length, _, magic = _START.unpack(start)
    size_bytes: int = _LENGTH_END + length
    is_plausible = _START.size < size_bytes <= min(file_bytes, MESSAGE_BYTES_MAX)
    return size_bytes if magic in (0, 1) and is_plausible else None


def _is_intact(message: Buffer) -> bool:
    """True if an old message matches its CRC, and so is not a v2 batch with a damaged magic."""
    _, _, crc, _ = _START.unpack_from(message)
    return zlib.crc32(message[_CRC_END:]) == int(crc)
