"""Calls the user's function for each job, in threads."""

from __future__ import annotations

import asyncio
import inspect
import math
import socket
import threading
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import nullcontext, suppress
from queue import SimpleQueue
from typing import Final

from raftlog.client.errors import ClientError
from raftlog.protocol.letter_headers import Failure
from raftlog.records.record import JobRecord
from raftlog.records.text.lines import Consumed
from raftlog.system.clocks import monotonic_s
from raftlog.system.loops import new_loop

from . import logger
from .django_connections import close_connections, own_orm_thread, uses_django
from .locks import Job

GRACE_S_MIN: Final = 10.0
HUNG_MAX: Final = 100  # The most threads that may replace those of calls over the time limit.


class Reject(Exception):
    """Raise this in a handler of `work` to make the job a dead letter, without another attempt."""


def failure_of(error: BaseException) -> Failure:
    """Return what a dead letter says about the error of a handler."""
    while isinstance(error, BaseExceptionGroup):  # Its own text only counts the errors in it.
        error = error.exceptions[0]
    text = "".join(traceback.format_exception_only(error)).strip().removeprefix(f"{__name__}.")
    # A file name in the message may have surrogates, which are not valid in UTF-8.
    return Failure(text.encode(errors="replace").decode(), socket.gethostname()).shortened()


def _unwrapped(error: BaseException) -> BaseException:
    """Return the `Reject` that a task group has wrapped, unless the group has other errors too."""
    while isinstance(error, BaseExceptionGroup) and error.split(Reject)[1] is None:
        error = error.exceptions[0]
    return error


class Handlers:
    """The running jobs. Call `close` at the end.

    The threads are daemons, unlike those of a ThreadPoolExecutor, so that a hung call does not keep
    the process alive. All coroutines run in one event loop, so that they can share connections.

    A function can't be stopped at its time limit. It is `overdue` then, and frees its place, but
    the job fails only after `grace_s` more. Until then no retry starts, so a late success counts.
    """

    def __init__(
        self,
        handler: Callable[[JobRecord], object],
        decode: Callable[[Consumed, int], JobRecord],
        *,
        threads: int,
        time_limit_s: float,
        grace_s: float | None = None,
    ) -> None:
        self.running: set[Job] = set()
        self.overdue: set[Job] = set()
        self.on_end: Callable[[], None] = lambda: None  # Wakes the worker, from any thread.
        self.longest_s: float | None = None  # The longest call that has succeeded.
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler)
        self._decode = decode
        self._threads = threads
        self._time_limit_s = time_limit_s
        self._too_slow = f"it ran for time_limit_s={time_limit_s:g}"
        self._grace_s = max(time_limit_s, GRACE_S_MIN) if grace_s is None else grace_s
        self._waiting: deque[Job] = deque()  # Only a late answer brings more jobs than fit.
        # The jobs that have succeeded after their grace period, and need no other run.
        self.succeeded_late: deque[Consumed | None] = deque(maxlen=HUNG_MAX)
        self._starting: SimpleQueue[Job | None] = SimpleQueue()
        self._ended: deque[tuple[Job, BaseException | None]] = deque()
        self._thread_count = 0
        self._call_count = 0  # The calls that have not returned, even those over the time limit.
        self._loop = new_loop()
        self._closing = asyncio.Event()
        threading.Thread(target=self._run_loop, name="raftlog-async-jobs", daemon=True).start()

    def close(self) -> None:
        for _ in range(self._thread_count):
            self._starting.put(None)
        self._loop.call_soon_threadsafe(self._closing.set)

    @property
    def free_count(self) -> int:
        return max(0, self._threads - len(self.running) + len(self.overdue))

    @property
    def _busy_count(self) -> int:
        return len(self.running) - len(self._waiting) - len(self.overdue)

    def running_s(self, job: Job) -> float:
        """Return for how long a job's current call has run, or 0 if it does not run."""
        started_s = job.deadline_s - self._time_limit_s
        return max(0.0, monotonic_s() - started_s) if job in self.running else 0.0

    def start(self, job: Job) -> None:
        job.deadline_s = math.inf
        self.running.add(job)
        self._waiting.append(job)
        self._start_waiting()

    def take_ended(self) -> Iterator[tuple[Job, BaseException | None]]:
        """Yield the jobs that have ended or are past their grace period, each with its error."""
        while self._ended:
            job, error = self._ended.popleft()
            self._call_count -= 1
            if job in self.running:
                yield self._end(job), None if error is None else _unwrapped(error)
            elif error is None:
                logger.warning("job %s has succeeded long after time_limit_s; raise that", job)
                self.succeeded_late.append(job.record)
        now_s = monotonic_s()
        overdue = {job for job in self.running if job.deadline_s <= now_s}
        for job in overdue - self.overdue:
            logger.warning("job %s is overdue: %s", job, self._too_slow)
        self.overdue = overdue
        for job in [job for job in overdue if job.deadline_s + self._grace_s <= now_s]:
            yield self._end(job), TimeoutError(self._too_slow)
        self._start_waiting()

    def check(self) -> None:
        """Raise ClientError if too many calls hang. Only the end of the process frees them."""
        hung_count = self._call_count - self._busy_count
        if hung_count > self._threads + HUNG_MAX:
            raise ClientError(
                f"{hung_count} calls of the handler are over time_limit_s and have not returned; "
                "give the handler's own requests a timeout"
            )

    def _end(self, job: Job) -> Job:
        self.running.remove(job)
        self.overdue.discard(job)
        return job

    def _start_waiting(self) -> None:
        while self._waiting and self._busy_count < self._threads:
            job = self._waiting.popleft()
            job.deadline_s = monotonic_s() + self._time_limit_s
            self._starting.put(job)
            self._call_count += 1
            if self._call_count > self._thread_count:
                self._thread_count += 1
                threading.Thread(target=self._serve, name="raftlog-job", daemon=True).start()

    def _serve(self) -> None:
        while (job := self._starting.get()) is not None:
            self._ended.append((job, self._run(job)))
            self.on_end()
        close_connections(is_thread_ending=True)

    def _run(self, job: Job) -> BaseException | None:
        """Handle the records of a job until one fails, and return its error."""
        try:
            while (result := self._call(job)) is None:
                if not self._advance(job):
                    return None
            # As the task's result, an error would keep the handler's variables in a cycle.
            errors: list[BaseException] = []
            awaited = self._run_async(job, result, errors)
            asyncio.run_coroutine_threadsafe(awaited, self._loop).result()
            return errors.pop() if errors else None
        except BaseException as error:
            return error

    async def _run_async(
        self, job: Job, result: Awaitable[object] | None, errors: list[BaseException]
    ) -> None:
        """Continue `_run` in the event loop, without a change of threads for each record."""
        try:
            while True:
                if result is not None:
                    async with own_orm_thread() if uses_django() else nullcontext():
                        await self._await(job, result)
                if not self._advance(job):
                    return
                if self._is_async:
                    result = self._call(job)
                else:
                    result = await asyncio.to_thread(self._call, job)
        except BaseException as error:
            errors.append(error)

    def _advance(self, job: Job) -> bool:
        deadline_s = monotonic_s() + self._time_limit_s
        took_s = deadline_s - job.deadline_s
        if self.longest_s is None or took_s > self.longest_s:
            self.longest_s = took_s
        job.deadline_s = deadline_s
        return job.advance()

    def _call(self, job: Job) -> Awaitable[object] | None:
        """Call the handler, and return its result if that has to be awaited."""
        assert job.record is not None
        close_connections()
        try:
            result = self._handler(self._decode(job.record, job.attempt))
        finally:
            close_connections()
        return result if result is not None and inspect.isawaitable(result) else None

    async def _await(self, job: Job, result: Awaitable[object]) -> None:
        left_s = job.deadline_s - monotonic_s()
        if left_s <= 0 and inspect.iscoroutine(result):
            result.close()
            raise TimeoutError("it did not start, because another job blocked the event loop")
        try:
            async with asyncio.timeout(left_s) as limit:
                outcome = await result
                # If the handler returns a coroutine or a future, await that too. Do not await other
                # objects: awaiting an ORM's model may return the same model, in an endless loop.
                while inspect.iscoroutine(outcome) or asyncio.isfuture(outcome):
                    outcome = await outcome
        except TimeoutError as error:
            if limit.expired():
                error.args = (self._too_slow,)
            raise

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop):
            closed = self._loop.create_task(self._closing.wait())
            while not closed.done():
                # These leave the loop if a job's own task raises them. The job gets them too.
                with suppress(SystemExit, KeyboardInterrupt):
                    self._loop.run_until_complete(closed)
