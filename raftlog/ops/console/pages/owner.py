"""Names the owners of topics and groups, in their lists and at the head of their pages."""

from __future__ import annotations

from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state.owners import Pipeline, Role

from ..cluster import Cluster
from ..page import cluster_of, name_of, render
from .records import is_versioned

FRESH_S: Final = 5.0


class Roles(NamedTuple):
    topics: dict[str, Role]
    groups: dict[str, Role]


async def roles_of(cluster: Cluster) -> Roles:
    """Raises ClientError."""
    return await cluster.known("roles", _read_roles, fresh_s=FRESH_S)


async def roles_soon(cluster: Cluster) -> Roles:
    """Return no roles if the page would have to wait for them."""
    return await cluster.known_soon("roles", _read_roles, fresh_s=FRESH_S) or Roles({}, {})


def _read_roles(brokers: Brokers) -> Roles:
    pipeline = Pipeline(brokers)
    return Roles(pipeline.topics, pipeline.groups)


async def topic_owner(request: Request) -> Response:
    name = name_of(request, "topic")
    role = (await roles_of(cluster_of(request))).topics.get(name)
    # Ask the records too, because the group of a query may be hidden or may have expired.
    if role == Role("plain") and await is_versioned(request, name):
        role = Role("sql")
    return render(request, "pages/owner.html", role=role, is_topic=True)


async def group_owner(request: Request) -> Response:
    role = (await roles_of(cluster_of(request))).groups.get(name_of(request, "group"))
    return render(request, "pages/owner.html", role=role, is_topic=False)


ROUTES: Final = (
    Route("/topics/{topic}/owner", topic_owner),
    Route("/groups/{group}/owner", group_owner),
)
