"""Checks the jobs of a file against their clusters and databases, for `raftlog jobs check`."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatchcase
from typing import Any

from raftlog.base.errors import RaftlogError
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.redaction import Redaction
from raftlog.pipelines.jobs.runtime.rights import reporting_problems
from raftlog.pipelines.jobs.runtime.work import MissingSource

from ...common_options import Given
from .tasks import refuse_taken_port, task_of


def check_job(job: Job, jobs: Sequence[Job], given: Given) -> dict[str, Any]:
    """Return the result for one of `jobs`. It has `waits_for` if others create its sources."""
    problems: list[str] = []
    warnings: list[str] = []
    waits_for: list[str] = []
    try:
        task = task_of(job, given)
        refuse_taken_port(job, task, jobs, given)
        with Brokers(task.session) as brokers:
            warnings += reporting_problems(brokers, job.name, has_standby=task.service is None)
        problems += task.check()
    except MissingSource as error:
        others = [each for each in jobs if each is not job]
        source = (task.source or task).session
        creators = {
            _creator_of(topic, source, others, given)
            or (_capture_of(topic, source, others, given) if job.kind == "sql" else None)
            for topic in error.topics
        }
        if None in creators:
            problems.append(str(error))
        else:
            waits_for = sorted(filter(None, creators))
    except (ClientError, RaftlogError) as error:
        problems.append(str(error))
    redact = Redaction(job)
    return {
        "name": job.name,
        "problems": [*map(redact, problems)],
        "warnings": [*map(redact, warnings)],
        **({"waits_for": waits_for} if waits_for else {}),
    }


def _creator_of(topic: str, cluster: Session, jobs: Sequence[Job], given: Given) -> str | None:
    """Return the job that may create a topic, or a topic that matches this pattern."""
    for job in jobs:
        with suppress(ClientError, RaftlogError):  # The check of that job reports this.
            task = task_of(job, given)
            is_target = any(
                fnmatchcase(topic, target) or fnmatchcase(target, topic) for target in task.targets
            )
            if is_target and _cluster_id(task.session) == _cluster_id(cluster):
                return job.name
    return None


def _capture_of(name: str, cluster: Session, jobs: Sequence[Job], given: Given) -> str | None:
    """Return the capture that may create a topic with this short name."""
    for job in (each for each in jobs if each.kind == "capture"):
        with suppress(ClientError, RaftlogError):  # The check of that job reports this.
            for target in task_of(job, given).targets:
                prefix = target.rsplit(".", name.count(".") + 1)[0]
                if _creator_of(f"{prefix}.{name}", cluster, [job], given):
                    return job.name
    return None


def _cluster_id(session: Session) -> object:
    with Brokers(session) as brokers:
        return brokers.metadata(()).cluster_id
