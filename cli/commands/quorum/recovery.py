"""`raftlog quorum recover`: bring a cluster back after most controllers have lost their disks."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from raftlog.clients.connection.errors import InvalidArgument

from ...command import CommandSession, command
from ...terminal.output import confirm, print_json, print_rows, print_text
from .command import app

if TYPE_CHECKING:
    from raftlog.ops.datadir.recovery import Plan


@command(
    app,
    "recover",
    "quorum recover /srv/raftlog --dry-run",
    "quorum recover /srv/raftlog",
    is_local=True,
)
def recover(
    session: CommandSession,
    places: Annotated[
        list[Path],
        typer.Argument(
            metavar="DIR...",
            help=(
                "The directory of a controller or of `raftlog up`, "
                "or a controller's .properties file."
            ),
        ),
    ],
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Only compare the logs, and say what may be lost. The nodes may be running.",
        ),
    ] = False,
    undo: Annotated[
        bool,
        typer.Option(
            "--undo", help="Put the former log back, if the recovered node has not led yet."
        ),
    ] = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask.")] = False,
) -> None:
    """Bring the cluster back after a majority of the controllers has lost its metadata logs.

    Use this if their disks are lost, or if their metadata logs are damaged.

    Stop one controller that still has its disk, and run this on its machine. Let the other
    controllers run: the command asks them, and names the one with the most complete metadata log if
    it is another. That controller becomes the only voter, and its former log is kept. The others
    get their votes again when they have copied the new log.

    Changes that only the lost controllers had are lost. The command can be repeated, also after an
    interruption. It changes nothing if the quorum works, or if a majority of the voters has its
    logs.

    A damaged log is read past the damage, and topics that it has lost are rebuilt from the
    directories of their partitions. This is also the way back for the only controller of a cluster.
    """
    from raftlog.ops.local.nodes.lost_quorum import notes_of, recover_quorum, undo_recovery

    if dry_run and undo:
        raise InvalidArgument("--dry-run and --undo can't be combined")
    if undo:
        show_undone(session, undo_recovery(places))
        return
    on_plan = None if session.as_json else lambda plan: show_plan(plan, notes_of(plan))
    result = recover_quorum(
        places, confirm=partial(confirm, yes=yes), dry_run=dry_run, on_plan=on_plan
    )
    plan = result.plan
    kept = result.kept
    start = result.start_command
    if session.as_json:
        node_id = None if plan.node is None else plan.node.settings.node_id
        print_json(
            {
                "node": node_id,
                "recovered": kept is not None,
                "logs": rows_of(plan),
                "notes": notes_of(plan),
                "kept": kept,
                "start": start,
            }
        )
    elif plan.node is None or kept is None:
        print_text("nothing was changed")
    else:
        print_text(
            f"node {plan.node.settings.node_id} is the only voter now; "
            f"its former metadata log is kept in {kept}"
        )
        print_text(
            "Stop all brokers of Apache Kafka or of older releases first. "
            "Other running brokers stop by themselves: start them again."
        )
        print_text(f"start with: {start}")
        if plan.voters.ids - {plan.node.settings.node_id}:
            print_text(
                "Then start the other controllers, those without a disk as new ones with the same "
                "ids. They get their votes again by themselves."
            )
        print_text(
            "A partition gets its leader when all other brokers with a replica run. "
            "If one is lost as well, `raftlog doctor` says what to do."
        )


def rows_of(plan: Plan) -> list[dict[str, Any]]:
    """Return a row for each metadata log that the plan has compared."""
    return [
        {
            "node": each.node_id,
            "place": each.place,
            "epoch": each.epoch if each.end_offset else None,
            "log_end": each.end_offset,
            "problem": each.problem,
        }
        for each in plan.found
    ]


def show_plan(plan: Plan, notes: list[str]) -> None:
    if not plan.is_repeated:
        print_rows(["node", "place", "epoch", "log_end", "problem"], rows_of(plan))
        print_text()
    for note in notes:
        print_text(note)


def show_undone(session: CommandSession, node_ids: list[int]) -> None:
    if session.as_json:
        print_json({"undone": node_ids})
    else:
        print_text(
            "\n".join(f"node {node_id} has its former metadata log again" for node_id in node_ids)
            or "there is no recovery to undo"
        )
