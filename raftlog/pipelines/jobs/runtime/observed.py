"""What the reports of one turn are made from.

A turn is a stretch in which an instance works, waits or is paused. A request or a takeover ends it.
"""

from __future__ import annotations

import secrets
import threading
import time
from dataclasses import replace

from raftlog.pipelines.job_state.open_gaps import GAP
from raftlog.pipelines.job_state.problems import Problem
from raftlog.pipelines.job_state.questions import ids_in
from raftlog.pipelines.job_state.reports import WORKING_STATES, JobState, JobStatus, Refill

from .health import Health
from .work import Decisions, WorkReport


class Observed:
    """The health of the work, which one thread notes and another one reports."""

    def __init__(self) -> None:
        self.id: str | None = secrets.token_hex(8)  # None once the process ends for good.
        self.decisions = Decisions()  # What the work has not carried out yet.
        self.complete_ms: int | None = None
        self.ended_ms: int | None = None
        self.is_terminated = False  # True if it must end, and nothing shows that this is intended.
        self.refill: Refill | None = None
        self._repaired_count: int | None = None
        self.lock = threading.Lock()  # For `health`.
        self.health = Health(now_s=time.monotonic())
        # False until the work has reported or failed. There is nothing to say before that.
        self.has_begun = False
        self.cause_of_death: Problem | None = None  # Why it ends, unless that is on purpose.
        # Progress does not clear the crash of the last process before the end of the probation.
        self.crash: Problem | None = None
        self.probation_end_s = 0.0

    def look(self) -> tuple[JobState, str | None, WorkReport]:
        """Return the state, the last error, and the report with the failure behind that state."""
        now_s = time.monotonic()
        with self.lock:
            state, error = self.health.state(now_s=now_s)
            report = self.health.report(now_s=now_s)
        if (cause := self.cause_of_death) and state != "stopped":
            return "dead", cause.detail, replace(report, failure=cause)
        if self.crash and state in WORKING_STATES and now_s < self.probation_end_s:
            return "retrying", self.crash.detail, replace(report, failure=self.crash)
        return state, error, report if state == "retrying" else replace(report, failure=None)

    def note(self, report: WorkReport) -> None:
        if report.lag_s is not None:
            self.complete_ms = int((time.time() - report.lag_s) * 1000)
        if report.repaired_count is not None:
            self._repaired_count = report.repaired_count
            self.decisions = replace(self.decisions, repairs=False)
        if report.lag_records == 0 and not (report.failure or report.losses):
            self.decisions = replace(self.decisions, accepted_ids=frozenset())
        with self.lock:
            self.health.note_report(report, now_s=time.monotonic())
        self.has_begun = True

    def note_failure(self, failure: Problem) -> None:
        with self.lock:
            self.health.note_failure(failure, now_s=time.monotonic())
        self.has_begun = True

    def stop(self) -> None:
        with self.lock:
            self.health.note_end()

    def completed(self, status: JobStatus) -> JobStatus:
        """Add to a report what only this turn knows."""
        run = replace(
            status.run,
            complete_ms=self.complete_ms,
            ended_ms=self.ended_ms if status.state == "ended" else None,
            is_terminated=self.is_terminated,
            is_repairing=self.decisions.repairs,
            repaired_count=self._repaired_count,
        )
        return replace(status, run=run)


def gist_of(status: JobStatus) -> tuple[object, ...]:
    """Return the parts of a report whose change is worth an early one."""
    return (
        status.state,
        status.lag_s is None,
        {(each.code, each.subject, each.figures.get(GAP)) for each in status.problems},
        ids_in(status.problems, "loss"),
        status.run.turn,
        status.run.heard_serial,
        status.run.is_repairing,
    )
