"""Reads from Linux's page cache without waiting for the disk.

A Python that was built against an old C library, such as conda-forge's, has no `os.RWF_NOWAIT`, and
its `os.preadv` refuses all flags. The C library of the machine is then called directly.
Source: preadv2(2).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from typing import Final

RWF_NOWAIT: Final = 8

# Gets a descriptor, buffers, an offset and flags, like `os.preadv`.
type Preadv = Callable[[int, Sequence[bytearray], int, int], int]


def find_preadv() -> Preadv | None:
    """Return a `preadv` that accepts RWF_NOWAIT, or None if there is none."""
    if sys.platform != "linux":
        return None
    return os.preadv if hasattr(os, "RWF_NOWAIT") else preadv_of_libc()


def preadv_of_libc() -> Preadv | None:
    """Return the C library's `preadv2` for one buffer, or None if it can't be called."""
    try:
        import ctypes

        libc = ctypes.CDLL(None, use_errno=True)
        # Both have offsets of 64 bits: the first in glibc, and the second in musl.
        preadv2 = getattr(libc, "preadv64v2", None) or libc.preadv2
    except ImportError, OSError, AttributeError:
        return None
    iovec = ctypes.c_size_t * 2  # An address and a size.
    preadv2.restype = ctypes.c_ssize_t
    preadv2.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64, ctypes.c_int)

    def preadv(fd: int, buffers: Sequence[bytearray], offset: int, flags: int) -> int:
        (buffer,) = buffers
        if not buffer:
            return 0
        first_byte = ctypes.c_char.from_buffer(buffer)
        target = iovec(ctypes.addressof(first_byte), len(buffer))
        read_bytes: int = preadv2(fd, target, 1, offset, flags)
        if read_bytes < 0:
            error_number = ctypes.get_errno()
            raise OSError(error_number, os.strerror(error_number))
        return read_bytes

    return preadv
