"""`raftlog topics reassign`: move partitions to other brokers, and watch or cancel the moves."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.moves.plan import directories_of_items, plan_document, plan_of_items
from raftlog.clients.admin.moves.plan_files import read_plan, write_plan
from raftlog.clients.admin.moves.survey import survey_partitions
from raftlog.clients.admin.queries.partitions import parse_numbers
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...moves import NO_MOVES, ask_and_cancel, failures, key_of, listed, showing_progress
from ...options import PartitionArguments, YesOption
from ...outcomes import Outcome, of_partition, report
from ...terminal.output import print_json, print_list, print_rows, print_text
from .command import app

if TYPE_CHECKING:
    from raftlog.clients.admin.moves.placement import Assignment
    from raftlog.clients.admin.moves.results import Move, PlanStatus


@command(app, "reassign")
def reassign(
    session: CommandSession,
    chosen: PartitionArguments = None,
    to_brokers: Annotated[
        str | None,
        typer.Option(
            "--to-brokers",
            metavar="1,2,…",
            help="Distribute the partitions evenly over these brokers, with few moves.",
        ),
    ] = None,
    replication_factor: Annotated[
        int | None,
        typer.Option("--replication-factor", "-r", min=1, help="Change the number of replicas."),
    ] = None,
    plan: Annotated[
        Path | None,
        typer.Option(
            "--plan", "-f", help="Read the plan from a JSON file of kafka-reassign-partitions."
        ),
    ] = None,
    generate: Annotated[
        bool,
        typer.Option(
            "--generate",
            help=(
                "Only show the plan. This is the default. With --json, "
                "the output is a file for --plan."
            ),
        ),
    ] = False,
    execute: Annotated[bool, typer.Option("--execute", help="Start the moves.")] = False,
    verify: Annotated[
        bool,
        typer.Option(
            "--verify",
            help="Show the progress of the plan. If no move is left, remove the throttle.",
        ),
    ] = False,
    cancel: Annotated[
        bool,
        typer.Option(
            "--cancel", help="Cancel moves in progress: all, or those of the given topics or plan."
        ),
    ] = False,
    watch: Annotated[
        bool,
        typer.Option(
            "--watch",
            "-w",
            help=(
                "Wait for the end of the moves, then do the same as --verify. "
                "Ctrl-C does not stop the moves."
            ),
        ),
    ] = False,
    throttle_bytes: Annotated[
        int | None,
        typer.Option(
            "--throttle",
            min=1,
            metavar="BYTES",
            help="Limit the moves to this number of bytes per second on each broker.",
        ),
    ] = None,
    save_current: Annotated[
        Path | None,
        typer.Option(
            "--save-current",
            metavar="FILE",
            help="Before the moves, write the current replicas to a new file for --plan.",
        ),
    ] = None,
    yes: YesOption = False,
) -> int:
    """Move partitions to other brokers. Shows the plan, and starts it with --execute.

    Without --to-brokers, --replication-factor and --plan, list the moves in progress.
    """
    # Not at the top, so that the other `topics` commands start faster.
    from raftlog.clients.admin.moving import MoveAdmin

    nodes = None if to_brokers is None else parse_numbers(to_brokers)
    is_planned = nodes is not None or replication_factor is not None
    has_target = is_planned or plan is not None
    mistakes = (
        (
            sum((generate, execute, verify, cancel)) > 1,
            "--generate, --execute, --verify and --cancel exclude each other",
        ),
        (
            plan is not None and (chosen or is_planned),
            "--plan excludes topics, --to-brokers and --replication-factor",
        ),
        (is_planned and not chosen, "give the topics to move"),
        (
            cancel and is_planned,
            (
                "--cancel excludes --to-brokers and --replication-factor: "
                "partitions return to their previous brokers"
            ),
        ),
        (
            (generate or execute or verify) and not has_target,
            "give a plan: topics with --to-brokers or --replication-factor, or a file with --plan",
        ),
        (throttle_bytes is not None and not execute, "--throttle needs --execute"),
        (save_current is not None and not execute, "--save-current needs --execute"),
    )
    for is_wrong, message in mistakes:
        if is_wrong:
            raise InvalidArgument(message)

    # The target assignment comes from the file, from the options, or from the moves in progress.
    items = [] if plan is None else read_plan(plan)
    target = {} if plan is None else plan_of_items(items, str(plan))
    with connect(MoveAdmin, session) as admin, showing_progress(session) as progress:
        if is_planned:
            target = admin.plan_reassignment(
                chosen or (), to_brokers=nodes, replication_factor=replication_factor
            )
        elif cancel or not has_target:
            ongoing = [
                move
                for move in admin.list_reassignments(chosen or None)
                if plan is None or key_of(move) in target
            ]
            if cancel:
                return ask_and_cancel(session, admin, ongoing, yes=yes)
            if not watch:
                return show_ongoing(session, ongoing)
            target = {key_of(move): move.replicas_after for move in ongoing}

        if generate or not (execute or verify or watch):
            return show_plan(session, target)
        if save_current is not None:
            # Save the current replicas before any move starts. Errors are ignored here, because
            # the real call below reports them.
            changes = admin.reassign(target, dry_run=True, on_error=lambda *_: None)
            write_plan(
                save_current, plan_document({key_of(move): move.replicas for move in changes})
            )
        if execute:
            failed: dict[TopicPartition, ClientError] = {}
            log_dirs = directories_of_items(items)
            started = admin.reassign(
                target,
                log_dirs=log_dirs,
                throttle=throttle_bytes,
                wait=False,
                progress=progress,
                on_error=failed.__setitem__,
            )
            if failed or not watch:
                return show_started(session, started, failed, throttle_bytes)
        status = admin.verify_reassignments(target, wait=watch, progress=progress)
    return show_status(session, status)


def show_ongoing(session: CommandSession, moves: list[Move]) -> int:
    rows = [
        {
            "topic": move.topic,
            "partition": move.partition,
            "replicas": move.replicas_after,
            "adding": move.adding,
            "removing": move.removing,
        }
        for move in moves
    ]
    if rows or session.as_json:
        print_list(
            ["topic", "partition", "replicas", "adding", "removing"], rows, as_json=session.as_json
        )
    else:
        print_text(NO_MOVES)
    return 0


def show_plan(session: CommandSession, plan: Assignment) -> int:
    with Brokers(session) as brokers:
        current = survey_partitions(brokers).assignment
    if session.as_json:
        print_json(plan_document(plan))
        return 0
    before = {key: current.get(key, ()) for key in plan}
    adding = {key: [node for node in plan[key] if node not in before[key]] for key in plan}
    rows = [
        key._asdict() | {"replicas": before[key], "planned": plan[key], "adding": adding[key]}
        for key in sorted(plan)
    ]
    print_rows(["topic", "partition", "replicas", "planned", "adding"], rows)
    changed = counted(sum(before[key] != plan[key] for key in plan), "partition")
    new_replicas = counted(sum(map(len, adding.values())), "replica")
    print_text(
        f"\n{changed} of {len(plan)} would change, {new_replicas} would be copied: "
        "--execute starts the moves"
    )
    return 0


def show_started(
    session: CommandSession,
    moves: list[Move],
    failed: dict[TopicPartition, ClientError],
    throttle_bytes: int | None,
) -> int:
    started = [
        of_partition(key_of(move), move, replicas=move.replicas_after, before=move.replicas)
        for move in moves
    ]
    status = report(
        session,
        [*started, *failures(failed)],
        done="started",
        line=lambda outcome: (
            f"moving {outcome.subject} from {listed(outcome.fields['before'])} to "
            f"{listed(outcome.fields['replicas'])}"
        ),
        summary={"throttle": throttle_bytes},
    )
    if throttle_bytes and moves and not session.as_json:
        print_text("the throttle stays until `raftlog topics reassign --watch` has seen their end")
    return status


def show_status(session: CommandSession, status: PlanStatus) -> int:
    """Print the state of each partition in the plan.

    Returns 1 if a partition has other replicas.
    """
    if not session.as_json and status.is_throttle_removed:
        print_text("removed the throttle")
    if not session.as_json and not status.partitions:
        print_text(NO_MOVES)
        return 0
    columns = ["topic", "partition", "replicas", "state"]
    outcomes = [
        Outcome(
            f"{each.topic}-{each.partition}",
            {name: getattr(each, name) for name in columns},
            ClientError(each.problem) if each.problem else None,
        )
        for each in status.partitions
    ]
    summary = {"moving": status.moving, "throttle_removed": status.is_throttle_removed}
    return report(session, outcomes, done="partitions", columns=columns, summary=summary)
