"""Operating system threads, also where gevent or eventlet has replaced threads with greenlets.

A cluster needs its own thread. After `monkey.patch_all()`, `threading.Thread` starts a greenlet
instead. That deadlocks: the greenlet runs only when the caller yields, and the caller waits for the
cluster. So this module asks gevent and eventlet for the original functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from importlib import import_module
from typing import Any, Final

from raftlog.base.system import clocks

POLL_S: Final = 0.001


def has_greenlets() -> bool:
    """Return True if gevent or eventlet has replaced the threads of this process."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    return bool(
        (gevent and gevent.is_module_patched("threading"))
        or (eventlet and eventlet.is_monkey_patched("thread"))
    )


def original(module: str, name: str) -> Any:
    """Return what `module` had under this name before gevent or eventlet replaced it."""
    gevent = sys.modules.get("gevent.monkey")
    eventlet = sys.modules.get("eventlet.patcher")
    if gevent and gevent.is_module_patched(module):
        return gevent.get_original(module, name)
    if eventlet and any(map(eventlet.is_monkey_patched, ("thread", "socket", "select"))):
        return getattr(eventlet.original(module), name)
    return getattr(import_module(module), name)


class RealThread:
    """An operating system thread, with the methods of `threading.Thread` that a cluster uses."""

    running: Final[set[int]] = set()  # The ids of all threads of this class that run.

    def __init__(self, *, target: Callable[[], object], name: str, daemon: bool = True) -> None:
        self._target = target
        self._is_running = False

    def start(self) -> None:
        self._is_running = True
        original("_thread", "start_new_thread")(self._run, ())

    def is_alive(self) -> bool:
        return self._is_running

    def join(self, timeout: float) -> None:
        with contextlib.suppress(TimeoutError):
            wait_until(lambda: not self._is_running, timeout)

    def _run(self) -> None:
        own_id = original("_thread", "get_ident")()
        self.running.add(own_id)
        try:
            self._target()
        finally:
            self.running.discard(own_id)
            self._is_running = False


def new_thread(target: Callable[[], object], name: str) -> threading.Thread | RealThread:
    """Return a thread that does not keep the interpreter alive."""
    kind = RealThread if has_greenlets() else threading.Thread
    return kind(target=target, name=name, daemon=True)


def in_thread[Result](function: Callable[[], Result]) -> asyncio.Future[Result]:
    """Call `function` in a new daemon thread, and return a future for its result.

    Unlike with an executor, calls do not wait for each other, and none keeps the interpreter alive.
    """
    loop = asyncio.get_running_loop()
    future: asyncio.Future[Result] = loop.create_future()

    def finish(result: Any, error: BaseException | None) -> None:
        if future.done():
            return  # The caller was cancelled.
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def work() -> None:
        result = None
        error = None
        try:
            result = function()
        except BaseException as raised:
            error = raised
        if not loop.is_closed():
            loop.call_soon_threadsafe(finish, result, error)

    new_thread(work, "raftlog-call").start()
    return future


def call[Result](
    loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Result], timeout: float
) -> Result:
    """Run a coroutine on a loop in another thread, and return its result.

    Other greenlets keep running meanwhile. Raises TimeoutError.
    """
    if not has_greenlets():
        future = asyncio.run_coroutine_threadsafe(work, loop)
        try:
            return future.result(timeout)
        finally:
            future.cancel()  # After a timeout or Ctrl-C.

    tasks: list[asyncio.Task[Result]] = []
    loop.call_soon_threadsafe(lambda: tasks.append(loop.create_task(work)))
    try:
        wait_until(lambda: bool(tasks) and tasks[0].done(), timeout)
        return tasks[0].result()
    except asyncio.CancelledError:  # Another greenlet has closed the cluster.
        raise CancelledError from None
    finally:
        loop.call_soon_threadsafe(lambda: tasks[0].cancel())


def wait_until(condition: Callable[[], bool], timeout: float) -> None:
    """Poll until another thread makes `condition` true, while other greenlets keep running.

    The locks of gevent and eventlet are not made for waiting across threads. Raises TimeoutError.
    """
    is_real_thread = original("_thread", "get_ident")() in RealThread.running
    # In a greenlet, the patched `time.sleep` lets the other greenlets run.
    sleep = original("time", "sleep") if is_real_thread else time.sleep
    deadline_s = clocks.monotonic_s() + timeout
    while not condition():
        if clocks.monotonic_s() > deadline_s:
            raise TimeoutError
        sleep(POLL_S)
