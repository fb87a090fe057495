"""Puts the files of a local table on disk, which the libraries of the formats do not do.

After a power cut, a file that nobody has flushed may be missing, or keep its name and be empty.
"""

from __future__ import annotations

import io
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final

from raftlog.base.system import files

_CHUNK_BYTES: Final = 1024 * 1024
_ZERO_END: Final = bytes(4)  # No Parquet, ORC or Avro file ends like this.


def is_incomplete(path: Path, size_bytes: int) -> bool:
    """Return whether a file is missing, shorter than its table says, or filled up with zeros."""
    try:
        if path.stat().st_size < size_bytes:
            return True
        with path.open("rb") as file:
            file.seek(-len(_ZERO_END), os.SEEK_END)
            return file.read() == _ZERO_END
    except FileNotFoundError:
        return True
    except OSError:
        return False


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
            _write_again(file, path)
            files.sync_file(file.fileno())
            directories.update(each for each in path.parents if each.is_relative_to(top))
    for directory in sorted(directories, reverse=True):
        files.sync_directory(directory)


def _write_again(file: BinaryIO, path: Path) -> None:
    """Write the same bytes again, so that the next flush includes them.

    After a failed flush, Linux counts the pages as written, and a second flush skips them. That
    flush may have been another process's, so every file is written again.
    """
    before = path.stat()
    while chunk := file.read(_CHUNK_BYTES):
        file.seek(-len(chunk), os.SEEK_CUR)
        file.write(chunk)
    file.flush()
    # Delta finds the version of a given time by the times of its files.
    with suppress(PermissionError):
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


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
