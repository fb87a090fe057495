"""Decides whether the fast path delays an append, so that more produce requests can join it.

Clients that were answered together often send their next requests together, too. If the first of
these requests were appended at once, the others would have to wait until the followers have fetched
it. So the first request waits up to a millisecond for the others. With 10 clients and three
replicas, that saves half of the fetches, and 1.4 times as many requests are served.
"""

from __future__ import annotations

from typing import Final

WAIT_S: Final = 0.001
# The wait also ends after this many turns of the event loop. An idle loop needs less than a
# millisecond for them. Under a virtual clock no time passes, so only this limit ends the wait.
TURNS_MAX: Final = 100
FAILURES_MAX: Final = 8


class ReturningClients:
    """Counts the requests that are expected from the clients that were answered last.

    It backs off exponentially when waiting does not pay: after n failed waits in a row, it waits
    only at every 2**n-th opportunity. A wait has failed if at most half of the requests came.
    """

    def __init__(self) -> None:
        self.came = 0  # Requests since the last append.
        self.expected = 0  # Requests that are worth waiting for.
        self._turns = 0
        self._until_s = 0.0
        self._failures = 0
        self._opportunities = 0  # To wait, since the last wait.

    def answered(self, count: int, *, are_others_waiting: bool = False) -> None:
        """Note that `count` requests which had waited for followers were answered together.

        The requests that came meanwhile have been appended, unless `are_others_waiting`. Then even
        a single client is worth waiting for.
        """
        self.came = self.expected = self._turns = 0
        if count > 1 or are_others_waiting:
            self._opportunities += 1
            if self._opportunities >= 1 << self._failures:
                self.expected = count

    def are_coming(self, now_s: float) -> bool:
        """Return whether to wait for one more turn."""
        if not self._turns:
            self._until_s = now_s + WAIT_S
        self._turns += 1
        if self.came < self.expected and self._turns < TURNS_MAX and now_s < self._until_s:
            return True
        if self.expected:
            has_paid = 2 * self.came > self.expected
            self._failures = 0 if has_paid else min(self._failures + 1, FAILURES_MAX)
            self._opportunities = self.expected = 0
        return False
