"""Event loops, and the signals that stop them."""

from __future__ import annotations

import asyncio
import select
import selectors
import signal
import sys
from collections.abc import Callable
from typing import Any

from raftlog.base.system.clocks import monotonic_s
from raftlog.base.system.signals import STOP_SIGNALS, listen_for_stop

if sys.platform == "win32":
    from raftlog.base.system import windows_loop


def new_fast_loop() -> asyncio.AbstractEventLoop:
    """Return a loop of uvloop if that is installed, and otherwise `new_loop()`."""
    try:
        import uvloop
    except ImportError:
        return new_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop


def new_loop(original: Callable[[str, str], Any] | None = None) -> asyncio.AbstractEventLoop:
    """Return a standard asyncio loop that handles any number of sockets.

    `original(module, name)` returns an attribute of a module as it was before gevent patched it.
    """
    loop = _standard_loop(original)
    # Its timers must also fire while a test has stopped `time.monotonic`.
    loop.time = monotonic_s  # type: ignore[method-assign]
    return loop


def _standard_loop(original: Callable[[str, str], Any] | None) -> asyncio.AbstractEventLoop:
    if sys.platform == "win32":
        return windows_loop.Loop()
    if original is None:
        return asyncio.SelectorEventLoop()
    # gevent has removed `select.kqueue`, and has patched the `poll` that PollSelector uses.
    if sys.platform != "linux" and not hasattr(select, "kqueue"):
        attributes = {"_selector_cls": original("select", "poll")}
        selector_class = type("Selector", (selectors.PollSelector,), attributes)
        return asyncio.SelectorEventLoop(selector_class())
    return asyncio.SelectorEventLoop(original("selectors", "DefaultSelector")())


def on_stop_signals(callback: Callable[[signal.Signals], object]) -> None:
    """Call `callback` on the running loop at each Ctrl-C and SIGTERM.

    The loop is one of this module, and runs in the main thread.
    """
    loop = asyncio.get_running_loop()
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, callback, number)
    listen_for_stop()
