"""Tells a worker to stop, and passes a signal on to the program's `stop` event."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple

from raftlog.base.system.signals import is_ctrl_c
from raftlog.clients.connection.interrupts import Interrupts

LOOK_S: Final = 0.1


class StopRequests(NamedTuple):
    is_requested: Callable[[], bool]
    # Only Ctrl-C shows that no other worker is meant to follow. A deployment sends SIGTERM, and
    # web frameworks turn that into `stop` or a cancellation.
    is_intended: Callable[[], bool]


@contextmanager
def stop_requests(stop: Any) -> Iterator[StopRequests]:
    """Watch for SIGTERM, Ctrl-C and `stop`, which may be None."""
    signals = Interrupts(is_impatient=True)
    ended = threading.Event()

    def is_requested() -> bool:
        if signals.count and hasattr(stop, "set"):
            stop.set()
        return signals.count > 0 or (stop is not None and stop.is_set())

    def watch() -> None:
        while not ended.wait(LOOK_S) and not is_requested():
            pass

    with signals:
        # The worker's loop may be waiting for a broker. The signal handler can't set the event
        # either, because it may have interrupted a call that holds the event's lock.
        if stop is not None and threading.current_thread() is threading.main_thread():
            threading.Thread(target=watch, name="raftlog-stop", daemon=True).start()
        try:
            yield StopRequests(is_requested, lambda: is_ctrl_c(signals.last_signal))
        finally:
            ended.set()
        is_requested()  # Pass on a signal of the last moment.
        signals.count = 0  # The signal is handled, and must not become a KeyboardInterrupt.
