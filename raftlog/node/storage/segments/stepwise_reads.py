"""Runs reads that "work in steps", so that each read is written only once.

Such a read is a generator. It yields the position and size of the bytes that it needs next, and is
sent those bytes. Three drivers supply them:

- `run_cached` uses only the page cache, and gives up if the disk is needed.
- `run_cold` uses a thread when the disk is needed.
- `run_blocking` blocks when the disk is needed.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Generator
from typing import Final, Protocol

from raftlog.base.environment import Buffer, File
from raftlog.base.errors import StorageError
from raftlog.node.storage.segments.scanning import read_warm

# Only a search without a good index takes many steps. It must not hold the event loop.
CACHED_STEPS: Final = range(64)  # A read that takes more is left to `run_cold`.
COLD_STEPS_AT_ONCE: Final = 16  # The event loop runs before each further one.


type Steps[Result] = Generator[tuple[int, int], Buffer, Result]
"""It yields (position, size in bytes), gets those bytes, and returns the result."""


class HasFile(Protocol):
    """A segment. It opens its file again if that was closed meanwhile."""

    @property
    def file(self) -> File: ...
    @property
    def size_bytes(self) -> int: ...
    def path(self) -> str: ...


def run_cached[Result](segment: HasFile, steps: Steps[Result]) -> Result | None:
    """Return the result of a read, or None if it needs the disk or too many steps."""
    file = segment.file
    try:
        position, size_bytes = next(steps)
        for _ in CACHED_STEPS:
            data = file.read_at_cached(position, size_bytes)
            # `run_cold` finds out why bytes are missing.
            if data is None or len(data) < size_bytes:
                break
            position, size_bytes = steps.send(data)
    except StopIteration as stop:
        result: Result = stop.value
        return result
    steps.close()
    return None


def run_blocking[Result](segment: HasFile, steps: Steps[Result]) -> Result:
    """Return the result of a read, and block if the disk is needed."""
    try:
        wanted = next(steps)
        while True:
            wanted = steps.send(segment.file.read_at(*wanted))
    except StopIteration as stop:
        result: Result = stop.value
        return result


async def run_cold[Result](segment: HasFile, steps: Steps[Result]) -> Result:
    """Return the result of a read, off the event loop if the disk is needed.

    Raises StorageError, also if the file has lost its end.
    """
    counts = itertools.count(1)
    try:
        wanted = next(steps)
        while True:
            position, size_bytes = wanted
            data = await read_warm(segment.file, position, size_bytes)
            if len(data) < size_bytes:
                # A truncation by this node shrinks both the file and the segment.
                file_bytes = segment.file.size()
                if file_bytes < segment.size_bytes:
                    raise StorageError(
                        f"{segment.path()} was cut from {segment.size_bytes} to {file_bytes} "
                        "bytes, but not by this node"
                    )
            if next(counts) > COLD_STEPS_AT_ONCE:
                await asyncio.sleep(0)
            wanted = steps.send(data)
    except StopIteration as stop:
        result: Result = stop.value
        return result
