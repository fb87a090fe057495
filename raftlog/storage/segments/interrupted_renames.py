"""Tells from the names of a segment's files how far a crash has let their renames come.

`SegmentFiles.enter` renames them one by one, the offset index first and the log last. So the
offset index shows whether the renames have begun, and the log shows whether they are complete.
"""

from __future__ import annotations

from raftlog.ids import Offset
from raftlog.storage.disk.handles import PartitionDirectory
from raftlog.storage.segments.segment_files import (
    DELETED,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    SUFFIXES,
    SWAP,
    file_name,
)


def has_swap_begun(directory: PartitionDirectory, base_offset: Offset) -> bool:
    """True if the indexes without a stage belong to the `.swap` log. Raises StorageError."""
    files = directory.files
    if files.exists(directory.file(file_name(base_offset, INDEX_SUFFIX + SWAP))):
        return False
    # The former log goes before the first rename. But a power loss may leave the new one two names.
    path = directory.file(file_name(base_offset, LOG_SUFFIX))
    return not files.exists(path) or files.size(path) == files.size(path + SWAP)


def undo_partial_deletions(directory: PartitionDirectory) -> None:
    """Give the indexes back to the segments whose logs were not renamed. Raises StorageError."""
    names = set(directory.names())
    ending = INDEX_SUFFIX + DELETED
    stems = sorted(name.removesuffix(ending) for name in names if name.endswith(ending))
    for stem in stems:
        if stem + LOG_SUFFIX not in names or stem + INDEX_SUFFIX in names:
            continue
        # The offset index is last, so that the next start continues after another crash.
        for suffix in reversed(SUFFIXES):
            name = stem + suffix
            if name + DELETED in names and name not in names:
                directory.files.rename(directory.file(name + DELETED), directory.file(name))
