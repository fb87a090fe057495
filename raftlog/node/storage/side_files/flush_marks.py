"""`raftlog-flush-mark`: how much of a log's active segment is on disk.

After a crash, recovery checks only the batches after the mark.

The recovery point says how far the records are on disk, but not whether the index files still
match them. So without a mark, recovery checks the whole segment, as Kafka does. That takes a
minute for a gigabyte of small batches.

A mark is only a cache. It is not synced, and a truncation does not remove it. Recovery uses it
only if all of these hold:

- The mark is not above the recovery point.
- The segment has the same batch at the same position.
- The index files begin with the same entries.

Kafka and earlier releases ignore the file.
"""

from __future__ import annotations

import logging
import struct
from contextlib import closing
from typing import Final, NamedTuple
from zlib import crc32

from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.side_files import checkpoints

FLUSH_MARK: Final = "raftlog-flush-mark"
VERSION: Final = 0
# Startup after a clean shutdown marks an active segment of at least this size. Recovery of a
# smaller one is fast anyway.
AT_START_BYTES_MIN: Final = 256 * 1024
# A running node flushes and marks an active segment that has grown by this much.
GROWTH_BYTES_MIN: Final = 8 * 1024 * 1024

# The version, then the fields of a FlushMark. A CRC-32 of all this follows.
_CONTENT: Final = struct.Struct(">hqqIIIqqIIIIIII")
_CRC: Final = struct.Struct(">I")

logger = logging.getLogger(__name__)


class FlushMark(NamedTuple):
    """The state of a segment at a moment when all of it was on disk."""

    base_offset: Offset
    end_offset: Offset
    size_bytes: int
    last_position: int  # Where the last batch begins.
    # Identifies the last batch: its header has its offset, leader epoch and the CRC of its records.
    last_header_crc: int
    max_timestamp_ms: int
    max_timestamp_offset: Offset
    bytes_since_entry: int
    offset_entries: int
    time_entries: int
    aborted_entries: int
    offset_checksum: int
    time_checksum: int
    aborted_checksum: int

    def format(self) -> bytes:
        content = _CONTENT.pack(VERSION, *self)
        return content + _CRC.pack(crc32(content))


def parse(content: bytes) -> FlushMark | None:
    """Return None if the content is damaged, or has another version."""
    if content[_CONTENT.size :] != _CRC.pack(crc32(content[: _CONTENT.size])):
        return None
    version, *fields = _CONTENT.unpack_from(content)
    return FlushMark(*fields) if version == VERSION else None


def read(directory: PartitionDirectory) -> FlushMark | None:
    """Return None if the mark can't be used."""
    try:
        with closing(directory.files.open(directory.file(FLUSH_MARK))) as file:
            # Read one extra byte, so that a file that is too long fails the check.
            return parse(file.read_at(0, _CONTENT.size + _CRC.size + 1))
    except StorageError as error:
        logger.warning("the flush mark of %s is ignored: %s", directory, error)
        return None


def write(directory: PartitionDirectory, mark: FlushMark) -> None:
    """Write the mark if the disk allows it. A log works without one."""
    try:
        checkpoints.replace_unsynced(directory.files, directory.file(FLUSH_MARK), mark.format())
    except StorageError as error:
        logger.warning(
            "%s gets no new flush mark, so a start after a crash takes longer: %s", directory, error
        )
