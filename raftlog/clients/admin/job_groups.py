"""Keeps commands and consumers from destroying the position of a job.

The group of a sink or a query has no members, so brokers accept any commit for it. Such a commit
never moves the job. It only drops the metadata by which the job knows its own offsets.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal

from raftlog.base.codes import Code
from raftlog.base.ids import JOB_TOPIC_PREFIX, SINK_MARK, SQL_GROUP_PREFIX, SQL_MARK
from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused

from .queries.groups import Commit

OTHER_GROUP: Final = "Choose another group"


def job_kind(commits: Iterable[Commit]) -> Literal["sql", "sink"] | None:
    """Return the kind of job that has made the commits of a group, if one has."""
    marks = {commit.metadata for commit in commits}
    if any(mark.startswith(SQL_MARK) for mark in marks):
        return "sql"
    return "sink" if marks and all(mark.startswith(SINK_MARK) for mark in marks) else None


def has_query_position(brokers: Brokers, group: str, commits: Iterable[Commit]) -> bool:
    """True if a query needs these commits. Without its target, it begins again anyway."""
    if not group.startswith(SQL_GROUP_PREFIX) or job_kind(commits) != "sql":
        return False
    target = group.removeprefix(SQL_GROUP_PREFIX)
    (found,) = brokers.retry(lambda: brokers.metadata([target])).topics
    return bool(found.error_code != Code.UNKNOWN_TOPIC_OR_PARTITION)


def refuse_job_group(
    brokers: Brokers, group: str, commits: Iterable[Commit], *, advice: str | None = None
) -> None:
    """Raise Refused if only a job may commit in this group.

    Without `advice`, the error says how that job can read its source again.
    """
    commits = list(commits)
    retire = f"If it will never run again: `{_delete_command('groups', group)}`"
    if group.startswith(JOB_TOPIC_PREFIX):
        problem = f"chooses the active instance of a job, and has no position. {OTHER_GROUP}"
    elif has_query_position(brokers, group, commits):
        advice = advice or replay_advice(group)
        problem = f"has the position of a query, which this would destroy. {advice}. {retire}"
    elif job_kind(commits) == "sink":
        advice = advice or "To copy the records again, give the sink a new table"
        problem = f"only shows the position that a sink keeps in its table. {advice}. {retire}"
    else:
        return
    raise Refused(Code.POLICY_VIOLATION, f"group {group} {problem}")


def replay_advice(group: str) -> str:
    """Return how the query of this group reads its source again."""
    delete = _delete_command("topics", group.removeprefix(SQL_GROUP_PREFIX))
    return (
        "To compute all rows again from what the source still has, give the query another target. "
        f"Or stop or pause it, give up its rows with `{delete}`, and let it continue. "
        "A sink of that target without `upsert` then gets the rows twice, so give it a new table"
    )


def _delete_command(family: str, name: str) -> str:
    return shell_command("raftlog", family, "delete", names=[name])
