"""Locks on files and directories.

A lock lasts until its descriptor is closed or its process ends. An exclusive lock also excludes
other descriptors of the same process.
"""

from __future__ import annotations

import errno
import os
import struct
import sys
import time
from collections.abc import Iterable
from typing import Final

from raftlog.base.system.files import open_file

if sys.platform == "win32":
    from raftlog.base.system import windows_files
else:
    import fcntl

# Pythons that were built for old systems lack these constants of Linux.
_F_OFD_GETLK: Final = 36
_F_OFD_SETLK: Final = 37
_FLOCK: Final = struct.Struct("hhqqi4x")  # Linux's: kind, whence, start, length, process.
_LOCK_OF_DIRECTORY: Final = ".directory.lock"  # Windows can only lock files.
# The pauses between tries. `is_locked` holds a free lock for a moment.
_PAUSES_S: Final = (0.001, 0.004, 0.015)


def try_lock(fd: int, *, excludes_java: bool = False) -> bool:
    """Lock an open file, or return False if it is locked already.

    Others can still read and write the file's content.

    `excludes_java` needs a file that is open for writing. It only matters on Linux, where Java's
    `fcntl` locks are independent of `flock`. macOS keeps both kinds in one table, so there a second
    lock would conflict with the first.
    """
    if sys.platform == "win32":
        return windows_files.try_lock(fd)
    else:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if sys.platform == "linux" and excludes_java:
                _exclude_java(fd)
        except BlockingIOError, PermissionError:
            return False
        return True


def take_lock(fd: int, *, pauses_s: Iterable[float] = _PAUSES_S) -> bool:
    """Like `try_lock`, but try again after each pause."""
    for pause_s in pauses_s:
        if try_lock(fd):
            return True
        time.sleep(pause_s)
    return try_lock(fd)


def share_until_exit(path: str | os.PathLike[str]) -> None:
    """Make `is_locked` true for a file until this process ends. Other processes can do the same.

    This does nothing on Windows.
    """
    if sys.platform != "win32":
        fcntl.flock(os.open(path, os.O_RDONLY), fcntl.LOCK_SH)


def is_locked(path: str | os.PathLike[str], *, pauses_s: Iterable[float] = _PAUSES_S) -> bool:
    """True if the file exists, and stays locked during the pauses."""
    try:
        # NFS locks only files that are open for writing.
        with open(path, "r+b" if os.access(path, os.W_OK) else "rb") as file:
            return not take_lock(file.fileno(), pauses_s=pauses_s)
    except OSError:
        return False


def share_byte(fd: int, offset: int) -> None:
    """Take a shared lock on one byte of a file, which may be read-only. Only on Linux."""
    if sys.platform == "linux":
        fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, offset, 1, 0))


def unlock_bytes(fd: int) -> None:
    """Release all locks that `share_byte` has taken with this descriptor."""
    if sys.platform == "linux":
        fcntl.fcntl(fd, _F_OFD_SETLK, _FLOCK.pack(fcntl.F_UNLCK, os.SEEK_SET, 0, 0, 0))


def count_shared_bytes(fd: int, offsets: range, *, count_max: int) -> int:
    """Return how many of these bytes `share_byte` has locked with other descriptors."""
    count = 0
    if sys.platform == "linux":
        unsearched = [offsets]
        while unsearched and count < count_max:
            part = unsearched.pop()
            wanted = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, part.start, part.stop - part.start, 0)
            kind, _, offset, _, _ = _FLOCK.unpack(fcntl.fcntl(fd, _F_OFD_GETLK, wanted))
            if kind != fcntl.F_UNLCK:  # The kernel names any one of the locks in the range.
                count += 1
                sides = (range(part.start, offset), range(offset + 1, part.stop))
                unsearched += [side for side in sides if side]
    return count


if sys.platform == "linux":

    def _exclude_java(fd: int) -> None:
        """Also take an `fcntl` lock, which is the kind that Java uses.

        NFS turns `flock` into an open file description (OFD) lock, which would conflict with
        `lockf`. So this is an OFD lock too, and both have the same owner.
        """
        try:
            # The zeros mean the whole file.
            fcntl.fcntl(fd, _F_OFD_SETLK, struct.pack("h62x", fcntl.F_WRLCK))
        except OSError as error:
            if error.errno != errno.EINVAL:  # Some sandboxes lack this kind.
                raise
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)


def try_lock_directory(path: str) -> int | None:
    """Lock a directory and return the descriptor, or None if it is locked already.

    On Windows, this creates a file in it.
    """
    fd = (
        open_file(f"{path}/{_LOCK_OF_DIRECTORY}", os.O_RDWR | os.O_CREAT)
        if sys.platform == "win32"
        else os.open(path, os.O_RDONLY)
    )
    is_locked = False
    try:
        is_locked = try_lock(fd)
    finally:
        if not is_locked:
            os.close(fd)
    return fd if is_locked else None
