"""PURE: combines the reports of a job whose instances all serve.

The job is as well as its worst running instance, and its traffic is the sum. An instance that has
ended or died matters only if no other one is left, because senders then use the others.
The gaps of all instances count.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from .open_gaps import lacking_gaps
from .reports import LIVE_STATES, JobStatus, with_problems
from .traffic import total_of

WORST_FIRST: Final = ("stuck", "retrying", "starting", "running", "paused")


def combined(reports: Sequence[JobStatus]) -> JobStatus:
    """Return the status of the job. `reports` are its recent ones, with the newest last."""
    latest = {each.run.instance: each for each in reports if each.run.instance is not None}
    present = [each for each in latest.values() if _is_present(each)]
    job = _of_present(present, reported_ms=reports[-1].reported_ms) if present else reports[-1]
    others = [each for each in latest.values() if each.run.instance != job.run.instance]
    gaps = lacking_gaps(job.problems, (gap for each in others for gap in each.problems))
    if not gaps:
        return job
    # Readers must apply each dismissal that any of these reports has not.
    end = min(each.run.dismissals_end for each in latest.values())
    return with_problems(replace(job, run=replace(job.run, dismissals_end=end)), gaps)


def _of_present(present: Sequence[JobStatus], *, reported_ms: int) -> JobStatus:
    worst = min(present, key=_rank)
    parts = [each.run.traffic for each in present if each.run.traffic]
    run = replace(
        worst.run,
        heard_serial=max(each.run.heard_serial for each in present),
        traffic=total_of(parts) if parts else None,
    )
    links = tuple(dict.fromkeys(link for each in present for link in each.links))
    return replace(worst, reported_ms=reported_ms, links=links, run=run)


def _is_present(report: JobStatus) -> bool:
    has_process = report.state in LIVE_STATES or report.run.turn is not None
    return has_process and report.state in WORST_FIRST


def _rank(report: JobStatus) -> tuple[int, bool, str]:
    return WORST_FIRST.index(report.state), not report.problems, report.run.instance or ""
