"""Finds out which pages of a file are in Linux's page cache, and loads, sends and evicts pages.

On other systems, nothing counts as cached.

This module uses `mincore`, which takes a few µs for a MiB. `cachestat` would also count pages that
the disk is still reading.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import mmap
import os
import sys
from collections.abc import Callable
from typing import Final, NamedTuple

_PAGE_BYTES: Final = mmap.PAGESIZE
# Only this bit of a page's byte has a meaning.
_LOWEST_BIT: Final = bytes(value & 1 for value in range(256))
# A mapping begins and ends at multiples of this. It takes addresses, but no memory.
_MAPPED_BYTES: Final = 64 * 1024 * 1024
_NO_ACCESS: Final = 0  # PROT_NONE
_PRIVATE: Final = 2  # MAP_PRIVATE
# The cache drops pages in aligned groups. They are this large with pages of 64 KiB.
_FOLIO_BYTES_MAX: Final = 512 * 1024 * 1024


class _Calls(NamedTuple):
    map_file: Callable[..., int]
    mincore: Callable[..., int]
    unmap: Callable[..., int]
    first_byte: Callable[[bytearray], object]


@functools.cache
def _calls() -> _Calls | None:
    """Return the functions of the C library, or None if they can't be used."""
    if sys.platform != "linux" or sys.maxsize < 2**32:
        return None
    try:
        import ctypes  # Late, because a node without large fetches does not need it.

        libc = ctypes.PyDLL(None)  # These calls are short, so they keep the GIL.
        map_file = libc.mmap
        mincore = libc.mincore
        unmap = libc.munmap
    except ImportError, OSError, AttributeError:
        return None
    map_file.restype = ctypes.c_ssize_t
    map_file.argtypes = (
        ctypes.c_void_p,
        ctypes.c_size_t,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_int,
        ctypes.c_int64,
    )
    mincore.argtypes = (ctypes.c_ssize_t, ctypes.c_size_t, ctypes.POINTER(ctypes.c_ubyte))
    unmap.argtypes = (ctypes.c_ssize_t, ctypes.c_size_t)
    return _Calls(map_file, mincore, unmap, ctypes.c_ubyte.from_buffer)


def is_visible() -> bool:
    """Return True if this process can ask what is cached."""
    return _calls() is not None


def _are_addresses_limited() -> bool:
    if sys.platform != "linux":
        return False
    import resource  # Windows does not have it.

    soft, _ = resource.getrlimit(resource.RLIMIT_AS)
    return soft != resource.RLIM_INFINITY


class Pages:
    """Tells which pages of an open file are cached.

    The file must be open for writing. Otherwise Linux may report all pages as cached.

    `mincore` needs a memory mapping. The last mapping is kept until `close`, because creating and
    removing it costs more than the query. Under `ulimit -v` no mapping is kept, because the
    mappings of all open files would use up the address space.
    """

    __slots__ = ("_address", "_end", "_fd", "_is_kept", "_start")

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._is_kept = False
        self._address = self._start = self._end = 0

    def are_cached(self, position: int, size_bytes: int) -> bool:
        """Return True if all of a range can be read without the disk."""
        states = self.states(position, size_bytes)
        return states is not None and 0 not in states

    def states(self, position: int, size_bytes: int) -> bytearray | None:
        """Return a byte for each page of a range: 1 if it is cached, otherwise 0.

        Returns None if the system can't tell.
        """
        calls = _calls()
        start = position - position % _PAGE_BYTES
        end = position + size_bytes
        if calls is None:
            return None
        is_mapped = self._start <= start < end <= self._end
        if not is_mapped and not self._map(calls, start, end):
            return None
        # The division rounds up to whole pages.
        found = bytearray(-((start - end) // _PAGE_BYTES))
        has_failed = calls.mincore(
            self._address + start - self._start, end - start, calls.first_byte(found)
        )
        if not self._is_kept:
            self.close()
        return None if has_failed else found.translate(_LOWEST_BIT)

    def _map(self, calls: _Calls, start: int, end: int) -> bool:
        self.close()
        start = start - start % _MAPPED_BYTES
        end = end + -end % _MAPPED_BYTES
        address = calls.map_file(None, end - start, _NO_ACCESS, _PRIVATE, self._fd, start)
        if address != -1:
            self._address = address
            self._start = start
            self._end = end
            self._is_kept = not _are_addresses_limited()
        return address != -1

    def close(self) -> None:
        """Remove the mapping, which keeps the file open as a descriptor does."""
        if self._end and (calls := _calls()) is not None:
            calls.unmap(self._address, self._end - self._start)
            self._start = self._end = 0


def load(fd: int, position: int, size_bytes: int) -> None:
    """Bring a range into the page cache without copying it, and wait for that."""
    if sys.platform == "linux":
        with open(os.devnull, "wb", buffering=0) as nowhere:
            while size_bytes > 0:
                loaded_bytes = os.sendfile(nowhere.fileno(), fd, position, size_bytes)
                if not loaded_bytes:  # The end of the file.
                    break
                position += loaded_bytes
                size_bytes -= loaded_bytes


def read_around(fd: int, position: int, size_bytes: int) -> memoryview | None:
    """Read a range with direct I/O, bypassing the page cache.

    Return None if the system or the file system does not support that.
    """
    if sys.platform != "linux":
        return None
    # Direct reads begin and end at whole pages, in the file and in memory.
    start = position - position % _PAGE_BYTES
    end = position + size_bytes
    # Shared memory, which is the default, costs several times as much to fill and to release.
    buffer = mmap.mmap(-1, end + -end % _PAGE_BYTES - start, flags=mmap.MAP_PRIVATE)
    try:
        direct_fd = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY | os.O_DIRECT)
    except OSError:
        return None
    try:
        read_bytes = os.preadv(direct_fd, (buffer,), start)
    except OSError as error:
        if error.errno == errno.EINVAL:
            return None
        raise
    finally:
        os.close(direct_fd)
    return memoryview(buffer)[position - start : min(read_bytes, end - start)]


def send(fd: int, socket_fd: int, position: int, size_bytes: int) -> int:
    """Send a range to a socket with zero-copy, and return the number of bytes that it accepted.

    The socket refers to the cached pages. If they change before they are delivered, the peer sees
    that.
    """
    if sys.platform != "linux":
        raise NotImplementedError
    return os.sendfile(socket_fd, fd, position, size_bytes)


def evict(fd: int, position: int) -> bool:
    """Drop a synced file's pages from the page cache, from `position` on.

    Return True if no page is left. Then a later change of the file can't reach a socket: Linux does
    not drop a page while a socket refers to it, even if the process that sent it has ended.
    """
    size_bytes = os.fstat(fd).st_size - position
    if sys.platform != "linux" or size_bytes <= 0:
        return True
    os.posix_fadvise(fd, position - position % _FOLIO_BYTES_MAX, 0, os.POSIX_FADV_DONTNEED)
    with contextlib.closing(Pages(fd)) as pages:
        states = pages.states(position, size_bytes)
    return states is not None and 1 not in states
