"""Operations on a whole file system.

Only Linux can preallocate space or sync all files at once. Few nodes need that, so ctypes is
imported on first use.
"""

from __future__ import annotations

import errno
import functools
import os
import re
import shutil
import sys
from collections.abc import Callable
from typing import Final

from raftlog.base.system.files import native_path

NO_DESCRIPTOR: Final = -1
# macOS flushes with fcntl, and Windows with calls of its own. A chaos run can't delay those.
CAN_DELAY_FLUSHES: Final = sys.platform == "linux"

_STAT_BLOCK_BYTES: Final = 512
_KEEP_SIZE: Final = 1  # Linux's FALLOC_FL_KEEP_SIZE.
# ext4, XFS and btrfs. The syncfs of others may not report failed writes (overlayfs), or do nothing
# (FUSE).
_RELIABLE_TYPES: Final = frozenset({0xEF53, 0x58465342, 0x9123683E})
_REPORTING_KERNEL: Final = (5, 8)  # The first Linux whose syncfs reports failed writes.
_STATFS_BYTES: Final = 256  # More than any system's `struct statfs`, which begins with the type.


def space_of(directory: str | os.PathLike[str]) -> tuple[int, int]:
    """Return the size of a directory's file system and the bytes that are free for this user."""
    usage = shutil.disk_usage(native_path(directory))
    return usage.total, usage.free


def free_inodes_of(directory: str | os.PathLike[str]) -> int | None:
    """Return how many more files this user can create, or None if there is no fixed limit."""
    if sys.platform == "win32":
        return None
    found = os.statvfs(directory)
    return found.f_favail if found.f_files else None


def is_read_only(directory: str | os.PathLike[str]) -> bool:
    """Return whether a directory's file system is known to be mounted read-only."""
    if sys.platform == "win32":
        return False
    return bool(os.statvfs(directory).f_flag & os.ST_RDONLY)


@functools.cache
def reserver() -> Callable[[int, int], int] | None:
    """Return a function that preallocates space for a file, or None if the system has none.

    The function takes a descriptor and a size, and returns an errno or 0. Unlike
    `os.posix_fallocate`, it does not change the file's size.
    """
    if sys.platform != "linux":
        return None
    try:
        import ctypes
    except ImportError:
        return None

    fallocate = getattr(ctypes.CDLL(None, use_errno=True), "fallocate", None)
    if fallocate is None:
        return None
    fallocate.argtypes = (ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64)
    return lambda fd, size_bytes: (
        ctypes.get_errno() if fallocate(fd, _KEEP_SIZE, 0, size_bytes) else 0
    )


def preallocated_bytes(path: str) -> int:
    """Return about how much space a file has after its end."""
    if sys.platform == "win32":
        return 0
    found = os.stat(path)
    return found.st_blocks * _STAT_BLOCK_BYTES - found.st_size


def open_unnamed(directory: str) -> int:
    """Return the descriptor of a new file that has no name until `name_unnamed`. Raises OSError."""
    if sys.platform != "linux":
        raise OSError(errno.ENOSYS, "this system has no files without a name")
    return os.open(directory, os.O_TMPFILE | os.O_WRONLY, 0o600)


def name_unnamed(fd: int, path: str) -> None:
    # Python follows the link only if it gets a descriptor, which an absolute path ignores.
    os.link(f"/proc/self/fd/{fd}", path, src_dir_fd=fd, follow_symlinks=True)


def open_file_system(directory: str) -> int:
    """Return a descriptor for `can_sync` and `sync`, or NO_DESCRIPTOR."""
    return os.open(directory, os.O_RDONLY) if sys.platform == "linux" else NO_DESCRIPTOR


def can_sync(fd: int) -> bool:
    """Return whether `sync` is as safe as an fsync of each file."""
    if sys.platform != "linux":
        return False
    try:
        import ctypes
    except ImportError:
        return False

    release = re.match(r"(\d+)\.(\d+)", os.uname().release)
    if release is None or tuple(map(int, release.groups())) < _REPORTING_KERNEL:
        return False
    result = (ctypes.c_long * (_STATFS_BYTES // ctypes.sizeof(ctypes.c_long)))()
    return not ctypes.CDLL(None).fstatfs(fd, result) and int(result[0]) in _RELIABLE_TYPES


def sync(fd: int) -> None:
    """Flush all files of a file system to disk."""
    import ctypes

    if ctypes.CDLL(None, use_errno=True).syncfs(fd):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
