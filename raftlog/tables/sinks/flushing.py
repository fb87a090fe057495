"""Puts the files of a local table on disk, which the libraries of the formats do not do.

After a power cut, a file that nobody has flushed may be missing, or keep its name and be empty.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from raftlog.system import files


def make_directory(directory: Path) -> None:
    """Create a directory and its parents, so that they survive a power cut."""
    if not directory.is_dir():
        make_directory(directory.parent)
        directory.mkdir(exist_ok=True)
        files.sync_directory(directory.parent)


def flush_files(paths: Iterable[Path], *, top: Path) -> None:
    """Flush files, and then the directories from them up to `top`.

    Files that another program has deleted, or that belong to another user, are skipped.
    """
    directories: set[Path] = set()
    for path in paths:
        with suppress(FileNotFoundError, PermissionError), path.open("r+b") as file:
            files.sync_file(file.fileno())
            directories.update(each for each in path.parents if each.is_relative_to(top))
    for directory in sorted(directories, reverse=True):
        files.sync_directory(directory)


class FlushedFile(io.BufferedWriter):
    """A new file that is on disk, with its name, when `close` returns."""

    def __init__(self, path: Path) -> None:
        make_directory(path.parent)
        self._directory = path.parent
        super().__init__(io.FileIO(os.fspath(path), "w"))

    def close(self) -> None:
        if self.closed:
            return
        try:
            self.flush()
            files.sync_file(self.fileno())
        finally:
            super().close()
        files.sync_directory(self._directory)
