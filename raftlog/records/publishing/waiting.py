"""Lets the same steps wait in a thread or in an event loop.

The steps are coroutines that wait only through a `Waiter`. `Blocking` never suspends them, so
`run_blocking` needs no event loop.
"""

from __future__ import annotations

import threading
import types
from collections.abc import Callable, Coroutine, Generator, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar, cast

from raftlog.system.clocks import monotonic_s

if TYPE_CHECKING:
    import asyncio

SLICE_S: Final = 0.001  # A call computes this long before other tasks get their turn.
# Each wait ends after this time. On Windows, Ctrl-C does not interrupt the wait for a lock.
BLOCKED_S_MAX: Final = 1.0

T = TypeVar("T")

_blocked_threads: Final[set[int]] = set()


class Blocking:
    """Waits by blocking the calling thread."""

    def __init__(self) -> None:
        self._signal = threading.Lock()
        self._signal.acquire()

    async def wait(self, timeout_s: float = BLOCKED_S_MAX) -> None:
        """Wait for `wake_all`. This may return early, so the caller checks its condition again."""
        self._signal.acquire(timeout=max(0, min(timeout_s, BLOCKED_S_MAX)))

    def wake(self) -> None:
        with suppress(RuntimeError):  # The signal is set already.
            self._signal.release()

    def start(self, work: Callable[[], None]) -> None:
        work()

    async def give_way(self) -> None:
        """Do nothing: the system switches between threads."""

    async def let_others_join(self) -> None:
        """Do nothing: other threads join while this one waits."""


class InLoop:
    """Waits in the running event loop, without a thread. Its methods are those of `Blocking`."""

    def __init__(self) -> None:
        import asyncio

        self.loop = asyncio.get_running_loop()
        self._signal: asyncio.Future[None] | None = None
        self._resumed_s = monotonic_s()

    async def wait(self, timeout_s: float | None = None) -> None:
        self._signal = self.loop.create_future()
        timer = None
        if timeout_s is not None:
            timer = self.loop.call_later(min(timeout_s, BLOCKED_S_MAX), self.wake)
        try:
            await self._signal
        finally:
            if timer is not None:
                timer.cancel()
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

    @types.coroutine
    def let_others_join(self) -> Generator[None, None, None]:
        """Let each ready task run once, like `asyncio.sleep(0)`."""
        yield


Waiter: TypeAlias = Blocking | InLoop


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
    return threading.get_ident() not in _blocked_threads and threading.main_thread().is_alive()


def run_blocking(steps: Coroutine[Any, Any, T]) -> T:
    """Return the result of steps whose waiter is `Blocking`."""
    thread_id = threading.get_ident()
    try:
        _blocked_threads.add(thread_id)
        steps.send(None)
    except StopIteration as end:
        return cast("T", end.value)
    finally:
        _blocked_threads.discard(thread_id)
    raise AssertionError("a blocking call was suspended")
