"""Finds out from outside what another thread of this process is doing."""

from __future__ import annotations

import contextlib
import sys
from pathlib import Path


def waits_in_call(native_id: int, *, cpu_share: float) -> bool:
    """True if a thread sleeps in a system call. False if it computes, or waits for a processor.

    Only Linux tells that. Elsewhere, it is guessed from `cpu_share`, the share of a processor that
    the whole process has just used.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            status = Path(f"/proc/self/task/{native_id}/stat").read_bytes()
            # The state follows the thread's name. S and D are the two kinds of sleep.
            return status.rpartition(b") ")[2].startswith((b"S", b"D"))
    return cpu_share < 0.5
