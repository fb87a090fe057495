"""One deadline for all the waits of a call.

Connections are shared between calls, so the deadline belongs to the calling thread instead.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from raftlog.base.system.clocks import monotonic_s

from .errors import Transient, Unreachable

WAIT_S_MIN: Final = 0.001  # A timeout of 0 would make a socket non-blocking.
PAUSE_S: Final = 0.2


_deadline_s: Final = ContextVar("deadline_s", default=math.inf)


@contextmanager
def until(deadline_s: float) -> Iterator[None]:
    """End the block's waits for the cluster when `monotonic_s` reaches this time."""
    token = _deadline_s.set(deadline_s)
    try:
        yield
    finally:
        _deadline_s.reset(token)


def limited(timeout_s: float) -> float:
    """Return the timeout, or the time until the deadline if that is shorter."""
    if (deadline_s := _deadline_s.get()) == math.inf:
        return timeout_s
    return min(timeout_s, max(WAIT_S_MIN, deadline_s - monotonic_s()))


class TimeLimit:
    """The time that a call may still wait, which is infinite if it has no limit.

    Only the steps that `run` runs use it up. Reading the caller's input does not.
    """

    def __init__(self, limit_s: float) -> None:
        self._limit_s = self.left_s = limit_s

    def run[T](self, step: Callable[[], T]) -> T:
        """Retry a step after transient errors while time is left. Without a limit, run it once."""
        if self._limit_s == math.inf:
            return step()
        deadline_s = monotonic_s() + self.left_s
        while True:
            try:
                with until(deadline_s):
                    return step()
            except (Unreachable, Transient) as error:
                if monotonic_s() + PAUSE_S >= deadline_s:
                    raise Unreachable(f"gave up after {self._limit_s:g} s: {error}") from None
            finally:
                self.left_s = deadline_s - monotonic_s()
            time.sleep(PAUSE_S)
