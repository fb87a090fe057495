"""Refuses to delete the group of a query that still runs, and a queue with delayed jobs.

`clients/admin/job_groups.py` guards all other changes of a job's group.
"""

from __future__ import annotations

from contextlib import suppress

from raftlog.base.codes import Code
from raftlog.base.ids import SQL_GROUP_PREFIX
from raftlog.base.text.display import counted
from raftlog.base.text.shell import shell_command
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.admin.job_groups import has_query_position, replay_advice
from raftlog.clients.admin.queries.groups import SHARE, commits_of, delete_group, describe_group
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NotAuthorized, NotFound, Refused
from raftlog.clients.records.waiting_jobs import later_topics_in, unfinished_in

from .owners import Pipeline
from .status import is_running


class GuardedGroupAdmin(GroupAdmin):
    """A `GroupAdmin` that knows which jobs run."""

    def _delete_group(self, group: str) -> None:
        delete_guarded(self._brokers, group)


def delete_guarded(brokers: Brokers, group: str) -> None:
    refuse_deletion(brokers, group)
    if _is_stopped_queue(brokers, group):
        _refuse_later_topics(brokers, group)
    delete_group(brokers, group)


def _is_stopped_queue(brokers: Brokers, group: str) -> bool:
    try:
        found = describe_group(brokers, group)
    except NotAuthorized, NotFound:  # The deletion has its own answer for these.
        return False
    return found is not None and found.type == SHARE and not found.members


def _refuse_later_topics(brokers: Brokers, group: str) -> None:
    """They keep several copies of each finished job, which a new group of this name would run."""
    topics = later_topics_in(brokers, group)
    if not topics:
        return
    command = shell_command("raftlog", "topics", "delete", names=topics)
    if count := sum(each.job_count for each in unfinished_in(brokers, group, topics).values()):
        reason = f"it has {counted(count, 'delayed job')}. To give them up"
    else:
        reason = "a new group of this name would repeat its finished delayed jobs. To delete them"
    raise Refused(Code.POLICY_VIOLATION, f"{reason}, first run `{command}`")


def refuse_deletion(brokers: Brokers, group: str) -> None:
    if not group.startswith(SQL_GROUP_PREFIX):
        return
    with suppress(NotAuthorized, NotFound):  # The deletion has its own answer for these.
        if name := _running_query(brokers, group):
            raise Refused(
                Code.POLICY_VIOLATION,
                f"the job {name} still needs this position. {replay_advice(group)}. To end it "
                "for good, first stop its command, or delete its section and run "
                "`raftlog jobs reload`",
            )


def _running_query(brokers: Brokers, group: str) -> str | None:
    if not has_query_position(brokers, group, commits_of(brokers, group).values()):
        return None
    for job in Pipeline(brokers).stored_reports:
        if any(link.group == group for link in job.links) and is_running(brokers, job.name):
            return job.name
    return None
