"""Signals that ask a process to stop, and timers that count its CPU time.

SIGTERM means the same on every system. Windows can't send it between processes, so there a thread
of the receiving process raises it.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final

# Its name does not start with RAFTLOG_, because nodes read such variables as settings.
PARENT_VARIABLE: Final = "PARENT_OF_RAFTLOG"
HAS_CPU_TIMER: Final = sys.platform != "win32"

_PARENT_POLL_S: Final = 0.25

if sys.platform == "win32":
    from raftlog.base.system import windows_processes

    STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGBREAK)
    HANGUP_SIGNALS: Final[tuple[signal.Signals, ...]] = ()
else:
    STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
    HANGUP_SIGNALS: Final[tuple[signal.Signals, ...]] = (signal.SIGHUP,)  # The terminal was closed.


def is_ctrl_c(number: object) -> bool:
    """True if a person has pressed a key. Some service managers also stop programs with SIGINT."""
    is_key = number in STOP_SIGNALS and number != signal.SIGTERM
    return is_key and any(os.isatty(descriptor) for descriptor in (0, 1, 2))


def ask_to_stop(process_id: int) -> None:
    """Send SIGTERM.

    Raises ProcessLookupError if the process has ended. On Windows, it must have called
    `listen_for_stop`, or this raises OSError.
    """
    if sys.platform == "win32":
        windows_processes.request_stop(process_id)
    else:
        os.kill(process_id, signal.SIGTERM)


@functools.cache
def listen_for_stop() -> None:
    """Make this process receive SIGTERM from `ask_to_stop`, and when its parent ends.

    The parent must have used `processes.start_child`. On Linux, both work without this call.
    """
    named = os.environ.pop(PARENT_VARIABLE, "")
    parent = int(named) if named.isdecimal() else None
    if sys.platform == "win32":
        threading.Thread(
            target=windows_processes.stop_listener(parent), name="raftlog-stop", daemon=True
        ).start()
    elif parent is not None:
        threading.Thread(
            target=_stop_after, args=(parent,), name="raftlog-stop", daemon=True
        ).start()


def _stop_after(parent: int) -> None:
    while os.getppid() == parent:
        time.sleep(_PARENT_POLL_S)
    ask_to_stop(os.getpid())


def start_cpu_timer(handler: Callable[[int, FrameType | None], None], interval_s: float) -> None:
    """Call `handler` in the main thread whenever the process has computed for this long.

    This does nothing without HAS_CPU_TIMER.
    """
    if sys.platform != "win32":
        signal.signal(signal.SIGPROF, handler)
        signal.siginterrupt(signal.SIGPROF, False)  # System calls continue.
        signal.setitimer(signal.ITIMER_PROF, interval_s, interval_s)


def stop_cpu_timer() -> None:
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, 0)
        # A SIGPROF may still be pending, and its default action would end the process.
        signal.signal(signal.SIGPROF, signal.SIG_IGN)
