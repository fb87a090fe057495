"""Implements files.py for Linux and macOS."""

from __future__ import annotations

import errno
import os
import sys
from collections.abc import Sequence
from typing import Final

from raftlog.base.system.cached_reads import RWF_NOWAIT, find_preadv

assert sys.platform != "win32"

_OWNER_ONLY: Final = 0o600
_UNSUPPORTED: Final = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY})

pread = os.pread
truncate = os.ftruncate
duplicate = os.dup

READ_CACHED: Final = RWF_NOWAIT if sys.platform == "linux" else 0
pread_cached: Final = find_preadv()


def _write_joined(
    fd: int, buffers: Sequence[bytes | bytearray | memoryview], offset: int, /
) -> int:
    return os.pwrite(fd, b"".join(buffers), offset)


# A Python that was built for macOS 10 lacks it.
pwritev = os.pwritev if hasattr(os, "pwritev") else _write_joined


def open_file(path: str | os.PathLike[str], flags: int) -> int:
    return os.open(path, flags, _OWNER_ONLY)


def native_path(path: str | os.PathLike[str]) -> str:
    return os.fspath(path)


def absolute_path(path: str | os.PathLike[str]) -> str:
    return os.path.abspath(path)


if sys.platform == "darwin":
    import fcntl

    def sync_file(fd: int, /) -> None:
        """Use F_FULLFSYNC, because the fsync of macOS may leave data in the drive's cache."""
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
        except OSError as error:
            # After an error of the disk, an fsync could succeed without the data.
            if error.errno not in _UNSUPPORTED:
                raise
            os.fsync(fd)  # Some network drives offer nothing better.

    sync_data = sync_file
else:
    sync_file = os.fsync
    sync_data = os.fdatasync


def sync_directory(path: str | os.PathLike[str]) -> None:
    """Flush a directory, if that is possible. Some network drives can't."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except PermissionError:
        return  # This user may write to the directory, but not open it.
    try:
        sync_file(fd)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(fd)


def is_held(path: str) -> bool:
    return False


def is_busy(error: OSError) -> bool:
    return False
