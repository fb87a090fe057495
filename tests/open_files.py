"""Which files this process has open, for tests that look for files left open."""

from __future__ import annotations

import contextlib
import os


def open_files(start: str) -> int:
    """Return how many open files have a path, or a kind such as `net:`, that starts like this.

    Clients of earlier tests open others at any time.
    """
    found = []
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(FileNotFoundError):  # Such as the one that listed the directory.
            found.append(os.readlink(f"/proc/self/fd/{number}"))
    return sum(name.startswith(start) for name in found)
