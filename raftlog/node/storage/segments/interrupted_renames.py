"""Finds out from the file names how far the renames of a segment got before a crash.

`SegmentFiles.enter` renames the files one by one, the offset index first and the `.log` file last.
So the offset index shows whether the renames have begun, and the `.log` file shows whether they
are complete.
"""

from __future__ import annotations

from raftlog.base.ids import Offset
from raftlog.node.storage.disk.handles import PartitionDirectory
from raftlog.node.storage.segments.segment_files import (
    DELETED,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    REPLACED,
    SUFFIXES,
    SWAP,
    file_name,
)


def has_swap_begun(directory: PartitionDirectory, base_offset: Offset) -> bool:
    """True if the index files without a stage suffix belong to the `.swap` segment.

    Raises StorageError.
    """
    files = directory.files
    if files.exists(directory.file(file_name(base_offset, INDEX_SUFFIX + SWAP))):
        return False
    # The old `.log` file is gone before the first rename. But after a power loss, the new file may
    # exist under both names, and then the sizes are equal.
    path = directory.file(file_name(base_offset, LOG_SUFFIX))
    return not files.exists(path) or files.size(path) == files.size(path + SWAP)


def undo_partial_deletions(directory: PartitionDirectory) -> None:
    """Rename `.deleted` indexes back if their `.log` file was not renamed. Raises StorageError."""
    names = set(directory.names())
    endings = (INDEX_SUFFIX + DELETED, INDEX_SUFFIX + REPLACED)
    indexes = sorted(name.partition(INDEX_SUFFIX) for name in names if name.endswith(endings))
    for stem, _, stage in indexes:
        if stem + LOG_SUFFIX not in names or stem + INDEX_SUFFIX in names:
            continue
        # The offset index is last, so that the next start continues after another crash.
        for suffix in reversed(SUFFIXES):
            name = stem + suffix
            if name + stage in names and name not in names:
                directory.files.rename(directory.file(name + stage), directory.file(name))
