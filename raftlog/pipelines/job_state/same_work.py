"""PURE: recognises the same work in reports with different names."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Sequence
from typing import Final

from raftlog.base.grouping import grouped

from .reports import LIVE_STATES, JobStatus

# A day in a name, with its separator and an optional time: `_20270102`, `-2027-01-02T0300`.
DATE: Final = re.compile(
    r"[-_.]?(?<!\d)20\d\d[-_.]?(0[1-9]|1[0-2])[-_.]?[0-3]\d([-_.T]?\d\d){0,3}(?!\d)"
)


def without_date(name: str) -> str:
    return DATE.sub("", name)


def series_of(group: str) -> str:
    """Return what the groups of exports into dated tables share. An undated one stays apart."""
    return DATE.sub("*", group)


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


def superseded_names(reports: Sequence[JobStatus]) -> set[str]:
    """Return the reports that another one supersedes, without comparing all pairs."""
    by_mark = grouped((mark, job) for job in reports for mark in {*_marks_of(job), *_ends_of(job)})
    return {
        plain.name
        for plain in reports
        if any(supersedes(job, plain) for mark in _marks_of(plain) for job in by_mark[mark])
    }


def _marks_of(part: JobStatus) -> Iterator[Hashable]:
    """Yield a value for each rule of `_covers`. A job that covers `part` has one of them."""
    yield from filter(None, (part.run.work_id, part.destination))
    if part.links and not part.run.shares_target:
        yield min(_ends_of(part))


def may_replace(sink: JobStatus, earlier: JobStatus) -> bool:
    """True if a plain sink has taken the group of one that has ended with nothing to report.

    Otherwise each export into a new directory or a dated table would leave a job, which retention
    then overtakes.
    """
    if not (sink.kind == earlier.kind == "sink" and sink.links and earlier.run.is_unnamed):
        return False
    # The dismissals of bad records belong to the job's name.
    has_bad_records = any(link.bad_count for link in earlier.links)
    if earlier.state != "ended" or earlier.differences or has_bad_records:
        return False
    return _positions_of(sink) == _positions_of(earlier)


def _positions_of(job: JobStatus) -> set[tuple[str, str]]:
    return {(series_of(link.group or ""), link.source) for link in job.links}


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
    if part.destination is not None and part.destination.digest is not None:
        return False  # Links with the same `${NAME}` may mean different tables.
    return _ends_of(part) <= _ends_of(job)


def _ends_of(job: JobStatus) -> set[tuple[str, str]]:
    return {(link.source, link.target) for link in job.links}
