"""Notices that the files of a query have changed."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.tables.sql_files import FileReference
from raftlog.tables.sql_text import tokens_of

QUIET_S: Final = 1.0  # A file counts as complete if it stays the same for this long.


def versions_of(files: Iterable[FileReference]) -> dict[str, tuple[int, int, int]]:
    """Return the inode, size and time of each regular file. A pipe can't be read again."""
    versions = {}
    for file in files:
        names = (
            [file.name]
            if file.name
            else [each.name for each in tokens_of(file.text) if each.is_string]
        )
        for pattern in map(os.path.expanduser, names):
            for path in filter(os.path.isfile, [pattern, *glob.glob(pattern, recursive=True)]):
                with suppress(OSError):
                    found = os.stat(path)
                    versions[path] = found.st_ino, found.st_size, found.st_mtime_ns
    return versions
