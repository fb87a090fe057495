"""Index and checksum files whose `.log` file is gone.

Startup removes them before the log is used. Otherwise a later segment with that base offset would
use them, and a stale `.txnindex` would hide committed records. But it writes the checkpoints first,
because until then these files may be the only proof that a segment was lost.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from raftlog.ids import Offset
from raftlog.storage.disk.handles import PartitionDirectory
from raftlog.storage.segments.segment_files import (
    DERIVED_SUFFIXES,
    INDEX_SUFFIX,
    LOG_SUFFIX,
    TIME_INDEX_SUFFIX,
    file_name,
)


def stray_indexes_in(names: Collection[str]) -> tuple[str, ...]:
    """Return the stray files among those of a log."""
    strays = []
    for name in names:
        if name.endswith(DERIVED_SUFFIXES):
            stem = name.rpartition(".")[0]
            if stem + LOG_SUFFIX not in names and stem.isdecimal():
                strays.append(name)
    return tuple(sorted(strays))


def lost_bases_of(strays: Iterable[str]) -> list[Offset]:
    """Return the sorted base offsets of the segments that these files prove to be lost.

    A node removes a `.log` file last, so an offset or time index without one proves a loss. The
    other files prove nothing: Apache Kafka and earlier releases may leave them behind.
    """
    proofs = (name for name in strays if name.endswith((INDEX_SUFFIX, TIME_INDEX_SUFFIX)))
    return sorted(map(_base_of, proofs))


def remove_stray_indexes(directory: PartitionDirectory, names: Iterable[str]) -> None:
    """Remove those of the files that still have no `.log` file. Raises StorageError."""
    for name in names:
        if not directory.files.exists(directory.file(file_name(_base_of(name), LOG_SUFFIX))):
            directory.remove(name)


def _base_of(name: str) -> Offset:
    return int(name.rpartition(".")[0])
