"""The temporary file in which a round of compaction stores the buckets of a `PartitionedKeyMap`."""

from __future__ import annotations

import asyncio
from array import array
from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.protocol.checksum import crc32c
from raftlog.node.core.log.key_map import BUCKETS, PartitionedKeyMap
from raftlog.node.storage.segments.log_segments import OFFSET_MAX
from raftlog.node.storage.segments.scanning import read_warm
from raftlog.node.storage.segments.segment_files import CLEANED, file_name

# After a crash, raftlog and Kafka remove each `.cleaned` file. They also discard the finished
# copies from its offset on, so the name has the largest offset.
FILE_NAME: Final = file_name(OFFSET_MAX, ".keys" + CLEANED)
SLICE_BYTES: Final = 64 * 1024  # Written or merged between two pauses: a few thousand keys.

type Pause = Callable[[int], Awaitable[None]]
"""Called after each slice, with the bytes that it has written or read."""


class KeyFile:
    """The pieces of all buckets, in the order in which they were filled. It is never flushed."""

    def __init__(self, files: Files, directory: str) -> None:
        """Raises StorageError."""
        self._files = files
        self._path = f"{directory}/{FILE_NAME}"
        self._file = files.open(self._path, create=True)
        self.size_bytes = 0
        # For each bucket: the position, the size and the CRC of each piece, one after the other.
        self._pieces = [array("q") for _ in range(BUCKETS)]

    async def write(self, keys: PartitionedKeyMap, pause: Pause) -> None:
        """Empty the buffer of the map into the file. Raises StorageError."""
        pending = bytearray()
        for bucket, piece in keys.take_pieces():
            position = self.size_bytes + len(pending)
            self._pieces[bucket].extend((position, len(piece), crc32c(piece)))
            pending += piece
            if len(pending) >= SLICE_BYTES:
                await pause(self._append(pending))
                pending = bytearray()
        if pending:
            await pause(self._append(pending))

    def _append(self, data: bytearray) -> int:
        self._file.write_at(self.size_bytes, (data,))
        self.size_bytes += len(data)
        return len(data)

    async def merge(self, keys: PartitionedKeyMap, pause: Pause) -> bool:
        """Complete the states of the map. False if that has failed, and the map is of no use."""
        read_bytes = 0
        for pieces in self._pieces:
            keys.begin_bucket()
            for place in range(0, len(pieces), 3):
                position, size_bytes, crc = pieces[place : place + 3]
                try:
                    piece = await read_warm(self._file, position, size_bytes)
                except StorageError:
                    return False  # One bad block does not fail the log directory.
                # A damaged key or number would remove the wrong record.
                if crc32c(piece) != crc or not keys.merge(piece):
                    return False
                read_bytes += size_bytes
                if read_bytes >= SLICE_BYTES:
                    await pause(read_bytes)
                    read_bytes = 0
        keys.begin_bucket()
        return True

    async def remove(self) -> None:
        """Remove the file. At a shutdown, that is left to the next start."""
        self._file.close()
        task = asyncio.current_task()
        if task is not None and not task.cancelling():
            await self._files.remove_later(self._path)
