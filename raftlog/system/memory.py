"""Settings of the C library's memory allocator, and the limit of the address space."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

_M_ARENA_MAX: Final = -8  # From glibc's malloc.h.


def share_heap() -> None:
    """Let all new threads of this process allocate from the heaps that exist.

    glibc gives each thread a heap of its own, which keeps the most memory that the thread has ever
    needed. Threads that handle large buffers in turn need much less if they share one.
    """
    if sys.platform != "linux":
        return
    with suppress(ImportError, OSError, AttributeError):  # musl has no mallopt.
        import ctypes

        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def address_space_bytes() -> int:
    """Return how much address space this process may use, as `ulimit -v` sets it."""
    if sys.platform == "win32":
        return sys.maxsize
    else:
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_AS)
        return sys.maxsize if soft == resource.RLIM_INFINITY else soft
