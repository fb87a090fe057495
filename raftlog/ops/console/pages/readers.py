"""The page of the groups that read one topic, with the lag of each."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.group_results import GroupDescription, GroupPartition
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.admin.queries.groups import SHARE, committed_by_group
from raftlog.clients.admin.retry_topics import is_later_topic
from raftlog.clients.connection.brokers import Brokers
from raftlog.ops.doctor.group_progress import reader_of

from ..cluster import Cluster
from ..lists import Column, listed
from ..page import cluster_of, if_possible, render
from .groups import is_internal_row


class Reader(NamedTuple):
    """A group, with one row for each partition of the topic."""

    group: GroupDescription
    rows: Sequence[GroupPartition]

    @property
    def lag(self) -> int:
        return sum(row.lag_max or 0 for row in self.rows)

    @property
    def clients(self) -> list[str]:
        """The members that read the topic."""
        return sorted({name for row in self.rows if (name := reader_of(row)) is not None})

    def position(self, partition: int) -> int | None:
        """Return where the group continues in a partition, or None if it is not known."""
        return next((row.committed for row in self.rows if row.partition == partition), None)


COLUMNS: Final = {
    "name": Column("Group", lambda reader: reader.group.name),
    "lag": Column(
        "Lag",
        lambda reader: reader.lag,
        is_number=True,
        help="Records of this topic that the group has not read yet",
    ),
    "clients": Column("Read by", lambda reader: ", ".join(reader.clients) or None),
    "state": Column("State", lambda reader: reader.group.state),
}


async def readers(request: Request) -> Response:
    name = request.path_params["topic"]
    listing = listed(
        request,
        await readers_of(cluster_of(request), name),
        COLUMNS,
        name=lambda reader: reader.group.name,
        sort="-lag",
    )
    return render(request, "pages/readers.html", topic={"topic": name}, listing=listing)


async def readers_of(cluster: Cluster, topic: str) -> list[Reader]:
    return await cluster.known(("readers", topic), find_readers, topic)


async def late_readers(cluster: Cluster, topic: str, partition: int, offset: int) -> list[Reader]:
    """Return the groups visible to this user that have not committed past this record."""
    found = await if_possible(readers_of(cluster, topic)) or []
    return [
        reader
        for reader in found
        if (position := reader.position(partition)) is not None and position <= offset
    ]


def find_readers(brokers: Brokers, topic: str) -> list[Reader]:
    """Return the groups that have committed offsets in a topic, or a member that reads it.

    Raises ClientError.
    """
    admin = connect(GroupAdmin, brokers)
    groups = [row for row in admin.list_groups(with_lag=False) if not is_internal_row(row)]
    committed = committed_by_group(
        brokers, {group.name: group.coordinator for group in groups if group.type != SHARE}
    )
    names = [group.name for group in groups if may_read(committed.get(group.name), topic)]
    # Ignore the groups that were just deleted, or that this user may not see.
    found = admin.describe_groups(names, on_error=lambda *_: None)
    return [
        Reader(group, rows)
        for group in found.values()
        if (rows := [row for row in group.partitions if row.topic == topic])
        # A waiting topic has no rows, but must not look unused.
        or is_later_topic(group.name, topic)
    ]


def may_read(committed: Mapping[Any, int] | None, topic: str) -> bool:
    """True if a group may read a topic. One without any committed offset may have just started."""
    return not committed or any(key.topic == topic for key in committed)


ROUTES: Final = (Route("/topics/{topic}/groups", readers),)
