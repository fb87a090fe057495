"""Lets the same steps wait in a thread or in an event loop.

The steps are coroutines that wait only through a `Waiter`. `Blocking` never suspends them, so
`run_blocking` needs no event loop.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.system.descriptors import after_fork

if TYPE_CHECKING:
    import asyncio

SLICE_S: Final = 0.001  # A call computes this long before other tasks get their turn.
# Each wait ends after this time. On Windows, Ctrl-C does not interrupt the wait for a lock.
BLOCKED_S_MAX: Final = 1.0
ALARM_STEP_S: Final = 0.05  # A wait in an event loop may end this late.
ALARM_THREAD_S: Final = 2.0  # An idle program keeps the thread no longer.


_blocked_threads: Final[set[int]] = set()


class Blocking:
    """Waits by blocking the calling thread."""

    def __init__(self) -> None:
        self._signal = threading.Lock()
        self._signal.acquire()

    async def wait(self, timeout_s: float = BLOCKED_S_MAX) -> None:
        """Wait for `wake_all`. This may return early, so the caller checks its condition again."""
        if timeout_s > 0:
            self._signal.acquire(True, min(timeout_s, BLOCKED_S_MAX))

    def block(self, timeout_s: float) -> None:
        self._signal.acquire(True, timeout_s)

    def wake(self) -> None:
        try:
            if self._signal.locked():
                self._signal.release()
        except RuntimeError:  # Another thread has just set the signal.
            pass

    def start(self, work: Callable[[], None]) -> None:
        work()

    async def give_way(self) -> None:
        """Do nothing: the system switches between threads."""


class InLoop:
    """Waits in the running event loop, without a thread. Its methods are those of `Blocking`."""

    def __init__(self) -> None:
        import asyncio

        self.loop = asyncio.get_running_loop()
        self._signal: asyncio.Future[None] | None = None
        self._resumed_s = monotonic_s()

    async def wait(self, timeout_s: float | None = None) -> None:
        self._signal = self.loop.create_future()
        try:
            if timeout_s is not None:
                _alarms.set(self, timeout_s)
            await self._signal
        finally:
            _alarms.due_s.pop(self, None)
        self._resumed_s = monotonic_s()

    def wake(self) -> None:
        if self._signal is not None and not self._signal.done():
            self._signal.set_result(None)

    def start(self, work: Callable[[], None]) -> None:
        threading.Thread(target=work, name="raftlog-lookup", daemon=True).start()

    async def give_way(self) -> None:
        if monotonic_s() - self._resumed_s > SLICE_S:
            self.loop.call_soon(self.wake)
            await self.wait()


type Waiter = Blocking | InLoop


class _Alarms:
    """A thread that ends the waits in event loops.

    A loop's own timers cost more, and never fire in a test that has stopped the clock.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.due_s: dict[InLoop, float] = {}
        self._running_until_s = -math.inf

    def set(self, waiter: InLoop, timeout_s: float) -> None:
        now_s = monotonic_s()
        self.due_s[waiter] = now_s + timeout_s
        if monotonic_s() >= self._running_until_s:
            until_s = now_s + ALARM_THREAD_S
            threading.Thread(
                target=self._run, args=(until_s,), name="raftlog-alarms", daemon=True
            ).start()
            self._running_until_s = until_s

    def _run(self, until_s: float) -> None:
        while (now_s := monotonic_s()) < until_s:
            wake_all(waiter for waiter, due_s in self.due_s.copy().items() if due_s <= now_s)
            time.sleep(ALARM_STEP_S)
        wake_all(self.due_s.copy())  # The first that waits again starts the next thread.


_alarms: Final = _Alarms()
after_fork(_alarms.reset)


def wake_all(waiters: Iterable[Waiter]) -> None:
    """Wake waiters from any thread, with one system call for each event loop."""
    by_loop: dict[asyncio.AbstractEventLoop, list[InLoop]] = {}
    for waiter in waiters:
        if isinstance(waiter, InLoop):
            by_loop.setdefault(waiter.loop, []).append(waiter)
        else:
            waiter.wake()
    for loop, in_loop in by_loop.items():
        with suppress(RuntimeError):  # The loop is closed.
            loop.call_soon_threadsafe(_wake_each, in_loop)


def _wake_each(waiters: list[InLoop]) -> None:
    for waiter in waiters:
        waiter.wake()


def may_block() -> bool:
    """False if the work that a call would wait for could never run.

    Python starts no thread while it exits. A signal's handler may have interrupted a call that
    does the work for others.
    """
    # Ctrl-C in `main_thread().is_alive()` would mark that thread as ended for good.
    is_exiting = getattr(threading, "_SHUTTING_DOWN", False)
    return not is_exiting and threading.get_ident() not in _blocked_threads


def run_blocking[T](steps: Coroutine[Any, Any, T]) -> T:
    """Return the result of steps whose waiter is `Blocking`."""
    thread_id = threading.get_ident()
    try:
        _blocked_threads.add(thread_id)
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    finally:
        _blocked_threads.discard(thread_id)
        steps.close()  # After Ctrl-C, they may not have begun.
    raise AssertionError("a blocking call was suspended")
