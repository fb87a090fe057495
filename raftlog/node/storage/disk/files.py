"""The operating system's files: the production implementation of `environment.Files`.

A log opens its files only through this interface, so that tests can inject any fault.

- A read tries the page cache first, and uses a thread if the disk is needed. Only Linux can read
  without waiting; on other systems the first attempt may block.
- A write goes to the page cache. It is durable only after a sync. After one failed sync of an open
  file, every later sync of it fails too.
- Only the owner can read the files, because the metadata log contains the credentials of users.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import logging
import os
import shutil
import stat
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import ClassVar, Final

from aiofiles.ospath import wrap

from raftlog.base.environment import Buffer, DiskObserver, DiskWait, JournalPlan, Records, Space
from raftlog.base.errors import DiskFull, StorageError, WrongDirectory
from raftlog.base.system import file_systems, page_cache
from raftlog.base.system.file_identity import FileIdentity
from raftlog.base.system.files import (
    READ_CACHED,
    duplicate,
    is_busy,
    is_held,
    native_path,
    open_file,
    patiently,
    pread,
    pread_cached,
    pwritev,
    read_and_close,
    sync_data,
    sync_directory,
    sync_file,
    truncate,
)
from raftlog.base.system.locks import try_lock
from raftlog.node.storage.disk.disk_waits import OS_WAITS
from raftlog.node.storage.disk.file_ranges import (
    FilePin,
    OsFileRange,
    has_room_for_pin,
    is_kept,
)
from raftlog.node.storage.disk.file_systems import OsFileSystem
from raftlog.node.storage.disk.kernel_syncs import KernelSyncs
from raftlog.node.storage.disk.spare_descriptors import SPARE, is_shortage
from raftlog.node.storage.disk.spare_files import SPARE_FILES
from raftlog.node.storage.disk.spare_space import NO_ROOM, RESERVE
from raftlog.node.storage.disk.sync_threads import sync_threads

_BUFFERS_MAX: Final = 1024  # The system refuses more buffers in one write (IOV_MAX).

# A cached read fails with these if the page is not cached, or the file system lacks RWF_NOWAIT.
_WOULD_WAIT: Final = frozenset({errno.EAGAIN, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOSYS})

# Filling a journal writes about as much as these syncs have, so a short-lived node never pays it.
_JOURNAL_PLAN: Final = JournalPlan(size_bytes=8 * 1024 * 1024, after_syncs=256)


logger = logging.getLogger(__name__)


@functools.cache
def _warn_once(reason: str) -> None:
    logger.warning("log segments are not preallocated, although preallocate is set: %s", reason)


def _open_patiently(path: str, flags: int) -> int:
    return SPARE.call(lambda: RESERVE.call(path, lambda: patiently(open_file, path, flags)))


def _failure(verb: str, path: str, error: OSError, *, is_sync: bool = False) -> StorageError:
    advice = ""
    if is_shortage(error):
        advice = "; the disk is not at fault: raise the limit of open files"
    # A failed sync has lost data, even if its cause is a full disk.
    kind = DiskFull if error.errno in NO_ROOM and not is_sync else StorageError
    return kind(f"can't {verb} {path}: {error.strerror or error}{advice}")


class _Syncs:
    """Runs the syncs of one open file, one at a time, and remembers the first failure.

    Linux reports a failed write to only one fsync. The caller of that fsync may have been
    cancelled, or another fsync may return first. So after one failure, every later sync fails too.
    """

    __slots__ = ("_lock", "error", "in_kernel")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.error: OSError | None = None
        self.in_kernel: KernelSyncs | None = None  # See `File.expect_serial_syncs`.

    def note_error(self, error: OSError) -> None:
        self.error = self.error or error

    def leave_kernel(self) -> None:
        if self.in_kernel is not None:
            self.in_kernel.close()
            self.in_kernel = None

    def run(self, fd: int) -> None:
        assert self.in_kernel is None  # The lock does not cover the kernel's syncs.
        with self._lock:
            if self.error is None:
                try:
                    sync_data(fd)
                except OSError as error:
                    self.error = error

    def run_and_close(self, copy: OsFile, fd: int) -> None:
        with contextlib.closing(copy):
            self.run(fd)


class OsFile:
    """One open file; see `environment.File`."""

    __slots__ = ("_fd", "_pages", "_path", "_pin", "_supports_zero_copy", "_syncs")

    def __init__(self, path: str, fd: int) -> None:
        self._path = path
        self._fd = fd
        self._syncs = _Syncs()
        self._pages = page_cache.Pages(fd)
        self._supports_zero_copy: bool | None = None
        self._pin: weakref.ref[FilePin] | None = None

    def size(self) -> int:
        try:
            return os.fstat(self._fd).st_size
        except OSError as error:
            raise _failure("look at", self._path, error) from error

    def write_at(self, offset: int, buffers: Sequence[Buffer]) -> None:
        if len(buffers) > _BUFFERS_MAX:
            buffers = (b"".join(buffers),)
        try:
            written = pwritev(self._fd, buffers, offset)
        except OSError as error:
            if not RESERVE.makes_room(self._path, error):
                raise _failure("write", self._path, error) from error
            written = 0
        expected = sum(map(len, buffers))
        if written != expected:
            self._write_rest(offset + written, b"".join(buffers)[written:])

    def _write_rest(self, offset: int, rest: bytes) -> None:
        """Finish a short write. On a full disk, this uses the reserve or raises the error."""
        while rest:
            try:
                written = RESERVE.call(self._path, pwritev, self._fd, (rest,), offset)
            except OSError as error:
                raise _failure("write", self._path, error) from error
            if written == 0:
                raise StorageError(f"can't write {self._path}: short write")
            offset += written
            rest = rest[written:]

    def read_at(self, offset: int, size_bytes: int) -> bytes:
        try:
            data = pread(self._fd, size_bytes, offset)
            while 0 < len(data) < size_bytes:
                more = pread(self._fd, size_bytes - len(data), offset + len(data))
                if not more:
                    break
                data += more
        except OSError as error:
            raise _failure("read", self._path, error) from error
        return data

    def read_at_cached(self, offset: int, size_bytes: int) -> Buffer | None:
        if pread_cached is None:
            _warn_of_blocking_reads()
            return self.read_at(offset, size_bytes)
        buffer = bytearray(size_bytes)
        try:
            size = pread_cached(self._fd, (buffer,), offset, READ_CACHED)
        except OSError as error:
            if error.errno in _WOULD_WAIT:
                return None
            raise _failure("read", self._path, error) from error
        if size == size_bytes:
            return buffer  # Converting it to bytes would make another copy.
        if offset + size < self.size():
            return None  # The rest is not in the page cache.
        del buffer[size:]
        return buffer

    def fileno(self) -> int:
        return self._fd

    def _duplicate(self) -> OsFile | None:
        """Return this file with a new descriptor, for use in a thread.

        The original may be closed, and its descriptor reused, before the thread ends.

        Return None if the process is short of descriptors. The caller then does the work on the
        event loop, which keeps further work from piling up.
        """
        try:
            return OsFile(self._path, duplicate(self._fd)) if SPARE.refill() else None
        except OSError as error:
            if is_shortage(error):
                return None
            raise _failure("open", self._path, error) from error

    async def read_at_cold(self, offset: int, size_bytes: int) -> bytes:
        copy = self._duplicate()
        if copy is None:
            return self.read_at(offset, size_bytes)
        with contextlib.closing(copy):
            data: bytes = await OS_WAITS.during(_read_later(copy, offset, size_bytes), self._path)
            return data

    async def read_at_uncached(self, offset: int, size_bytes: int) -> Buffer:
        data = await self._in_thread(lambda fd: page_cache.read_around(fd, offset, size_bytes))
        return await self.read_at_cold(offset, size_bytes) if data is None else data

    def supports_zero_copy(self) -> bool:
        if self._supports_zero_copy is None:
            self._supports_zero_copy = self._reads_without_waiting() and page_cache.is_visible()
        return self._supports_zero_copy

    def _reads_without_waiting(self) -> bool:
        """Return False if the file system refuses RWF_NOWAIT.

        Such a file system may block even when the pages are cached.
        """
        if pread_cached is None:
            return False
        try:
            pread_cached(self._fd, (bytearray(1),), 0, READ_CACHED)
        except OSError as error:
            if error.errno not in _WOULD_WAIT:
                raise _failure("read", self._path, error) from error
            return error.errno == errno.EAGAIN
        return True

    def is_cached(self, offset: int, size_bytes: int) -> bool:
        return self._pages.are_cached(offset, size_bytes)

    def zero_copy_range(self, offset: int, size_bytes: int, head: Buffer) -> Records | None:
        pin = None if self._pin is None else self._pin()
        if pin is None:
            if not has_room_for_pin():
                return b""
            pin = FilePin(self, self._path)
            self._pin = weakref.ref(pin)
        cached_s = time.monotonic()
        if not self.is_cached(offset, size_bytes):
            return None
        return OsFileRange(pin, offset, size_bytes, head, cached_s)

    async def load(self, offset: int, size_bytes: int) -> None:
        await self._in_thread(lambda fd: SPARE.call(page_cache.load, fd, offset, size_bytes))

    async def is_in_flight(self, offset: int) -> bool:
        if not self.supports_zero_copy():
            return False

        def look(fd: int) -> bool:
            # Look for pins first. A range that is sent after this check leaves its pages in a
            # socket, where `evict` finds them.
            was_kept = is_kept(fd)
            self._syncs.run(fd)
            return was_kept or not page_cache.evict(fd, offset)

        found = await self._in_thread(look)
        self._require_synced()
        return found

    async def _in_thread[Result](self, action: Callable[[int], Result]) -> Result:
        """Call `action` with a descriptor of this file, off the event loop."""
        copy = self._duplicate()

        def run() -> Result:
            try:
                return action(self._fd if copy is None else copy._fd)
            except OSError as error:
                raise _failure("read", self._path, error) from error
            finally:
                if copy is not None:
                    copy.close()

        if copy is None:
            return run()
        # The thread closes the duplicate, so it must run even if the caller is cancelled.
        running = asyncio.get_running_loop().run_in_executor(None, run)
        return await OS_WAITS.during(asyncio.shield(running), self._path)

    def truncate(self, size_bytes: int) -> None:
        try:
            truncate(self._fd, size_bytes)
        except OSError as error:
            raise _failure("truncate", self._path, error) from error

    def reserve(self, size_bytes: int) -> None:
        reserve = file_systems.reserver()
        if reserve is None:
            _warn_once("this operating system can't")
        elif error_number := reserve(self._fd, size_bytes):
            _warn_once(os.strerror(error_number))

    def sync(self) -> None:
        self._syncs.run(self._fd)
        self._require_synced()

    def expect_serial_syncs(self) -> None:
        try:
            self._syncs.in_kernel = KernelSyncs(self._syncs.note_error)
        except OSError as error:
            self._fall_back_to_threads(error)

    def _fall_back_to_threads(self, refusal: OSError) -> None:
        self._syncs.leave_kernel()
        logger.info(
            "threads flush %s, because the kernel does not flush it in the background: %s",
            self._path,
            refusal.strerror,
        )

    async def sync_later(self) -> None:
        syncing = self._begin_sync_in_kernel() or self._begin_sync_in_thread()
        if syncing is None:
            self.sync()
            return
        in_kernel = self._syncs.in_kernel
        await OS_WAITS.during(syncing, self._path, flushes=1)
        if in_kernel is not None and in_kernel.refusal is not None:
            self._fall_back_to_threads(in_kernel.refusal)
            await self.sync_later()
        self._require_synced()

    def _begin_sync_in_kernel(self) -> asyncio.Future[None] | None:
        if self._syncs.in_kernel is None:
            return None
        try:
            return self._syncs.in_kernel.begin(self._fd)
        except OSError as error:
            self._fall_back_to_threads(error)
            return None

    def _begin_sync_in_thread(self) -> asyncio.Future[None] | None:
        copy = self._duplicate()
        if copy is None:
            return None
        return asyncio.get_running_loop().run_in_executor(
            sync_threads(), self._syncs.run_and_close, copy, copy._fd
        )

    def _require_synced(self) -> None:
        if (error := self._syncs.error) is not None:
            raise _failure("sync", self._path, error, is_sync=True) from error

    def close(self) -> None:
        if self._fd >= 0:
            fd = self._fd
            self._fd = -1
            self._pages.close()
            self._syncs.leave_kernel()
            pin = None if self._pin is None else self._pin()
            if pin is None:
                os.close(fd)
            else:
                # Ranges of this file are still unsent. The pin closes the descriptor later.
                pin.keep(OsFile(self._path, fd))


_read_later: Final = wrap(OsFile.read_at)


class OsFileLock(FileIdentity):
    """A locked file; see `environment.FileLock`."""

    def release(self) -> None:
        os.close(self._fd)


class OsFiles:
    """The operating system's files; see `environment.Files`."""

    file_type: ClassVar[type[OsFile]] = OsFile

    def open(self, path: str, *, create: bool = False) -> OsFile:
        flags = os.O_RDWR | (os.O_CREAT if create else 0)
        try:
            return self.file_type(path, _open_patiently(path, flags))
        except OSError as error:
            raise _failure("open", path, error) from error

    def exists(self, path: str) -> bool:
        try:
            found = os.stat(native_path(path))
        except FileNotFoundError, NotADirectoryError:
            return False
        except OSError as error:  # A disk that fails must not look empty.
            raise _failure("look at", path, error) from error
        return not path.endswith("/") or stat.S_ISDIR(found.st_mode)

    def list(self, path: str) -> list[str]:
        try:
            return sorted(SPARE.call(os.listdir, native_path(path)))
        except FileNotFoundError:
            return []
        except OSError as error:
            raise _failure("list", path, error) from error

    def make_directory(self, path: str) -> None:
        try:
            try:
                RESERVE.call(path, os.mkdir, native_path(path))
            except FileExistsError:
                pass
            except FileNotFoundError:
                # A parent is missing. That is rare, so it is not checked in advance.
                os.makedirs(native_path(path), exist_ok=True)
        except OSError as error:
            raise _failure("create directory", path, error) from error

    def rename(self, source: str, target: str) -> None:
        try:
            RESERVE.call(target, patiently, os.replace, native_path(source), native_path(target))
        except OSError as error:
            raise _failure("rename", source, error) from error

    def try_rename(self, source: str, target: str) -> bool:
        try:
            RESERVE.call(target, os.replace, native_path(source), native_path(target))
        except OSError as error:
            if is_busy(error):
                return False
            raise _failure("rename", source, error) from error
        return True

    def is_held(self, path: str) -> bool:
        return is_held(path)

    def remove(self, path: str) -> None:
        try:
            patiently(os.unlink, native_path(path))
        except FileNotFoundError:
            pass
        except OSError as error:
            raise _failure("remove", path, error) from error

    async def remove_later(self, path: str) -> None:
        await OS_WAITS.during(_remove_later(self, path), path)

    def remove_tree(self, path: str) -> None:
        try:
            SPARE.call(patiently, shutil.rmtree, native_path(path))
        except FileNotFoundError:
            pass
        except OSError as error:
            raise _failure("remove", path, error) from error

    def sync_directory(self, path: str) -> None:
        try:
            SPARE.call(patiently, sync_directory, path)
        except OSError as error:
            raise _failure("sync directory", path, error, is_sync=True) from error

    async def sync_directory_later(self, path: str) -> None:
        syncing = asyncio.get_running_loop().run_in_executor(
            sync_threads(), self.sync_directory, path
        )
        await OS_WAITS.during(syncing, path, flushes=1)

    def read(self, path: str) -> bytes:
        try:
            return read_and_close(_open_patiently(path, os.O_RDONLY))
        except OSError as error:
            raise _failure("read", path, error) from error

    def size(self, path: str) -> int:
        try:
            return os.stat(native_path(path)).st_size
        except OSError as error:
            raise _failure("look at", path, error) from error

    def modified_ms(self, path: str) -> int:
        try:
            return os.stat(native_path(path)).st_mtime_ns // 1_000_000
        except OSError as error:
            raise _failure("look at", path, error) from error

    def set_modified_ms(self, path: str, modified_ms: int) -> None:
        try:
            os.utime(native_path(path), ns=(modified_ms * 1_000_000,) * 2)
        except OSError as error:
            raise _failure("set the time of", path, error) from error

    def replace(self, path: str, content: bytes) -> None:
        temporary = f"{path}.{threading.get_ident()}.tmp"  # Each thread has its own.

        def write() -> None:
            with open(temporary, "wb", opener=_open_patiently) as file:
                file.write(content)
                file.flush()
                # Sync before the rename, so that a crash leaves the old content or the new one.
                sync_file(file.fileno())
            patiently(os.replace, native_path(temporary), native_path(path))

        try:
            RESERVE.call(path, write)
        except OSError as error:
            with contextlib.suppress(OSError):
                os.unlink(native_path(temporary))
            if error.errno not in NO_ROOM or not _replace_with_spare(path, content):
                raise _failure("write", path, error) from error
        self.sync_directory(os.path.dirname(path) or ".")

    async def replace_later(self, path: str, content: bytes) -> None:
        writing = asyncio.ensure_future(_replace_later(self, path, content))
        try:
            await OS_WAITS.during(asyncio.shield(writing), path, flushes=2)
        except asyncio.CancelledError:
            # The thread can't be stopped, and must not overwrite what is written next.
            await asyncio.wait([writing])
            raise

    def reserved_bytes(self, path: str) -> int:
        try:
            return max(file_systems.preallocated_bytes(path), 0)
        except OSError as error:
            raise _failure("look at", path, error) from error

    def space(self, path: str) -> Space:
        try:
            return Space(*file_systems.space_of(path), file_systems.free_inodes_of(path))
        except OSError as error:
            raise _failure("look at the space of", path, error) from error

    async def space_later(self, path: str) -> Space:
        space: Space = await OS_WAITS.during(_space_later(self, path), path)
        return space

    def waits(self) -> Sequence[DiskWait]:
        return OS_WAITS.current()

    def observe(self, observer: DiskObserver) -> Callable[[], None]:
        return OS_WAITS.observe(observer)

    def journal_plan(self) -> JournalPlan | None:
        return _JOURNAL_PLAN

    def file_system(self, directory: str) -> OsFileSystem:
        try:
            return OsFileSystem(directory, file_systems.open_file_system(directory))
        except OSError as error:
            raise _failure("open", directory, error) from error

    def lock(self, path: str) -> OsFileLock:
        try:
            fd = _open_patiently(path, os.O_RDWR | os.O_CREAT)
        except OSError as error:
            raise _failure("open", path, error) from error
        if not _lock_or_close(path, fd):
            raise WrongDirectory(f"{path} is locked: another node uses this directory")
        return OsFileLock(path, fd)


def _replace_with_spare(path: str, content: bytes) -> bool:
    try:
        return SPARE_FILES.replace(path, content)
    except OSError as error:
        raise _failure("write", path, error) from error


def _lock_or_close(path: str, fd: int) -> bool:
    try:
        if try_lock(fd, excludes_java=True):
            return True
    except OSError as error:
        os.close(fd)
        raise _failure("lock", path, error) from error
    os.close(fd)
    return False


def is_locked(path: str) -> bool:
    """Return whether a process has locked a file. Creates nothing. Raises StorageError."""
    try:
        fd = open_file(path, os.O_RDWR)
    except FileNotFoundError:
        return False
    except OSError as error:
        raise _failure("open", path, error) from error
    if not _lock_or_close(path, fd):
        return True
    os.close(fd)
    return False


_replace_later: Final = wrap(OsFiles.replace)
_remove_later: Final = wrap(OsFiles.remove)
_space_later: Final = wrap(OsFiles.space)


@functools.cache
def _warn_of_blocking_reads() -> None:
    if READ_CACHED:  # Other systems than Linux have no such reads.
        logger.warning(
            "this Python has no os.RWF_NOWAIT, and can't call preadv2 through ctypes. So a read "
            "from the disk delays all clients, and fetched records are copied. Use another Python"
        )
