"""Reads the file of a segment that may be damaged, off the event loop where the disk is needed."""

from __future__ import annotations

import asyncio
from typing import Final

from raftlog.base.environment import Buffer, File, Files
from raftlog.base.errors import StorageError
from raftlog.node.storage.segments.scanning import read_warm

WINDOW_BYTES: Final = 1024 * 1024  # Read from the disk at once.
# Reading this much of a window again is cheaper than joining it with the next window.
READ_AGAIN_BYTES_MAX: Final = 64 * 1024
BLOCK_BYTES: Final = 4096  # A disk loses at least this much.
FAILED_BLOCKS_MAX: Final = 8  # In one window. A failing disk may need seconds for each.


class SegmentReader:
    """An open `.log` file. A missing file is empty, and an unreadable block reads as zeros."""

    def __init__(self, file: File | None, *, bypasses_cache: bool = False) -> None:
        """With `bypasses_cache`, read from the disk itself and leave the page cache unchanged."""
        self.is_missing = file is None
        self.size_bytes = 0 if file is None else file.size()
        self.read_error: str | None = None  # The first error of any read.
        self._file = file
        self._bypasses_cache = bypasses_cache
        self._window_position = 0
        self._window = memoryview(b"")

    @classmethod
    def open(cls, files: Files, path: str, *, bypasses_cache: bool = False) -> SegmentReader:
        """Raises StorageError if the file exists, but can't be opened."""
        file = files.open(path) if files.exists(path) else None
        return cls(file, bypasses_cache=bypasses_cache)

    def close(self) -> None:
        if self._file is not None:
            self._file.close()

    async def read(self, position: int, size_bytes: int) -> memoryview:
        """Return `size_bytes` from `position`, or fewer at the end of the file."""
        end = min(position + size_bytes, self.size_bytes)
        if position >= end:
            return memoryview(b"")
        window_end = self._window_position + len(self._window)
        if position < self._window_position or end > window_end:
            await self._load(position, end)
        return self._window[position - self._window_position : end - self._window_position]

    async def _load(self, position: int, end: int) -> None:
        """Move the window, which is the part of the file in memory, to `position`."""
        window_end = self._window_position + len(self._window)
        known = (
            self._window[position - self._window_position :]
            if self._window_position <= position
            else b""
        )
        if len(known) <= READ_AGAIN_BYTES_MAX:
            known = b""
        start = window_end if len(known) else position
        parts: list[Buffer] = [known] if len(known) else []
        while start < end:
            size_bytes = min(WINDOW_BYTES, self.size_bytes - start)
            parts.append(await self._read_window(start, size_bytes))
            start += size_bytes
        self._window = memoryview(parts[0] if len(parts) == 1 else b"".join(parts))
        self._window_position = position

    async def _read_window(self, position: int, size_bytes: int) -> Buffer:
        try:
            return await self._read_exactly(position, size_bytes)
        except StorageError:
            return await self._read_blocks(position, size_bytes)

    async def _read_blocks(self, position: int, size_bytes: int) -> Buffer:
        """Read a window block by block, after a read of the whole window has failed.

        This saves the readable blocks, and also serves as a retry after a transient error.
        """
        content = bytearray(size_bytes)
        failure_count = 0
        at = 0
        while at < size_bytes and failure_count < FAILED_BLOCKS_MAX:
            block_bytes = min(BLOCK_BYTES - (position + at) % BLOCK_BYTES, size_bytes - at)
            try:
                content[at : at + block_bytes] = await self._read_exactly(
                    position + at, block_bytes
                )
            except StorageError as error:
                self.read_error = self.read_error or str(error)
                failure_count += 1
            at += block_bytes
            await asyncio.sleep(0)
        return content

    async def _read_exactly(self, position: int, size_bytes: int) -> Buffer:
        assert self._file is not None
        data: Buffer
        if self._bypasses_cache:
            data = await self._file.read_at_uncached(position, size_bytes)
        else:
            data = await read_warm(self._file, position, size_bytes)
        if len(data) < size_bytes:  # The file was cut after it was opened.
            return bytes(data) + bytes(size_bytes - len(data))
        return data
