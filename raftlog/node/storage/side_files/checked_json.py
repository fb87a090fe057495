"""Small JSON files of our own with a checksum: one line of JSON, then its CRC-32 in hex."""

from __future__ import annotations

from zlib import crc32

import msgspec


def encode(content: msgspec.Struct) -> bytes:
    line = msgspec.json.encode(content)
    return b"%s\n%08x\n" % (line, crc32(line))


def decode[Content: msgspec.Struct](stored: bytes, kind: type[Content]) -> Content:
    """Return the content of a file. Raises ValueError if it is damaged, or has another version."""
    line, _, checksum = stored.partition(b"\n")
    if checksum != b"%08x\n" % crc32(line):
        raise ValueError("its checksum does not match")
    try:
        return msgspec.json.decode(line, type=kind)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None
