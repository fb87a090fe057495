"""`raftlog quorum` and `quorum init`: prepare the nodes of a cluster on several machines."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from ...command import CommandSession, command
from ...options import ArchiveOption, DurableOption, SetOption, parse_pairs
from ...terminal.prepared_node import print_prepared

app = typer.Typer(
    help="Prepare the nodes of a cluster on several machines, and show the metadata quorum.",
    no_args_is_help=True,
)


@command(
    app,
    "init",
    "quorum init --node-id 1 --voters 1@host1:9093,2@host2:9093,3@host3:9093 --dir raftlog-1",
    is_local=True,
)
def init(
    session: CommandSession,
    node_id: Annotated[
        int, typer.Option("--node-id", min=0, help="The id of this node, unique in the cluster.")
    ],
    voters: Annotated[
        str,
        typer.Option(
            "--voters",
            metavar="ID@HOST:PORT,…",
            help="All controllers. Give the same list on every node.",
        ),
    ],
    directory: Annotated[
        Path,
        typer.Option(
            "--dir", "-d", help="The directory for the configuration and data of this node."
        ),
    ],
    cluster_id: Annotated[
        str | None,
        typer.Option("--cluster-id", help="The cluster id of the other nodes. Default: a new id."),
    ] = None,
    is_first: Annotated[
        bool,
        typer.Option("--first", help="Begin a new cluster with the id of --cluster-id."),
    ] = False,
    listener: Annotated[
        str | None,
        typer.Option(
            "--listener",
            metavar="HOST:PORT",
            help="The address for clients. Default: the host in --voters, port 9092.",
        ),
    ] = None,
    controller: Annotated[
        str | None,
        typer.Option(
            "--controller",
            metavar="HOST:PORT",
            help=(
                "Prepare one more controller, with this address for the others. "
                "`raftlog quorum add-voter` gives it its vote."
            ),
        ),
    ] = None,
    secure: Annotated[
        bool,
        typer.Option(
            "--secure",
            help=(
                "Create certificates, an administrator and a user, "
                "and accept only TLS with a login."
            ),
        ),
    ] = False,
    brokers: Annotated[
        int,
        typer.Option(
            "--brokers",
            min=1,
            help=(
                "The number of brokers on this machine. Each uses one core. "
                "No partition gets two replicas on them."
            ),
        ),
    ] = 1,
    rack: Annotated[
        str | None,
        typer.Option(
            "--rack", help="The rack or zone of the node. Give one to all nodes, or none."
        ),
    ] = None,
    durable: DurableOption = None,
    archive: ArchiveOption = None,
    overrides: SetOption = None,
) -> None:
    """Write the configuration of one node. Run this once for each node, then start them all.

    A node that is one of the voters is both controller and broker. Other nodes are only brokers.
    With --secure, the first node creates the folder `security`. Copy it to the directory of each
    other node before you prepare that node. To choose the id yourself, give --cluster-id to all
    nodes, and --first to the first one.

    With --brokers, the machine has further brokers beside this node: those of node 2 have the ids
    2001, 2002 and so on, and the next ports. `raftlog start -c DIR` runs them all.

    A new cluster begins to work when all its controllers run. Later a majority is enough.

    If a node has lost its disk, prepare it again in the same way: the command is in the
    server.properties of the other nodes. It copies its data from them.
    """
    from raftlog.ops.local.files.durability import with_durability
    from raftlog.ops.local.nodes.new_node import prepare_node, with_rack

    settings = with_durability(parse_pairs(overrides, "--set"), durable)
    node = prepare_node(
        directory,
        node_id=node_id,
        voters=voters,
        cluster_id=cluster_id,
        is_first=is_first,
        listener=listener,
        controller=controller,
        secure=secure,
        overrides=with_rack(settings, rack),
        brokers=brokers,
        archive=archive,
    )
    print_prepared(node, as_json=session.as_json)
