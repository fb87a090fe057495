"""Ends a run in which a node is in an endless loop.

The virtual clock stands still then, so no timeout of the run would ever come.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final

from raftlog.testing.simulation.virtual_time import Deadlock

CHECKER: Final = "node hangs"
# CPU seconds, so a busy machine does not count. Nodes need milliseconds for one moment of virtual
# time.
STANDSTILL_S_MAX: Final = 3.0
FRAMES_SHOWN: Final = 4


class _Hang(KeyboardInterrupt):
    """asyncio lets only this kind of exception leave the event loop."""


@contextlib.contextmanager
def watching(
    now_s: Callable[[], float], report: Callable[[str], None], *, after_s: float = STANDSTILL_S_MAX
) -> Iterator[None]:
    """Leave the body and report a problem if `now_s` stays the same.

    This needs the main thread, and does nothing on Windows.
    """
    if threading.current_thread() is not threading.main_thread() or not hasattr(
        signal, "setitimer"
    ):
        yield
        return
    seen_s = -1.0

    def look(_number: int, frame: FrameType | None) -> None:
        nonlocal seen_s
        if now_s() == seen_s:
            places = (
                f"{place.filename.rpartition('/')[2]}:{place.lineno}"
                for place in traceback.extract_stack(frame)[-FRAMES_SHOWN:]
            )
            raise _Hang(f"{CHECKER}: at {seen_s:.3f} s, in {', '.join(places)}")
        seen_s = now_s()

    former = signal.signal(signal.SIGVTALRM, look)
    signal.setitimer(signal.ITIMER_VIRTUAL, after_s, after_s)
    try:
        yield
    except _Hang as hang:
        report(str(hang))
    except Deadlock as error:
        # The interruption can drop a task's next step, and the clean-up then waits for that task.
        if not isinstance(error.__context__, _Hang):
            raise
        report(str(error.__context__))
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, former)
