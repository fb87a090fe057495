"""`OFFSET.raftlog-checksums`: the facts about a segment that its batches can't prove.

The file has the segment's seal, a checksum of its `.txnindex`, and whether it has batches without
records, which must be left out of the responses to consumers. It also has the largest timestamp of
a closed segment, so that searches by time and retention need not open the segment's other files.

Every closed segment has a seal: see chain.py. The active segment has one only if it has gaps. That
describes it as of the last flush, and counts only while the segment has the same size and end.

Apache Kafka and releases before 0.2.0 ignore the file, and may change the segment. So the seals are
discarded after they have run, and a `.txnindex` that differs is built again.
"""

from __future__ import annotations

import struct
from typing import Final, Literal
from zlib import crc32

import msgspec

from raftlog.base.ids import Offset

_GAP: Final = struct.Struct(">qq")


class Seal(msgspec.Struct, frozen=True, kw_only=True):
    """A segment as it was written, or as its first inspection has found it."""

    size_bytes: int
    end_offset: Offset  # Where the next segment began.
    gaps_crc: int | None = None  # Made by `with_gap`. 0 means no gaps, and None unknown ones.


class Newest(msgspec.Struct, frozen=True, kw_only=True):
    """The largest timestamp in a segment's batches. It counts only for the segment as sealed."""

    timestamp_ms: int
    offset: Offset  # The last one of the first batch with that timestamp.


class SegmentChecksums(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file."""

    version: Literal[1] = 1
    seal: Seal | None = msgspec.field(default=None, name="layout")
    aborted_crc: int = 0  # Of the entries of the `.txnindex`. It is 0 if there are none.
    has_empty_batches: bool | msgspec.UnsetType = msgspec.UNSET
    # Absent until the batches have proven it, and in the files of releases up to 0.9.0.
    newest: Newest | msgspec.UnsetType = msgspec.UNSET


NO_CHECKSUMS: Final = SegmentChecksums()


def with_gap(gaps_crc: int, *, start_offset: Offset, end_offset: Offset) -> int:
    """Return the checksum of a segment's gaps after one more. That of no gaps is 0."""
    return crc32(_GAP.pack(start_offset, end_offset), gaps_crc)
