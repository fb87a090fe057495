"""Calls the user's function for each job: a plain one in a thread, and a coroutine as a task."""

from __future__ import annotations

import asyncio
import inspect
import math
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterator
from contextlib import ExitStack, closing, nullcontext, suppress
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raftlog.base.lateness import GROWING_S
from raftlog.base.protocol.letter_headers import EXCEPTION_CHARS_MAX, Failure
from raftlog.base.system.clocks import monotonic_s
from raftlog.base.text.stored_errors import stored_error
from raftlog.clients.admin.holdups import is_unusually_long
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.record import JobRecord
from raftlog.clients.records.text.record_types import Consumed

from . import logger
from .caller import Caller
from .delays import Retry
from .django_connections import close_connections, own_orm_thread, uses_django
from .job_threads import JobThreads, LoopThread
from .locks import Job
from .spans import end_span, start_span

TIME_LIMIT_S: Final = 1800  # The default.
GRACE_S_MIN: Final = 10.0
DECODING_THREADS_MAX: Final = 4  # They serve all coroutines whose decoding may block.
HUNG_MAX: Final = 100  # The most threads that may replace those of calls over the time limit.


class Reject(Exception):
    """Raise this in a handler of `work` to make the job a dead letter, without another attempt."""


def failure_of(error: BaseException) -> Failure:
    """Return what a dead letter says about the error of a handler, without secrets."""
    while isinstance(error, BaseExceptionGroup):  # Its own text only counts the errors in it.
        error = error.exceptions[0]
    # A rejection is a decision, and has no place that someone would have to look up.
    is_rejection = isinstance(error, Reject)
    text = stored_error(error, has_place=not is_rejection, chars_max=EXCEPTION_CHARS_MAX)
    return Failure(text.removeprefix(f"{__name__}."), socket.gethostname()).shortened()


def _unwrapped(error: BaseException) -> BaseException:
    """Return a task group's longest `Retry`, or else its `Reject`, unless it has other errors."""
    if not isinstance(error, BaseExceptionGroup) or error.split((Reject, Retry))[1] is not None:
        return error
    errors = [_unwrapped(each) for each in error.exceptions]
    retries = [each for each in errors if isinstance(each, Retry)]
    return max(retries, key=lambda retry: retry.after_s) if retries else errors[0]


@dataclass(slots=True, eq=False)
class _Call:
    """One call of the handler, for the current record of a job."""

    job: Job
    context: Context
    span: Any = None
    task: asyncio.Task[None] | None = None  # The loop keeps only a weak reference.
    error: BaseException | None = None


class Handlers:
    """The running jobs. Call `close` at the end.

    All coroutines run in one event loop, so that they can share connections, and hold no thread.
    With a `caller`, that is its loop, and each call gets a copy of its context. Otherwise each call
    gets an empty context.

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
        group: str = "",
        caller: Caller | None = None,
        decoding_blocks: bool = False,
    ) -> None:
        self.running: set[Job] = set()
        self.overdue: set[Job] = set()
        self.on_end: Callable[[], None] = lambda: None  # Wakes the worker, from any thread.
        self.on_error: Callable[[Job, BaseException], None] = lambda job, error: None
        self.longest_s: float | None = None  # The longest call that has succeeded.
        self._handler = handler
        self._is_async = inspect.iscoroutinefunction(handler)
        self._decode = decode
        self._decoding_blocks = decoding_blocks
        self._group = group
        self.threads = threads
        self._time_limit_s = time_limit_s
        self._too_slow = f"it ran for time_limit_s={time_limit_s:g}"
        self._grace_s = max(time_limit_s, GRACE_S_MIN) if grace_s is None else grace_s
        self._waiting: deque[Job] = deque()  # The jobs for which no thread is free.
        # The jobs that have succeeded after their grace period, and need no other run.
        self.succeeded_late: deque[Consumed | None] = deque(maxlen=HUNG_MAX)
        self._ended: deque[tuple[Job, BaseException | None]] = deque()
        self._call_count = 0  # The calls that have not returned, even those over the time limit.
        self._in_loop: set[_Call] = set()
        self._pool = JobThreads(self._run_in_thread, count_max=self._threads_needed)
        self._owned = ExitStack()
        if caller is None:
            self._loop = self._owned.enter_context(closing(LoopThread())).loop
            self._context = Context()
        else:
            self._loop = caller.loop
            self._context = caller.context

    def close(self) -> None:
        self._pool.close()
        self._owned.close()

    @property
    def free_count(self) -> int:
        return max(0, self.threads - len(self.running) + len(self.overdue))

    @property
    def _busy_count(self) -> int:
        return len(self.running) - len(self._waiting) - len(self.overdue)

    def running_s(self, job: Job) -> float:
        """Return for how long a job's current call has run, or 0 if it does not run."""
        started_s = job.deadline_s - self._time_limit_s
        return max(0.0, monotonic_s() - started_s) if job in self.running else 0.0

    def seems_hung(self, job: Job) -> bool:
        """True if a call runs far longer than all others, and no time limit was chosen for that."""
        running_s = self.running_s(job)
        return (
            self._time_limit_s == TIME_LIMIT_S
            and running_s > GROWING_S
            and is_unusually_long(running_s, longest_s=self.longest_s)
        )

    def start(self, job: Job) -> None:
        job.deadline_s = math.inf
        self.running.add(job)
        self._waiting.append(job)
        self._start_waiting()

    def take_unstarted(self, among: Container[Job]) -> list[Job]:
        """Return those of the jobs that still wait for a thread. They will not run."""
        taken = [job for job in self._waiting if job in among]
        self._waiting = deque(job for job in self._waiting if job not in among)
        return list(map(self._end, taken))

    def take_ended(self) -> Iterator[tuple[Job, BaseException | None]]:
        """Yield the jobs that have ended or are past their grace period, each with its error."""
        while self._in_loop and self._loop.is_closed():
            call = self._in_loop.pop()
            call.error = RuntimeError("the event loop was closed before the job had ended")
            self._finish(call)
        while self._ended:
            job, error = self._ended.popleft()
            self._call_count -= 1
            if job in self.running:
                if error is not None:
                    self.on_error(job, error)
                yield self._end(job), error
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
        if hung_count > self.threads + HUNG_MAX:
            raise ClientError(
                f"{hung_count} calls of the handler are over time_limit_s and have not returned; "
                "give the handler's own requests a timeout"
            )

    def _end(self, job: Job) -> Job:
        self.running.remove(job)
        self.overdue.discard(job)
        return job

    def _start_waiting(self) -> None:
        while self._waiting and self._busy_count < self.threads:
            job = self._waiting.popleft()
            job.deadline_s = monotonic_s() + self._time_limit_s
            self._call_count += 1
            if self._starts_in_loop():
                self._send_to_loop(self._new_call(job))
            else:
                self._pool.submit(job)

    def _starts_in_loop(self) -> bool:
        # A model's validator may query Django's database, which Django refuses in an event loop.
        return self._is_async and not self._decoding_blocks and not uses_django()

    def _threads_needed(self) -> int:
        return min(self._call_count, DECODING_THREADS_MAX) if self._is_async else self._call_count

    def _new_call(self, job: Job) -> _Call:
        return _Call(job, self._context.copy())

    def _run_in_thread(self, job: Job) -> None:
        """Handle the records of a job until it ends, or until a result has to be awaited."""
        while True:
            call = self._new_call(job)
            try:
                result = call.context.run(self._call_handler, call)
                if result is not None:
                    self._send_to_loop(call, result)
                    return
            except BaseException as error:
                call.error = error
            if not self._finish(call):
                return

    def _send_to_loop(self, call: _Call, result: Awaitable[object] | None = None) -> None:
        self._in_loop.add(call)
        with suppress(RuntimeError):  # The loop is closed, so `take_ended` fails the call.
            self._loop.call_soon_threadsafe(self._start_task, call, result)

    def _start_task(self, call: _Call, result: Awaitable[object] | None = None) -> None:
        # The task copies the current context. Not every task factory takes one as an argument.
        call.task = call.context.run(self._loop.create_task, self._run_in_loop(call, result))
        call.task.add_done_callback(partial(self._task_ended, call))

    async def _run_in_loop(self, call: _Call, result: Awaitable[object] | None) -> None:
        """Await the handler. `result` is None unless a thread has already called it."""
        try:
            if result is None:
                result = self._call_handler(call)
            if result is not None:
                async with own_orm_thread() if uses_django() else nullcontext():
                    await self._await(call.job, result)
        except BaseException as error:
            # As the task's result, an error would keep the handler's variables in a cycle.
            call.error = error
            if isinstance(error, KeyboardInterrupt):
                raise  # Ctrl-C is meant for the program that runs the loop.

    def _task_ended(self, call: _Call, task: asyncio.Task[None]) -> None:
        self._in_loop.remove(call)
        try:
            task.exception()
        except asyncio.CancelledError as error:  # The task was cancelled before its first step.
            call.error = error
        if not self._finish(call):
            return
        if self._starts_in_loop():
            following = self._new_call(call.job)
            self._in_loop.add(following)
            self._start_task(following)
        else:
            self._pool.submit(call.job)

    def _finish(self, call: _Call) -> bool:
        """Return True if the job continues with another record. Otherwise report its end."""
        error = None if call.error is None else _unwrapped(call.error)
        call.error = None  # Its traceback refers to the call, which would be a cycle.
        if call.span is not None:
            end_span(call.span, error)
        try:
            if error is None and self._advance(call.job):
                return True
        except Exception as problem:
            error = problem
        self._ended.append((call.job, error))
        self.on_end()
        return False

    def _advance(self, job: Job) -> bool:
        deadline_s = monotonic_s() + self._time_limit_s
        took_s = job.took_s = deadline_s - job.deadline_s
        if self.longest_s is None or took_s > self.longest_s:
            self.longest_s = took_s
        job.deadline_s = deadline_s
        return job.advance()

    def _call_handler(self, call: _Call) -> Awaitable[object] | None:
        """Call the handler, and return its result if that has to be awaited."""
        job = call.job
        assert job.record is not None
        call.span = start_span(job.record, self._group)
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
