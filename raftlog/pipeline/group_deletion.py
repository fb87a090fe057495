"""Refuses to delete the group of a query that still runs. Only its report can tell that.

`admin/job_groups.py` guards all other changes of a job's group.
"""

from __future__ import annotations

from contextlib import suppress

from raftlog.admin.groups import GroupAdmin
from raftlog.admin.job_groups import has_query_position, replay_advice
from raftlog.admin.queries.groups import commits_of
from raftlog.client.brokers import Brokers
from raftlog.client.errors import NotAuthorized, NotFound, Refused
from raftlog.codes import Code
from raftlog.ids import SQL_GROUP_PREFIX

from .owners import Pipeline
from .status import is_running


class GuardedGroupAdmin(GroupAdmin):
    """A `GroupAdmin` that knows which jobs run."""

    def _check_deletion(self, group: str) -> None:
        refuse_deletion(self._brokers, group)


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
