"""Decides the state of a job from what its work reports. Times are arguments.

Progress means that the work has delivered records, or has none to deliver now. Only progress ends
the states `retrying` and `stuck`, so work that fails after each start does not look healthy.
Likewise, only progress shows that the source and the target work, so it ends the state `starting`.
"""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from raftlog.base.text.display import duration_text
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import STUCK_AFTER_S, JobState

from .work import Link, PossibleLoss, WorkReport

# The lag counts as unknown if the last report is older than this.
FRESH_S: Final = 30.0


class Health:
    """What is known about the work since this instance became the active one."""

    def __init__(self, *, now_s: float) -> None:
        # The last known figure. It stays after the work has ended, because the slot does.
        self.retained_wal_bytes: int | None = None
        self.links: tuple[Link, ...] = ()
        self.exclusions: tuple[str, ...] | None = None
        self.retentions_ms: tuple[tuple[str, int], ...] = ()
        self._overtaken_s: float | None = None  # When retention may overtake the work.
        self._report = WorkReport()
        self._reported_s = now_s
        self._progress_s = now_s
        self._staged_s = -math.inf
        self._stages_in_vain = False  # True if a retry has staged records, and failed again.
        self._last_failure: Problem | None = None
        self.failed_s: float | None = None  # When the last failure was noted.
        self._failing_since_s: float | None = None  # None unless it is failing.
        self._earlier_failing_s = 0.0  # For how long the job had failed before this start.
        self._is_checked = False
        self._has_ended = False
        # True if the last failure came before the work had found its topics. That is usual for
        # jobs that start together, and no longer of interest once the work runs.
        self._was_too_early = False

    @property
    def _last_error(self) -> str | None:
        return None if self._last_failure is None else self._last_failure.detail

    def note_report(self, report: WorkReport, *, now_s: float) -> None:
        has_delivered = report.copied_count > self._report.copied_count
        if has_delivered or report.lag_records == 0 or report.is_idle:
            self._progress_s = now_s
            self._failing_since_s = None
            self._stages_in_vain = False
            self._note_checked(report)
            if self._was_too_early and report.links:
                self._last_failure = None
                self.failed_s = None
        if report.staged_count > self._report.staged_count and not self._stages_in_vain:
            self._progress_s = now_s
            self._staged_s = now_s
            self._is_checked |= not report.is_checking
        if report.failure is not None:
            self._fail(report.failure, now_s)
        if report.retained_wal_bytes is not None:
            self.retained_wal_bytes = report.retained_wal_bytes
        self.links = report.links or self.links
        if report.exclusions is not None:
            self.exclusions = report.exclusions
        self.retentions_ms = report.retentions_ms or self.retentions_ms
        if report.retention_left_s is not None:
            self._overtaken_s = now_s + report.retention_left_s
        elif report.error is None:
            self._overtaken_s = None
        self._report = report
        self._reported_s = now_s

    def _note_checked(self, report: WorkReport) -> None:
        if not report.is_checking:
            self._is_checked = True
            self._earlier_failing_s = 0

    def note_earlier_failure(self, failing_s: float) -> None:
        """Count on from the report before this start, because a restart repairs nothing."""
        if not self._is_checked:
            self._earlier_failing_s = failing_s

    def note_failure(self, failure: Problem, *, now_s: float) -> None:
        """An attempt has failed. The next one counts its records from zero."""
        if self._failing_since_s is not None and self._staged_s > self._failing_since_s:
            self._stages_in_vain = True
        self._report = self._lasting()
        self._reported_s = now_s
        self._fail(failure, now_s)

    def _fail(self, failure: Problem, now_s: float) -> None:
        self._last_failure = failure
        self._was_too_early = not self.links and failure.code in (Cause.ERROR, Cause.TOPIC_MISSING)
        self.failed_s = now_s
        if self._failing_since_s is None:
            self._failing_since_s = now_s

    def failing_s(self, *, now_s: float) -> float:
        """Return for how long the work has failed without any progress."""
        since_s = self._failing_since_s
        own_s = 0 if since_s is None else max(now_s - max(since_s, self._progress_s), 0)
        return self._earlier_failing_s + own_s

    def note_loss(self, error: PossibleLoss) -> None:
        # The error may only sum up the losses that the work has reported.
        problems = self._report.problems
        if str(error) not in self._report.losses:
            problems = (error.as_problem(), *problems)
        self._report = WorkReport(
            problems=problems, uncounted_sources=self._report.uncounted_sources
        )

    def note_end(self) -> None:
        self._report = self._lasting()
        self._has_ended = True

    def _lasting(self) -> WorkReport:
        """Return the part of the last report that stays true after the work has ended."""
        last = self._report
        return WorkReport(
            problems=last.problems,
            notes=last.notes,
            logged=last.logged,
            computes=last.computes,
            result_id=last.result_id,
            ended_sources=last.ended_sources,
            uncounted_sources=last.uncounted_sources,
        )

    def state(self, *, now_s: float) -> tuple[JobState, str | None]:
        """Return the state, and the last error."""
        if self._report.losses:
            # The other parts continue, so their error matters too.
            return "stopped", "; ".join(filter(None, (*self._report.losses, self._report.error)))
        if self._has_ended:
            return "ended", self._last_error
        if (silent_s := now_s - self._reported_s) > STUCK_AFTER_S:
            return "stuck", f"the work has not responded for {duration_text(silent_s)}"
        if self._failing_since_s is not None:
            return "retrying", self._last_error
        if (stalled_s := now_s - self._progress_s) > STUCK_AFTER_S:
            return "stuck", f"no record was delivered for {duration_text(stalled_s)}"
        if not self._is_checked:
            return "starting", self._last_error
        return "differs" if self._report.differences else "running", self._last_error

    def report(self, *, now_s: float) -> WorkReport:
        """Return the last report, without the lag if it is out of date. The margin counts down."""
        left_s = None if self._overtaken_s is None else max(self._overtaken_s - now_s, 0)
        report = replace(self._report, retention_left_s=left_s)
        if self.state(now_s=now_s)[0] == "retrying":
            report = replace(report, failure=self._last_failure)
        if now_s - self._staged_s <= STUCK_AFTER_S:
            staging = report.staging_sources
            if staging is None:
                staging = tuple(link.source for link in self.links)
            report = replace(report, busy_sources=tuple(sorted({*report.busy_sources, *staging})))
        if now_s - self._reported_s <= FRESH_S:
            return report
        return replace(report, lag_records=None, lag_s=None, moment_age_s=None)
