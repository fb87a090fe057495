"""`raftlog cluster rebalance`: distribute the partitions evenly over all brokers."""

from __future__ import annotations

from typing import Annotated

import typer

from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.moves.results import MovePlan
from raftlog.clients.admin.moving import MoveAdmin
from raftlog.clients.admin.queries.throttles import THROTTLE_DEFAULT
from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command
from ...moves import (
    DryRunOption,
    ThrottleOption,
    ask_and_cancel,
    print_plan,
    print_plan_json,
    showing_progress,
)
from ...options import YesOption
from ...terminal.output import offer_to_stop, print_text
from .command import app


@command(app, "rebalance", "cluster rebalance --dry-run", "cluster rebalance --watch")
def rebalance(
    session: CommandSession,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch",
            "-w",
            help=(
                "Make the moves in small steps until all are done. Ctrl-C stops that, "
                "and removes the throttle."
            ),
        ),
    ] = False,
    dry_run: DryRunOption = False,
    cancel: Annotated[
        bool,
        typer.Option("--cancel", help="Cancel the moves in progress, and remove the throttle."),
    ] = False,
    throttle_bytes: ThrottleOption = THROTTLE_DEFAULT,
    yes: YesOption = False,
) -> int:
    """Distribute replicas, leaders and data evenly over the brokers, with few moves.

    The replicas of a partition go to different racks. New brokers get partitions, but cordoned ones
    do not. Your own throttles stay. After an interruption, run the command again to continue.
    """
    if sum((watch, dry_run, cancel)) > 1:
        raise InvalidArgument("--watch, --dry-run and --cancel exclude each other")

    def ask(plan: MovePlan) -> None:
        print_plan(session, plan, throttle_bytes)
        if plan.moves and not dry_run:
            offer_to_stop(f"Move {counted(len(plan.moves), 'partition')}?", yes=yes)

    with connect(MoveAdmin, session) as admin, showing_progress(session) as progress:
        if cancel:
            return ask_and_cancel(session, admin, admin.list_reassignments(), yes=yes)
        plan = admin.rebalance(
            throttle=throttle_bytes, wait=watch, dry_run=dry_run, on_plan=ask, progress=progress
        )

    has_moves = plan.moves or plan.ongoing
    if dry_run:
        state = "planned"
    elif has_moves and not watch:
        state = "started"
    else:
        state = "done"

    if session.as_json:
        print_plan_json(plan, state)
    elif state == "started":
        print_text(
            "started; --watch shows the progress and removes the throttle at the end, "
            "--cancel takes back the moves"
        )
    elif state == "done" and has_moves:
        print_text("done")
    return 0
