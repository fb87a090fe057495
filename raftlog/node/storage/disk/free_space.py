"""Checks that a disk has room for a copy of a file, or for more metadata."""

from __future__ import annotations

from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.node.core import margin

# A copy must leave this much free, because a full disk would take the other partitions offline.
SPARE_BYTES: Final = 16 * 1024 * 1024
# Parts of the margin. A node's own writes leave more than either of them free.
TAKEN_BY_OTHERS: Final = 1 / 10
NEARLY_NOTHING: Final = 1 / 32


async def has_room(files: Files, directory: str, size_bytes: int) -> bool:
    """True if a copy of this size leaves SPARE_BYTES free. Raises StorageError."""
    return (await files.space_later(directory)).usable_bytes >= size_bytes + SPARE_BYTES


def _metadata_space(files: Files, settings: Settings) -> tuple[int, int]:
    """Return the free space of the metadata directory, and its margin. Both are 0 if unknown."""
    try:
        total_bytes, free_bytes, _ = files.space(settings.metadata_directory)
    except StorageError:  # The next write reports a broken disk.
        return 0, 0
    return free_bytes, margin.margin_bytes_of(settings, total_bytes)


def margin_left(files: Files, settings: Settings) -> int | None:
    """Return the free space of a full metadata directory, or None if it is not full.

    Also return None if another program has taken nearly all of the margin. The log must then stay
    in its segment, which has preallocated space.
    """
    free_bytes, margin_bytes = _metadata_space(files, settings)
    return free_bytes if margin_bytes * NEARLY_NOTHING <= free_bytes < margin_bytes else None


def has_room_for_new_metadata(files: Files, settings: Settings) -> bool:
    """True also if another program has taken the margin. The log then has preallocated space."""
    free_bytes, margin_bytes = _metadata_space(files, settings)
    if free_bytes < TAKEN_BY_OTHERS * margin_bytes:
        return True
    return margin.has_room(margin.Need.NEW, free_bytes=free_bytes, margin_bytes=margin_bytes)
