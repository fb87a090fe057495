"""Reads files that may be damaged, and describes what was found."""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Callable
from typing import Final, NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError

BLOCK_BYTES: Final = 4096  # A disk loses whole sectors.
CHUNK_BYTES: Final = 1024 * 1024  # Read at once by a scrub.

KEPT_SUFFIX: Final = ".damaged"  # The last damaged version of a small file, beside it.

MISSING: Final = "it is missing"
UNREADABLE: Final = "the disk can't read it"
FLIPPED_BIT: Final = "a bit has flipped"
CHANGED: Final = "it differs from what the node has written"

# These errors are about the process or the machine. The file may be intact.
_NO_DAMAGE: Final = (
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.EMFILE,
    errno.ENFILE,
    errno.ENOMEM,
)

logger = logging.getLogger(__name__)


class DamagedFile(NamedTuple):
    """A file that was found damaged or missing. `reason` never quotes the file's content."""

    path: str
    reason: str
    is_repaired: bool = False

    def __str__(self) -> str:
        return f"{self.path} is damaged: {self.reason}"


class Content(NamedTuple):
    """The bytes of a file, with zeros for unreadable blocks.

    `problem` is MISSING, UNREADABLE or None.
    """

    data: bytes
    problem: str | None = None


def repaired(path: str, reason: str) -> DamagedFile:
    """Log a repair, and return it."""
    logger.warning("%s was damaged (%s), and is repaired", path, reason)
    return DamagedFile(path, reason, is_repaired=True)


def read_content(files: Files, path: str) -> Content:
    """Read every block of a file that the disk can read.

    Raises StorageError for errors that say nothing about the file, such as a missing permission.
    """
    if not files.exists(path):
        return Content(b"", MISSING)
    try:
        return Content(files.read(path))
    except StorageError as error:
        _raise_unless_damage(error)

    # Read again block by block, to save the blocks that are still readable.
    try:
        return _read_blocks(files, path)
    except StorageError as error:
        _raise_unless_damage(error)
        return Content(b"", UNREADABLE)


def _read_blocks(files: Files, path: str) -> Content:
    blocks = []
    problem = None
    with contextlib.closing(files.open(path)) as file:
        size_bytes = file.size()
        for position in range(0, size_bytes, BLOCK_BYTES):
            try:
                blocks.append(file.read_at(position, BLOCK_BYTES))
            except StorageError:
                blocks.append(bytes(min(BLOCK_BYTES, size_bytes - position)))
                problem = UNREADABLE
    return Content(b"".join(blocks), problem)


async def read_content_later(files: Files, path: str) -> Content:
    """Read a file from the disk itself, bypassing the page cache, off the event loop.

    Unlike `read_content`, this stops at the first chunk that can't be read.
    """
    if not files.exists(path):
        return Content(b"", MISSING)
    chunks = []
    try:
        with contextlib.closing(files.open(path)) as file:
            for position in range(0, file.size(), CHUNK_BYTES):
                chunk = await file.read_at_uncached(position, CHUNK_BYTES)
                chunks.append(chunk)
    except StorageError as error:
        _raise_unless_damage(error)
        return Content(b"".join(chunks), UNREADABLE)
    return Content(b"".join(chunks))


async def compare_later(files: Files, path: str, written: Callable[[], bytes | None]) -> str | None:
    """Return why a small file is not what the node has written last, or None if it is.

    `written` returns that content, or None if there is none. It may change while the file is read.
    """
    before = written()
    found = await read_content_later(files, path)
    if found.problem is None and found.data == before:
        return None
    if before is None or written() != before:
        return None  # The node has just replaced the file.
    return found.problem or CHANGED


def _raise_unless_damage(error: StorageError) -> None:
    cause = error.__cause__
    if isinstance(cause, OSError) and cause.errno in _NO_DAMAGE:
        raise error
