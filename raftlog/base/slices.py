"""Splits long computations so that they do not block the event loop.

A turn is one iteration of the loop. A request gets a `Slice` of each turn, and pauses when it has
used that time. The router decodes, authorizes and encodes in this way. Work that fits into its
first slice never pauses.

- `paced` and `paced_chunks` are for a loop over items.
- `run_paced` is for a generator that yields after each small step.
- `after_steps` does the same in a function that is not asynchronous.
- `gather_paced` is for items that need a task each.

Background work is written as a generator that yields after each step. It can run in three ways:

- `in_slices` runs one generator and pauses after each step. A step takes about a millisecond.
- `SliceScheduler` runs many generators with smaller steps, in the order of their `size`.
- `at_once` runs a generator without pauses, for example in a thread.

`Turns` is for tasks that wake at the same time. It spreads them over several turns of the loop.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Generator,
    Iterable,
    Iterator,
    Sequence,
    Sized,
)
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final, cast
from weakref import WeakSet

from raftlog.base.environment import Clock

SLICE_MS: Final = 2
# Under a virtual clock, no time passes during a computation. This limit ends the slice then.
STEPS_PER_SLICE_MAX: Final = 1000
# The same limit for one request. It is lower, so that the small clusters of simulations pause, too.
STEPS_PER_REQUEST_SLICE_MAX: Final = 100
# A new task runs in the next turn, so the slice that starts it can't measure it.
STEPS_PER_TASK: Final = 6


# The slices that wait for the next turn. They share SLICE_MS.
_paused: Final[WeakSet[Slice]] = WeakSet()


def precise_clock() -> Callable[[], float]:
    """Return a clock in seconds that can measure a part of a turn of the running loop."""
    loop = asyncio.get_running_loop()
    # The loop's own clock may be virtual. But that of uvloop stands still during a turn.
    return loop.time if isinstance(loop, asyncio.BaseEventLoop) else time.monotonic


class Slice:
    """The time that one request may still compute before other work gets its turn."""

    __slots__ = ("__weakref__", "_end_s", "_now_s", "_steps_left")

    def __init__(self) -> None:
        self._now_s = precise_clock()
        self._begin()

    def _begin(self) -> None:
        self._end_s = self._now_s() + SLICE_MS / 1000 / (1 + len(_paused))
        self._steps_left = STEPS_PER_REQUEST_SLICE_MAX

    def is_over(self, *, starts_task: bool = False) -> bool:
        """Count one step, and return True if the request must `pause` now."""
        self._steps_left -= STEPS_PER_TASK if starts_task else 1
        return self._steps_left <= 0 or self._now_s() >= self._end_s

    async def pause(self) -> None:
        """Wait for the next turn, and begin a new slice."""
        _paused.add(self)
        try:
            await asyncio.sleep(0)
        finally:
            _paused.discard(self)
        self._begin()


class _Paced[Item]:
    """The iterator of `paced`. An asynchronous generator would need a task to be closed."""

    __slots__ = ("_has_begun", "_items", "_share")

    def __init__(self, items: Iterable[Item], share: Slice | None) -> None:
        self._items = iter(items)
        self._share = share
        self._has_begun = False

    def __aiter__(self) -> _Paced[Item]:
        return self

    async def __anext__(self) -> Item:
        if self._has_begun and self._share is not None and self._share.is_over():
            await self._share.pause()
        self._has_begun = True
        try:
            return next(self._items)
        except StopIteration:
            raise StopAsyncIteration from None


def paced[Item](items: Iterable[Item], *, may_pause: bool = True) -> AsyncIterator[Item]:
    """Iterate over the items, and pause whenever the work on them has used up a slice.

    Other tasks run during a pause, so `items` must not be a collection that they change. Pass
    `may_pause=False` if a write follows that the connection's next request could overtake.
    """
    is_single = type(items) in (tuple, list) and len(cast("Sized", items)) <= 1
    return _Paced(items, Slice() if may_pause and not is_single else None)


def paced_chunks[Item](items: Sequence[Item], size: int) -> AsyncIterator[Sequence[Item]]:
    """As `paced`, in chunks of `size`. Use it if an item is cheaper than a look at the clock."""
    return paced(items[start : start + size] for start in range(0, len(items), size))


def after_steps[Result](steps: Iterator[None], result: Result) -> Result | Awaitable[Result]:
    """Take the steps that complete `result`. If they fit into one slice, this needs no task."""
    share = None  # Most replies need only one step, and so no clock.
    for number, _ in enumerate(steps):
        if not number:
            continue
        share = share or Slice()
        if share.is_over():
            _paused.add(share)  # At once, because many more requests may begin in this turn.
            return _after_remaining_steps(steps, result, share)
    return result


async def _after_remaining_steps[Result](
    steps: Iterator[None], result: Result, share: Slice
) -> Result:
    await share.pause()
    for _ in steps:
        if share.is_over():
            await share.pause()
    return result


async def run_paced[Result](steps: Generator[None, None, Result]) -> Result:
    """Run `steps`, with a pause whenever they have used up a slice, and return their result."""
    share = Slice()
    try:
        while True:
            next(steps)
            if share.is_over():
                await share.pause()
    except StopIteration as stop:
        result: Result = stop.value
        return result


async def gather_paced[Result](work: Iterable[Awaitable[Result]]) -> list[Result]:
    """As `asyncio.gather`, but start only a few tasks in each turn. An error cancels the others."""
    tasks: list[asyncio.Future[Result]] = []
    share = Slice()
    try:
        for each in work:
            tasks.append(asyncio.ensure_future(each))
            if share.is_over(starts_task=True):
                await share.pause()
        return [await task async for task in paced(tasks)]
    except BaseException:
        for task in tasks:
            task.cancel()
        raise


class SliceScheduler:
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

    def run[Result](
        self, steps: Generator[Any, None, Result], *, size: int = 0
    ) -> asyncio.Future[Result]:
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


async def in_slices[Result](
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


def at_once[Result](work: Generator[None, None, Result]) -> Result:
    """Run `work` without a pause, as in a thread, and return its result."""
    try:
        while True:
            next(work)
    except StopIteration as stop:
        result: Result = stop.value
        return result
