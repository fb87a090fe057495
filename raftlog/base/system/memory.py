"""Settings of the C library's memory allocator, and the limits of a process's memory."""

from __future__ import annotations

import os
import re
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

LARGE_BUFFER_BYTES: Final = 8 * 2**20
TRIM_INTERVAL_S: Final = 15.0  # A busy process takes the pages again, so this must be rare.

# From glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

# For cgroups v2 and v1: the controller's name, its file with the limit, and its line in memory.stat
# for the memory that the kernel can't reclaim.
_CGROUPS: Final = (
    ("", "memory.max", "anon"),
    ("", "memory.high", "anon"),
    ("memory", "memory.limit_in_bytes", "total_rss"),
)
_UNLIMITED_BYTES: Final = 2**62  # Version 1 has a larger number for "no limit".


class CgroupLimit(NamedTuple):
    """The limit of the memory of all processes in a cgroup."""

    folder: Path
    size_bytes: int
    used_line: str  # The line in memory.stat for the memory that the kernel can't reclaim.


def share_heap() -> None:
    """Let all new threads of this process allocate from the heaps that exist.

    glibc gives each thread a heap of its own, which keeps the most memory that the thread has ever
    needed. Threads that handle large buffers in turn need much less if they share one.
    """
    _set_malloc_option(_M_ARENA_MAX, 1)


def release_large_buffers(size_bytes_min: int = LARGE_BUFFER_BYTES) -> None:
    """Give each large buffer back to the system as soon as it is freed.

    By default, glibc takes buffers of up to 32 MiB from the heap. Small objects between them then
    keep the heap from shrinking. The price is a page fault for each page of a new large buffer.
    """
    _set_malloc_option(_M_MMAP_THRESHOLD, size_bytes_min)
    # glibc no longer adjusts this one now, and would shrink the heap after each small buffer.
    _set_malloc_option(_M_TRIM_THRESHOLD, 2 * size_bytes_min)


def trim_heap() -> None:
    """Give the free pages of the heap back to the system, also those between used ones."""
    _call_glibc("malloc_trim", 0)


def keep_heap_trimmed() -> None:
    """Give back the memory that bursts of work leave. Call this before any thread starts."""

    def trim_for_ever() -> None:
        while True:
            time.sleep(TRIM_INTERVAL_S)
            trim_heap()

    if sys.platform == "linux":
        share_heap()  # glibc does not trim the end of a thread's own heap.
        threading.Thread(target=trim_for_ever, name="raftlog-trim", daemon=True).start()


def _set_malloc_option(option: int, value: int) -> None:
    _call_glibc("mallopt", option, value)


def _call_glibc(name: str, *arguments: int) -> None:
    if sys.platform != "linux":
        return
    with suppress(ImportError, OSError, AttributeError):  # musl lacks these functions.
        import ctypes

        ctypes.CDLL(None)[name](*arguments)


def address_space_bytes() -> int:
    """Return how much address space this process may use, as `ulimit -v` sets it."""
    if sys.platform == "win32":
        return sys.maxsize
    else:
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_AS)
        return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def available_bytes(root: Path = Path("/")) -> int:
    """Estimate how much more memory the children of this process can use without swapping.

    Linux tells that in files below `root`, also for a container.
    """
    found = [sys.maxsize]
    with suppress(OSError):
        machine_bytes = machine_available_bytes(root)
        if machine_bytes is not None:
            found.append(machine_bytes)
        for folder, size_bytes, used_line in cgroup_limits(root):
            with suppress(OSError):
                found.append(size_bytes - _number(folder / "memory.stat", used_line))
    return min(found)


def machine_available_bytes(root: Path) -> int | None:
    """Return how much memory the whole machine has available, or None on Windows.

    Systems without Linux's figure are taken to have a quarter of their memory available. Raises
    OSError.
    """
    with suppress(FileNotFoundError, PermissionError):
        return 1024 * _number(root / "proc/meminfo", "MemAvailable:")
    if sys.platform == "win32":
        return None
    else:
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 4


def cgroup_limits(root: Path) -> list[CgroupLimit]:
    """Return the limits of this process's cgroup, and of those above it.

    Raises OSError if there may be a limit that could not be read this time.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(encoding="utf-8").splitlines()
    except FileNotFoundError, PermissionError:
        return []
    paths = dict(line.split(":", 2)[1:] for line in lines)
    found = []
    for controller, limit_file, used_line in _CGROUPS:
        own = Path(paths.get(controller, "").lstrip("/"))
        for group in (own, *own.parents):
            folder = root / "sys/fs/cgroup" / controller / group
            # Without a limit, the file of version 2 has "max".
            with suppress(FileNotFoundError, NotADirectoryError, PermissionError, ValueError):
                size_bytes = int((folder / limit_file).read_bytes())
                if size_bytes < _UNLIMITED_BYTES:
                    found.append(CgroupLimit(folder, size_bytes, used_line))
    return found


def _number(path: Path, name: str) -> int:
    """Return the number on the line of a file that begins with `name`. Raises OSError."""
    found = re.search(rf"(?m)^{name}\s+(\d+)", path.read_text(encoding="utf-8"))
    if found is None:
        raise FileNotFoundError(f"{path} has no {name}")
    return int(found[1])
