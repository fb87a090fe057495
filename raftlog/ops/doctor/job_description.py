"""Describes jobs to one user, for the console and for `raftlog jobs describe`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import msgspec

from raftlog.base.codes import Code
from raftlog.base.ids import SQL_ERRORS_SUFFIX
from raftlog.base.protocol.acls import Operation
from raftlog.base.text.display import counted
from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.admin.queries.partitions import is_pattern, partitions_in
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.pipelines.job_state.assessment import jobs_in
from raftlog.pipelines.job_state.gaps import Gap
from raftlog.pipelines.job_state.kinds import properties_of
from raftlog.pipelines.job_state.links import Difference, Link
from raftlog.pipelines.job_state.order import source_topics
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, with_variable_names
from raftlog.pipelines.job_state.traffic import without_message

from .checks.erasure import erasure_findings
from .checks.jobs import job_findings
from .denials import denials_for
from .facts import Facts, Partition, Setting
from .findings import Finding

WITHHELD: Final = "the details need READ on all topics of this job"


class JobDescription(NamedTuple):
    """`topics` are all that the user may see. A source or a target may be hidden or deleted."""

    status: JobStatus
    problems: list[Finding]
    bad_records: list[str]
    errors_topic: str | None
    topics: set[str]

    @property
    def is_caught_up(self) -> bool:
        """True if nothing waits. A job that fails may report no lag for what it can't read."""
        return self.status.lag_records == 0 and self.status.health in ("good", "idle")


def describe_job(brokers: Brokers, name: str) -> JobDescription:
    """Raises ClientError. A job that the user may not see is not found."""
    pipeline = Pipeline(brokers)
    job = next((each for each in permitted_jobs(pipeline) if each.name == name), None)
    if job is None:
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            f"there is no job {name}; `raftlog jobs` lists those that this user may see",
        )
    shown = as_configured(job)
    bad_records = [
        f"{each.subject}: {each.detail}"
        for each in shown.problems
        if each.code is Cause.BAD_RECORDS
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
    if not job.problems and job.kind != "capture":
        return []
    facts = _facts_about(pipeline, job)
    erasures = (each for each in erasure_findings(facts) if f"job {job.name}" in each.subjects)
    return [
        replace(each, check="jobs", code=each.code or "jobs")
        for each in (*job_findings(facts, job, is_short=True), *erasures)
    ]


def _facts_about(pipeline: Pipeline, job: JobStatus) -> Facts:
    """Ask for what the fixes need. An error may cost a fix, but must not hide the problem."""
    facts = Facts(jobs=[job])
    facts.denials = denials_for(pipeline.brokers, [job])
    codes = {each.code for each in job.problems}
    if Cause.TOPIC_MISSING in codes:
        facts.partitions = [
            Partition(key, each.leader_id, tuple(each.replica_nodes), tuple(each.isr_nodes))
            for key, each in partitions_in(pipeline.metadata.values())
        ]
    sources = source_topics(job)
    with suppress(ClientError):
        facts.gaps = pipeline.gaps
        # A dropped table has no link.
        facts.captured = pipeline.captured(pipeline.metadata if job.kind == "capture" else sources)
        if codes & {Cause.RETENTION_NEAR, Cause.RETENTION_REACHED}:
            configs = visible_configs(pipeline.brokers, TOPIC, sources, ["retention.ms"])
            facts.topic_settings = {
                topic: {name: Setting(value) for name, value in values.items()}
                for topic, values in configs.items()
            }
        if job.problems:
            facts.groups = pipeline.groups
    return facts


def _errors_topic(pipeline: Pipeline, job: JobStatus) -> str | None:
    if not properties_of(job.kind).has_errors_topic:
        return None
    topics = (link.target + SQL_ERRORS_SUFFIX for link in job.links)
    return next((each for each in topics if each in pipeline.metadata), None)


def permitted_jobs(pipeline: Pipeline, jobs: list[JobStatus] | None = None) -> list[JobStatus]:
    """Return the jobs as far as the user's rights on their topics allow. Raises ClientError.

    This is no access control: READ on a job's own topic still gives its stored status. So
    `raftlog jobs`, `doctor` and the metrics show all of it to a monitor that has only this right.
    """
    jobs = jobs_in(pipeline) if jobs is None else jobs
    # A listed topic is visible, so its rights matter only if a message may quote it.
    doubtful = {
        topic
        for job in jobs
        for topic in _topics_of(job, *job.links)
        if topic not in pipeline.metadata or job.last_error or job.warnings or job.problems
    }
    unreadable = lacking_rights(pipeline.brokers, doubtful, [Operation.READ]).keys()
    hidden = unreadable - pipeline.metadata.keys()
    hidden_tables = {
        link.source
        for job in jobs
        for link in job.links
        if properties_of(job.kind).origin == "database" and link.target in hidden
    }

    def is_restricted(job: JobStatus) -> bool:
        inherited = {each.subject for each in job.problems if each.code is Cause.INHERITED}
        return bool(unreadable & _topics_of(job, *job.links) or inherited & hidden_tables)

    return [_restricted(job, hidden) if is_restricted(job) else job for job in jobs]


def permitted_gaps(pipeline: Pipeline) -> list[Gap]:
    """Do for accepted losses what `permitted_jobs` does for jobs. Raises ClientError."""
    topics = {topic for gap in pipeline.gaps for topic in _topics_of_gap(gap)}
    unreadable = lacking_rights(pipeline.brokers, topics, [Operation.READ]).keys()
    hidden = unreadable - pipeline.metadata.keys()
    return [
        msgspec.structs.replace(gap, problem=WITHHELD) if unreadable & _topics_of_gap(gap) else gap
        for gap in pipeline.gaps
        if hidden.isdisjoint(_topics_of_gap(gap))
    ]


def _topics_of_gap(gap: Gap) -> set[str]:
    topics = {gap.link.target} if gap.is_of_topic else set()
    return topics if gap.link.group is None else topics | {gap.link.source}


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
        problems=tuple(
            replace(each, subject=shown(each.subject), detail=shown(each.detail))
            for each in job.problems
        ),
    )


def _topics_of(job: JobStatus, *links: Link) -> set[str]:
    """Return the topics of this cluster that these links or a sink's destination name."""
    kind = properties_of(job.kind)
    sources = {link.source for link in links if kind.reads_topics}
    if job.destination and not is_pattern(job.destination.topics):
        sources.add(job.destination.topics)
    return sources | set(job.run.topics) | {link.target for link in links if kind.writes_topics}


def _restricted(job: JobStatus, hidden: Collection[str]) -> JobStatus:
    """Withhold all messages, because any of them may quote a record or name a hidden topic."""
    links = tuple(link for link in job.links if _topics_of(job, link).isdisjoint(hidden))
    if job.destination and job.destination.topics in hidden:
        job = replace(job, destination=replace(job.destination, topics="(hidden)"))
    return replace(
        _with_messages(job, lambda _text: WITHHELD),
        links=links,
        run=replace(
            job.run,
            topics=tuple(each for each in job.run.topics if each not in hidden),
            traffic=without_message(job.run.traffic),
        ),
        differences=(Difference("a target", WITHHELD),) if job.differences else (),
        query=job.query if links == job.links else None,
        problems=tuple(dict.fromkeys(map(_withheld, job.problems))),
    )


def _withheld(problem: Problem) -> Problem:
    return Problem(
        problem.code, problem.subject and "a target", WITHHELD, since_ms=problem.since_ms
    )


def _with_messages(job: JobStatus, change: Callable[[str], str]) -> JobStatus:
    return replace(
        job,
        last_error=job.last_error and change(job.last_error),
        warnings=tuple(dict.fromkeys(map(change, job.warnings))),
        alerts=tuple(dict.fromkeys(map(change, job.alerts))),
    )
