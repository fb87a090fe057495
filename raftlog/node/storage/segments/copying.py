"""Copies the file of a segment as it is, without holding the event loop."""

from __future__ import annotations

import asyncio
from contextlib import closing
from typing import Final

from raftlog.base.environment import Files
from raftlog.node.storage.segments.scanning import read_warm
from raftlog.node.storage.segments.segment import Segment

COPY_BYTES: Final = 1024 * 1024  # In one turn of the event loop.


async def copy_segment(files: Files, segment: Segment, path: str) -> None:
    """Write the segment's bytes to `path`, and sync them. Raises StorageError."""
    size_bytes = segment.size_bytes
    with (
        closing(files.open(segment.path())) as original,
        closing(files.open(path, create=True)) as copy,
    ):
        copy.truncate(0)
        for position in range(0, size_bytes, COPY_BYTES):
            chunk = await read_warm(original, position, min(COPY_BYTES, size_bytes - position))
            copy.write_at(position, (chunk,))
            await asyncio.sleep(0)
        await copy.sync_later()
