"""Splits long computations so that they do not block the event loop.

A long computation is written as a generator that yields after each step. It can run in three ways:

- `in_slices` runs one generator and pauses after each step. A step takes about a millisecond.
- `Slices` runs many generators with smaller steps, the shortest job first.
- `at_once` runs a generator without pauses, for example in a thread.

`Turns` is for tasks that wake at the same time. It spreads them over several turns of the loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, TypeVar

from raftlog.environment import Clock

SLICE_MS: Final = 2
# Under a virtual clock, no time passes during a computation. This limit ends the slice then.
STEPS_PER_SLICE_MAX: Final = 1000

Result = TypeVar("Result")


class Slices:
    """Runs generators that yield after each small step, at most a fraction of a millisecond long.

    All generators together get one slice of SLICE_MS in each turn of the event loop. The generator
    with the smallest `size` runs first.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # A heap by size, then age.
        self._waiting: list[tuple[int, int, Generator[Any, None, Any], asyncio.Future[Any]]] = []
        self._ages = count()
        self._is_scheduled = False

    def run(self, steps: Generator[Any, None, Result], *, size: int = 0) -> asyncio.Future[Result]:
        """Return a future of what `steps` returns or raises. Cancelling it closes the generator."""
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        heappush(self._waiting, (size, next(self._ages), steps, future))
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_soon(self._run_slice)
        return future

    def _run_slice(self) -> None:
        end_ms = self._clock.monotonic_ms() + SLICE_MS
        try:
            for _ in range(STEPS_PER_SLICE_MAX):
                if not self._waiting or self._clock.monotonic_ms() >= end_ms:
                    break
                job = heappop(self._waiting)
                _size, _age, steps, future = job
                if self._step(steps, future):
                    heappush(self._waiting, job)
        finally:
            self._is_scheduled = bool(self._waiting)
            if self._waiting:
                asyncio.get_running_loop().call_soon(self._run_slice)

    @staticmethod
    def _step(steps: Generator[Any, None, Any], future: asyncio.Future[Any]) -> bool:
        """Take one step. True if there are more."""
        if future.done():
            steps.close()
            return False
        try:
            next(steps)
        except StopIteration as stop:
            if not future.done():  # The last step may have cancelled it.
                future.set_result(stop.value)
        except Exception as error:
            if future.done():
                raise
            future.set_exception(error)
        else:
            return True
        return False


class Turns:
    """Lets waiting tasks continue in order, at most `count` in one turn of the event loop."""

    def __init__(self, count: int = 1) -> None:
        self._places = asyncio.Semaphore(count)

    async def wait(self) -> None:
        async with self._places:
            await asyncio.sleep(0)


async def others_run() -> None:
    """Let the other tasks run for one turn of the event loop."""
    await asyncio.sleep(0)


async def in_slices(
    work: Generator[None, None, Result], pause: Callable[[], Awaitable[None]] = others_run
) -> Result:
    """Run `work` on the event loop, with a `pause` at each yield, and return its result."""
    try:
        while True:
            next(work)
            await pause()
    except StopIteration as stop:
        result: Result = stop.value
        return result


def at_once(work: Generator[None, None, Result]) -> Result:
    """Run `work` without a pause, as in a thread, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as stop:
        result: Result = stop.value
        return result
