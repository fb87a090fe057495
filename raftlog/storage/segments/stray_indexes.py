"""The indexes and checksums of a segment whose `.log` file is gone.

A start removes them before the log is used. Otherwise a later segment at that offset would take
them for its own, and a stale `.txnindex` would hide committed records. They stay until the
checkpoints are written, because some of them prove the loss.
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
    """Return where the segments began that these files prove to be lost, in order.

    A node removes a `.log` file last, so an offset or time index without one proves a loss. The
    other files prove nothing: Apache Kafka and earlier releases may leave them behind.
    """
    proofs = (name for name in strays if name.endswith((INDEX_SUFFIX, TIME_INDEX_SUFFIX)))
    return sorted(map(_base_of, proofs))


def remove_stray_indexes(directory: PartitionDirectory, names: Iterable[str]) -> None:
    """Remove those that still have no segment. Raises StorageError."""
    for name in names:
        if not directory.files.exists(directory.file(file_name(_base_of(name), LOG_SUFFIX))):
            directory.remove(name)


def _base_of(name: str) -> Offset:
    return int(name.rpartition(".")[0])
