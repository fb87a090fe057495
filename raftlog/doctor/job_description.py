"""Describes one job, for its page in the console and for `raftlog jobs describe`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from raftlog.client.brokers import Brokers
from raftlog.client.errors import NotFound
from raftlog.codes import Code
from raftlog.ids import SQL_ERRORS_SUFFIX
from raftlog.pipeline.assessment import jobs_in
from raftlog.pipeline.owners import Pipeline
from raftlog.pipeline.status import JobStatus
from raftlog.text.display import counted
from raftlog.text.shell import shell_command

from .checks.jobs import TROUBLES, check_jobs, start_or_retire
from .facts import Facts
from .findings import Finding, Fix, Level

# The words with which queries and sinks report bad records, up to the end of that sentence.
BAD_RECORDS: Final = re.compile(r"it lacks [\d,]+ (?:record|row).*?(?=\. |$)")


class JobDescription(NamedTuple):
    """`topics` are all that the user may see. A source or a target may be hidden or deleted."""

    status: JobStatus
    problems: list[Finding]
    bad_records: list[str]
    errors_topic: str | None
    topics: set[str]


def describe_job(brokers: Brokers, name: str) -> JobDescription:
    """Raises ClientError. A job that the user may not see is not found."""
    pipeline = Pipeline(brokers)
    job = next((each for each in jobs_in(pipeline) if each.name == name), None)
    if job is None:
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            f"there is no job {name}; `raftlog jobs` lists the jobs",
        )
    bad_records = [
        f"{each.table}: {found[0]}"
        for each in job.differences
        if (found := BAD_RECORDS.match(each.reason))
    ]
    bad_records += [
        f"{link.target}: its table of bad records has {counted(link.bad_count, 'record')}"
        for link in job.links
        if link.bad_count
    ]
    return JobDescription(
        job,
        problems_of(pipeline, job),
        bad_records,
        _errors_topic(pipeline, job),
        set(pipeline.metadata),
    )


def problems_of(pipeline: Pipeline, job: JobStatus) -> list[Finding]:
    """Return the doctor's findings. Each has a short sentence, then the cause, then commands."""
    if not job.reported_ms:  # It may be well. Perhaps the user only lacks the right.
        return []
    subject = f"job {job.name}"
    facts = Facts(jobs=[job], gaps=pipeline.gaps, groups=pipeline.groups)
    found = [each for each in check_jobs(facts) if subject in each.subjects]
    if job.state in TROUBLES and job.state != "dead" and job.last_error:
        cause = f"{job.last_error.rstrip('.')}.\n{TROUBLES[job.state].meaning}"
        found[0] = replace(found[0], meaning=cause)
    if job.state == "ended" and (job.lag_records or job.kind == "mirror"):
        # The doctor is quiet about this, because it may be a nightly job. But the data stops here.
        # Only a running mirror can tell its lag.
        cause = "It has finished or was asked to stop, and lacks all later records."
        fixes = start_or_retire(facts, job)
        found.append(Finding(Level.WARNING, f"{subject} does not run", cause, fixes, (subject,)))
    return [_in_short(pipeline, job, each) for each in found]


def _in_short(pipeline: Pipeline, job: JobStatus, finding: Finding) -> Finding:
    text, cause = finding.text, finding.meaning
    if (warning := text.removeprefix(f"job {job.name}: ")) in job.warnings:
        text, cause = f"job {job.name} needs attention", warning
    fixes = (*_advised(pipeline, job, cause), *finding.fixes)
    return replace(finding, text=text, meaning=cause, fixes=fixes, check="jobs")


def _advised(pipeline: Pipeline, job: JobStatus, cause: str) -> Iterator[Fix]:
    """Build the commands that a cause names. Never copy them from it: it may quote a record."""
    if (topic := _errors_topic(pipeline, job)) and topic in cause:
        yield Fix(shell_command("raftlog", "consume", names=[topic]), "shows the bad records")
        delete = shell_command("raftlog", "topics", "delete", names=[topic])
        yield Fix(delete, "if the result may lack them: deletes them")
    for link in job.links if "jobs snapshot" in cause else ():
        snapshot = shell_command("raftlog", "jobs", "snapshot", names=[job.name, link.source])
        if re.search(rf"{re.escape(snapshot)}(?!\w)", cause):
            yield Fix(snapshot, "copies the table again")
    if job.state == "stopped" and "--accept-loss" in cause:
        name = [f"--name={job.name}"] if job.kind == "capture" else []
        accept = shell_command(
            "raftlog", job.kind, "ARGUMENTS", *name, "--accept-loss", "--until-end"
        )
        yield Fix(accept, "to accept the loss: end the job, and run this with all its options")


def _errors_topic(pipeline: Pipeline, job: JobStatus) -> str | None:
    topics = (link.target + SQL_ERRORS_SUFFIX for link in job.links if job.kind == "sql")
    return next((each for each in topics if each in pipeline.metadata), None)
