"""`raftlog cluster decommission` and `replace`: remove a broker, or replace its machine."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.moves.leaving import StillVoter, check_replaceable, unclean_election
from raftlog.clients.admin.moves.results import MovePlan
from raftlog.clients.admin.moves.survey import survey
from raftlog.clients.admin.moving import MoveAdmin
from raftlog.clients.admin.queries.throttles import THROTTLE_DEFAULT
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...completion import complete_broker
from ...moves import DryRunOption, ThrottleOption, print_plan, print_plan_json, showing_progress
from ...options import SetOption, YesOption, parse_pairs
from ...terminal.output import offer_to_stop, print_json, print_text
from ...terminal.prepared_node import print_prepared
from .add import ListenerOption, RackOption
from .command import app

BrokerArgument = Annotated[
    int,
    typer.Argument(
        metavar="BROKER", min=0, help="The id of the broker.", autocompletion=complete_broker
    ),
]


@command(app, "decommission", "cluster decommission 5")
def decommission(
    session: CommandSession,
    node_id: BrokerArgument,
    only_empty: Annotated[
        bool,
        typer.Option(
            "--only-empty", help="Move the partitions away, and keep the broker registered."
        ),
    ] = False,
    dry_run: DryRunOption = False,
    throttle_bytes: ThrottleOption = THROTTLE_DEFAULT,
    yes: YesOption = False,
) -> None:
    """Move all partitions of a broker to the others, and unregister it.

    Before it unregisters the broker, the command waits until you have stopped it. A raftlog broker
    gets no new partitions until the next `raftlog cluster rebalance`. After an interruption, run
    the command again to continue.
    """
    try:
        ask_and_decommission(
            session,
            node_id,
            only_empty=only_empty,
            dry_run=dry_run,
            throttle_bytes=throttle_bytes,
            yes=yes,
        )
    except StillVoter as error:
        raise ClientError(f"{error}, or just move its partitions away with --only-empty") from None


@command(app, "replace", "cluster replace 3 --dir /srv/raftlog", "cluster replace 4")
def replace(
    session: CommandSession,
    node_id: BrokerArgument,
    directory: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            "-d",
            help=(
                "On the new machine: prepare a node with the same id here. "
                "It copies its data from the others."
            ),
        ),
    ] = None,
    listener: ListenerOption = None,
    rack: RackOption = None,
    controller: Annotated[
        str | None,
        typer.Option(
            "--controller",
            metavar="HOST:PORT",
            help="The node's address as a controller. Default: the one that the quorum knows.",
        ),
    ] = None,
    dry_run: DryRunOption = False,
    throttle_bytes: ThrottleOption = THROTTLE_DEFAULT,
    yes: YesOption = False,
    overrides: SetOption = None,
) -> None:
    """Replace a broker whose machine or disk is lost, by a new node or by the other brokers.

    With --dir, a new node takes its id, its replicas and, if it was a controller, its vote. A
    cluster of three servers needs this.

    Without --dir, the other brokers get its replicas, and it is unregistered. Enough brokers must
    remain for each partition.
    """
    if directory is None:
        if listener is not None or rack is not None or controller is not None or overrides:
            raise InvalidArgument("--listener, --rack, --controller and --set need --dir")
        with Brokers(session) as brokers:
            check_replaceable(brokers, survey(brokers), node_id, by_new_node=False)
        try:
            ask_and_decommission(
                session,
                node_id,
                only_empty=False,
                dry_run=dry_run,
                throttle_bytes=throttle_bytes,
                yes=yes,
            )
        except StillVoter as error:
            instead = (
                "prepare a new node with its id by --dir, "
                f"or take away its vote with `{error.command}`"
            )
            raise ClientError(f"node {node_id} is also a controller: {instead}") from None
        return

    if dry_run:
        raise InvalidArgument("--dry-run is for a replacement without --dir")
    from raftlog.ops.local.nodes.replacing import replace_node

    settings = parse_pairs(overrides, "--set")
    with Brokers(session) as brokers:
        node, lost = replace_node(
            brokers,
            directory,
            node_id=node_id,
            listener=listener,
            rack=rack,
            controller=controller,
            overrides=settings,
        )
    print_prepared(node, as_json=session.as_json)
    if lost and not session.as_json:
        print_text(
            f"{counted(len(lost), 'partition')} will stay without a leader, "
            "because only the old node may have had all records."
        )
        print_text(
            "when the node runs, this shows what may be lost, and asks for your consent: "
            f"{unclean_election(lost)}"
        )


def ask_and_decommission(
    session: CommandSession,
    node_id: int,
    *,
    only_empty: bool,
    dry_run: bool,
    throttle_bytes: int,
    yes: bool,
) -> None:
    """Show the plan, ask the user, and decommission the broker."""

    def ask(plan: MovePlan) -> None:
        print_plan(session, plan, throttle_bytes)
        if not dry_run:
            offer_to_stop(f"Take broker {node_id} out of the cluster?", yes=yes)

    with connect(MoveAdmin, session) as admin, showing_progress(session) as progress:
        plan = admin.decommission_broker(
            node_id,
            only_empty=only_empty,
            throttle=throttle_bytes,
            dry_run=dry_run,
            on_plan=ask,
            progress=progress,
        )
    if session.as_json and dry_run:
        print_plan_json(plan, "planned")
    elif session.as_json:
        print_json({"broker": node_id, "state": "empty" if only_empty else "unregistered"})
    elif not dry_run:
        print_text(f"broker {node_id} is empty" if only_empty else f"unregistered broker {node_id}")
