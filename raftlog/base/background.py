"""Background tasks, and the handling of their errors.

- Work that ends by itself, such as one exchange, is started with `BackgroundTasks.spawn`. An error
  is logged, and the others continue.
- Work that a node needs for as long as it runs is wrapped in `lasting`. After an unexpected error
  it restarts. Only a fatal error is raised, and the owner of the task then stops the node.
- Work that is only needed from time to time is an `OccasionalWork`. It restarts in the same way.
- Periodic work is run by `repeat`. An error is logged once, and the work keeps its interval.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable
from typing import Any, Final

from raftlog.base.errors import RaftlogError

RESTART_PAUSE_MS: Final = 1000  # Before failed work is restarted.

logger = logging.getLogger(__name__)
_repeat_logger = logging.getLogger(__name__)


async def lasting(
    work: Callable[[], Awaitable[None]], name: str, *, fatal: tuple[type[Exception], ...] = ()
) -> None:
    """Run `work` until it returns.

    After an unexpected error, log it and restart `work`. Errors of the types in `fatal` are raised.
    """
    while True:
        try:
            await work()
        except fatal:
            raise
        except Exception as error:
            logger.error("%s failed and begins again: %s: %s", name, type(error).__name__, error)
            logger.debug("traceback:", exc_info=error)
        else:
            return
        await asyncio.sleep(RESTART_PAUSE_MS / 1000)


async def repeat(work: Callable[[], Awaitable[None]], *, interval_ms: float, what: str) -> None:
    """Run `work` after each interval, until the task is cancelled.

    An error does not end the loop. It is logged unless it has the same text as the previous error.
    """
    last_problem = ""
    while True:
        await asyncio.sleep(interval_ms / 1000)
        try:
            await work()
        except Exception as error:
            if problem(error) != last_problem:
                _repeat_logger.error(
                    "%s failed, and is tried again: %s",
                    what,
                    problem(error),
                    exc_info=traceback_of(error),
                )
            last_problem = problem(error)


async def for_each(
    work: Callable[[Any], Awaitable[None]], items: Iterable[Any], *, at_a_time: int
) -> None:
    """Run `work` for all items. Raises the first error after those running have ended."""
    waiting = iter(items)

    async def run() -> None:
        for item in waiting:
            await work(item)

    results = await asyncio.gather(*(run() for _ in range(at_a_time)), return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result


def cancel_handler(future: asyncio.Future[Any]) -> None:
    """Cancel the task of a request, whose coroutine may have other coroutines as arguments.

    A task that has not begun will never await them, and Python would warn of that.
    """
    if future.cancel() and isinstance(future, asyncio.Task):
        _close_arguments(future.get_coro())


def _close_arguments(outer: object) -> None:
    if inspect.iscoroutine(outer) and inspect.getcoroutinestate(outer) == inspect.CORO_CREATED:
        for inner in inspect.getcoroutinelocals(outer).values():
            if inspect.iscoroutine(inner):
                _close_arguments(inner)
                inner.close()


async def cancel_and_wait(tasks: Collection[asyncio.Future[Any]]) -> None:
    """Cancel the tasks, and wait until they have ended. Their errors are dropped."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def problem(error: Exception) -> str:
    """Return the text of an error for the log.

    The text of an unexpected error says little without its type.
    """
    return str(error) if isinstance(error, RaftlogError) else f"{type(error).__name__}: {error}"


def traceback_of(error: Exception) -> Exception | None:
    """Return the error if it is unexpected, so that its traceback is logged."""
    return None if isinstance(error, RaftlogError) else error


class OccasionalWork:
    """Work that runs on demand, and restarts after errors as with `lasting`.

    There is at most one task. It exists from `wake` until `work` returns.
    """

    def __init__(self, work: Callable[[], Awaitable[None]], name: str) -> None:
        self._work = work
        self._name = name
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    @property
    def is_running(self) -> bool:
        return self._task is not None

    def wake(self) -> None:
        """Start the work in the next turn of the event loop, unless it is running or closed."""
        if self._task is None and not self._closed:
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def settled(self) -> None:
        """Wait until the work is not running."""
        # A task that is cancelled before its first step does not clear `_task`.
        while self._task is not None and not self._task.done():
            await asyncio.wait([self._task])

    def abandon(self) -> None:
        """Cancel the work without waiting for it. Later calls of `wake` do nothing."""
        self._closed = True
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        """Cancel the work, and wait until its task has ended."""
        task = self._task
        self.abandon()
        if task is not None:
            await asyncio.gather(task, return_exceptions=True)

    async def _run(self) -> None:
        try:
            await lasting(self._work, self._name)
        finally:
            self._task = None


class BackgroundTasks:
    """The background tasks of one object. An error in a task is logged, and the others continue."""

    def __init__(self) -> None:
        # The event loop itself keeps no reference to a task. A dict keeps the order, so that
        # simulations are repeatable.
        self._tasks: dict[asyncio.Task[None], None] = {}

    def spawn(
        self, work: Coroutine[Any, Any, None], *, name: str | None = None
    ) -> asyncio.Task[None]:
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    @property
    def is_busy(self) -> bool:
        return bool(self._tasks)

    def cancel(self) -> None:
        for task in tuple(self._tasks):
            task.cancel()

    async def wait(self) -> None:
        """Return when no task is left."""
        while self._tasks:
            await asyncio.wait(self._tasks)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            logger.error("%s failed in the background", task.get_name(), exc_info=error)
