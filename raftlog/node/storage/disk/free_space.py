"""Checks that a disk has room for a copy of a file."""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import Files

# A copy must leave this much free, because a full disk would take the other partitions offline.
SPARE_BYTES: Final = 16 * 1024 * 1024


async def has_room(files: Files, directory: str, size_bytes: int) -> bool:
    """True if a copy of this size leaves SPARE_BYTES free. Raises StorageError."""
    return (await files.space_later(directory)).usable_bytes >= size_bytes + SPARE_BYTES
