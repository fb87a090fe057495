"""Connects a worker, which blocks, to the coroutine that has called `awork`."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import copy_context


class Caller:
    """The event loop and the context of the running task."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.context = copy_context()
        self._cancellation: asyncio.CancelledError | None = None

    @property
    def wants_stop(self) -> bool:
        return self._cancellation is not None or self.loop.is_closed()

    async def wait_for(self, worker: Callable[[], None]) -> None:
        """Run a worker in a new thread. A cancellation is raised only after it has ended.

        The loop's default executor has few threads, and a worker would keep one for ever.
        """
        ended = asyncio.Event()
        errors: list[BaseException] = []

        def run() -> None:
            try:
                worker()
            except BaseException as error:
                errors.append(error)
            with suppress(RuntimeError):  # The loop is closed.
                self.loop.call_soon_threadsafe(ended.set)

        threading.Thread(target=run, name="raftlog-worker", daemon=True).start()
        while not ended.is_set():
            try:
                with nullcontext() if self._cancellation is None else _anyio_shield():
                    await ended.wait()
            except asyncio.CancelledError as cancellation:
                self._cancellation = cancellation
        if errors:
            raise errors.pop()
        if self._cancellation is not None:
            raise self._cancellation


def _anyio_shield() -> AbstractContextManager[object]:
    """Keep AnyIO from cancelling the task again in each turn of the loop, which takes a core."""
    scope = getattr(sys.modules.get("anyio"), "CancelScope", None)
    return nullcontext() if scope is None else scope(shield=True)
