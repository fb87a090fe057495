"""A thread pool for a drive that may hang.

Its threads are daemons. Unlike those of ThreadPoolExecutor, they do not keep the process alive.
"""

from __future__ import annotations

import asyncio
import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, Final

THREADS_MAX: Final = 16
WAITING_MAX: Final = 1000  # Calls that no thread has begun.
CALL_S_MAX: Final = 120


class Threads:
    """The thread pool of one store. Only one event loop may use it.

    Each store has its own pool, so that a hung drive does not block the log directories.
    """

    def __init__(self) -> None:
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], object]] | None] = SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._count = 0

    async def run[Result](self, action: Callable[[], Result]) -> Result:
        """Return the result of `action`.

        Raises OSError if the drive does not answer. The action may then still happen.
        """
        if self._calls.qsize() >= WAITING_MAX:
            raise OSError(errno.EBUSY, f"{WAITING_MAX} requests are waiting for the drive")
        try:
            async with asyncio.timeout(CALL_S_MAX):
                return await asyncio.wrap_future(self.begin(action))
        except TimeoutError:
            raise OSError(errno.ETIMEDOUT, "the drive did not answer in time") from None

    def begin[Result](self, action: Callable[[], Result]) -> Future[Result]:
        """Queue `action` without waiting for it, and start a thread if none is idle."""
        future: Future[Result] = Future()
        self._calls.put((future, action))
        if not self._idle.acquire(blocking=False) and self._count < THREADS_MAX:
            self._count += 1
            threading.Thread(target=self._work, name="archive", daemon=True).start()
        return future

    def close(self) -> None:
        """Tell each thread to end after the queued calls. This does not wait for them."""
        for _ in range(self._count):
            self._calls.put(None)
        self._count = 0
        # The ending threads keep the old semaphore, so they do not count as idle.
        self._idle = threading.Semaphore(0)

    def _work(self) -> None:
        idle = self._idle
        while call := self._calls.get():
            _complete(*call)
            del call  # An idle thread must not keep a buffer.
            idle.release()


def _complete(future: Future[Any], action: Callable[[], object]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(action())
        except Exception as error:
            future.set_exception(error)
