"""Tab completion with names from the cluster: topics, groups, transactional ids and brokers.

After any failure, nothing is offered.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import typer

from .common_options import given_to

if TYPE_CHECKING:
    from raftlog.clients.connection.brokers import Brokers

TIMEOUT_S: Final = 1.0  # The user has pressed Tab and is waiting.
OFFERED_MAX: Final = 1000


def names_from_cluster(
    context: typer.Context, incomplete: str, names: Callable[[Brokers], Iterable[str]]
) -> list[str]:
    """Return the names from the cluster that start with `incomplete`.

    Returns after TIMEOUT_S at the latest, and never raises.
    """
    found: list[str] = []

    def ask() -> None:
        with contextlib.suppress(Exception):
            from raftlog.clients.connection.brokers import Brokers

            with Brokers(_session(context)) as brokers:
                matches = sorted(name for name in names(brokers) if name.startswith(incomplete))
                found.extend(matches[:OFFERED_MAX])

    # A thread limits the total time. A socket's time-out would limit only one call.
    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(TIMEOUT_S)
    return list(found)


def _session(context: Any) -> Any:
    """Return the session of the command, from the options typed so far."""
    from .command import make_session

    return make_session(given_to(context)._replace(timeout_s=TIMEOUT_S))


def complete_topic(context: typer.Context, incomplete: str) -> list[str]:
    return names_from_cluster(
        context, incomplete, lambda brokers: (topic.name for topic in brokers.metadata().topics)
    )


def complete_group(context: typer.Context, incomplete: str) -> list[str]:
    from raftlog.clients.admin.queries.groups import list_groups

    return names_from_cluster(
        context, incomplete, lambda brokers: (listed.name for listed in list_groups(brokers))
    )


def complete_transaction(context: typer.Context, incomplete: str) -> list[str]:
    from raftlog.clients.admin.queries.transactions import list_transactions

    return names_from_cluster(
        context,
        incomplete,
        lambda brokers: (listed.transactional_id for listed in list_transactions(brokers)),
    )


def complete_broker(context: typer.Context, incomplete: str) -> list[str]:
    return names_from_cluster(context, incomplete, lambda brokers: map(str, brokers.node_ids()))


def complete_resource_kind(incomplete: str) -> list[str]:
    from raftlog.clients.admin.queries.configs import RESOURCE_TYPES

    return [kind for kind in RESOURCE_TYPES if kind.startswith(incomplete)]


def complete_resource_name(context: typer.Context, incomplete: str) -> list[str]:
    """Return the names of resources of the type that was typed before."""
    from raftlog.clients.admin.queries.configs import (
        ALL_BROKERS,
        BROKER,
        RESOURCE_TYPES,
        TOPIC,
        list_resources,
    )

    kind = next(
        (kind for kind in RESOURCE_TYPES if context.params.get("kind") in (kind, f"{kind}s")), None
    )
    if kind == TOPIC:
        return complete_topic(context, incomplete)
    if kind == "group":  # The cluster lists only groups with configs as resources.
        return complete_group(context, incomplete)
    if kind == BROKER:
        return [
            *complete_broker(context, incomplete),
            *(name for name in (ALL_BROKERS,) if name.startswith(incomplete)),
        ]
    return names_from_cluster(
        context,
        incomplete,
        lambda brokers: (resource.name for resource in list_resources(brokers, kind)),
    )
