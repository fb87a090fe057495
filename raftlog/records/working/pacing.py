"""Slows down a worker whose jobs all fail while other workers succeed.

Such a worker is always free, so it would take most jobs and use up their attempts. Failures alone
do not prove that it is broken. In an outage or a run of bad jobs, a pause would only hold up the
good jobs, because brokers deliver retries first.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raftlog.client.errors import ClientError

from . import logger

FAILURES_MIN: Final = 10  # After this many in a row, the worker watches its group.
CHECK_S: Final = 1.0  # The wait before each check, in which its own last successes are stored.
PAUSE_S: Final = 5.0  # A slowed worker waits this long after each failure.
SLOW_S: Final = 30.0  # It stays slow for this long after it has seen another worker succeed.


class FailureStreak:
    """The failures of a worker since its last success."""

    def __init__(self, count_done: Callable[[], int]) -> None:
        self.length = 0
        self._count_done = count_done
        self._done: int | None = None  # The highest result of `count_done`.
        self._failed_s = self._slow_until_s = -math.inf
        self._checking: threading.Thread | None = None

    def add(self, now_s: float) -> None:
        self.length += 1
        self._failed_s = now_s
        if self.length >= FAILURES_MIN and not (self._checking and self._checking.is_alive()):
            # In a thread, so that a slow broker does not delay the renewal of locks.
            self._checking = threading.Thread(target=self._check, name="raftlog-pace", daemon=True)
            self._checking.start()

    def fetch_count(self, *, free_count: int, is_idle: bool, now_s: float) -> int:
        """Return how many jobs the worker may fetch."""
        if now_s >= self._slow_until_s:
            return free_count
        return 1 if is_idle and now_s >= self._failed_s + PAUSE_S else 0

    def end(self) -> None:
        """Cancel the pending check. The next failure needs a new streak."""
        self.length = 0

    def _check(self) -> None:
        time.sleep(CHECK_S)
        if self.length:
            with suppress(ClientError):  # The next failure checks again.
                self._compare(self._count_done(), time.monotonic())

    def _compare(self, done: int, now_s: float) -> None:
        if self._done is None:
            self._done = done
        if done > self._done and self.length:
            if now_s >= self._slow_until_s:
                logger.warning(
                    "%d jobs in a row have failed here while other workers succeed, "
                    "so this worker slows down until a job succeeds",
                    self.length,
                )
            self._done = done
            self._slow_until_s = now_s + SLOW_S
