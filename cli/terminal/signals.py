"""What Ctrl-C and SIGTERM do to a command.

Both raise KeyboardInterrupt. That exception can get lost: a finalizer drops it, and a C library may
turn it into another error. So the signal is also recorded, and long work calls `check_interrupted`.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from raftlog.base.system.signals import HANGUP_SIGNALS, STOP_SIGNALS, is_ctrl_c, listen_for_stop

from ..exits import EXIT_INTERRUPTED


class _Received:
    """The signals that this process has received. A later error may be caused by one of them."""

    is_interrupted = False
    must_end = False  # True after a signal other than Ctrl-C.
    first: object = None  # The number of the signal that has begun the stop.


def _interrupt(number: object = None, *_: object) -> None:
    _Received.is_interrupted = True
    _Received.first = _Received.first or number
    _Received.must_end |= number != signal.SIGINT
    raise KeyboardInterrupt


def raise_on_signals() -> None:
    """Have Ctrl-C and SIGTERM raise KeyboardInterrupt, and be remembered."""
    for number in STOP_SIGNALS:
        signal.signal(number, _interrupt)
    listen_for_stop()


@contextmanager
def raising_on_hangup() -> Iterator[None]:
    """Have a closed terminal interrupt a command that has temporary files to remove.

    Under `nohup`, the command continues.
    """
    numbers = _fatal_hangups()
    for number in numbers:
        signal.signal(number, _interrupt)
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def _fatal_hangups() -> list[signal.Signals]:
    return [number for number in HANGUP_SIGNALS if signal.getsignal(number) == signal.SIG_DFL]


@contextmanager
def noting_signals(*, with_hangup: bool = False) -> Iterator[Callable[[], bool]]:
    """Yield a function that tells whether Ctrl-C or SIGTERM has arrived.

    The first signal raises nothing, so that the command can finish its work. Ctrl-C then interrupts
    it, but SIGTERM does not, because a launcher may repeat it. That also holds after this context,
    while the command ends. A signal from before this context counts, too, because its
    KeyboardInterrupt may have been dropped.

    `with_hangup` treats a closed terminal like SIGTERM, except under `nohup`.
    """
    numbers = [*STOP_SIGNALS, *(_fatal_hangups() if with_hangup else ())]
    before = {number: signal.getsignal(number) for number in numbers}
    has_arrived = False
    if not was_interrupted():
        _Received.first = None  # An earlier command of this process has handled it.

    def received(number: object, *_: object) -> None:
        nonlocal has_arrived
        has_arrived = True
        _Received.first = _Received.first or number
        signal.signal(signal.SIGINT, before[signal.SIGINT])
        if before[signal.SIGTERM] is _interrupt:
            before[signal.SIGTERM] = received

    for number in numbers:
        signal.signal(number, received)
    try:
        yield lambda: has_arrived or was_interrupted()
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def was_interrupted() -> bool:
    """True if a signal has raised KeyboardInterrupt.

    A library in C may have turned it into another error, and a finalizer drops it.
    """
    return _Received.is_interrupted


def is_end_intended() -> bool:
    """False after SIGTERM, which deployments and shutdowns send. Ctrl-C shows intent."""
    return _Received.first is None or is_ctrl_c(_Received.first)


def check_interrupted() -> None:
    """Raise KeyboardInterrupt again if a signal has raised it before.

    Long work calls this regularly, because the first one may have been dropped.
    """
    if was_interrupted():
        raise KeyboardInterrupt from None


def forget_ctrl_c() -> bool:
    """Let a shell continue after Ctrl-C.

    Return False if another signal has asked the process to end.
    """
    _Received.is_interrupted = _Received.must_end
    return not _Received.must_end


def end_quietly_on_signals(status: int) -> None:
    """Let a signal end the process at once. SIGTERM keeps the status of the finished command.

    Call this when nothing is left to clean up. A KeyboardInterrupt would then print a traceback.
    """

    def end(number: object, *_: object) -> None:
        os._exit(status if number == signal.SIGTERM else EXIT_INTERRUPTED)

    for number in STOP_SIGNALS:
        signal.signal(number, end)
