"""Measures how long the event loop is blocked ("held"), and logs the cause of a long hold.

While one callback runs, everything else on the loop waits: clients, heartbeats, the metadata
quorum. The system signals this process after each TICK_S of CPU time. The first signal puts a
callback at the end of the loop's queue. The loop counts as held until that callback runs.

This costs nothing on an idle node, and nothing per turn of the loop. Windows has no such signal, so
no hold is measured there.

A hold is CPU time. A long *wait* in a call, such as a flush, is found by node/server/stall_watch.py
and counted separately. Waiting for a processor counts as neither.
"""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Sequence
from types import FrameType
from typing import Final

from raftlog.base.system.signals import start_cpu_timer, stop_cpu_timer

TICK_S: Final = 0.01
# This many missed ticks mean that C code held the loop, such as the garbage collector: Python
# handles no signals then.
LATE_TICKS: Final = 3
WARNING_S: Final = 0.1
BUCKETS_S: Final = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
FUNCTIONS_NAMED: Final = 4  # Three of them may be layers of a file.
# How often a TurnWatch reads the clock. Its result may include this much time of other turns.
LOOK_S: Final = 0.001

logger = logging.getLogger(__name__)


class LoopWatch:
    """Watches one event loop, that of the main thread, as a context manager.

    All times except `waited_s` are CPU time.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.longest_s = 0.0
        self.total_s = 0.0
        self.waited_s = 0.0  # The sum of the long waits.
        # Measurements per bucket. The last one counts all above the largest bucket.
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self._began_s: float | None = None  # When the present measurement began.
        self._ticked_s = 0.0  # When the latest signal was handled.
        # What ran since the measurement began, and for how long.
        self._seconds_by_function: dict[str, float] = defaultdict(float)

    def __enter__(self) -> LoopWatch:
        self._ticked_s = time.thread_time()
        start_cpu_timer(self._tick, TICK_S)
        return self

    def __exit__(self, *_: object) -> None:
        stop_cpu_timer()

    def note_wait(self, functions: Sequence[str], *, sample_s: float) -> None:
        """Count and log a wait that has ended. `functions` has one name for each sample."""
        waited_s = len(functions) * sample_s
        self.waited_s += waited_s
        [(where, _)] = Counter(functions).most_common(1)
        logger.warning(
            "the event loop waited for about %d ms, mostly in %s. "
            "Clients and heartbeats had to wait; check the disks of this node",
            waited_s * 1000,
            where,
        )

    def _tick(self, _: int, frame: FrameType | None) -> None:
        now_s = time.thread_time()
        since_s = now_s - self._ticked_s
        self._ticked_s = now_s
        is_late = since_s > LATE_TICKS * TICK_S
        if self._began_s is None:
            # A late signal means that the loop has already been held since the previous one.
            self._began_s = now_s - since_s if is_late else now_s
            self._loop.call_soon(self._measure)
        # Walk the stack only if this hold may become long enough for a warning.
        if is_late or now_s - self._began_s > WARNING_S / 2:
            self._seconds_by_function[describe(frame)] += since_s

    def _measure(self) -> None:
        assert self._began_s is not None
        held_s = time.thread_time() - self._began_s
        self._began_s = None
        self.longest_s = max(self.longest_s, held_s)
        self.total_s += held_s
        self.counts[bisect_left(BUCKETS_S, held_s)] += 1
        if held_s >= WARNING_S:
            where = max(
                self._seconds_by_function,
                key=self._seconds_by_function.__getitem__,
                default="an unknown function",
            )
            logger.warning(
                "the event loop was held for %d ms, mostly by %s. "
                "Clients and heartbeats had to wait; if it happens often, please report this line",
                held_s * 1000,
                where,
            )
        self._seconds_by_function.clear()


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


def describe(frame: FrameType | None) -> str:
    """Name the innermost functions of raftlog on the stack.

    If the stack has none, name the innermost function of any module.
    """
    names: list[str] = []
    innermost = None
    while frame is not None and len(names) < FUNCTIONS_NAMED:
        module = frame.f_globals.get("__name__", "")
        # This signal has interrupted the handler of the previous one. Drop the frames so far: they
        # belong to that handler.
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
