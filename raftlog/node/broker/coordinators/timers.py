"""Deadlines of many keys with one timer."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Generator
from heapq import heappop, heappush

from raftlog.base.environment import Clock, Timer
from raftlog.base.slices import SliceScheduler


class KeyTimers:
    """Calls `on_due(key)` when the earliest deadline of a key has come.

    Many keys that are due at once are handled in slices, so that the event loop is not blocked.
    """

    def __init__(
        self, on_due: Callable[[str], object], *, clock: Clock, slices: SliceScheduler
    ) -> None:
        self._on_due = on_due
        self._clock = clock
        self._slices = slices
        self._deadlines_ms: dict[str, int] = {}
        # Deadlines that an earlier one has replaced. Their entries in the heap can be reused.
        self._later_ms: dict[str, int] = {}
        # A heap of (deadline, key). An entry that is not its key's current deadline is skipped.
        self._queue: list[tuple[int, str]] = []
        self._timer: Timer | None = None
        self._calling: asyncio.Future[None] | None = None

    def set(self, key: str, deadline_ms: int) -> None:
        """Set a key's deadline, unless it has an earlier one.

        `on_due` may be called too early, at a deadline that was set before and is still queued.
        """
        current_ms = self._deadlines_ms.get(key)
        if current_ms is not None:
            if current_ms <= deadline_ms:
                return
            self._later_ms[key] = current_ms
        elif (later_ms := self._later_ms.get(key)) is not None and later_ms <= deadline_ms:
            # Reuse the queued entry. Otherwise an idle key would collect entries for days.
            self._deadlines_ms[key] = self._later_ms.pop(key)
            return
        self._deadlines_ms[key] = deadline_ms
        heappush(self._queue, (deadline_ms, key))
        if self._queue[0] == (deadline_ms, key):
            self._set_timer()

    def __contains__(self, key: str) -> bool:
        return key in self._deadlines_ms

    def close(self) -> None:
        """Stop calling `on_due`."""
        if self._timer is not None:
            self._timer.cancel()
        if self._calling is not None:
            self._calling.cancel()
        # A broker may resign from all its partitions in one turn of the event loop, each with
        # thousands of deadlines. So their memory is freed in slices.
        if self._queue:
            self._slices.run(_free(self._deadlines_ms, self._later_ms, self._queue))
        self._deadlines_ms = {}
        self._later_ms = {}
        self._queue = []

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._queue and self._calling is None:
            first_deadline_ms, _ = self._queue[0]
            delay_ms = max(0, first_deadline_ms - self._clock.expiry_ms())
            self._timer = self._clock.call_later(delay_ms, self._begin)

    def _begin(self) -> None:
        self._calling = self._slices.run(self._call_due())
        self._calling.add_done_callback(self._called)

    def _called(self, _: asyncio.Future[None]) -> None:
        self._calling = None
        self._set_timer()

    def _call_due(self) -> Generator[None]:
        while self._queue:
            deadline_ms, key = self._queue[0]
            if deadline_ms > self._clock.expiry_ms():
                return
            heappop(self._queue)
            if self._deadlines_ms.get(key) == deadline_ms:
                del self._deadlines_ms[key]
                self._on_due(key)
                yield
            elif self._later_ms.get(key) == deadline_ms:
                del self._later_ms[key]


def _free(*containers: dict[str, int] | list[tuple[int, str]]) -> Generator[None]:
    for container in containers:
        container.clear()
        yield
