"""Makes Python on Linux behave like Python on macOS, in the ways that matter to raftlog.

It applies to every process that has this directory in PYTHONPATH.

It imitates only known differences. It does not imitate kqueue, APFS, most of BSD's sockets, or the
wheels of macOS.
"""

from __future__ import annotations

import ctypes  # noqa: F401
import errno
import fcntl
import os
import resource
import select
import socket
import stat
import struct
import subprocess  # noqa: F401
import sys
import sysconfig
import urllib.request  # noqa: F401
import uuid  # noqa: F401
from typing import Any

OPEN_FILES_MAX = 256
ONLY_ON_LINUX = {
    os: (
        "fdatasync",
        "posix_fadvise",
        "posix_fallocate",
        "RWF_NOWAIT",
        "sched_getaffinity",
        "pidfd_open",
        "splice",
        "eventfd",
        "pipe2",
    ),
    resource: ("prlimit",),
    select: ("epoll",),
    socket: ("TCP_KEEPIDLE", "TCP_QUICKACK", "TCP_USER_TIMEOUT"),
}
ABSENT_DIRECTORIES = ("/proc/", "/dev/shm/", "/sys/")
F_GETPATH = 50
F_FULLFSYNC = 51

os.process_cpu_count = os.cpu_count  # On Linux, it calls `sched_getaffinity`.

real_fcntl = fcntl.fcntl
real_flock = fcntl.flock
real_readlink = os.readlink
real_access = os.access


def is_absent(path: object) -> bool:
    return isinstance(path, str | os.PathLike) and f"{os.fspath(path)}/".startswith(
        ABSENT_DIRECTORIES
    )


def hide_directories(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("open", "os.listdir", "os.scandir", "os.mkdir") and is_absent(arguments[0]):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), arguments[0])
    if event == "ctypes.dlsym" and arguments[1] in (
        "prctl",
        "tee",
        "syncfs",
        "fallocate",
        "unshare",
        "setns",
    ):
        raise AttributeError(arguments[1])


def readlink(path: Any, **options: Any) -> Any:
    hide_directories("open", (path,))
    return real_readlink(path, **options)


def control(fd: int, command: int, *arguments: Any) -> Any:
    if command == F_FULLFSYNC:
        return os.fsync(fd)
    if command == F_GETPATH:
        return os.fsencode(real_readlink(f"/proc/self/fd/{fd}")) + b"\0"
    return real_fcntl(fd, command, *arguments)


def flock(fd: Any, operation: int) -> None:
    """Also take a lock that conflicts with `lockf`, because macOS keeps both kinds in one table."""
    real_flock(fd, operation)
    is_writable = real_fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE != os.O_RDONLY
    if (
        operation & fcntl.LOCK_EX
        and is_writable
        and stat.S_ISREG(os.fstat(fd if isinstance(fd, int) else fd.fileno()).st_mode)
    ):
        real_fcntl(fd, fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, 0, 0, 0))


# This and some imports above load other modules by the name of the system.
sysconfig.get_config_vars()
sys.platform = "darwin"
for module, names in ONLY_ON_LINUX.items():
    for name in names:
        vars(module).pop(name, None)
        if name in getattr(module, "__all__", ()):
            module.__all__.remove(name)
sys.modules.pop("selectors")  # It has chosen epoll.
vars(fcntl).update(fcntl=control, flock=flock, F_GETPATH=F_GETPATH, F_FULLFSYNC=F_FULLFSYNC)
vars(os).update(
    readlink=readlink,
    access=lambda path, *more, **options: (
        not is_absent(path) and real_access(path, *more, **options)
    ),
)
sys.addaudithook(hide_directories)
resource.setrlimit(
    resource.RLIMIT_NOFILE, (OPEN_FILES_MAX, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
)
