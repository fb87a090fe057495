"""What dismissals mean for commands: what one would cover, and whether finished work has failed."""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

from raftlog.base.codes import Code
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument, NotFound
from raftlog.pipelines.job_state.bad_records import BadRecords, Mark
from raftlog.pipelines.job_state.dismissals import Dismissals
from raftlog.pipelines.job_state.links import Difference
from raftlog.pipelines.job_state.open_gaps import gaps_in, mark_of
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem, differences_in
from raftlog.pipelines.job_state.reports import with_variable_names
from raftlog.pipelines.job_state.status import job_topic, read_status

from .removal import has_job
from .rights import may_use_topic
from .work import Task


class OpenTable(NamedTuple):
    name: str
    record_count: int
    mark: Mark
    gap: str | None = None  # What is missing, if this is a gap. Its records are not counted.


def open_tables(brokers: Brokers, name: str) -> list[OpenTable]:
    """Return the open bad records and gaps, as of a job's last report. Raises ClientError."""
    if not has_job(brokers, name):
        raise NotFound(
            Code.UNKNOWN_TOPIC_OR_PARTITION,
            f"there is no job {name}; `raftlog jobs` lists the jobs",
        )
    job = read_status(brokers, name)
    if not job.reported_ms:
        raise ClientError(f"job {name}: {job.last_error}")
    if job.run.cluster is not None:
        option = shell_command("-b", job.run.cluster)
        raise InvalidArgument(f"the job {name} works in another cluster; give `{option}`")

    marks = {each.subject: each.mark for each in job.run.bad_tables}
    tables = []
    for problem in (each for each in job.problems if each.code is Cause.BAD_RECORDS):
        count = problem.figures.get("records")
        if problem.subject not in marks or not isinstance(count, int):
            raise ClientError(
                f"the job {name} has not reported which records are bad; start it with this release"
            )
        table = with_variable_names(job, problem.subject)
        tables.append(OpenTable(table, count, marks[problem.subject]))
    return tables + [
        OpenTable(gap.subject, 0, mark_of(gap), with_variable_names(job, gap.detail))
        for gap in gaps_in(job.problems)
    ]


def dismiss(brokers: Brokers, name: str, tables: list[OpenTable]) -> None:
    """Raises ClientError."""
    if not may_use_topic(brokers, job_topic(name), "WRITE"):
        raise ClientError(f"dismissing bad records needs WRITE on the topic {job_topic(name)}")
    Dismissals(brokers, name).add([each.mark for each in tables])


def failing_differences(task: Task, problems: tuple[Problem, ...]) -> tuple[Difference, ...]:
    """Return why a plain command fails at its end."""
    if any(isinstance(each, BadRecords) and each.is_wrong for each in problems):
        with suppress(ClientError), Brokers(task.session) as brokers:
            if name := task.name or _job_of(brokers, task):
                dismissals = Dismissals(brokers, name)
                dismissals.read()
                problems = dismissals.open_problems(problems)
    return differences_in(
        tuple(each for each in problems if not isinstance(each, BadRecords) or each.is_wrong)
    )


def _job_of(brokers: Brokers, task: Task) -> str | None:
    """Return the job that has last reported the work of a command without a name."""
    same = [each for each in Pipeline(brokers).stored_reports if each.run.work_id == task.work_id]
    return max(same, key=lambda each: each.reported_ms).name if same else None
