"""Replaces a small file atomically on a disk that has no free block and no free inode.

A controller needs this for its vote. Otherwise any election on a full disk would stop it.

The spare of a file has one block, and no name until it is needed. It gets the new content, is
synced, and takes the file's name. The old file then becomes the next spare. This needs Linux.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from raftlog.base.system import file_systems
from raftlog.base.system.files import sync_file

SPARE_BYTES: Final = 4096
SPARE_SUFFIX: Final = ".spare.tmp"
OLD_SUFFIX: Final = ".old.tmp"


class SpareFiles:
    """The spares of this process. Only one thread at a time may replace each file."""

    def __init__(self) -> None:
        self._descriptors: dict[str, int | None] = {}  # None once the spare has a name.

    def hold(self, path: str) -> None:
        """Give a file a spare, if it has none and there is room. This may wait for a disk."""
        if path in self._descriptors:
            return
        with suppress(OSError):
            # After a crash, these may be further names of the file itself.
            for suffix in (SPARE_SUFFIX, OLD_SUFFIX):
                with suppress(FileNotFoundError):
                    os.unlink(path + suffix)
            with open(file_systems.open_unnamed(os.path.dirname(path)), "wb") as file:
                file.write(bytes(SPARE_BYTES))
                file.flush()
                self._descriptors[path] = os.dup(file.fileno())

    def replace(self, path: str, content: bytes) -> bool:
        """Return False if the file has no spare. Raises OSError.

        The caller must sync the directory, because the next call overwrites the old file.
        """
        if path not in self._descriptors:
            return False
        spare = path + SPARE_SUFFIX
        if (fd := self._descriptors[path]) is not None:
            file_systems.name_unnamed(fd, spare)
            self._descriptors[path] = None
            os.close(fd)
        if os.stat(spare).st_nlink > 1:
            return False  # A backup made of hard links has this file, too.

        with open(spare, "r+b") as file:
            file.write(content)
            file.truncate()
            sync_file(file.fileno())
        os.link(path, path + OLD_SUFFIX)
        os.replace(spare, path)
        os.replace(path + OLD_SUFFIX, spare)
        return True


SPARE_FILES: Final = SpareFiles()
