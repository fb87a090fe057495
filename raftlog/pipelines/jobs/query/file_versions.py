"""Notices that the files of a query have changed."""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raftlog.pipelines.tables.sql.files import FileReference
from raftlog.pipelines.tables.sql.text import tokens_of

QUIET_S: Final = 1.0  # A file counts as complete if it stays the same for this long.
SHORT_QUIET_S: Final = 0.1  # This is enough for one that is written again and again.

type Versions = dict[str, tuple[int, int, int]]


def versions_of(files: Iterable[FileReference]) -> Versions:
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


def is_unfinished(before: Versions, now: Versions) -> bool:
    """True if one write may have lasted all the time. Its file would only have grown.

    A file that was replaced twice may look the same, because ext4 reuses its inode.
    """
    return before.keys() != now.keys() or any(
        inode == old_inode and size > old_size
        for (old_inode, old_size, _), (inode, size, _) in ((before[at], now[at]) for at in now)
    )


def is_overwritten(before: Versions, now: Versions) -> bool:
    """True if a file has changed in place. One that is replaced by renaming has another inode."""
    return any(now[at] != before[at] and now[at][0] == before[at][0] for at in before if at in now)
