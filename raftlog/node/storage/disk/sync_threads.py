"""The threads that wait for fsyncs, so that the event loop does not.

They replace asyncio's default executor, for two reasons. Each durable write needs an fsync on each
replica, so the CPU time of the executor's futures and locks matters. And the executor has only a
few threads, so on a slow disk the fsyncs of many partitions would follow each other, and delay all
other work. A file system can serve concurrent fsyncs with one flush of the disk.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Executor
from functools import cache, partial
from queue import SimpleQueue
from typing import Final

from raftlog.base.system.descriptors import after_fork
from raftlog.base.system.memory import address_space_bytes

THREADS_MIN: Final = 4  # The pool tries to have this many, whatever the limits of the system.
THREADS_MAX: Final = 64  # Further fsyncs wait for a free thread.
# A thread reserves up to 72 MiB of address space, for its stack and a heap of glibc. With one
# thread for this many bytes, the pool takes about a quarter of what `ulimit -v` allows.
ADDRESS_BYTES_PER_THREAD: Final = 256 * 1024 * 1024


class SyncThreads(Executor):
    """An executor for `run_in_executor` that grows with the number of concurrent fsyncs."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Callable[[], None], asyncio.Future[None]]] = SimpleQueue()
        self._counting = threading.Lock()
        self._thread_count = 0
        self._busy_count = 0
        self._threads_max = THREADS_MAX
        self._limit_to(address_space_bytes() // ADDRESS_BYTES_PER_THREAD)

    def submit(  # type: ignore[override]
        self, sync: Callable[..., None], *arguments: object
    ) -> asyncio.Future[None]:
        """Call `sync` in a thread, even if the future is cancelled meanwhile.

        Callers rely on that: `sync` may have to close a file descriptor.

        The future belongs to the running loop, so `run_in_executor` returns it without a wrapper.
        """
        if not self._thread_count:
            with self._counting:
                self._start_thread()
                self._thread_count += 1
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._jobs.put((partial(sync, *arguments), future))
        return future

    def _limit_to(self, count: int) -> None:
        self._threads_max = max(THREADS_MIN, min(self._threads_max, count))

    def _start_thread(self) -> None:
        # A daemon, so that a hung disk can't keep the process from ending.
        threading.Thread(target=self._work, name="raftlog-sync", daemon=True).start()

    def _work(self) -> None:
        while True:
            self._run_job(*self._jobs.get())
            with self._counting:
                if self._thread_count > self._threads_max:
                    self._thread_count -= 1
                    return

    def _run_job(self, sync: Callable[[], None], future: asyncio.Future[None]) -> None:
        self._become_busy()
        error = None
        try:
            sync()
        except Exception as raised:
            error = raised
        with self._counting:
            self._busy_count -= 1
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            future.get_loop().call_soon_threadsafe(_finish, future, error)

    def _become_busy(self) -> None:
        """Count this thread as busy. If it was the last idle one, start another for the next job.

        `submit` does not do this, because the start of a thread would block the event loop.
        """
        with self._counting:
            self._busy_count += 1
            if self._busy_count < self._thread_count or self._thread_count >= self._threads_max:
                return
            self._thread_count += 1
        try:
            self._start_thread()
        except RuntimeError, MemoryError:
            # The system allows no more threads. Give half of them back, because the node needs
            # some for other work.
            with self._counting:
                self._thread_count -= 1
                self._limit_to(self._thread_count // 2)


def _finish(future: asyncio.Future[None], error: Exception | None) -> None:
    if future.cancelled():
        return
    if error is None:
        future.set_result(None)
    else:
        future.set_exception(error)


sync_threads: Final = cache(SyncThreads)  # One pool for all files of this process.
after_fork(sync_threads.cache_clear)  # A child would inherit the pool without its threads.
