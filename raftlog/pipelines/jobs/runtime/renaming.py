"""Finds the pause that a job had under another name, so that renaming it does not start it."""

from __future__ import annotations

from dataclasses import replace

from raftlog.base.ids import JOB_TOPIC_PREFIX
from raftlog.base.protocol.acls import Operation
from raftlog.clients.admin.queries.rights import lacking_rights
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import read_statuses

from .job_file import Job


def inherited_report(brokers: Brokers, job: Job, work_id: str | None) -> JobStatus | None:
    """Return the last report of this work, if it is paused under another name in the same file.

    The result has the job's present name. Raises ClientError.
    """
    if work_id is None:
        return None
    same = [
        each
        for each in _readable_reports(brokers)
        if (each.kind, each.run.file, each.run.work_id) == (job.kind, job.file, work_id)
    ]
    # The old name wins a tie, because the job may have ended before it stored the inherited pause.
    last = max(same, key=lambda each: (each.run.heard_serial, each.name != job.name), default=None)
    if last is None or last.name == job.name or (paused_ms := last.run.paused_ms) is None:
        return None
    unpaused = (each for each in same if each.run.paused_ms is None)
    if any(each.links and each.reported_ms > paused_ms for each in unpaused):
        return None  # The work has run since, as after a renaming with an earlier release.
    return replace(last, name=job.name, run=replace(last.run, dismissals_end=0))


def _readable_reports(brokers: Brokers) -> list[JobStatus]:
    listed = brokers.retry(brokers.metadata).topics
    topics = [each.name for each in listed if each.name.startswith(JOB_TOPIC_PREFIX)]
    # Ask first, because a refused fetch would count as a denial in the cluster.
    denied = lacking_rights(brokers, topics, [Operation.READ])
    names = [each.removeprefix(JOB_TOPIC_PREFIX) for each in topics if each not in denied]
    return read_statuses(brokers, names)
