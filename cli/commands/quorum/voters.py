"""`raftlog quorum add-voter` and `remove-voter`: change the voters of a running cluster."""

from __future__ import annotations

from typing import Annotated

import typer

from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.quorum import AddressNeeded
from raftlog.clients.admin.quorum import QuorumAdmin
from raftlog.clients.connection.errors import Refused

from ...command import CommandSession, command
from ...terminal.output import print_json, print_text
from .command import app

NodeArgument = Annotated[
    int, typer.Argument(metavar="NODE", min=0, help="The id of the controller.")
]


@command(app, "add-voter", "quorum add-voter 4")
def add_voter(
    session: CommandSession,
    node_id: NodeArgument,
    address: Annotated[
        str | None,
        typer.Option(
            "--address",
            metavar="HOST:PORT",
            help="The controller's address for the others. Default: the one it reports.",
        ),
    ] = None,
) -> None:
    """Make a controller a voter of the metadata quorum.

    Start it first, with the addresses of other controllers in controller.quorum.bootstrap.servers.
    `raftlog quorum init --controller` prepares such a node. The command waits until it has copied
    the metadata log. It can be repeated.
    """
    with connect(QuorumAdmin, session) as admin:
        try:
            voters = admin.add_voter(node_id, address=address)
        except AddressNeeded as error:
            raise Refused(error.code, f"{error} with --address HOST:PORT") from None
    show(session, voters, f"node {node_id} is a voter")


@command(app, "remove-voter", "quorum remove-voter 4")
def remove_voter(session: CommandSession, node_id: NodeArgument) -> None:
    """Remove a controller from the voters of the metadata quorum.

    It may be down. If it is running, it continues as an observer, and you can stop it. You can't
    remove the last voter, or one without which the others have no majority. The command can be
    repeated: if the node is not a voter, it says so and succeeds.
    """
    with connect(QuorumAdmin, session) as admin:
        before = admin.describe_quorum()
        voters = admin.remove_voter(node_id)
    if node_id in before.voters:
        text = f"node {node_id} is no longer a voter"
    elif any(replica.node == node_id for replica in before.replicas):
        text = f"nothing was changed: node {node_id} is an observer, not a voter"
    else:
        text = (
            f"nothing was changed: the quorum has no voter or observer with id {node_id} (it was "
            "removed earlier, or the id is wrong)"
        )
    show(session, voters, text)


def show(session: CommandSession, voters: tuple[int, ...], text: str) -> None:
    if session.as_json:
        print_json({"voters": voters})
    else:
        print_text(f"{text}; the voters are {', '.join(map(str, voters))}")
