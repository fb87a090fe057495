"""Keeps a node from writing to a directory that was deleted, moved or replaced while it runs.

A directory is *lost* when the path of its lock no longer names the file that the node has locked.
The files that are open would still accept writes, which nobody could read after a restart. And the
paths may already belong to another cluster. So each change in a lost directory raises StorageError,
as on a failed disk. A directory stays lost even if it is put back.

- An operation on a path checks the lock first.
- A write to an open file checks it first, and a sync checks it afterwards. These operations can't
  reach another cluster's files, so those of one millisecond share a check.

An operation that was handed to a thread before the loss still ends. It reaches a new directory only
if that is put in place between the check and the thread's start.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, cast

from raftlog.base.environment import Buffer, Clock, File, FileLock, Files, Records
from raftlog.base.errors import StorageError


class _Guard:
    """The `environment.FileLock` of one directory, which remembers a loss after its release."""

    def __init__(self, directory: str, lock: FileLock, clock: Clock) -> None:
        self.prefix = f"{directory}/"
        self.problem = f"{directory} was deleted, moved or replaced while this node was using it"
        self._lock: FileLock | None = lock
        self._clock = clock
        self._is_lost = False
        self._checked_ms: int | None = None

    def is_in_place(self) -> bool:
        if self._lock is not None and not self._is_lost and not self._lock.is_in_place():
            self._is_lost = True
        return not self._is_lost

    def release(self) -> None:
        if self._lock is not None:
            self.is_in_place()  # The loss may be the reason for the release.
            self._lock.release()
            self._lock = None

    def require(self) -> None:
        if not self.is_in_place():
            raise StorageError(self.problem)

    def require_lately(self) -> None:
        """As `require`, but trust a check of the same millisecond."""
        now_ms = self._clock.monotonic_ms()
        if now_ms != self._checked_ms or self._is_lost:
            self.require()
            self._checked_ms = now_ms


class GuardedFiles:
    """The `environment.Files` of one node. Each lock that it takes guards the lock's directory."""

    def __init__(self, files: Files, clock: Clock) -> None:
        self._files = files
        self._clock = clock
        self._guards: dict[str, _Guard] = {}

    def __getattr__(self, name: str) -> Any:
        """Pass on the operations that change nothing."""
        return getattr(self._files, name)

    def lost_directories(self) -> dict[str, str]:
        """Check all directories. Return the path of each lost one, with a message about it."""
        guards = self._guards.items()
        return {directory: guard.problem for directory, guard in guards if not guard.is_in_place()}

    def lock(self, path: str) -> FileLock:
        directory, _, _ = path.rpartition("/")
        self._require(path)
        guard = self._guards[directory] = _Guard(directory, self._files.lock(path), self._clock)
        return guard

    def _require(self, path: str) -> _Guard | None:
        """Raise StorageError if a path is in a lost directory. Else return that one's guard."""
        inside = f"{path}/"
        found = None
        for guard in self._guards.values():
            # One directory may be inside another. The inner one decides.
            if inside.startswith(guard.prefix) and (found is None or guard.prefix > found.prefix):
                found = guard
        if found is not None:
            found.require()
        return found

    def open(self, path: str, *, create: bool = False) -> File:
        guard = self._require(path)
        file = self._files.open(path, create=create)
        return file if guard is None else cast(File, _GuardedFile(file, guard))

    def make_directory(self, path: str) -> None:
        self._require(path)
        self._files.make_directory(path)

    def rename(self, source: str, target: str) -> None:
        self._require(target)
        self._files.rename(source, target)

    def try_rename(self, source: str, target: str) -> bool:
        self._require(target)
        return self._files.try_rename(source, target)

    def remove(self, path: str) -> None:
        self._require(path)
        self._files.remove(path)

    async def remove_later(self, path: str) -> None:
        self._require(path)
        await self._files.remove_later(path)

    def remove_tree(self, path: str) -> None:
        self._require(path)
        self._files.remove_tree(path)

    def set_modified_ms(self, path: str, modified_ms: int) -> None:
        self._require(path)
        self._files.set_modified_ms(path, modified_ms)

    def replace(self, path: str, content: bytes) -> None:
        self._require(path)
        self._files.replace(path, content)

    async def replace_later(self, path: str, content: bytes) -> None:
        self._require(path)
        await self._files.replace_later(path, content)


class _GuardedFile:
    """An `environment.File` in a guarded directory."""

    def __init__(self, file: File, guard: _Guard) -> None:
        self._file = file
        self._guard = guard

    def __getattr__(self, name: str) -> Any:
        return getattr(self._file, name)

    def write_at(self, offset: int, buffers: Sequence[Buffer]) -> None:
        self._guard.require_lately()
        self._file.write_at(offset, buffers)

    def truncate(self, size_bytes: int) -> None:
        self._guard.require_lately()
        self._file.truncate(size_bytes)

    def sync(self) -> None:
        self._file.sync()
        self._guard.require_lately()

    async def sync_later(self) -> None:
        await self._file.sync_later()
        self._guard.require_lately()

    # Fetches call these methods, and `__getattr__` is several times slower.

    def read_at_cached(self, offset: int, size_bytes: int) -> Buffer | None:
        return self._file.read_at_cached(offset, size_bytes)

    def supports_zero_copy(self) -> bool:
        return self._file.supports_zero_copy()

    def zero_copy_range(self, offset: int, size_bytes: int, head: Buffer) -> Records | None:
        return self._file.zero_copy_range(offset, size_bytes, head)
