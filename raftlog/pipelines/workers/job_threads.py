"""The threads in which handlers run.

They are daemons, unlike those of a ThreadPoolExecutor, so that a hung call does not keep the
process alive.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from raftlog.base.system.loops import new_loop

from .django_connections import close_connections
from .locks import Job


class JobThreads:
    """A pool that grows while a job waits and all threads are busy, up to `count_max()` threads."""

    def __init__(self, run: Callable[[Job], None], *, count_max: Callable[[], int]) -> None:
        self._run = run
        self._count_max = count_max
        self._jobs: SimpleQueue[Job | None] = SimpleQueue()
        self._lock = threading.Lock()
        self._count = 0
        self._busy_count = 0

    def submit(self, job: Job) -> None:
        with self._lock:
            self._jobs.put(job)
            self._grow()

    def close(self) -> None:
        self._jobs.put(None)

    def _grow(self) -> None:
        if self._busy_count == self._count < self._count_max() and not self._jobs.empty():
            try:
                threading.Thread(target=self._serve, name="raftlog-job", daemon=True).start()
                self._count += 1
            except RuntimeError:
                # The system allows no more threads, so the job waits for a busy one.
                if not self._count:
                    raise

    def _serve(self) -> None:
        while (job := self._jobs.get()) is not None:
            with self._lock:
                self._busy_count += 1
                self._grow()
            self._run(job)
            with self._lock:
                self._busy_count -= 1
        self._jobs.put(None)  # This ends the next thread.
        close_connections(is_thread_ending=True)


class LoopThread:
    """The event loop for the coroutines of `work`, whose caller has none."""

    def __init__(self) -> None:
        self.loop = new_loop()
        self._is_closing = False
        threading.Thread(target=self._run, name="raftlog-async-jobs", daemon=True).start()

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self._stop)

    def _stop(self) -> None:
        self._is_closing = True
        self.loop.stop()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):
            # A job may cancel all tasks or stop the loop. Later jobs still need the loop.
            while not self._is_closing:
                # These leave the loop if a job's own task raises them. The job gets them too.
                with suppress(SystemExit, KeyboardInterrupt):
                    self.loop.run_forever()
