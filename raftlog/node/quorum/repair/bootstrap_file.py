"""Checks and repairs `bootstrap.checkpoint`.

It is only needed until the metadata log has its records.
"""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.environment import Files
from raftlog.base.errors import StorageError
from raftlog.base.slices import at_once
from raftlog.node.quorum.disk.journal import ORIGIN
from raftlog.node.quorum.disk.snapshot_checks import CheckedSnapshot, check_snapshot
from raftlog.node.quorum.disk.snapshots import BOOTSTRAP_FILE
from raftlog.node.storage.side_files.file_damage import (
    KEPT_SUFFIX,
    MISSING,
    DamagedFile,
    read_content,
    repaired,
)


def check_bootstrap(files: Files, directory: str) -> CheckedSnapshot | None:
    """Check the file in a log directory. Return its intact batches, or None if it is missing."""
    found = read_content(files, f"{directory}/{BOOTSTRAP_FILE}")
    return None if found.problem == MISSING else at_once(check_snapshot(found, ORIGIN.id))


def heal_bootstrap(
    files: Files, directory: str, *, is_needed: Callable[[], bool]
) -> list[DamagedFile]:
    """Correct the file, or set it aside if it is not needed. Raises StorageError otherwise."""
    checked = check_bootstrap(files, directory)
    if checked is None or checked.problem is None:
        return []
    path = f"{directory}/{BOOTSTRAP_FILE}"
    if not checked.is_whole and is_needed():
        raise StorageError(
            f"{DamagedFile(path, checked.problem)}. It has the first users and features of the "
            "cluster, and this node has no metadata log yet. Copy the file from another "
            "controller, or move it away to begin without users"
        )
    files.replace(path + KEPT_SUFFIX, read_content(files, path).data)
    if checked.is_whole:
        files.replace(path, checked.content)
    else:
        files.remove(path)
    return [repaired(path, checked.problem)]
