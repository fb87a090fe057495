"""A cheap timer for the deadlines of requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from math import inf
from typing import Final

TIMER_PRECISION_S: Final = 0.001  # A timer of the event loop may fire this much too early.


class Alarm:
    """A timer that is cheap to set and to clear, for deadlines that are rarely reached.

    A timer of the event loop for each request would cost about 10 µs. An alarm reuses one such
    timer, and reschedules it only for an earlier deadline. If the timer fires before the current
    deadline, the alarm schedules it again.

    An alarm stores only its earliest deadline, and rings once. If the owner has several deadlines,
    its callback must find those that have passed, and call `ring_at` for the next one.
    """

    __slots__ = ("_callback", "_loop", "_timer", "_timer_s", "due_s")

    def __init__(self, callback: Callable[[], object]) -> None:
        self._callback = callback
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.Handle | None = None
        self._timer_s = inf  # When the loop's timer fires. Never after the deadline.
        self.due_s = inf  # The deadline, in the loop's time. Infinite while the alarm is not set.

    def ring_within(self, delay_ms: float) -> float:
        """Call the callback after this delay, unless the alarm is set for an earlier time.

        Return the loop's time at the end of the delay.
        """
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
        due_s = loop.time() + delay_ms / 1000
        if due_s < self.due_s:
            self.due_s = due_s
            if due_s < self._timer_s:
                self._move_timer()
        return due_s

    def ring_at(self, due_s: float) -> None:
        """Replace the deadline with `due_s`, in the loop's time. Call `ring_within` first."""
        self.due_s = due_s
        if due_s < self._timer_s:
            self._move_timer()

    def clear(self) -> None:
        """Unset the alarm. The loop's timer stays, and keeps the callback in memory."""
        self.due_s = inf

    def close(self) -> None:
        """Unset the alarm, and cancel the loop's timer. The alarm may be set again."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        self.due_s = self._timer_s = inf

    def _move_timer(self) -> None:
        assert self._loop is not None
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = self.due_s
        self._timer = self._loop.call_at(self.due_s, self._on_timer)

    def _on_timer(self) -> None:
        is_due = self.due_s <= self._timer_s
        self._timer = None
        self._timer_s = inf
        if is_due:
            self.due_s = inf
            self._callback()
        elif self.due_s != inf:
            self._move_timer()
