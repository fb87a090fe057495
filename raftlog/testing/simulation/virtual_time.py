"""An event loop with a virtual clock. Hours pass in seconds, and a run can be repeated exactly.

Instead of waiting for the next timer, the clock jumps to it. Nothing on this loop may wait for
threads or real sockets, so files and network are simulated, too.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import selectors
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from raftlog.base.environment import Clock

SIMULATION_EPOCH_MS: Final = 1_700_000_000_000  # The wall clock at the start of a simulation.
CANCEL_ROUNDS_MAX: Final = 100  # At the end of a run. A cancelled task may start another one.

# The indexes in an entry of the timer heap. Entries are plain tuples, for speed.
_WHEN: Final = 0
_HANDLE: Final = 2

# The node whose code is running. It is set for a node's first task, and all its tasks and timers
# inherit it.
OWNER: Final[contextvars.ContextVar[int | str | None]] = contextvars.ContextVar(
    "owner", default=None
)


class Deadlock(RuntimeError):
    """Something is awaited that can never happen: there is no ready task and no timer."""


class _Selector(selectors.BaseSelector):
    """A selector that never finds anything. asyncio needs one."""

    def __init__(self) -> None:
        self._keys: dict[int, selectors.SelectorKey] = {}

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        descriptor = fileobj if isinstance(fileobj, int) else fileobj.fileno()
        key = selectors.SelectorKey(fileobj, descriptor, events, data)
        self._keys[descriptor] = key
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        return self._keys.pop(fileobj if isinstance(fileobj, int) else fileobj.fileno())

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        return []

    def get_map(self) -> Mapping[Any, selectors.SelectorKey]:
        return self._keys


class _Handle(asyncio.TimerHandle):
    """asyncio's TimerHandle without debugging support.

    A simulation creates hundreds of thousands of them.
    """

    __slots__ = ()

    def __init__(
        self,
        when_s: float,
        callback: Callable[..., object],
        args: Sequence[Any],
        loop: asyncio.AbstractEventLoop,
        context: contextvars.Context | None,
    ) -> None:
        self._when = when_s
        self._callback = callback
        self._args = args
        self._loop = loop
        self._context = contextvars.copy_context() if context is None else context
        self._cancelled = False
        self._scheduled = False
        self._repr = None
        self._source_traceback = None

    def cancel(self) -> None:
        self._cancelled = True
        # Frees their memory now.
        self._callback = _nothing
        self._args = ()


def _nothing() -> None:
    return


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop with a virtual `time()`, in seconds from 0.

    Timers for the same moment run in the order of their creation.

    It has its own scheduling, which is faster than asyncio's: that took a large part of a
    simulation's time.
    """

    _ready: deque[Any]
    _stopping: bool

    def __init__(self) -> None:
        super().__init__(_Selector())
        self._now_s = 0.0
        self._timers: list[tuple[float, int, _Handle]] = []
        self._timer_count = 0
        self.turn_count = 0  # Callbacks that were run so far, steps of tasks included.
        self._paused: dict[int | str, list[asyncio.Handle]] = {}

    def time(self) -> float:
        return self._now_s

    def call_soon(  # type: ignore[override]
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.Handle:
        handle = _Handle(self._now_s, callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later(  # type: ignore[override]
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        when = self._now_s + delay
        # This repeats `call_at`, because calling it would double the cost of this method.
        handle = _Handle(when, callback, args, self, context)
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        return handle

    def call_at(  # type: ignore[override]
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> asyncio.TimerHandle:
        handle = _Handle(when, callback, args, self, context)
        self._timer_count += 1
        heapq.heappush(self._timers, (when, self._timer_count, handle))
        return handle

    def pause(self, owner: int | str) -> None:
        """Stop the tasks and timers of `owner` until `resume`, as SIGSTOP does.

        The clock continues.
        """
        self._paused.setdefault(owner, [])

    def resume(self, owner: int | str) -> None:
        """Continue after `pause`. Everything that became due meanwhile runs now, in order."""
        self._ready.extend(self._paused.pop(owner, []))

    def resume_all(self) -> None:
        for owner in list(self._paused):
            self.resume(owner)

    def run_in_executor[Result](  # type: ignore[override]
        self, executor: Any, func: Callable[..., Result], *args: Any
    ) -> asyncio.Future[Result]:
        """Run `func` in a later turn of the loop, not in a thread."""
        future: asyncio.Future[Result] = self.create_future()

        def work() -> None:
            if future.done():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.call_soon(work)
        return future

    def _run_once(self) -> None:
        """Run turns until the loop is stopped."""
        timers = self._timers
        ready = self._ready
        paused = self._paused
        while True:
            while timers and timers[0][_HANDLE]._cancelled:
                heapq.heappop(timers)
            if not ready and not self._stopping:
                if not timers:
                    raise Deadlock("the simulation waits for something that can never happen")
                self._now_s = max(self._now_s, timers[0][_WHEN])
            while timers and timers[0][_WHEN] <= self._now_s:
                ready.append(heapq.heappop(timers)[_HANDLE])
            for _ in range(len(ready)):
                handle = ready.popleft()
                if handle._cancelled:
                    continue
                owner = handle._context.get(OWNER) if paused else None
                if owner is not None and owner in paused:
                    paused[owner].append(handle)
                    continue
                self.turn_count += 1
                try:
                    handle._context.run(handle._callback, *handle._args)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    self.call_exception_handler(
                        {
                            "message": f"exception in callback {handle._callback!r}",
                            "exception": error,
                        }
                    )
            if self._stopping:
                return


class VirtualClock(Clock):
    """The clock of one node.

    Its wall clock is off by `skew_ms`. With a `drift` of 0.01 both clocks are one percent too fast.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, *, skew_ms: int = 0, drift: float = 0.0
    ) -> None:
        self._loop = loop
        self.skew_ms = skew_ms
        self.drift = drift

    def wall_ms(self) -> int:
        return SIMULATION_EPOCH_MS + self.skew_ms + self.monotonic_ms()

    def monotonic_ms(self) -> int:
        return int(self._loop.time() * 1000 * (1 + self.drift))


def run[Result](main: Coroutine[Any, Any, Result]) -> Result:
    """Run `main` on a new virtual loop and return its result. Raises Deadlock."""
    loop = VirtualTimeLoop()
    try:
        return loop.run_until_complete(main)
    finally:
        _cancel_rest(loop)
        loop.close()


def _cancel_rest(loop: VirtualTimeLoop) -> None:
    """End all tasks, also those that start meanwhile.

    The garbage collector would otherwise run their `finally` blocks, at any moment of a later run.
    """
    for _ in range(CANCEL_ROUNDS_MAX):
        rest = asyncio.all_tasks(loop)
        if not rest:
            return
        for task in rest:
            task.cancel()
        loop.resume_all()  # A paused task would never see that it is cancelled.
        loop.run_until_complete(asyncio.gather(*rest, return_exceptions=True))
