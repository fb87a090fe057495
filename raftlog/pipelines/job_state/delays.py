"""PURE: the part of the verdict that judges a job by the age of its oldest due record.

base/lateness.py has the rule, which is the same for workers. Nothing is due while a job is
paused, or after it has ended on purpose.
"""

from __future__ import annotations

from dataclasses import replace

from raftlog.base.lateness import Delay
from raftlog.base.text.display import duration_text, iso_time

from .evidence import JobEvidence
from .kinds import properties_of
from .problems import Cause, Problem
from .reports import (
    LIVE_STATES,
    WORKING_STATES,
    JobStatus,
    idle_since_ms,
    is_terminated,
    with_notes,
    with_problems,
)


def with_delay(job: JobStatus, own: JobEvidence, now_ms: int) -> JobStatus:
    """Add the present delay, and the note or the warning that follows from it."""
    delay = _present_delay(job, own, now_ms)
    job = replace(job, run=replace(job.run, delay=delay))
    if delay is None or not delay.is_late(job.run.interval_s):
        return job
    if is_terminated(job):
        return with_problems(job, [_unread(job, delay)])
    if job.state not in WORKING_STATES:  # The reason for its state explains the delay.
        return job
    waited = f"its oldest record has waited for {duration_text(delay.age_s)}"
    if not falls_behind(own.report, delay):
        throttle = job.run.throttle
        return with_notes(job, f"{waited}; {throttle.reason}" if throttle else waited)
    detail = f"{waited}, and that has kept growing for {duration_text(delay.growing_s)}"
    since_ms = now_ms - int(1000 * delay.growing_s)
    return with_problems(
        job, [Problem(Cause.FALLS_BEHIND, "", detail, _figures(job, delay), since_ms)]
    )


def _present_delay(job: JobStatus, own: JobEvidence, now_ms: int) -> Delay | None:
    if job.state in LIVE_STATES:
        has_caught_up = own.is_complete and job.lag_records == 0
        return Delay() if has_caught_up else job.run.delay
    if not (job.state == "dead" or is_terminated(job)) or own.is_promoted:
        return None
    if own.is_complete and not any(each.source.backlog.is_readable for each in own.readings):
        return Delay()
    # Records may have old timestamps, or be out of sight. So the time since the end is the limit.
    down_s = max(now_ms - idle_since_ms(job), 0) / 1000
    if own.is_complete and job.lag_s:
        return Delay(min(down_s, job.lag_s))
    return Delay(down_s)


def falls_behind(report: JobStatus, delay: Delay) -> bool:
    """A new process also prepares its first result, but that ends no warning."""
    is_excused = _is_preparing(report) and report.run.history.behind is None
    return delay.is_falling_behind(report.run.interval_s) and not is_excused


def _is_preparing(report: JobStatus) -> bool:
    """True while the first result is not committed. Until then, a shrinking backlog can't show."""
    own_lag_s = report.lag_s or 0  # It is unknown until the work has caught up once.
    return bool(report.run.busy_sources) and not Delay(own_lag_s).is_late(report.run.interval_s)


def _unread(job: JobStatus, delay: Delay) -> Problem:
    since_ms = idle_since_ms(job)
    if properties_of(job.kind).has_slot:  # This also endangers its database.
        size_bytes = job.retained_wal_bytes
        figures = {} if size_bytes is None else {"wal_bytes": size_bytes}
        return Problem(Cause.SLOT_UNREAD, figures=figures, since_ms=since_ms)
    detail = f"it was terminated at {iso_time(since_ms)}, and has not started again"
    return Problem(Cause.TERMINATED, "", detail, _figures(job, delay), since_ms)


def _figures(job: JobStatus, delay: Delay) -> dict[str, int]:
    figures = {"waited_s": round(delay.age_s)}
    if job.lag_records:
        figures["records"] = job.lag_records
    return figures
