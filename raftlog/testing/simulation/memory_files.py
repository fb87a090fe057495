"""An `environment.Files` in memory.

Like a disk, it can lose everything that was not synced before a power loss.

`sync` saves the content of a file. If it fails, what was written can still be read, but no later
`sync` saves it, as on Linux. `sync_directory` saves names: files that were created, renamed or
removed. After `crash`, changed names are kept up to a random point, and each unsynced write is
kept, lost, or kept in part.

Bytes that were sent with zero-copy count as in flight until the power is lost, as if the peer never
read them. Changing them fails an assertion.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from typing import Final

from raftlog.base.environment import (
    Buffer,
    DiskObserver,
    DiskWait,
    File,
    JournalPlan,
    Space,
    SystemClock,
)
from raftlog.base.errors import StorageError, WrongDirectory
from raftlog.node.storage.disk.disk_waits import DiskWaits

SECTOR_BYTES: Final = 512
SPACE_BYTES: Final = 1 << 30  # The size that it reports. It is not enforced.
# Small and early, so that a short simulation uses both halves many times.
JOURNAL_PLAN: Final = JournalPlan(size_bytes=256 * 1024, after_syncs=4)

# Called before each operation ("write", "sync", "rename", ...) with the path. It may raise
# StorageError, or kill the node.
OperationHook = Callable[[str, str], None]


class _Inode:
    """The content of a file: the current one, the synced one, and the writes between them."""

    __slots__ = (
        "content",
        "durable",
        "modified_ms",
        "reserved_bytes",
        "unreadable",
        "writes",
        "zero_copy_bytes",
    )

    def __init__(self) -> None:
        self.content = bytearray()
        self.durable = bytearray()
        self.zero_copy_bytes = 0  # The highest end of a range that was sent with zero-copy.
        self.modified_ms = 0
        self.reserved_bytes = 0  # May be more than the content.
        # A bad block. As on a disk, it works again when it is written or freed.
        self.unreadable = range(0)
        # (offset, data), or (size, None) for a truncation.
        self.writes: list[tuple[int, bytes | None]] = []

    def read(self, offset: int, size_bytes: int, path: str) -> bytes:
        hits_bad_block = self.unreadable and self.is_unreadable(offset, size_bytes)
        if hits_bad_block and offset < len(self.content):
            raise StorageError(f"can't read {path}: input/output error")
        return bytes(self.content[offset : offset + size_bytes])

    def is_unreadable(self, offset: int, size_bytes: int) -> bool:
        return offset < self.unreadable.stop and self.unreadable.start < offset + size_bytes

    def sync(self) -> None:
        for offset, data in self.writes:
            if data is None:
                _resize(self.durable, offset)
            else:
                _write(self.durable, offset, data)
        self.writes.clear()

    def crash(self, rng: random.Random) -> None:
        """Keep all, a part or nothing of each unsynced write."""
        content = bytearray(self.durable)
        for offset, data in self.writes:
            draw = rng.random()
            if draw < 0.4:
                continue
            if data is None:
                _resize(content, offset)
            elif draw < 0.7:
                _write(content, offset, data)
            else:
                for start in range(0, len(data), SECTOR_BYTES):
                    sector = data[start : start + SECTOR_BYTES]
                    if rng.random() < 0.5:
                        _write(content, offset + start, sector[: rng.randint(1, len(sector))])
        self.content = content
        self.zero_copy_bytes = 0
        self.durable = bytearray(content)
        self.writes.clear()


def _resize(content: bytearray, size_bytes: int) -> None:
    if size_bytes < len(content):
        del content[size_bytes:]
    else:
        content.extend(bytes(size_bytes - len(content)))


def _write(content: bytearray, offset: int, data: Buffer) -> None:
    if offset > len(content):
        _resize(content, offset)
    content[offset : offset + len(data)] = data


class MemoryFile:
    """One open file; see `environment.File`. After a crash every call raises StorageError."""

    __slots__ = ("_files", "_inode", "_life", "_path")

    def __init__(self, files: MemoryFiles, path: str, inode: _Inode) -> None:
        self._files = files
        self._path = path
        self._inode = inode
        self._life = files.life

    def _enter(self, operation: str) -> _Inode:
        self._files.enter(operation, self._path)
        if self._life != self._files.life:
            raise StorageError(f"can't {operation} {self._path}: opened before the crash")
        return self._inode

    def size(self) -> int:
        return len(self._inode.content)

    def write_at(self, offset: int, buffers: Sequence[Buffer]) -> None:
        inode = self._enter("write")
        inode.modified_ms = self._files.wall_ms()
        # A disk does not see where one buffer ends: a batch's header shares its sector with what
        # follows.
        data = b"".join(buffers)
        if offset < inode.zero_copy_bytes:
            in_flight = inode.content[offset : min(offset + len(data), inode.zero_copy_bytes)]
            assert data.startswith(in_flight), f"bytes in flight are changed in {self._path}"
        if inode.unreadable and inode.is_unreadable(offset, len(data)):
            inode.unreadable = range(0)
        _write(inode.content, offset, data)
        inode.writes.append((offset, data))

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        return self._enter("read").read(offset, size_bytes, self._path)

    def read_at_cached(self, offset: int, size_bytes: int) -> bytes | None:
        return self.read_at(offset, size_bytes)

    async def read_at_cold(self, offset: int, size_bytes: int) -> bytes:
        return self.read_at(offset, size_bytes)

    async def read_at_uncached(self, offset: int, size_bytes: int) -> bytes:
        return await self.read_at_cold(offset, size_bytes)

    def supports_zero_copy(self) -> bool:
        return True

    def zero_copy_range(self, offset: int, size_bytes: int, head: Buffer) -> bytes | None:
        data = self.read_at_cached(offset, size_bytes)
        if data is not None:
            self._inode.zero_copy_bytes = max(self._inode.zero_copy_bytes, offset + size_bytes)
        return data

    async def load(self, offset: int, size_bytes: int) -> None: ...

    async def is_in_flight(self, offset: int) -> bool:
        return offset < self._inode.zero_copy_bytes

    def truncate(self, size_bytes: int) -> None:
        inode = self._enter("truncate")
        assert size_bytes >= inode.zero_copy_bytes, f"bytes in flight are cut off {self._path}"
        _resize(inode.content, size_bytes)
        inode.reserved_bytes = 0
        if size_bytes <= inode.unreadable.start:
            inode.unreadable = range(0)
        inode.writes.append((size_bytes, None))

    def reserve(self, size_bytes: int) -> None:
        """Reserve space. The content does not change."""
        self._enter("reserve").reserved_bytes = size_bytes

    def sync(self) -> None:
        try:
            inode = self._enter("sync")
        except StorageError:
            # As on Linux, a failed fsync drops the pending writes: no later one saves them.
            if self._life == self._files.life:
                self._inode.writes.clear()
            raise
        inode.sync()

    async def sync_later(self) -> None:
        await self._files.wait_for_sync(self._path)
        self.sync()

    def expect_serial_syncs(self) -> None: ...

    def close(self) -> None: ...


class MemoryFileSystem:
    """See `environment.FileSystem`.

    Here, each directory of a node has its own. A failed sync saves nothing, and loses nothing.
    """

    def __init__(self, files: MemoryFiles, directory: str) -> None:
        self._files = files
        self._directory = directory
        self.can_sync = True

    def holds(self, path: str) -> bool:
        return path.startswith(self._directory + "/")

    async def sync_later(self) -> None:
        try:
            await self._files.wait_for_sync(self._directory)
            self._files.enter("sync", self._directory)
        except StorageError:
            self.can_sync = False
            raise
        self._files.sync_tree(self._directory)

    def close(self) -> None: ...


class MemoryLock:
    """See `environment.FileLock`. It has no file."""

    def __init__(self, locked: dict[str, MemoryLock], path: str) -> None:
        self.is_displaced = False
        self._locked = locked
        self._path = path

    def is_in_place(self) -> bool:
        return not self.is_displaced

    def release(self) -> None:
        if self._locked.get(self._path) is self:
            del self._locked[self._path]


def _loop_time_s() -> float:
    return asyncio.get_running_loop().time()


class MemoryFiles:
    """See `environment.Files`.

    `on_operation` is called before each operation and can inject errors.
    """

    def __init__(
        self, on_operation: OperationHook | None = None, *, wall_ms: Callable[[], int] | None = None
    ) -> None:
        self.on_operation = on_operation
        self.wall_ms = wall_ms or SystemClock().wall_ms
        # If set, each asynchronous sync first awaits this, with the path.
        self.sync_delay: Callable[[str], Awaitable[None]] | None = None
        self._waits = DiskWaits(_loop_time_s)
        self.life = 0  # Counts crashes.
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        # The changes of names that are not durable yet, in order. None means a removed name.
        self._name_changes: list[tuple[str, _Inode | None]] = []
        self._directories: set[str] = set()
        self._locked: dict[str, MemoryLock] = {}

    def enter(self, operation: str, path: str) -> None:
        if self.on_operation is not None:
            self.on_operation(operation, path)

    async def wait_for_sync(self, path: str) -> None:
        if self.sync_delay is None:
            self._waits.note_flush(path, 0.0)
        else:
            await self._waits.during(self.sync_delay(path), path, flushes=1)

    def observe(self, observer: DiskObserver) -> Callable[[], None]:
        return self._waits.observe(observer)

    def waits(self) -> Sequence[DiskWait]:
        return self._waits.current()

    def crash(
        self, rng: random.Random, *, lost: Callable[[str], bool] = lambda _path: True
    ) -> None:
        """Lose power: close all files and keep only a random part of what was not synced.

        `lost` tells which paths are on the disk that loses data.
        """
        self.life += 1
        self._locked.clear()
        names = dict(self._durable_names)
        kept = rng.randint(0, len(self._name_changes))
        for number, (path, inode) in enumerate(self._name_changes):
            if number < kept or not lost(path):
                _rename(names, path, inode)
        self._name_changes.clear()
        for inode in dict.fromkeys(inode for path, inode in names.items() if lost(path)):
            inode.crash(rng)
        self._names = names
        self._durable_names = dict(names)

    def open(self, path: str, *, create: bool = False) -> File:
        self.enter("open", path)
        inode = self._names.get(path)
        if inode is None:
            if not create:
                raise StorageError(f"can't open {path}: no such file")
            inode = _Inode()
            self._set_name(path, inode)
        return MemoryFile(self, path, inode)

    def exists(self, path: str) -> bool:
        return (
            path in self._names
            or path in self._directories
            or any(name.startswith(path + "/") for name in self._names)
        )

    def list(self, path: str) -> list[str]:
        prefix = path.rstrip("/") + "/"
        known = [*self._names, *self._directories]
        return sorted(
            {name[len(prefix) :].split("/")[0] for name in known if name.startswith(prefix)}
        )

    def make_directory(self, path: str) -> None:
        self._directories.add(path.rstrip("/"))

    def rename(self, source: str, target: str) -> None:
        self.enter("rename", target)
        self._displace_locks(source)
        if source in self._names:
            inode = self._names[source]
            self._set_name(target, inode)
            self._set_name(source, None)
            return
        moved = [name for name in self._names if name.startswith(source + "/")]
        if not moved and source not in self._directories:
            raise StorageError(f"can't rename {source}: no such file")
        for name in moved:
            self._set_name(target + name[len(source) :], self._names[name])
            self._set_name(name, None)
        self._directories = {
            target + name[len(source) :]
            if name == source or name.startswith(source + "/")
            else name
            for name in self._directories
        }

    def try_rename(self, source: str, target: str) -> bool:
        self.rename(source, target)
        return True

    def is_held(self, path: str) -> bool:
        return False

    def remove(self, path: str) -> None:
        self.enter("remove", path)
        self._displace_locks(path)
        if path in self._names:
            self._set_name(path, None)

    async def remove_later(self, path: str) -> None:
        self.remove(path)

    def remove_tree(self, path: str) -> None:
        self.enter("remove", path)
        self._displace_locks(path)
        for name in [name for name in self._names if name.startswith(path + "/")]:
            self._set_name(name, None)
        self._directories = {
            name for name in self._directories if name != path and not name.startswith(path + "/")
        }

    def sync_directory(self, path: str) -> None:
        self.enter("sync_directory", path)
        prefix = path.rstrip("/") + "/"
        rest = []
        for name, inode in self._name_changes:
            if name.startswith(prefix):
                _rename(self._durable_names, name, inode)
            else:
                rest.append((name, inode))
        self._name_changes = rest

    async def sync_directory_later(self, path: str) -> None:
        await self.wait_for_sync(path)
        self.sync_directory(path)

    def journal_plan(self) -> JournalPlan:
        return JOURNAL_PLAN

    def file_system(self, directory: str) -> MemoryFileSystem:
        return MemoryFileSystem(self, directory)

    def sync_tree(self, path: str) -> None:
        """Save all files in a directory and below it, and their names."""
        for name, inode in self._names.items():
            if name.startswith(path.rstrip("/") + "/"):
                inode.sync()
        self.sync_directory(path)

    def read(self, path: str) -> bytes:
        self.enter("read", path)
        if path not in self._names:
            raise StorageError(f"can't read {path}: no such file")
        inode = self._names[path]
        return inode.read(0, len(inode.content), path)

    def size(self, path: str) -> int:
        with closing(self.open(path)) as file:
            return file.size()

    def modified_ms(self, path: str) -> int:
        return self._inode_of(path).modified_ms

    def set_modified_ms(self, path: str, modified_ms: int) -> None:
        self._inode_of(path).modified_ms = modified_ms

    def _inode_of(self, path: str) -> _Inode:
        if path not in self._names:
            raise StorageError(f"can't look at {path}: no such file")
        return self._names[path]

    def replace(self, path: str, content: bytes) -> None:
        self.enter("write", path)
        inode = _Inode()
        inode.content = bytearray(content)
        inode.modified_ms = self.wall_ms()
        inode.writes.append((0, bytes(content)))
        self.enter("sync", path)
        inode.sync()
        self._set_name(path, inode)
        self.sync_directory(path.rpartition("/")[0])

    async def replace_later(self, path: str, content: bytes) -> None:
        await self.wait_for_sync(path)
        self.replace(path, content)

    async def space_later(self, path: str) -> Space:
        return self.space(path)

    def space(self, path: str) -> Space:
        used_bytes = sum(len(inode.content) for inode in self._names.values())
        return Space(SPACE_BYTES, max(SPACE_BYTES - used_bytes, 0))

    def reserved_bytes(self, path: str) -> int:
        """Return the reserved space after the end of the file."""
        inode = self._names[path]
        return max(inode.reserved_bytes - len(inode.content), 0)

    def lock(self, path: str) -> MemoryLock:
        if path in self._locked:
            raise WrongDirectory(f"{path} is locked by another process")
        lock = self._locked[path] = MemoryLock(self._locked, path)
        return lock

    def _displace_locks(self, path: str) -> None:
        """Take their paths from the locks at or below a path that is removed or renamed."""
        for name in [name for name in self._locked if f"{name}/".startswith(f"{path}/")]:
            self._locked.pop(name).is_displaced = True

    def _set_name(self, path: str, inode: _Inode | None) -> None:
        _rename(self._names, path, inode)
        self._name_changes.append((path, inode))


def _rename(names: dict[str, _Inode], path: str, inode: _Inode | None) -> None:
    if inode is None:
        names.pop(path, None)
    else:
        names[path] = inode
