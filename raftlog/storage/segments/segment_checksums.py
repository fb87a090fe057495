"""`OFFSET.raftlog-checksums`: the facts about a segment that its batches can't prove.

The batches of most segments prove everything: each has a CRC, and each begins where the one before
it ends. Such a segment has no checksum file. It gets one for any of these reasons:

- Its offsets may have gaps, because the log is compacted. The file then has the segment's seal.
- It has aborted transactions. The file then has a checksum of the `.txnindex`.
- It has batches without records, which must be left out of the responses to consumers.

Apache Kafka and earlier releases ignore the file, and may change the segment. So a seal counts
only while the segment has the size that it names, and a `.txnindex` that differs is built again.
"""

from __future__ import annotations

import struct
from typing import Final, Literal
from zlib import crc32

import msgspec

from raftlog.ids import Offset

_GAP: Final = struct.Struct(">qq")


class Seal(msgspec.Struct, frozen=True, kw_only=True):
    """A closed segment as it was when it was known to be intact."""

    size_bytes: int
    end_offset: Offset  # Where the next segment began.
    gaps_crc: int | None = None  # Made by `with_gap`. None until the segment is first inspected.


class SegmentChecksums(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file."""

    version: Literal[1] = 1
    seal: Seal | None = msgspec.field(default=None, name="layout")
    aborted_crc: int = 0  # Of the entries of the `.txnindex`. It is 0 if there are none.
    has_empty_batches: bool | msgspec.UnsetType = msgspec.UNSET


NO_CHECKSUMS: Final = SegmentChecksums()


def with_gap(gaps_crc: int, *, start_offset: Offset, end_offset: Offset) -> int:
    """Return the checksum of a segment's gaps after one more. That of no gaps is 0."""
    return crc32(_GAP.pack(start_offset, end_offset), gaps_crc)
