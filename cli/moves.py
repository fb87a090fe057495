"""The options and output of the commands that move partitions.

These are `topics reassign`, `cluster rebalance`, `cluster decommission` and `cluster replace`.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from datetime import timedelta
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted, size_text
from raftlog.clients.connection.errors import ClientError, Interrupted
from raftlog.clients.connection.progress import OnProgress, Progress

from .command import CommandSession
from .outcomes import Outcome, of_partition, report
from .terminal.output import offer_to_stop, print_json, print_rows, print_text, progress_bar

if TYPE_CHECKING:
    from raftlog.clients.admin.moves.results import Move, MovePlan
    from raftlog.clients.admin.moving import MoveAdmin

NO_MOVES: Final = "no partition is being moved"

ThrottleOption = Annotated[
    int,
    typer.Option(
        "--throttle",
        min=0,
        metavar="BYTES",
        help=(
            "Limit the moves to this number of bytes per second on each broker, "
            "besides new records. 0: no limit."
        ),
    ),
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only show the plan.")]


@contextmanager
def showing_progress(session: CommandSession) -> Iterator[OnProgress]:
    """Yield a callback that shows measurements as a bar and prints events.

    The library may add a note to a KeyboardInterrupt. It is then raised as Interrupted, with that
    note as its message.
    """
    with ExitStack() as bar:
        move_bar = None

        def show(progress: Progress) -> None:
            nonlocal move_bar
            if progress.completed is not None:
                move_bar = move_bar or bar.enter_context(progress_bar(total=progress.total))
                move_bar(progress.completed, progress.text)
                return
            bar.close()
            move_bar = None
            if not session.as_json:
                print_text(progress.text)
                sys.stdout.flush()  # The command may wait for the reader to act on this line.

        try:
            yield show
        except KeyboardInterrupt as interrupt:
            if notes := getattr(interrupt, "__notes__", None):
                raise Interrupted(f"{notes[-1]}. The same command continues") from None
            raise


def print_plan(session: CommandSession, plan: MovePlan, throttle_bytes: int) -> None:
    """Print what each broker has now and after the plan. Prints nothing with --json."""
    if session.as_json:
        return
    rows = [
        asdict(load)
        | {"size": size_text(load.size_bytes), "size_after": size_text(load.size_bytes_after)}
        for load in plan.brokers
    ]
    racks = ["rack"] if any(load.rack for load in plan.brokers) else []
    print_rows(
        [
            "broker",
            *racks,
            "leads",
            "replicas",
            "size",
            "leads_after",
            "replicas_after",
            "size_after",
        ],
        rows,
    )
    print_text()
    if plan.ongoing:
        print_text(f"{counted(plan.ongoing, 'partition')} already moving")
    size = size_text(plan.copy_bytes)
    if plan.duration_s:
        size += (
            f", at least {timedelta(seconds=plan.duration_s)} with "
            f"{size_text(throttle_bytes)}/s on each broker"
        )
    new_replicas = counted(sum(len(move.adding) for move in plan.moves), "replica")
    print_text(
        f"{counted(len(plan.moves), 'partition')} to change, {new_replicas} to copy ({size})"
        if plan.moves
        else "no partition has to move"
    )
    for warning in plan.warnings:
        print_text(warning)


def print_plan_json(plan: MovePlan, state: str) -> None:
    moves = [
        {name: getattr(move, name) for name in ("topic", "partition", "replicas", "replicas_after")}
        for move in plan.moves
    ]
    print_json(
        {
            "state": state,
            "moves": moves,
            "ongoing": plan.ongoing,
            "brokers": [asdict(load) for load in plan.brokers],
        }
    )


def ask_and_cancel(
    session: CommandSession, admin: MoveAdmin, moves: Sequence[Move], *, yes: bool
) -> int:
    """Cancel these moves if the user agrees. Returns the exit status."""
    offer_to_stop(f"Cancel {counted(len(moves), 'move')}?", yes=yes)
    failed: dict[TopicPartition, ClientError] = {}
    cancelled = admin.cancel_reassignments(
        [key_of(move) for move in moves], on_error=failed.__setitem__
    )
    outcomes = [
        *(of_partition(key_of(move), move, replicas=move.replicas) for move in cancelled),
        *failures(failed),
    ]
    if not (outcomes or session.as_json):
        print_text(NO_MOVES)
    return report(
        session,
        outcomes,
        done="cancelled",
        line=lambda each: f"cancelled {each.subject}: back to {listed(each.fields['replicas'])}",
    )


def failures(failed: dict[TopicPartition, ClientError]) -> list[Outcome]:
    """Return the outcomes of the partitions that failed, sorted by partition."""
    return [of_partition(key, failed[key]) for key in sorted(failed)]


def key_of(move: Move) -> TopicPartition:
    return TopicPartition(move.topic, move.partition)


def listed(nodes: Sequence[int]) -> str:
    return ",".join(map(str, nodes))
