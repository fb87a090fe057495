"""Stops the parts of a node one after the other, within a common time limit."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any, Final, Protocol

STEP_TIMEOUT_MS_MIN: Final = 100  # For each remaining step after the common time is over.

logger = logging.getLogger(__name__)


class Closing:
    """Runs steps in order. An error or a timeout of one step is logged, and the next one runs.

    All steps together have `timeout_ms`. After that, each remaining step has STEP_TIMEOUT_MS_MIN,
    and the same time again to end after it was cancelled. With `quietly`, this is only logged at
    DEBUG: it is expected when a node is killed.
    """

    def __init__(self, *, timeout_ms: int, quietly: bool = False) -> None:
        self._deadline_s = asyncio.get_running_loop().time() + timeout_ms / 1000
        self._level = logging.DEBUG if quietly else logging.WARNING

    async def take(self, *steps: tuple[str, Callable[[], Awaitable[object]]]) -> None:
        """Run these steps in order. Each is a name for the log and a function to call."""
        for name, step in steps:
            until_deadline_s = self._deadline_s - asyncio.get_running_loop().time()
            left_s = max(until_deadline_s, STEP_TIMEOUT_MS_MIN / 1000)
            # The step runs as a task, so that it can be left behind if it does not end.
            task = asyncio.ensure_future(_awaited(step))
            try:
                await asyncio.wait([task], timeout=left_s)
            finally:
                task.cancel()
            if not task.done():
                logger.log(self._level, "stopping: %s took more than %d ms", name, left_s * 1000)
                task.add_done_callback(_discard_error)
                # A step that ignores its cancellation is abandoned.
                await asyncio.wait([task], timeout=STEP_TIMEOUT_MS_MIN / 1000)
            elif not task.cancelled() and (error := task.exception()) is not None:
                logger.log(
                    self._level, "stopping: %s failed: %s: %s", name, type(error).__name__, error
                )
                logger.debug("traceback", exc_info=error)


class Abandonable(Protocol):
    """A part of a node whose tasks write to the logs."""

    async def close(self) -> None: ...

    def abandon(self) -> None: ...


async def close_or_abandon(part: Abandonable) -> None:
    """Close a part. If that fails or is cancelled halfway, cancel its remaining tasks.

    The logs are closed next. A task that still wrote to them would change files that count as
    cleanly closed, and that the next process may be using.
    """
    try:
        await part.close()
    except BaseException:
        part.abandon()
        raise


async def _awaited(step: Callable[[], Awaitable[object]]) -> None:
    await step()


def _discard_error(task: asyncio.Task[Any]) -> None:
    """Mark the error of an abandoned step as seen, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
