"""Indexes whose segment is gone. A node removes a `.log` file last, so they prove a loss."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from raftlog.ids import Offset
from raftlog.storage.handles import PartitionDirectory
from raftlog.storage.segment_files import INDEX_SUFFIX, LOG_SUFFIX, TIME_INDEX_SUFFIX, file_name


def stray_indexes_in(names: Collection[str]) -> tuple[str, ...]:
    """Return the stray indexes among the files of a log."""
    strays = []
    for name in names:
        if name.endswith((INDEX_SUFFIX, TIME_INDEX_SUFFIX)):
            stem = name.rpartition(".")[0]
            if stem + LOG_SUFFIX not in names and stem.isdecimal():
                strays.append(name)
    return tuple(sorted(strays))


def base_of(index_name: str) -> Offset:
    return int(index_name.rpartition(".")[0])


def remove_stray_indexes(directory: PartitionDirectory, names: Iterable[str]) -> None:
    """Remove those that still have no segment. Raises StorageError.

    Otherwise they would count as a new loss once the segments around them are deleted.
    """
    for name in names:
        if not directory.files.exists(directory.file(file_name(base_of(name), LOG_SUFFIX))):
            directory.remove(name)
