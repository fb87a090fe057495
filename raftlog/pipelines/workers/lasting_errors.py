"""Shows a test the error of a handler that keeps failing.

Otherwise a queue would end without a sign of it, and an ordered worker would never end.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from .delays import Retry
from .handlers import Reject
from .locks import Job

ORDERED_ATTEMPTS_MAX: Final = 10


@dataclass
class LastingErrors:
    """Keeps the first error with which a job has failed its last attempt."""

    attempts_max: float = ORDERED_ATTEMPTS_MAX
    first: BaseException | None = None
    # The attempt in which each job last raised `Retry`. After that, it has all attempts again.
    _retried_in: dict[str, int] = field(default_factory=dict)

    def note(self, job: Job, error: BaseException) -> None:
        if isinstance(error, Retry):
            self._retried_in[str(job)] = job.attempt
        failures = job.attempt - self._retried_in.get(str(job), 0)
        if self.first is None and failures >= self.attempts_max and not isinstance(error, Reject):
            error.add_note(
                f"Job {job} has failed in attempt {job.attempt}. "
                "A worker raises this only under the fixture raftlog_default_cluster."
            )
            self.first = error
