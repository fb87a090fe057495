"""Keeps the groups of a paused or stopped sink, from which others know its lag and its losses."""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.base.grouping import grouped
from raftlog.clients.admin.job_groups import job_kind
from raftlog.clients.admin.queries.groups import commit_offsets, commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.job_state.links import Link


def renew_groups(session: Session, links: Sequence[Link]) -> None:
    """Commit the stored offsets again, unchanged. Raises ClientError.

    This needs no fence, because a sink reads its position only from its table.
    """
    sources = grouped((link.group, link.source) for link in links if link.group)
    if not sources:
        return
    with Brokers(session) as brokers:
        for group, topics in sources.items():
            commits = commits_of(brokers, group)
            offsets = {key: each.offset for key, each in commits.items() if key.topic in topics}
            if not offsets or job_kind(commits.values()) != "sink":
                continue
            marks = {key: commits[key].metadata for key in offsets}
            for error in filter(None, commit_offsets(brokers, group, offsets, marks).values()):
                raise error
