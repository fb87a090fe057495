"""`raftlog cluster`: the cluster, its brokers, and the APIs that they support."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftlog.clients.admin.cluster import Broker, ClusterAdmin
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.cluster import check_stopped
from raftlog.clients.connection.brokers import Brokers

from ...command import CommandSession, command
from ...completion import complete_broker
from ...options import YesOption
from ...terminal.output import (
    offer_to_stop,
    print_json,
    print_list,
    print_pairs,
    print_rows,
    print_text,
)
from ...terminal.watching import warn_if_unconfirmed

app = typer.Typer(help="Show the cluster and its brokers.", no_args_is_help=True)


@command(app, "describe")
def describe(session: CommandSession) -> None:
    """Show the cluster's id, its active controller, its brokers and the partitions on each."""
    with connect(ClusterAdmin, session) as admin:
        cluster = admin.describe_cluster()
    if cluster.controller is None:
        warn_if_unconfirmed(session)
    rows = [
        broker_row(each)
        | {name: getattr(each, name) for name in ("machine", "leads", "replicas", "in_sync")}
        for each in cluster.brokers
    ]
    failed = [
        {"broker": each.id, "directory": directory}
        for each in cluster.brokers
        for directory in each.failed_directories
    ]
    names = ("controller", "topics", "partitions", "under_replicated", "leaderless")
    summary = {"cluster": cluster.id} | {name: getattr(cluster, name) for name in names}
    if session.as_json:
        print_json(summary | {"brokers": rows, "failed_directories": failed})
        return
    print_pairs(summary)
    print_text()
    places = [name for name in ("rack", "machine") if any(row[name] for row in rows)]
    print_rows(["broker", "address", *places, "state", "leads", "replicas", "in_sync"], rows)
    if failed:
        print_text(
            "\nThese log directories failed. "
            "Their replicas are offline until the disk is repaired and the broker started again:"
        )
        print_rows(["broker", "directory"], failed)


@command(app, "brokers")
def list_brokers(session: CommandSession) -> None:
    """List all registered brokers, including those that are down."""
    with connect(ClusterAdmin, session) as admin:
        rows = [broker_row(broker) for broker in admin.list_brokers()]
    print_list(["broker", "address", "rack", "state"], rows, as_json=session.as_json)


@command(app, "apis")
def apis(
    session: CommandSession,
    node_id: Annotated[
        int | None,
        typer.Option(
            "--broker",
            min=0,
            help="The broker to ask. Default: any.",
            autocompletion=complete_broker,
        ),
    ] = None,
) -> None:
    """List the APIs that a broker supports, with their versions."""
    with connect(ClusterAdmin, session) as admin:
        rows = [
            {"key": api.key, "api": api.name, "lowest": api.lowest, "highest": api.highest}
            for api in admin.list_apis(node_id)
        ]
    print_list(["key", "api", "lowest", "highest"], rows, as_json=session.as_json)


@command(app, "unregister")
def unregister(
    session: CommandSession,
    node_id: Annotated[
        int,
        typer.Argument(
            metavar="BROKER", min=0, help="The id of the broker.", autocompletion=complete_broker
        ),
    ],
    yes: YesOption = False,
) -> None:
    """Unregister a broker that will not come back. Its replicas stay assigned to it."""
    with Brokers(session) as brokers:
        check_stopped(brokers, node_id)
        offer_to_stop(f"Unregister broker {node_id}?", yes=yes)
        connect(ClusterAdmin, brokers).unregister_broker(node_id)
    if session.as_json:
        print_json({"unregistered": node_id})
    else:
        print_text(f"unregistered broker {node_id}")


def broker_row(broker: Broker) -> dict[str, Any]:
    return {
        "broker": broker.id,
        "address": f"{broker.host}:{broker.port}",
        "rack": broker.rack,
        "state": "fenced" if broker.is_fenced else "active",
    }
