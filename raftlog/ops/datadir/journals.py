"""Tells the readers of a log directory that its newest records are only in its journal."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from raftlog.base.errors import StorageError
from raftlog.base.ids import Offset
from raftlog.base.slices import at_once
from raftlog.base.system.files import absolute_path
from raftlog.node.storage.directories.directory_names import log_paths
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.journal.layout import FOLDER
from raftlog.node.storage.journal.replay import has_journal, read_journal
from raftlog.node.storage.segments.segment_files import LOG_SUFFIX
from raftlog.node.storage.side_files import inventory

REMEDY: Final = "start the node once with this release, and stop it"


def incomplete_segments(directory: Path) -> dict[Path, Offset]:
    """Return the segments that lack bytes which the journal has, and the end offsets of those.

    Raises StorageError.
    """
    files = OsFiles()
    if not has_journal(files, str(directory)):
        return {}
    found = None
    with suppress(StorageError):  # A start replays the journal without it, too.
        found = inventory.read(files, str(directory))
    journal = at_once(read_journal(files, str(directory), found, log_paths(files, str(directory))))
    ends = {}
    for path in filter(files.exists, journal.entries):
        entries = journal.entries[path]
        with closing(files.open(path)) as file:
            if any(
                file.read_at(each.position, len(each.content)) != each.content for each in entries
            ):
                ends[Path(path)] = entries[-1].end_offset()
    return ends


def journal_notes(paths: Iterable[str]) -> Iterator[str]:
    """Yield a note for each log directory in which some of these segments are incomplete."""
    segments = {Path(absolute_path(path)) for path in paths if path.endswith(LOG_SUFFIX)}
    for directory in sorted({segment.parent.parent for segment in segments}):
        with suppress(StorageError):  # A segment can be read without its log directory.
            if has_journal(OsFiles(), str(directory)):
                yield from _notes(directory, segments)


def _notes(directory: Path, segments: set[Path]) -> Iterator[str]:
    try:
        found = sorted(segments & incomplete_segments(directory).keys())
    except StorageError as error:
        yield f"after a power cut, the newest records may be only in {directory / FOLDER}: {error}"
        return
    if found:
        others = f" and {len(found) - 1} more" if len(found) > 1 else ""
        yield (
            f"the newest records of {found[0].parent.name}{others} are only in "
            f"{directory / FOLDER}: {REMEDY}"
        )


def journal_obstacles(directories: Iterable[str]) -> Iterator[str]:
    """Yield why Apache Kafka can't start on these directories. Raises StorageError."""
    for directory in directories:
        if has_journal(OsFiles(), directory):
            yield f"a crash has left {Path(directory, FOLDER)}, which Kafka can't read: {REMEDY}"
