"""Prints jobs and their findings, for `raftlog jobs` and `raftlog status`."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import Any

from raftlog.base.text.display import counted, duration_text, iso_time, size_text
from raftlog.ops.doctor.findings import Finding
from raftlog.pipelines.job_state.reports import JobStatus, idle_since_ms

from ...terminal.output import print_table, print_text


def job_document(job: JobStatus, problems: Iterable[Finding]) -> dict[str, Any]:
    fields = asdict(job)
    del fields["run"]
    if job.destination is not None:
        del fields["destination"]["digest"], fields["destination"]["real_scheme"]
    if job.run.traffic is not None:
        fields["traffic"] = asdict(job.run.traffic)
    return fields | {"cluster": job.run.cluster, "problems": [asdict(each) for each in problems]}


def print_jobs(jobs: Iterable[JobStatus]) -> None:
    columns = ["job", "kind", "state", "lag records", "lag", "host", "reported", "health"]
    print_table(columns, [_row_of(job) for job in jobs])


def _row_of(job: JobStatus) -> list[object]:
    reported = iso_time(job.reported_ms) if job.reported_ms else None
    lag = time_span(job.lag_s)
    return [job.name, job.kind, job.state, job.lag_records, lag, job.host, reported, job.health]


def remarks_on(job: JobStatus) -> Iterator[str]:
    """Yield what the table has no column for."""
    if job.health == "idle":
        behind = f", and is {counted(job.lag_records, 'record')} behind" if job.lag_records else ""
        age_s = time.time() - idle_since_ms(job) / 1000
        event = "was paused" if job.state == "paused" else "ended"
        yield f"it {event} {time_span(age_s)} ago{behind}"
    if job.run.cluster is not None:
        yield f"its own cluster is {job.run.cluster}"
    if job.retained_wal_bytes is not None:
        yield f"its slot retains {size_text(job.retained_wal_bytes)} of WAL"
    if job.moment_age_s is not None:
        yield f"its group offsets are {duration_text(job.moment_age_s)} old"
    if job.last_error is not None:
        yield f"last error: {last_error_of(job)}"
    yield from map(str, job.differences)
    yield from (f"warning: {warning}" for warning in job.warnings)


def traffic_pairs(job: JobStatus) -> dict[str, object]:
    """Return the lines of `jobs describe` that only an HTTP input has."""
    if (traffic := job.run.traffic) is None:
        return {}
    last = traffic.last_refusal
    counts = (f"{reason}: {count}" for reason, count in traffic.refusal_counts.items())
    return {
        "instances": traffic.instance_count,
        "records_a_second": f"{traffic.records_per_s:.1f}",
        "refused_requests": ", ".join(counts) or "none",
        "last_refusal": last and f"{last} (at {iso_time(last.time_ms)})",
    }


def last_error_of(job: JobStatus) -> str | None:
    if job.last_error and job.last_error_ms:
        return f"{job.last_error} (at {iso_time(job.last_error_ms)})"
    return job.last_error


def print_findings(findings: Iterable[Finding]) -> None:
    for finding in findings:
        print_text(f"\n{finding.level.upper()}: {finding.text}\n{finding.meaning}")
        for fix in finding.fixes:
            print_text(f"  {fix.command}" + (f"  # {fix.when}" if fix.when else ""))


def time_span(seconds: float | None) -> str | None:
    return None if seconds is None else duration_text(max(seconds, 0))
