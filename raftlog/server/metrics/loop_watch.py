"""How long the event loop of a node is held: measured all the time, and logged with the responsible
function when it is long.

While one callback runs, everything else on the loop waits: clients, heartbeats, the metadata
quorum. The system signals this process after each TICK_S of computing. The first signal puts a
callback at the end of the loop's queue; the loop is held until that one runs. An idle node and a
turn of the loop cost nothing, and waiting for a processor or a disk is not counted. Windows has no
such signal, so nothing is measured there.
"""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections import defaultdict
from types import FrameType
from typing import Final

from raftlog.system.signals import start_cpu_timer, stop_cpu_timer

TICK_S: Final = 0.01
# This many missed ticks mean that C code held the loop, such as the garbage collector: Python
# handles no signals then.
LATE_TICKS: Final = 3
WARNING_S: Final = 0.1
BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
FUNCTIONS_NAMED: Final = 3
LOOK_S: Final = 0.001  # A TurnWatch may count this much of other turns.

logger = logging.getLogger("raftlog.server.loop_watch")  # Operators set its level by this name.


class LoopWatch:
    """Watches one event loop, that of the main thread, as a context manager.

    All times are CPU time.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.longest_s = 0.0
        self.total_s = 0.0
        # Measurements per bucket. The last one counts all above the largest bucket.
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self._began_s: float | None = None  # When the present measurement began.
        self._ticked_s = 0.0  # When the latest signal was handled.
        # What ran since the measurement began, and for how long.
        self._seen: dict[str, float] = defaultdict(float)

    def __enter__(self) -> LoopWatch:
        self._ticked_s = time.thread_time()
        start_cpu_timer(self._tick, TICK_S)
        return self

    def __exit__(self, *_: object) -> None:
        stop_cpu_timer()

    def _tick(self, _: int, frame: FrameType | None) -> None:
        now_s = time.thread_time()
        since_s = now_s - self._ticked_s
        self._ticked_s = now_s
        is_late = since_s > LATE_TICKS * TICK_S
        if self._began_s is None:
            self._began_s = now_s - since_s if is_late else now_s
            self._loop.call_soon(self._measure)
        if is_late or now_s - self._began_s > WARNING_S / 2:
            self._seen[_describe(frame)] += since_s

    def _measure(self) -> None:
        assert self._began_s is not None
        held_s = time.thread_time() - self._began_s
        self._began_s = None
        self.longest_s = max(self.longest_s, held_s)
        self.total_s += held_s
        self.counts[bisect_left(BUCKETS_S, held_s)] += 1
        if held_s >= WARNING_S:
            where = max(self._seen, key=self._seen.__getitem__, default="an unknown function")
            logger.warning(
                "the event loop was held for %d ms, mostly by %s. "
                "Clients and heartbeats had to wait; if it happens often, please report this line",
                held_s * 1000,
                where,
            )
        self._seen.clear()


class TurnWatch:
    """Measures the longest turn of an event loop in CPU time, as a context manager.

    LoopWatch misses up to TICK_S of a hold. This one misses nothing, but it wakes an idle loop, so
    it is only for a short phase.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.longest_s = 0.0

    def __enter__(self) -> TurnWatch:
        self._looked_s = time.thread_time()
        self._look()
        return self

    def __exit__(self, *_: object) -> None:
        self._measure()
        self._timer.cancel()

    def _look(self) -> None:
        self._measure()
        self._timer = self._loop.call_later(LOOK_S, self._look)

    def _measure(self) -> None:
        now_s = time.thread_time()
        self.longest_s = max(self.longest_s, now_s - self._looked_s)
        self._looked_s = now_s


def _describe(frame: FrameType | None) -> str:
    """The innermost functions of raftlog on the stack, or the innermost of all where there are
    none.
    """
    names: list[str] = []
    innermost = None
    while frame is not None and len(names) < FUNCTIONS_NAMED:
        module = frame.f_globals.get("__name__", "")
        # The signal has arrived while the previous one was handled, here or in what this module
        # calls.
        if module == __name__:
            innermost = None
            names.clear()
        else:
            innermost = innermost or frame
            if module.startswith("raftlog."):
                names.append(f"{module}.{frame.f_code.co_qualname}")
        frame = frame.f_back
    if not names and innermost is not None:
        names.append(f"{innermost.f_code.co_qualname} in {innermost.f_code.co_filename}")
    return ", called by ".join(names)
