"""`raftlog disk`: let a node on this machine continue after a lost disk or a full disk."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftlog.base.grouping import grouped
from raftlog.base.text.display import iso_time, size_text
from raftlog.base.text.numbers import parse_size
from raftlog.clients.connection.errors import InvalidArgument, as_invalid_argument

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...terminal.output import print_error, print_json, print_table, print_text, print_warning

if TYPE_CHECKING:
    from raftlog.ops.datadir.full_disk import FreeingPlan

app = typer.Typer(
    help="Accept a new disk of a node on this machine, or free a full one.", no_args_is_help=True
)

OUTCOMES: Final = {
    "pending": (
        "accepted: start the node, and it copies what it has lost from the other brokers; "
        "a node that waits for its volume continues by itself"
    ),
    "accepted": "accepted: the node copies what it has lost from the other brokers",
    "unchanged": "the running node lacks no log, so nothing was accepted",
}


@command(app, "accept", "disk accept /disks/b", is_local=True)
def accept(
    session: CommandSession,
    directories: Annotated[
        list[Path],
        typer.Argument(
            metavar="DIRECTORY...",
            help="The log directory on each new disk, or the one that the node's error names.",
        ),
    ],
    cluster_id: Annotated[
        str | None,
        typer.Option(
            "--cluster-id",
            help=(
                "Needed if the node has lost all its log directories. Default: "
                "from the files beside the directory."
            ),
        ),
    ] = None,
) -> int:
    """Let a node format an empty log directory, and create again all logs that it has lost.

    Mount the disk first. If the old disk still exists, put that back instead. A partition whose
    other replicas are not in sync stays without a leader: `raftlog doctor` says what to do then. If
    the only controller has lost its metadata log, the cluster starts again without topics, and the
    other brokers set their records aside.
    """
    from raftlog.ops.local.nodes.new_disk import accept_disk

    for directory in directories:
        state = accept_disk(directory, cluster_id=cluster_id)
        if session.as_json:
            print_json({"directory": str(directory.absolute()), "state": state})
        else:
            prefix = f"{directory}: " if len(directories) > 1 else ""
            print_text(prefix + OUTCOMES[state])
    return 0


@command(
    app,
    "free",
    "disk free /srv/raftlog/data orders",
    "disk free /srv/raftlog/data orders --size 10GiB --execute",
    is_local=True,
)
def free(
    session: CommandSession,
    directory: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="A log directory of a stopped node.")
    ],
    topics: Annotated[
        list[str],
        typer.Argument(metavar="TOPIC...", help="The topics whose oldest records may be deleted."),
    ],
    size: Annotated[
        str | None,
        typer.Option(
            "--size",
            metavar="SIZE",
            help="How much to free, such as 10GiB. Default: 5 % of the disk.",
        ),
    ] = None,
    execute: Annotated[
        bool,
        typer.Option("--execute", help="Delete the records. Without this, they are only shown."),
    ] = False,
) -> int:
    """Delete the oldest records of topics from a stopped node's full disk, so that it can start.

    This can't be undone. The other replicas delete the same records when this node leads their
    partition again. Compacted and internal topics are refused. A tiered topic loses only segments
    that the command has just seen in the archive.
    """
    from raftlog.ops.local.nodes.full_disk import free_disk

    with as_invalid_argument("--size"):
        size_bytes = None if size is None else parse_size(size)
    if size_bytes is not None and size_bytes <= 0:
        raise InvalidArgument("--size must be more than 0")
    plan = free_disk(
        directory,
        topics,
        size_bytes=size_bytes,
        execute=execute,
        on_plan=lambda plan: _show(plan, as_json=session.as_json),
    )

    if plan.kept and not plan.deletions:
        print_error(
            "nothing can be deleted, because this disk may have the only copy: "
            "make the archive available, enlarge the disk, or name other topics"
        )
        return EXIT_FAILED
    if not plan.deletions:
        wanted = "committed and, if tiered, uploaded" if plan.tiered_topics else "committed"
        print_error(
            f"these topics have no segment in {directory} whose records are all known to be "
            f"{wanted}: name other topics"
        )
        return EXIT_FAILED
    if not session.as_json:
        freed = size_text(plan.size_bytes)
        retention = "local retention" if set(topics) == set(plan.tiered_topics) else "retention"
        done = f"freed {freed}: start the node, and lower the {retention} of these topics"
        print_text(
            done
            if execute
            else f"nothing was changed: --execute deletes these records and frees {freed}"
        )
    return 0


def _show(plan: FreeingPlan, *, as_json: bool) -> None:
    """Print which records the plan deletes, and warn of its limits and risks."""
    _show_kept(plan)
    if not plan.deletions:
        return
    if as_json:
        for each in plan.deletions:
            print_json(
                {
                    **each.name._asdict(),
                    "start_offset": each.start_offset,
                    "end_offset": each.end_offset,
                    "size_bytes": each.size_bytes,
                    "written_ms": each.written_ms,
                }
            )
    else:
        rows = [
            (
                str(each.name),
                each.start_offset,
                each.end_offset - 1,
                iso_time(each.written_ms),
                size_text(each.size_bytes),
            )
            for each in plan.deletions
        ]
        print_table(("partition", "first offset", "last offset", "written until", "size"), rows)
    if plan.size_bytes < plan.wanted_bytes:
        print_warning(
            f"these topics can free only {size_text(plan.size_bytes)} of "
            f"{size_text(plan.wanted_bytes)}"
        )
    if plan.tiered_topics:
        print_warning(
            f"these topics are tiered: {', '.join(plan.tiered_topics)}. "
            "Their records stay in the archive, which may then have the only copy"
        )
    if not plan.knows_configs:
        print_warning(
            "the configs of these topics are not all known here: "
            "make sure that none of them is compacted or tiered"
        )


def _show_kept(plan: FreeingPlan) -> None:
    """Warn of the segments that can't be deleted.

    Each reason is printed once, because an archive that is down affects all partitions.
    """
    places = grouped((kept.reason, f"{kept.name} from offset {kept.offset}") for kept in plan.kept)
    for reason, several in places.items():
        print_warning(f"the segments of {', '.join(several)} are kept: {reason}")
