"""A child process that is started again for ever."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from raftlog.base.backoff import Backoff
from raftlog.base.system.processes import Process

PAUSE_MS_FIRST: Final = 500
PAUSE_MS_MAX: Final = 30_000
HEALTHY_AFTER_S: Final = 60.0  # After this time, earlier ends of the process no longer count.


class KeptProcess:
    """Starts a process, and restarts it with exponential backoff. Call `tick` often."""

    def __init__(
        self, start: Callable[[], Process], *, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.process: Process | None = None
        self.exit_status: int | None = None  # None until the process of the last start has ended.
        self._start = start
        self._clock = clock
        self._backoff = Backoff(first_ms=PAUSE_MS_FIRST, max_ms=PAUSE_MS_MAX)
        self._start_s = clock()  # The last start, or the next one if there is no process.

    def tick(self) -> str | None:
        """Start the process if that is due. Return how it has ended, if it just has."""
        now_s = self._clock()
        if self.process is None:
            if now_s < self._start_s:
                return None
            self.exit_status = None
            try:
                self.process = self._start()
            except OSError as error:
                self._schedule(now_s)
                return f"could not start ({error})"
            self._start_s = now_s
        status = self.process.poll()
        if status is None:
            return None
        self.process = None
        self.exit_status = status
        if now_s - self._start_s >= HEALTHY_AFTER_S:
            self._backoff.reset()
        self._schedule(now_s)
        return f"was killed by signal {-status}" if status < 0 else f"ended with status {status}"

    def skip_pause(self) -> None:
        """Let the next tick start the process, which has ended."""
        self._backoff.reset()
        self._start_s = self._clock()

    def _schedule(self, now_s: float) -> None:
        self._start_s = now_s + self._backoff.next_pause_ms() / 1000
