"""In a test, an idle worker moves its own clock to the time of its next delayed job."""

from __future__ import annotations

import heapq
import math
import time
from collections import deque
from contextlib import suppress
from itertools import count
from typing import Final, NamedTuple

from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.records.due_times import due_ms_in
from raftlog.clients.records.text.record_types import Consumed

from .handlers import Reject

# The most runs of one job, and of jobs that schedule one another, so that neither hangs a test.
SKIPPED_WAITS_MAX: Final = 100
CHAIN_LENGTH_MAX: Final = 366  # A daily job can run for a year.
# The clock also moves if nothing has happened for this long. Another worker may hold the remaining
# jobs, or a running job may be waiting for a later one.
PATIENCE_S: Final = 2.0
SAME_TIME_MS: Final = 50  # Jobs whose times are this close may run side by side.
FROZEN_MS_MIN: Final = 1000  # A smaller difference between the clocks is only a delay.


class Moment(NamedTuple):
    """How far the clock is ahead, and how long the chain of delayed jobs is that led there."""

    ahead_ms: int = 0
    chain_length: int = 0


def _program_behind_ms() -> int:
    """Return how far freezegun or time-machine has set back the clock that `not_before` uses."""
    behind_ms = wall_ms() - int(time.time() * 1000)
    return behind_ms if abs(behind_ms) >= FROZEN_MS_MIN else 0


def is_for_later(record: Consumed) -> bool:
    """True if a record was published before its time, even if a slow test has passed that."""
    with suppress(ValueError):
        due_ms = due_ms_in(record.headers) or 0
        now_ms = wall_ms() - _program_behind_ms()
        return due_ms > 0 and due_ms > min(record.timestamp_ms or math.inf, now_ms)
    return False


class SkippedWaits[T]:
    """The jobs that wait, in the order of their times."""

    def __init__(self, *, must_end: bool) -> None:
        """Unless the worker `must_end` by itself, a chain of jobs can have any length."""
        self.now = Moment()
        self.busy_s = monotonic_s()  # When a job last arrived, began or ended.
        self._must_end = must_end
        self._reached_ms = 0
        self._numbers = count()
        # Each job follows its time, its number of arrival and the length of its chain.
        self._heap: list[tuple[int, int, int, T]] = []
        self._last_runs: deque[T] = deque()

    def __len__(self) -> int:
        return len(self._heap) + len(self._last_runs)

    @property
    def is_stalled(self) -> bool:
        return monotonic_s() - self.busy_s > PATIENCE_S

    def note_activity(self) -> None:
        self.busy_s = monotonic_s()

    def add(self, job: T, due_ms: int, *, published: Moment) -> None:
        """Let a new job wait. Raises Reject if its chain seems to be endless."""
        if self._must_end and published.chain_length >= CHAIN_LENGTH_MAX:
            raise Reject(f"a test runs at most {CHAIN_LENGTH_MAX} jobs that schedule one another")
        # The program's clock has not moved, so its "tomorrow" is a day after the worker's time.
        time_ms = due_ms + _program_behind_ms() + published.ahead_ms
        self._push(job, time_ms, published.chain_length + 1)

    def add_retry(self, job: T, due_ms: int, *, attempt: int) -> None:
        """Let a job wait again. Its last run follows all other jobs: it may be polling for one."""
        if attempt >= SKIPPED_WAITS_MAX:
            self._last_runs.append(job)
        else:
            self._push(job, due_ms + self.now.ahead_ms, self.now.chain_length)

    def _push(self, job: T, time_ms: int, chain_length: int) -> None:
        heapq.heappush(self._heap, (time_ms, next(self._numbers), chain_length, job))

    @property
    def has_due(self) -> bool:
        return bool(self._heap) and self._heap[0][0] <= self._reached_ms

    def take_next(self) -> T:
        """Return the earliest job, and move the clock to its time."""
        self.note_activity()
        if not self._heap:
            return self._last_runs.popleft()
        time_ms, _, chain_length, job = heapq.heappop(self._heap)
        if time_ms > self._reached_ms:
            self._reached_ms = time_ms + SAME_TIME_MS
        self.now = Moment(max(self.now.ahead_ms, time_ms - wall_ms()), chain_length)
        return job
