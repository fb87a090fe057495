"""PURE: recognises the same work in reports with different names."""

from __future__ import annotations

from .reports import LIVE_STATES, JobStatus


def is_same_work(one: JobStatus, other: JobStatus) -> bool:
    return _covers(one, other) and _covers(other, one)


def supersedes(job: JobStatus, plain: JobStatus) -> bool:
    """True if `plain` is the report of an unnamed command, whose work `job` has taken over."""
    if not plain.run.is_unnamed or not _covers(job, plain):
        return False
    is_later = job.reported_ms > plain.reported_ms
    if job.run.is_unnamed:
        return is_later and plain.state not in LIVE_STATES
    return is_later or job.state in LIVE_STATES


def _covers(job: JobStatus, part: JobStatus) -> bool:
    """True if `job` does all the work of `part`. Earlier releases have stored no `work_id`."""
    if job.kind != part.kind or job.run.cluster != part.run.cluster:
        return False
    if part.run.work_id is not None and job.run.work_id == part.run.work_id:
        return True
    if part.destination is not None and job.destination == part.destination:
        return True
    if part.run.shares_target or not part.links:
        return False
    return _ends_of(part) <= _ends_of(job)


def _ends_of(job: JobStatus) -> set[tuple[str, str]]:
    return {(link.source, link.target) for link in job.links}
