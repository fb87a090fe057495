"""The open files of this process: how many it may have, and which it has."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from typing import Final

_OPEN_MAX_OF_MACOS: Final = 10_240  # Its hard limit is infinite, but it may refuse more than this.
_PATH_BYTES_MAX: Final = 1024


def raise_limit(wanted: int | None = None) -> None:
    """Raise the limit of open files, by default as far as possible.

    It is 256 on macOS and often 1,024 on Linux. Windows has none to raise.
    """
    if sys.platform != "win32":
        import resource

        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        for limit in (min(wanted or hard, hard), _OPEN_MAX_OF_MACOS):
            with contextlib.suppress(ValueError, OSError):
                if soft < limit:
                    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
                return


def limit() -> int:
    """Return how many files this process may have open now."""
    if sys.platform == "win32":
        return sys.maxsize
    else:
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def after_fork(work: Callable[[], object]) -> None:
    """Call `work` in each process that this one forks. Windows has no fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=work)


def open_descriptors() -> Iterator[int]:
    """Yield the descriptors of this process, as far as the system tells them.

    Some may be closed already.
    """
    with contextlib.suppress(OSError):
        yield from map(int, os.listdir("/proc/self/fd" if sys.platform == "linux" else "/dev/fd"))


def path_of(fd: int) -> str:
    """Return the path of an open file or directory, without symbolic links.

    This works on Linux and macOS.
    """
    if sys.platform == "darwin":
        import fcntl

        padded = fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(_PATH_BYTES_MAX))
        path, _, _ = padded.partition(b"\0")
        return os.fsdecode(path)
    return os.readlink(f"/proc/self/fd/{fd}")


def memory_directory() -> str | None:
    """Return a directory whose files are kept in memory, if the system has one."""
    return "/dev/shm" if sys.platform == "linux" and os.access("/dev/shm", os.W_OK) else None
