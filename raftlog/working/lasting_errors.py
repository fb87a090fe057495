"""Shows a test the error of a handler that keeps failing.

Otherwise a queue would end without a sign of it, and an ordered worker would never end.
"""

from __future__ import annotations

from dataclasses import dataclass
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

    def note(self, job: Job, error: BaseException) -> None:
        is_intended = isinstance(error, Reject | Retry)
        if self.first is None and job.attempt >= self.attempts_max and not is_intended:
            error.add_note(
                f"Job {job} has failed in attempt {job.attempt}. "
                "A worker raises this only under the fixture raftlog_default_cluster."
            )
            self.first = error
