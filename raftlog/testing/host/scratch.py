"""The data of test clusters: temporary directories, and files without fsync.

A directory is deleted only by a process that holds its lock, and a process holds the locks of the
directories that it uses. The operating system releases locks even after `kill -9`. So the next
process that starts a cluster can tell which directories are left over, and deletes them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import tempfile
from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Buffer
from raftlog.base.system.descriptors import memory_directory
from raftlog.base.system.files import native_path
from raftlog.base.system.locks import try_lock_directory
from raftlog.node.storage.disk.file_systems import OsFileSystem
from raftlog.node.storage.disk.files import OsFile, OsFiles
from raftlog.node.storage.side_files.checkpoints import write_temporary

PREFIX: Final = "raftlog-test-"
MEMORY_BYTES_MIN: Final = 1024**3  # Containers often have only 64 MB for files in memory.


def new_directory() -> tuple[str, Callable[[], None]]:
    """Return a new directory, and the function that deletes it."""
    parent = _parent()
    _delete_leftovers(parent)
    while True:
        path = tempfile.mkdtemp(prefix=PREFIX, dir=parent)
        # Until it is locked, another process may delete it as a leftover. Then try again.
        with contextlib.suppress(FileNotFoundError):
            lock = try_lock_directory(path)
            if lock is not None and os.path.exists(path):
                return path, functools.partial(_delete, path, lock)
            if lock is not None:
                os.close(lock)


def _delete(path: str, lock: int) -> None:
    shutil.rmtree(native_path(path), ignore_errors=True)
    os.close(lock)
    if os.path.exists(path):  # Windows may keep the name of the lock until it is closed.
        shutil.rmtree(native_path(path), ignore_errors=True)


def _parent() -> str:
    """Return where to create directories.

    Memory is preferred: on a busy disk, even deleting an empty directory can take milliseconds.
    """
    memory = memory_directory()
    if "TMPDIR" in os.environ or memory is None:
        return tempfile.gettempdir()
    if shutil.disk_usage(memory).free >= MEMORY_BYTES_MIN:
        return memory
    return tempfile.gettempdir()


@functools.cache
def _delete_leftovers(parent: str) -> None:
    """Delete the directories that dead processes have left. This runs once per process."""
    for entry in os.scandir(parent):
        if not entry.name.startswith(PREFIX):
            continue
        with contextlib.suppress(OSError):  # It belongs to another user.
            if (lock := try_lock_directory(entry.path)) is not None:
                _delete(entry.path, lock)


class _ScratchFile(OsFile):
    __slots__ = ()

    def read_at_cached(self, offset: int, size_bytes: int) -> Buffer:
        """Read directly: a file system in memory never blocks, but does not support RWF_NOWAIT."""
        return self.read_at(offset, size_bytes)

    def sync(self) -> None:
        pass

    async def sync_later(self) -> None:
        pass


class _ScratchFileSystem(OsFileSystem):
    can_sync = True

    def holds(self, path: str) -> bool:
        return True

    async def sync_later(self) -> None:
        pass


class ScratchFiles(OsFiles):
    """Files that are never flushed to the disk.

    What a killed node has written is still there; only a power failure would lose it.
    """

    file_type = _ScratchFile

    async def remove_later(self, path: str) -> None:
        if self.is_held(path):
            await super().remove_later(path)
        else:
            self.remove(path)

    def sync_directory(self, path: str) -> None:
        pass

    async def sync_directory_later(self, path: str) -> None:
        pass

    def journal_plan(self) -> None:
        return None

    def file_system(self, directory: str) -> OsFileSystem:
        return _ScratchFileSystem(directory, -1)

    def replace(self, path: str, content: bytes) -> None:
        self.rename(write_temporary(self, path, content), path)

    async def replace_later(self, path: str, content: bytes) -> None:
        if not self.try_rename(write_temporary(self, path, content), path):
            await super().replace_later(path, content)
