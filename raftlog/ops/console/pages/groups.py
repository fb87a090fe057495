"""The list of all groups, with their lag and their members."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.group_results import GroupSummary
from raftlog.clients.admin.groups import GroupAdmin
from raftlog.clients.admin.queries.groups import GROUPS_PER_REQUEST_MAX, describe_groups
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import Refused
from raftlog.pipelines.job_state.owners import group_kind

from ..cluster import Cluster
from ..lists import Column, listed
from ..page import cluster_of, render
from .owner import roles_soon

TAB: Final = ("Groups", "/groups")
FILTERS: Final = ("state", "type")


async def groups(request: Request) -> Response:
    cluster = cluster_of(request)
    rows = await rows_of(cluster, needs_lag=request.query_params.get("sort", "").endswith("lag"))
    chosen = {name: request.query_params.get(name, "") for name in FILTERS}
    internal = {row.name for row in rows if is_internal_row(row)}
    has_internal = "internal" in request.query_params
    shown = [
        row
        for row in rows
        if has_internal or row.name not in internal
        if all(wanted in ("", getattr(row, name)) for name, wanted in chosen.items())
    ]
    members: dict[str, int] = {}
    columns = {
        "name": Column("Group", lambda row: row.name),
        "lag": Column(
            "Lag",
            lambda row: row.lag_max,
            is_number=True,
            help="Records that the group has not read yet",
        ),
        "members": Column("Members", lambda row: members.get(row.name), is_number=True),
        "state": Column("State", lambda row: row.state),
        "type": Column("Type", lambda row: row.type),
    }
    if request.query_params.get("sort", "").endswith("members"):
        members |= await members_of(request, shown)
    listing = listed(request, shown, columns, name=lambda row: row.name)
    if not members:  # Count only the groups on this page, which is cheaper.
        members |= await members_of(request, listing.rows)
    choices = {
        name: sorted(({getattr(row, name) or "" for row in rows} | {chosen[name]}) - {""})
        for name in FILTERS
    }
    return render(
        request,
        "pages/groups.html",
        listing=listing,
        roles=(await roles_soon(cluster)).groups,
        internal=internal,
        has_internal=has_internal,
        members=members,
        chosen=chosen,
        choices=choices,
    )


def is_internal_row(row: GroupSummary) -> bool:
    """True for a group in which raftlog keeps its own state."""
    return group_kind(row.name, row.type, ()) == "internal"


def list_groups(brokers: Brokers, with_lag: bool = True) -> list[GroupSummary]:
    return connect(GroupAdmin, brokers).list_groups(with_lag=with_lag)


async def rows_of(cluster: Cluster, *, needs_lag: bool) -> list[GroupSummary]:
    """Return all groups. Raises ClientError.

    If computing the lag is slow, the groups are returned without it, unless `needs_lag` is set.
    """
    if needs_lag:
        return await cluster.known("groups", list_groups)
    rows = await cluster.known_soon("groups", list_groups)
    return rows if rows is not None else await cluster.known("group names", list_groups, False)


async def members_of(request: Request, rows: Sequence[GroupSummary]) -> dict[str, int]:
    """Return the number of members of each group that can be described. Raises ClientError."""
    names = tuple(row.name for row in rows)
    return await cluster_of(request).known(("members", names), count_members, names)


def count_members(brokers: Brokers, names: Sequence[str]) -> dict[str, int]:
    found: dict[str, int] = {}
    for first in range(0, len(names), GROUPS_PER_REQUEST_MAX):
        with suppress(Refused):  # This user may not describe one of them.
            batch = describe_groups(brokers, names[first : first + GROUPS_PER_REQUEST_MAX])
            found |= {name: len(group.members) for name, group in batch.items()}
    return found


ROUTES: Final = (Route("/groups", groups),)
