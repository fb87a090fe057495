"""Syncs a whole file system with one call.

For thousands of files, this is much faster than an fsync of each.
"""

from __future__ import annotations

import os
from typing import Final

from aiofiles.ospath import wrap

from raftlog.base.environment import FileSystem
from raftlog.base.errors import StorageError
from raftlog.base.system import file_systems
from raftlog.node.storage.disk.disk_waits import OS_WAITS
from raftlog.node.storage.disk.spare_descriptors import SPARE

# A sync of the whole file system also waits for what other programs have written.
LOGS_SYNCED_EACH_MAX: Final = 100


def worth_syncing(file_system: FileSystem | None, *, logs: int) -> FileSystem | None:
    """Return the file system if one sync of it is better than a sync of each log, else None."""
    if file_system is not None and logs > LOGS_SYNCED_EACH_MAX and file_system.can_sync:
        return file_system
    return None


class OsFileSystem:
    """See `environment.FileSystem`."""

    def __init__(self, path: str, fd: int) -> None:
        self._path = path
        self._has_failed = False
        # The descriptor stays open. A sync through it reports each write that has failed since it
        # was opened, even if another program has synced in between.
        self._fd = fd

    @property
    def can_sync(self) -> bool:
        return not self._has_failed and file_systems.can_sync(self._fd)

    def holds(self, path: str) -> bool:
        try:
            return os.stat(path).st_dev == os.fstat(self._fd).st_dev
        except OSError:
            return False

    def sync(self) -> None:
        try:
            file_systems.sync(self._fd)
        except OSError as error:
            raise StorageError(
                f"can't sync the file system of {self._path}: {error.strerror}"
            ) from error

    async def sync_later(self) -> None:
        try:
            # The thread gets its own descriptor: ours may be closed and reused before it ends.
            copy = OsFileSystem(self._path, SPARE.call(os.dup, self._fd))
        except OSError as error:
            self._has_failed = True
            raise StorageError(
                f"can't sync the file system of {self._path}: {error.strerror}"
            ) from error
        try:
            await OS_WAITS.during(_sync_later(copy), self._path, flushes=1)
        except StorageError:
            self._has_failed = True  # Linux reports a failed write only once.
            raise
        finally:
            copy.close()

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


_sync_later: Final = wrap(OsFileSystem.sync)
