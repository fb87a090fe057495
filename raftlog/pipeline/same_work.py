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


def may_replace(sink: JobStatus, earlier: JobStatus) -> bool:
    """True if a plain sink has taken the group of one that has ended with nothing to report.

    Otherwise each export into a new directory would leave a job, which retention then overtakes.
    """
    if not (sink.kind == earlier.kind == "sink" and sink.links and earlier.run.is_unnamed):
        return False
    # The dismissals of bad records belong to the job's name.
    has_bad_records = any(link.bad_count for link in earlier.links)
    if earlier.state != "ended" or earlier.differences or has_bad_records:
        return False
    return _positions_of(sink) == _positions_of(earlier)


def _positions_of(job: JobStatus) -> set[tuple[str | None, str]]:
    return {(link.group, link.source) for link in job.links}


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
