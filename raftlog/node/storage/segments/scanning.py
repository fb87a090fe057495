"""Reads the batches of a `.log` file in order, with or without a check of their CRCs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Final

from raftlog.base.environment import Buffer, File
from raftlog.base.errors import CorruptMessage, UnsupportedForMessageFormat
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    MAGIC,
    BatchHeader,
    parse_header,
    size_at,
    verify,
)

# Scanned in one turn of the event loop: 500 of the smallest batches, or 3 ms.
CHUNK_BYTES: Final = 64 * 1024
# Larger reads are made off the event loop even if the page cache has the bytes.
CACHED_BYTES_MAX: Final = 1 << 20

type Found = tuple[int, BatchHeader, memoryview]
"""Byte position in the file, header, the whole batch."""


class Scan:
    """Finds the batches in a range of a file, without doing any I/O itself.

    The caller reads the bytes that `wanted` names, and passes them to `feed`. The scan ends at
    `end`, or before the first bad batch. In that case `problem` says what is wrong.
    """

    def __init__(self, start: int, end: int, *, crc: bool) -> None:
        self.position = start  # All batches before it are good.
        self.problem: str | None = None
        self._end = end
        self._crc = crc
        self._size_bytes = CHUNK_BYTES

    def wanted(self) -> tuple[int, int] | None:
        """Return (position, size in bytes) to read next, or None at the end."""
        if self.problem is not None or self.position >= self._end:
            return None
        return self.position, min(self._size_bytes, self._end - self.position)

    def feed(self, data: Buffer) -> list[Found]:
        """Return the batches in the bytes that were read."""
        view = memoryview(data)
        found: list[Found] = []
        at = 0
        is_short = len(view) < min(self._size_bytes, self._end - self.position)
        self._size_bytes = CHUNK_BYTES
        while at < len(view):
            left_bytes = self._end - self.position
            if left_bytes < HEADER_BYTES:
                self.problem = f"{left_bytes} bytes are too few for a record batch"
                break
            if len(view) - at < HEADER_BYTES:
                break
            try:
                size_bytes = size_at(view, at)
                if size_bytes > left_bytes:
                    raise CorruptMessage(
                        f"a record batch of {size_bytes} bytes is cut after {left_bytes}"
                    )
                if size_bytes > len(view) - at:
                    # The batch is incomplete in this chunk. The next read gets all of it.
                    self._size_bytes = max(CHUNK_BYTES, size_bytes)
                    break
                header = self._header(view, at)
            except (CorruptMessage, UnsupportedForMessageFormat) as error:
                self.problem = str(error)
                break
            found.append((self.position, header, view[at : at + size_bytes]))
            at += size_bytes
            self.position += size_bytes
        if is_short and self.problem is None:
            self.problem = "the file is shorter than it was"
        return found

    def _header(self, view: memoryview, at: int) -> BatchHeader:
        if self._crc:
            return verify(view, at)
        header = parse_header(view, at)
        if header.magic != MAGIC:
            raise UnsupportedForMessageFormat(
                f"message format v{header.magic} is not supported; v2 is needed"
            )
        return header


def batches_between(file: File, start: int, end: int) -> Iterator[Found]:
    """Yield the batches from byte `start` to `end`, or up to a bad one. May block."""
    scan = Scan(start, end, crc=False)
    while (wanted := scan.wanted()) is not None:
        yield from scan.feed(file.read_at(*wanted))


async def chunks(file: Callable[[], File], scan: Scan) -> AsyncIterator[list[Found]]:
    """Yield the batches that `scan` finds, a chunk at a time. The event loop runs in between.

    `file` is called for each chunk, because the file may have been closed meanwhile to free its
    descriptor.
    """
    while (wanted := scan.wanted()) is not None:
        yield scan.feed(await read_warm(file(), *wanted))
        await asyncio.sleep(0)


async def read_warm(file: File, position: int, size_bytes: int) -> Buffer:
    """Read from the page cache, else off the event loop."""
    if size_bytes <= CACHED_BYTES_MAX:
        cached = file.read_at_cached(position, size_bytes)
        if cached is not None:
            return cached
    return await file.read_at_cold(position, size_bytes)
