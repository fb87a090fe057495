"""Tells the message formats v0 and v1 from damage.

Apache Kafka wrote them before 0.11, or when a topic asked for them, and keeps them in compacted
logs. raftlog can't read them. But they are intact, so no repair may replace them.
"""

from __future__ import annotations

import struct
import zlib
from typing import Final

from raftlog.storage.damage.segment_reader import SegmentReader

OLD_FORMAT_REASON: Final = (
    "it is intact, but has the message format v0 or v1, which raftlog can't read. "
    "Start Apache Kafka on these directories, and copy the records to a new topic"
)
MESSAGE_BYTES_MAX: Final = 16 * 2**20  # A damaged length must not make the check read a large file.

_START: Final = struct.Struct(">qiIb")  # Offset, length, CRC and magic byte.
_LENGTH_END: Final = 12
_CRC_END: Final = 16


async def has_old_format(reader: SegmentReader) -> bool:
    """True if the segment begins with an old message. Its CRC rules out a damaged magic byte."""
    start = await reader.read(0, _START.size)
    if len(start) < _START.size:
        return False
    _, length, crc, magic = _START.unpack(start)
    size_bytes = _LENGTH_END + length
    is_plausible = _START.size < size_bytes <= min(reader.size_bytes, MESSAGE_BYTES_MAX)
    if magic not in (0, 1) or not is_plausible:
        return False
    message = await reader.read(0, size_bytes)
    return zlib.crc32(message[_CRC_END:]) == int(crc)
