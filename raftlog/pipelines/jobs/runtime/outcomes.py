"""Tells a runner how the start of a job has ended, so that a reload can answer with the result.

The process of the job prints the outcome as a line of its output, which the runner reads anyway.
So a reload needs no login to the job's cluster.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgspec

from raftlog.pipelines.job_state.control import first_failure, has_failed
from raftlog.pipelines.job_state.questions import is_only_change
from raftlog.pipelines.job_state.reports import JobStatus

MARK: Final = "raftlog-outcome: "
STANDBY: Final = "standby"


@dataclass(frozen=True)
class Outcome:
    """`state` is the state of a job, or STANDBY if another instance does the work."""

    state: str = "starting"
    reason: str | None = None
    has_failed: bool = False

    @property
    def line(self) -> str:
        return MARK + msgspec.json.encode(self).decode()


def outcome_in(line: str) -> Outcome | None:
    """Return the outcome in a line of output. Another thread's text may come before it."""
    with suppress(ValueError, msgspec.MsgspecError):
        return msgspec.json.decode(line[line.index(MARK) + len(MARK) :], type=Outcome)
    return None


def outcome_of_report(job: JobStatus) -> Outcome:
    """A stop at a change is no failure: it is the usual step after the edit of a query."""
    if not has_failed(job):
        return Outcome(job.state)
    failure = first_failure(job)
    reason = failure.detail if failure else job.last_error
    return Outcome(job.state, reason, has_failed=not is_only_change(job.problems))
