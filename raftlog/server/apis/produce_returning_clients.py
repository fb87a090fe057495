"""Decides whether the first requests of several clients wait for those of the others.

Clients that were answered together often send their next requests together, too. If the first of
these were appended at once, the others would have to wait until the followers have fetched it. So
it waits for them, for a millisecond. With 10 clients and three replicas, that saves half of the
fetches, and 1.4 times as many requests are served.
"""

from __future__ import annotations

from typing import Final

WAIT_S: Final = 0.001
# Turns of the event loop. An idle loop needs less than a millisecond for them. Under a virtual
# clock, no time passes.
TURNS_MAX: Final = 100
FAILURES_MAX: Final = 8


class ReturningClients:
    """The clients that were answered last.

    Each time that they do not come back at once doubles the number of chances that are left out.
    """

    def __init__(self) -> None:
        self.came = 0  # Requests since the last append.
        self.expected = 0  # Requests that are worth waiting for.
        self._turns = 0
        self._until_s = 0.0
        self._failures = 0
        self._left_out = 0

    def answered(self, count: int) -> None:
        """So many requests that had waited for followers were answered together, and all that came
        meanwhile are appended.
        """
        self.came = self.expected = self._turns = 0
        if count > 1:
            self._left_out += 1
            if self._left_out >= 1 << self._failures:
                self.expected = count

    def are_coming(self, now_s: float) -> bool:
        """Return whether to wait for one more turn."""
        if not self._turns:
            self._until_s = now_s + WAIT_S
        self._turns += 1
        if self.came < self.expected and self._turns < TURNS_MAX and now_s < self._until_s:
            return True
        if self.expected:
            self._failures = (
                0 if 2 * self.came > self.expected else min(self._failures + 1, FAILURES_MAX)
            )
            self._left_out = self.expected = 0
        return False
