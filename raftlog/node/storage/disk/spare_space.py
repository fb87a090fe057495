"""A reserve of disk space, so that a node can still write when another program has filled its disk.

The reserve of a directory is a file without a name. So no copy of the directory has it, and its
space is free for the next start when the process ends. A write that finds the disk full gets a
small part of it: the other program may take whatever is left over.

Freed space does not always come back: ext4 first refills the share that it keeps for root. Most
writes then wait (room.py). The files that readers depend on get their space in advance instead.

It needs a file system that can preallocate space, and so Linux.
"""

from __future__ import annotations

import contextlib
import errno
import os
import tempfile
import threading
from collections.abc import Callable, Collection
from typing import IO, Final

from raftlog.base.system import file_systems

RESERVE_BYTES_MAX: Final = 16 * 1024 * 1024
RESERVES_PER_DISK: Final = 40  # A small disk has a smaller reserve.
# A reserve grows only while this many times its size is free. So it never makes a disk full.
ROOM_FACTOR: Final = 10
PART_BYTES: Final = 64 * 1024
PART_GROWTH: Final = 4
SMALL_DISK_BYTES: Final = 1024**3  # Below this size, files get proportionally less in advance.
# A start replaces several small files.
PROBE_FILES: Final = 4
PROBE_BYTES: Final = 8 * 1024
NO_ROOM: Final = (errno.ENOSPC, errno.EDQUOT)


class SpareSpace:
    """The reserves of this process. There is none until `hold`. Several threads may use this."""

    def __init__(self) -> None:
        self._files: dict[str, IO[bytes]] = {}
        self._lock = threading.Lock()

    def hold(self, directories: Collection[str]) -> None:
        """Fill the reserves of these directories if there is room, and give up all others.

        This may wait for a disk.
        """
        with self._lock:
            for directory in self._files.keys() - directories:
                self._files.pop(directory).close()
        for directory in directories:
            with contextlib.suppress(OSError):
                self._fill(directory)

    def _fill(self, directory: str) -> None:
        reserve = file_systems.reserver()
        total_bytes, free_bytes = file_systems.space_of(directory)
        size_bytes = min(RESERVE_BYTES_MAX, total_bytes // RESERVES_PER_DISK)
        if reserve is None or free_bytes < ROOM_FACTOR * size_bytes:
            return
        if directory not in self._files:
            self._files[directory] = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        file = self._files[directory]
        if file.seek(0, os.SEEK_END) < size_bytes and reserve(file.fileno(), size_bytes) == 0:
            file.truncate(size_bytes)

    def makes_room(self, path: str, error: OSError, part_bytes: int = PART_BYTES) -> bool:
        """Free a part of the reserve if `error` means a full disk. Return whether to try again."""
        if error.errno not in NO_ROOM:
            return False
        with self._lock, contextlib.suppress(OSError):
            for directory, file in list(self._files.items()):
                size_bytes = file.seek(0, os.SEEK_END)
                if size_bytes and path.startswith(os.path.join(directory, "")):
                    file.truncate(max(size_bytes - part_bytes, 0))
                    return True
        return False

    def call[Result](self, path: str, action: Callable[..., Result], *arguments: object) -> Result:
        """Call something that needs space at `path`, and that may be repeated. Raises OSError."""
        part_bytes = PART_BYTES
        while True:
            try:
                return action(*arguments)
            except OSError as error:
                if not self.makes_room(path, error, part_bytes):
                    raise
            # On ext4, each attempt waits for the disk. Equal parts took seconds if none came back.
            part_bytes *= PART_GROWTH


def reserve_ahead(path: str, size_bytes: int) -> None:
    """Preallocate space after the end of a file, if there is room. Raises OSError."""
    reserve = file_systems.reserver()
    if reserve is None:
        return
    total_bytes, free_bytes = file_systems.space_of(path)
    ahead_bytes = min(size_bytes, size_bytes * total_bytes // SMALL_DISK_BYTES)
    is_due = file_systems.preallocated_bytes(path) < ahead_bytes // 2
    if is_due and free_bytes >= ROOM_FACTOR * ahead_bytes:
        with open(path, "r+b", buffering=0) as file:
            reserve(file.fileno(), file.seek(0, os.SEEK_END) + ahead_bytes)


def why_no_room(directory: str) -> str | None:
    """Return the error if a directory has no room for a few small files. This blocks."""
    try:
        with contextlib.ExitStack() as files:
            for _ in range(PROBE_FILES):
                file = files.enter_context(tempfile.TemporaryFile(dir=directory))
                file.write(bytes(PROBE_BYTES))
                file.flush()
    except OSError as error:
        return error.strerror if error.errno in NO_ROOM else None
    return None


RESERVE: Final = SpareSpace()
