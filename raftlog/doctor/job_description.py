"""Describes jobs to one user, for the console and for `raftlog jobs describe`."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Final, NamedTuple

from raftlog.admin.queries.partitions import is_pattern
from raftlog.client.brokers import Brokers
from raftlog.client.errors import NotFound
from raftlog.codes import Code
from raftlog.ids import SQL_ERRORS_SUFFIX
from raftlog.jobs.mirror.checks import lacking_rights
from raftlog.pipeline.assessment import jobs_in
from raftlog.pipeline.links import Difference, Link
from raftlog.pipeline.owners import Pipeline
from raftlog.pipeline.status import WRONG_CLOCK, JobStatus, with_variable_names
from raftlog.protocol.acls import Operation
from raftlog.text.display import counted
from raftlog.text.shell import shell_command

from .checks.jobs import TROUBLES, check_jobs, start_or_retire
from .facts import Facts
from .findings import Finding, Fix, Level

WITHHELD: Final = "the details need READ on all topics of this job"
# The words with which queries and sinks report bad records, up to the end of that sentence.
# A reason that is withheld may be such a report.
BAD_RECORDS: Final = re.compile(rf"it lacks [\d,]+ (?:record|row).*?(?=\. |$)|{WITHHELD}")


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
    job = next((each for each in permitted_jobs(pipeline) if each.name == name), None)
    if job is None:
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            f"there is no job {name}; `raftlog jobs` lists the jobs",
        )
    shown = as_configured(job)
    bad_records = [
        f"{each.table}: {found[0]}"
        for each in shown.differences
        if (found := BAD_RECORDS.match(each.reason))
    ]
    bad_records += [
        f"{link.target}: its table of bad records has {counted(link.bad_count, 'record')}"
        for link in shown.links
        if link.bad_count
    ]
    return JobDescription(
        shown,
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
    # A dropped table has no link.
    topics = pipeline.metadata if job.kind == "capture" else [link.source for link in job.links]
    captured = pipeline.captured(topics)
    facts = Facts(jobs=[job], gaps=pipeline.gaps, groups=pipeline.groups, captured=captured)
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
    return replace(
        finding, text=text, meaning=with_variable_names(job, cause), fixes=fixes, check="jobs"
    )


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


def permitted_jobs(pipeline: Pipeline) -> list[JobStatus]:
    """Return the jobs as far as the user's rights on their topics allow. Raises ClientError.

    This is no access control: READ on a job's own topic still gives its stored status.
    """
    jobs = jobs_in(pipeline)
    # A listed topic is visible, so its rights matter only if a message may quote it.
    doubtful = {
        topic
        for job in jobs
        for topic in _topics_of(job, *job.links)
        if topic not in pipeline.metadata or job.last_error or job.warnings or job.differences
    }
    unreadable = lacking_rights(pipeline.brokers, doubtful, [Operation.READ]).keys()
    hidden = unreadable - pipeline.metadata.keys()
    return [
        _restricted(job, hidden) if unreadable & _topics_of(job, *job.links) else job
        for job in jobs
    ]


def as_configured(job: JobStatus) -> JobStatus:
    """Return a sink with `${NAME}` for the variables in its place."""

    def shown(text: str) -> str:
        return with_variable_names(job, text)

    return replace(
        _with_messages(job, shown),
        destination=job.destination
        and replace(job.destination, place=job.target or job.destination.place),
        links=tuple(replace(link, target=shown(link.target)) for link in job.links),
        differences=tuple(
            Difference(shown(each.table), shown(each.reason)) for each in job.differences
        ),
    )


def _topics_of(job: JobStatus, *links: Link) -> set[str]:
    """Return the topics of this cluster that these links or a sink's destination name."""
    sources = {link.source for link in links if job.kind in ("sink", "sql")}
    if job.destination and not is_pattern(job.destination.topics):
        sources.add(job.destination.topics)
    return sources | {link.target for link in links if job.kind != "sink"}


def _restricted(job: JobStatus, hidden: Collection[str]) -> JobStatus:
    """Withhold all messages, because any of them may quote a record or name a hidden topic."""
    links = tuple(link for link in job.links if _topics_of(job, link).isdisjoint(hidden))
    if job.destination and job.destination.topics in hidden:
        job = replace(job, destination=replace(job.destination, topics="(hidden)"))
    return replace(
        _with_messages(job, lambda _text: WITHHELD),
        links=links,
        differences=(Difference("a target", WITHHELD),) if job.differences else (),
        query=job.query if links == job.links else None,
    )


def _with_messages(job: JobStatus, change: Callable[[str], str]) -> JobStatus:
    warnings = (each if each == WRONG_CLOCK else change(each) for each in job.warnings)
    return replace(
        job,
        last_error=job.last_error and change(job.last_error),
        warnings=tuple(dict.fromkeys(warnings)),
        alerts=tuple(dict.fromkeys(map(change, job.alerts))),
    )
