"""PURE: reads the reports of earlier releases. Those up to 0.5.0 have problems without codes.

This is the only place that parses the sentences of a report.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from .open_gaps import gaps_in
from .problems import Cause, Problem
from .reports import JobStatus

ALERT: Final = re.compile(r"(is|are) not copied|are held back|^no topic ")
BAD_RECORDS: Final = re.compile(r"it lacks (\d[\d,]{0,20}) (?:record|row)")


def earlier_alerts(warnings: Iterable[str]) -> list[str]:
    """Return the warnings that need action, for a report without `alerts`."""
    return list(filter(ALERT.search, warnings))


def without_guessed_gaps(job: JobStatus) -> JobStatus:
    """Drop the gaps that 0.7.0 opened when a join or a filter matched nothing for a while.

    The gap of an unreadable lookup table has the same code. It is a fact, so it stays.
    """
    guessed = [
        gap
        for gap in gaps_in(job.problems)
        if gap.code is Cause.NO_MATCH and " were looked up in " not in gap.detail
    ]
    details = {gap.detail for gap in guessed}
    return replace(
        job,
        problems=tuple(each for each in job.problems if each not in guessed),
        warnings=tuple(each for each in job.warnings if each not in details),
    )


def earlier_problems(job: JobStatus) -> Iterator[Problem]:
    if job.kind == "mirror" and job.state == "stopped":
        error = job.last_error or ""
        for link in job.links:
            if re.search(rf"(?<![\w.-]){re.escape(link.source)}(-\d+\b|:| was )", error):
                yield Problem(Cause.POSSIBLE_LOSS, link.source, error)

    for each in job.differences:
        if found := BAD_RECORDS.match(each.reason):
            figures = {"records": int(found[1].replace(",", ""))}
            yield Problem(Cause.BAD_RECORDS, each.table, each.reason, figures)
        elif each.reason.startswith("it is not captured"):
            yield Problem(Cause.NOT_CAPTURED, each.table, each.reason)
        elif job.kind == "capture" and "`raftlog jobs snapshot " in each.reason:
            yield Problem(Cause.NEEDS_SNAPSHOT, each.table, each.reason)
        else:
            yield Problem(Cause.DIFFERS, each.table, each.reason)

    if job.kind == "capture":
        yield from (Problem(Cause.CAPTURE_WARNING, detail=each) for each in job.warnings)
    else:
        yield from (Problem(Cause.NOT_COPIED, detail=each) for each in job.alerts)
