"""Settings of the C library's memory allocator, and the limit of the address space."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Final

LARGE_BUFFER_BYTES: Final = 8 * 2**20

# From glibc's malloc.h.
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8


def share_heap() -> None:
    """Let all new threads of this process allocate from the heaps that exist.

    glibc gives each thread a heap of its own, which keeps the most memory that the thread has ever
    needed. Threads that handle large buffers in turn need much less if they share one.
    """
    _set_malloc_option(_M_ARENA_MAX, 1)


def release_large_buffers() -> None:
    """Give each large buffer back to the system as soon as it is freed.

    By default, glibc takes buffers of up to 32 MiB from the heap. Small objects between them then
    keep the heap from shrinking. The price is a page fault for each page of a new large buffer.
    """
    _set_malloc_option(_M_MMAP_THRESHOLD, LARGE_BUFFER_BYTES)
    # glibc no longer adjusts this one now, and would shrink the heap after each small buffer.
    _set_malloc_option(_M_TRIM_THRESHOLD, 2 * LARGE_BUFFER_BYTES)


def _set_malloc_option(option: int, value: int) -> None:
    if sys.platform != "linux":
        return
    with suppress(ImportError, OSError, AttributeError):  # musl has no mallopt.
        import ctypes

        ctypes.CDLL(None).mallopt(option, value)


def address_space_bytes() -> int:
    """Return how much address space this process may use, as `ulimit -v` sets it."""
    if sys.platform == "win32":
        return sys.maxsize
    else:
        import resource

        soft, _ = resource.getrlimit(resource.RLIMIT_AS)
        return sys.maxsize if soft == resource.RLIM_INFINITY else soft
