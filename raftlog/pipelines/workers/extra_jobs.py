"""PURE. Decides how many jobs a worker fetches beyond its free threads.

Each fetch costs a request and a flush, which take far longer than a quick job. But a job that waits
in one worker is kept from the others, and uses an attempt if that worker crashes. So extra jobs are
few, follow only a series of quick successes, and go back to the broker if they have to wait.
"""

from __future__ import annotations

from typing import Final

ROUND_S: Final = 0.01  # The jobs of one fetch should end within this time.
WAIT_S_MAX: Final = 0.03  # An extra job that has not begun by then is given back.
QUICK_COUNT_MIN: Final = 16  # So many quick successes come before the first extra job.
EXTRA_MAX: Final = 64


class ExtraJobs:
    """The number of extra jobs. It doubles with each round of quick jobs."""

    def __init__(self, *, threads: int) -> None:
        self._threads = threads
        self._credit = -QUICK_COUNT_MIN

    @property
    def count(self) -> int:
        return max(0, self._credit)

    def succeeded(self, *, took_s: float) -> None:
        """Note the success of a job in its first attempt."""
        if took_s >= ROUND_S:
            self.reset()
        else:
            following_count = int(ROUND_S / took_s) - 1 if took_s > 0 else EXTRA_MAX
            self._credit = min(self._credit + 1, following_count * self._threads, EXTRA_MAX)

    def reset(self) -> None:
        """Take no extra jobs until another series of quick successes."""
        self._credit = -QUICK_COUNT_MIN
