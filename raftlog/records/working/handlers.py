"""Calls the user's function for each job, in threads."""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from queue import SimpleQueue
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.records.record import ConsumedRecord, record_of

from .locks import Job

HUNG_MAX: Final = 100  # The most threads that may replace those of calls over the time limit.


class Reject(Exception):
    """Raise this in a handler of `work` to make the job a dead letter, without another attempt."""


class Handlers:
    """The running jobs. Call `close` at the end.

    The threads are daemons, unlike those of a ThreadPoolExecutor, so that a hung call does not keep
    the process alive. All coroutines run in one event loop, so that they can share connections.
    """

    def __init__(
        self,
        handler: Callable[[ConsumedRecord], object],
        *,
        threads: int,
        time_limit_s: float,
        on_end: Callable[[], None],
    ) -> None:
        self.running: set[Job] = set()
        self._handler = handler
        self._threads = threads
        self._time_limit_s = time_limit_s
        self._on_end = on_end
        self._waiting: deque[Job] = deque()  # Only a late answer brings more jobs than fit.
        self._deadlines_s: dict[Job, float] = {}  # When each started job reaches its time limit.
        self._starting: SimpleQueue[Job | None] = SimpleQueue()
        self._ended: deque[tuple[Job, BaseException | None]] = deque()
        self._thread_count = 0
        self._call_count = 0  # The calls that have not returned, even those over the time limit.
        self._loop = asyncio.new_event_loop()
        self._closing = asyncio.Event()
        threading.Thread(target=self._run_loop, name="raftlog-async-jobs", daemon=True).start()

    def close(self) -> None:
        for _ in range(self._thread_count):
            self._starting.put(None)
        self._loop.call_soon_threadsafe(self._closing.set)

    @property
    def free_count(self) -> int:
        return max(0, self._threads - len(self.running))

    def start(self, job: Job) -> None:
        self.running.add(job)
        self._waiting.append(job)
        self._start_waiting()

    def take_ended(self) -> Iterator[tuple[Job, BaseException | None]]:
        """Yield the jobs that have ended or are over the time limit, each with its error."""
        while self._ended:
            job, error = self._ended.popleft()
            self._call_count -= 1
            if job in self.running:
                yield self._end(job), error
        now_s = time.monotonic()
        for job in [job for job, deadline_s in self._deadlines_s.items() if deadline_s <= now_s]:
            yield self._end(job), TimeoutError(f"it ran for time_limit_s={self._time_limit_s:g}")
        self._start_waiting()

    def check(self) -> None:
        """Raise ClientError if too many calls hang. Only the end of the process frees them."""
        hung_count = self._call_count - len(self._deadlines_s)
        if hung_count > self._threads + HUNG_MAX:
            raise ClientError(
                f"{hung_count} calls of the handler are over time_limit_s and have not returned; "
                "give the handler's own requests a timeout"
            )

    def _end(self, job: Job) -> Job:
        self.running.remove(job)
        del self._deadlines_s[job]
        return job

    def _start_waiting(self) -> None:
        while self._waiting and len(self._deadlines_s) < self._threads:
            job = self._waiting.popleft()
            self._deadlines_s[job] = time.monotonic() + self._time_limit_s
            self._starting.put(job)
            self._call_count += 1
            if self._call_count > self._thread_count:
                self._thread_count += 1
                threading.Thread(target=self._serve, name="raftlog-job", daemon=True).start()

    def _serve(self) -> None:
        while (job := self._starting.get()) is not None:
            self._ended.append((job, self._call(job)))
            self._on_end()

    def _call(self, job: Job) -> BaseException | None:
        assert job.record is not None
        try:
            result = self._handler(record_of(job.record))
            if result is not None and inspect.isawaitable(result):
                awaited = self._await(job, result)
                return asyncio.run_coroutine_threadsafe(awaited, self._loop).result()
        except BaseException as error:
            return error
        return None

    async def _await(self, job: Job, result: Awaitable[object]) -> BaseException | None:
        left_s = self._deadlines_s.get(job, 0) - time.monotonic()
        if left_s <= 0 and inspect.iscoroutine(result):
            result.close()
            return TimeoutError("it did not start, because another job blocked the event loop")
        try:
            async with asyncio.timeout(left_s):
                outcome = await result
                # It may return work that has not run. Other awaitables are only values: the model
                # of an ORM can return itself for ever.
                while inspect.iscoroutine(outcome) or asyncio.isfuture(outcome):
                    outcome = await outcome
        except BaseException as error:
            return error
        return None

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            closed = self._loop.create_task(self._closing.wait())
            while not closed.done():
                # These leave the loop if a job's own task raises them. The job gets them too.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_until_complete(closed)
