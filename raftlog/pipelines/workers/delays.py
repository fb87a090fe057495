"""The backoff of failed queue jobs, `Retry`, and the switch with which a test skips waiting."""

from __future__ import annotations

import os
from datetime import timedelta
from numbers import Real
from typing import Final

from raftlog.clients.admin.checked_calls import seconds_of
from raftlog.clients.records.due_times import DELAY_S_MAX

# The nine waits add up to about seven minutes.
ATTEMPTS: Final = 10
FIRST_WAIT_MS: Final = 8000
WAIT_MS_MAX: Final = 60_000
# The variable holds the id of one test cluster, so that no job runs early in any other.
SKIP_VARIABLE: Final = "TEST_CLUSTER_OF_RAFTLOG"


class Retry(Exception):
    """Raise this in a handler of `work` to run the job again after `after_s` seconds.

    `after_s` can also be a timedelta. The longest wait is 30 days, and a negative one means now.
    It is not a failure, so it never makes the job a dead letter. In an ordered worker, the record's
    partition waits too.
    """

    def __init__(self, after_s: float | timedelta) -> None:
        super().__init__(after_s)
        if isinstance(after_s, timedelta):
            after_s = after_s.total_seconds()
        if isinstance(after_s, Real) and after_s < 0:
            after_s = 0
        self.after_s = seconds_of(after_s, "after_s", minimum=0, maximum=DELAY_S_MAX)


def backoff_s(attempt: int) -> float:
    """Return the wait after a failed attempt. The first attempt is 1."""
    return min(FIRST_WAIT_MS << attempt - 1, WAIT_MS_MAX) / 1000


def skips_waiting(cluster_id: str | None) -> bool:
    """True if a test wants the workers of this cluster to skip pauses and delays."""
    return cluster_id is not None and os.environ.get(SKIP_VARIABLE) == cluster_id
