"""`raftlog cluster add`: prepare a node that joins a running cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import NoLocalCluster, Unreachable

from ...command import CommandSession, command
from ...options import SetOption, parse_pairs
from ...terminal.output import print_text
from ...terminal.prepared_node import print_prepared
from .command import app

DirectoryOption = Annotated[
    Path,
    typer.Option("--dir", "-d", help="The directory for the configuration and data of the node."),
]
ListenerOption = Annotated[
    str | None,
    typer.Option(
        "--listener",
        metavar="HOST:PORT",
        help=(
            "The node's address for clients. Default: the host of --controller, "
            "or this machine's in the cluster's network, port 9092."
        ),
    ),
]
RackOption = Annotated[
    str | None,
    typer.Option("--rack", help="The rack of the node. Needed if the other brokers have racks."),
]


@command(
    app,
    "add",
    "cluster add -b north:9092 --dir /srv/raftlog",
    "cluster add -b north:9092 --dir /srv/raftlog --listener west:9092 --rack b",
)
def add(
    session: CommandSession,
    directory: DirectoryOption,
    node_id: Annotated[
        int | None,
        typer.Option("--node-id", min=0, help="The id of the node. Default: the next free one."),
    ] = None,
    listener: ListenerOption = None,
    rack: RackOption = None,
    controller: Annotated[
        str | None,
        typer.Option(
            "--controller",
            metavar="HOST:PORT",
            help="Make the node a controller, too, with this address for the others.",
        ),
    ] = None,
    overrides: SetOption = None,
) -> None:
    """Prepare a new broker for a running cluster. Run this on the new machine.

    The broker gets the cluster's id, controllers and settings. After its start, `raftlog cluster
    rebalance` gives it partitions.

    If the cluster was created with --secure, copy its folder `security` to this machine, and give
    the admin.properties in it with --client-config. The node gets the cluster's files from there,
    except ca.key.
    """
    from raftlog.ops.local.nodes.joining import add_node

    try:
        session.reach()
    except NoLocalCluster as error:
        raise Unreachable(
            f"{error.problem}; name a broker of the running cluster with -b HOST:PORT"
        ) from None
    settings = parse_pairs(overrides, "--set")
    with Brokers(session) as brokers:
        node = add_node(
            brokers,
            directory,
            node_id=node_id,
            listener=listener,
            rack=rack,
            controller=controller,
            overrides=settings,
        )
    print_prepared(node, as_json=session.as_json)
    if not session.as_json:
        if node_id is None:
            print_text(
                f"id {node.node_id} is free until this node has started: "
                "start it before you add another one, or give that one a --node-id"
            )
        print_text("then give it partitions with: raftlog cluster rebalance")
