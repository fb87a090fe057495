"""Planted bugs in the checks of a flush mark."""

from __future__ import annotations

from typing import Any
from unittest import mock

from raftlog.base.protocol.batches import EPOCH_END, HEADER_BYTES, parse_header
from raftlog.node.storage.segments import segment, segment_checks
from raftlog.node.storage.segments.indexes import AbortedIndex
from raftlog.node.storage.side_files import flush_marks
from tests.simulation.cluster.planting import around, mutant


@mutant(
    "a flush mark counts although another batch is in the place of its last one",
    needs_flush_marks=True,
)
def stale_mark_trusted() -> Any:
    def wrong(self: segment.Segment, mark: flush_marks.FlushMark) -> Any:
        return (
            parse_header(self.file.read_at(mark.last_position, HEADER_BYTES))
            if mark.size_bytes <= self.size_bytes
            else None
        )

    return mock.patch.object(segment.Segment, "header_at", wrong)


@mutant("a flush mark counts although its CRC is wrong", needs_flush_marks=True)
def torn_mark_trusted() -> Any:
    return around(
        flush_marks,
        "parse",
        lambda right, content: right(content[:-4] + flush_marks.crc32(content[:-4]).to_bytes(4)),
    )


@mutant(
    "a flush mark counts although its last batch was written again in another leader epoch",
    needs_flush_marks=True,
)
def mark_of_another_epoch_trusted() -> Any:
    def wrong(*headers: bytes) -> int:
        return flush_marks.crc32(
            b"".join(header[: EPOCH_END - 4] + header[EPOCH_END:] for header in headers)
        )

    return mock.patch.object(segment_checks, "crc32", wrong)


@mutant(
    "a flush mark counts although aborted transactions are missing in the index",
    needs_flush_marks=True,
)
def mark_trusted_without_its_index() -> Any:
    return mock.patch.object(AbortedIndex, "checksum", lambda self: 0)
