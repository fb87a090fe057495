"""Removes a job from the cluster. What it has copied stays."""

from __future__ import annotations

from contextlib import suppress

from raftlog.base.codes import Code
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.queries.groups import delete_group
from raftlog.clients.admin.queries.topics import delete_topics
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, NotFound
from raftlog.clients.connection.wire import check
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.same_work import supersedes
from raftlog.pipelines.job_state.status import is_running as is_running
from raftlog.pipelines.job_state.status import job_topic


def has_job(brokers: Brokers, name: str) -> bool:
    """True if a job has a topic. Raises ClientError."""
    topic = job_topic(name)
    (found,) = brokers.retry(lambda: brokers.metadata([topic])).topics
    if found.error_code in (Code.UNKNOWN_TOPIC_OR_PARTITION, Code.INVALID_TOPIC_EXCEPTION):
        return False
    check(found.error_code, about=f"topic {topic}")
    return True


def refuse_if_running(brokers: Brokers, name: str) -> None:
    """Raise ClientError if the job still runs."""
    if is_running(brokers, name):
        raise ClientError(
            f"job {name} still runs, and would come back; stop its command, or remove it from its "
            "file and run `raftlog jobs reload` on each machine"
        )


def remove_job(brokers: Brokers, name: str) -> list[str]:
    """Delete the topic of a job that does not run, and return notes. Raises NotFound, ClientError.

    The group of its instances has no offsets, so the cluster forgets it by itself.
    """
    if not has_job(brokers, name):
        raise NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no job {name}")
    refuse_if_running(brokers, name)
    groups = {}
    with suppress(ClientError):
        pipeline = Pipeline(brokers)
        groups = _own_groups(pipeline, name)
        for plain in _superseded(pipeline, name):  # They would appear again.
            delete_topic(brokers, job_topic(plain))
    delete_topic(brokers, job_topic(name))
    return [_retire(brokers, group, kind) for group, kind in groups.items()]


def _superseded(pipeline: Pipeline, name: str) -> list[str]:
    reports = pipeline.stored_reports
    return [
        plain.name
        for job in reports
        if job.name == name
        for plain in reports
        if supersedes(job, plain)
    ]


def _own_groups(pipeline: Pipeline, name: str) -> dict[str, str]:
    """Return the kind of each group that has only the position of this job."""
    own = {
        (link.group, link.source)
        for job in pipeline.reports
        if job.name == name
        for link in job.links
    }
    shared = {link.group for job in pipeline.reports if job.name != name for link in job.links}
    return {
        group: role.kind
        for group, role in pipeline.groups.items()
        if role.job == name and group not in shared
        if all((group, topic) in own for topic in role.reads)
    }


def _retire(brokers: Brokers, group: str, kind: str) -> str:
    """Delete the group of a sink, whose table has the position. A query has no other one."""
    if kind == "sink":
        with suppress(ClientError):
            delete_group(brokers, group)
            return f"deleted the group {group}, which only showed its lag"
    return (
        f"the group {group} keeps its position, and `raftlog doctor` still watches it. "
        f"If it will never run again: {shell_command('raftlog', 'groups', 'delete', names=[group])}"
    )


def delete_topic(brokers: Brokers, topic: str) -> None:
    """Delete one topic. Raises ClientError."""
    error = delete_topics(brokers, [topic])[topic]
    if error is not None:
        check(error.code, str(error), about=f"topic {topic}")
