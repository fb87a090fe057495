"""Waits for a lock with a timeout, in a way that Ctrl-C can't leave it locked."""

from __future__ import annotations

import threading
from collections.abc import Callable


def run_locked[T](
    lock: threading.Lock, work: Callable[[], T], *, timeout_s: float, if_busy: Callable[[], T]
) -> T:
    """Return the result of `work` under the lock, or that of `if_busy` after the timeout.

    A context manager would not do: KeyboardInterrupt can be raised as its `__exit__` begins.
    """
    results: list[bool] = []
    try:
        # Python handles signals after a call, before it assigns the result. Here, C code stores it.
        results.extend(map(lock.acquire, (True,), (timeout_s,), strict=True))
        return work() if results[0] else if_busy()
    finally:
        if results and results[0]:
            lock.release()
