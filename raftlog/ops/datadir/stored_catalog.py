"""Reads from the files of a stopped node which segments the archive has."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from raftlog.base.environment import Files
from raftlog.base.errors import CorruptMessage, StorageError
from raftlog.base.ids import REMOTE_METADATA_TOPIC
from raftlog.base.slices import at_once
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, Catalog
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX

_PARTITION: Final = re.compile(rf"{REMOTE_METADATA_TOPIC}-(\d+)")


def stored_catalog(files: Files, directories: Sequence[str]) -> Catalog:
    """Return the broker's snapshot of the catalog, updated from its `__remote_log_metadata`.

    The update is needed because the snapshot is out of date after a crash. Raises StorageError.
    """
    snapshots = [Catalog()]
    for path in filter(files.exists, (f"{directory}/{SNAPSHOT_FILE}" for directory in directories)):
        with suppress(ValueError, StorageError):  # It is only a cache.
            snapshots.append(at_once(Catalog.from_snapshot(files.read(path))))
    catalog = max(snapshots, key=lambda each: each.record_count)
    for index, path in _segments(files, directories):
        with suppress(CorruptMessage):  # A crash may have left a part of a batch.
            at_once(catalog.read(index, files.read(path), ignored=lambda _offset, _error: None))
    return catalog


def _segments(files: Files, directories: Sequence[str]) -> Iterator[tuple[int, str]]:
    """Yield the partition and the path of each segment of `__remote_log_metadata`, oldest first."""
    for directory in directories:
        for match in filter(None, map(_PARTITION.fullmatch, files.list(directory))):
            log = f"{directory}/{match[0]}"
            for name in files.list(log):
                if name.endswith(LOG_SUFFIX):
                    yield int(match[1]), f"{log}/{name}"
