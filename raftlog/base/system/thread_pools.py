"""Thread pools that all nodes of a process share."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import cache

from raftlog.base.system.descriptors import after_fork


def shared_pool(name: str, *, threads_max: int) -> Callable[[], ThreadPoolExecutor]:
    """Return a function that returns this process's pool.

    A forked child gets a new pool, because it would inherit that of its parent without the threads.
    """
    pool = cache(lambda: ThreadPoolExecutor(threads_max, thread_name_prefix=name))
    after_fork(pool.cache_clear)
    return pool
