"""A checksum as the last field of a small JSON file, where Kafka and earlier releases ignore it.

The field is `"crc32c":"<8 hex digits>"`. It covers all bytes before its comma.
"""

from __future__ import annotations

import json
from typing import Final

from raftlog.base.protocol.checksum import state_file_crc32c
from raftlog.base.slices import at_once
from raftlog.node.storage.side_files.bit_flips import with_bit_restored

_KEY: Final = b',"crc32c":"'
_DIGITS: Final = 8
_ENDING_BYTES: Final = len(_KEY) + _DIGITS + len(b'"}')


def with_checksum(content: bytes) -> bytes:
    """Add the checksum to an encoded JSON object that has at least one field."""
    body = content.removesuffix(b"}")
    return body + _ending_for(body)


def has_checksum(content: bytes) -> bool:
    return content[-_ENDING_BYTES:].startswith(_KEY)


def verified(content: bytes) -> bytes:
    """Return the content as it was written: unchanged, or with one flipped bit corrected.

    A file without a checksum only needs to be a JSON object.
    Raises ValueError, whose text never quotes the file's content.
    """
    body = content[:-_ENDING_BYTES]
    ending = content[-_ENDING_BYTES:]
    expected = _ending_for(body)
    # The body is intact if the ending matches, or has only one flipped bit itself.
    if (int.from_bytes(ending) ^ int.from_bytes(expected)).bit_count() <= 1:
        return body + expected
    if not has_checksum(content):
        _require_object(content)
        return content
    try:
        crc = int(ending.removeprefix(_KEY)[:_DIGITS], 16)
    except ValueError:
        raise ValueError("its checksum is no number") from None
    restored = at_once(with_bit_restored(body, crc)) if crc >= 0 else None
    if restored is None:
        raise ValueError("its checksum does not match")
    return restored + _ending_for(restored)


def _ending_for(body: bytes) -> bytes:
    return b'%s%08x"}' % (_KEY, state_file_crc32c(body))


def _require_object(content: bytes) -> None:
    if not content:
        raise ValueError("it is empty")
    try:
        is_object = isinstance(json.loads(content.decode()), dict)
    except ValueError, RecursionError:
        is_object = False
    if not is_object:
        raise ValueError("it is not valid JSON")
