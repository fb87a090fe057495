"""Keeps the position of a paused or stopped query. Offsets expire without commits."""

from __future__ import annotations

from raftlog.clients.admin.job_groups import has_query_position
from raftlog.clients.admin.queries.groups import commits_of, stable_commits_of
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.session import Session
from raftlog.pipelines.jobs.runtime.writer import TransactionalWriter

from .options import group_of


def renew_position(session: Session, target: str) -> None:
    """Commit the stored offsets again, unchanged. Raises ClientError."""
    group = group_of(target)
    with Brokers(session) as brokers:
        if not has_query_position(brokers, group, commits_of(brokers, group).values()):
            return
        # Fence first, and read then. A query that starts meanwhile fences this writer in turn,
        # so old offsets never replace newer ones.
        writer = TransactionalWriter(session, group, [target])
        commits = {
            # confluent-kafka ends the metadata with a zero byte.
            key: commit._replace(metadata=commit.metadata.rstrip("\0"))
            for key, commit in stable_commits_of(brokers, group).items()
        }
    with writer.transaction():
        writer.send_offsets(commits)
