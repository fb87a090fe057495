"""`raftlog groups reset-offsets` and `delete-offsets`: change the committed offsets of a group."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import counted
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.groups import GroupAdmin, NoOffsets
from raftlog.clients.admin.offset_files import read_offsets
from raftlog.clients.admin.queries.groups import SHARE
from raftlog.clients.admin.queries.partitions import partitions_text
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.connection.time_arguments import parse_duration, parse_timestamp

from ...command import CommandSession, command
from ...options import GroupArgument, PartitionsOption, YesOption
from ...outcomes import Outcome, of_partition, report
from ...terminal.output import confirm, print_text, print_warning
from .command import app


@command(
    app,
    "reset-offsets",
    "groups reset-offsets billing --by-duration 1h",
    "groups reset-offsets billing --from-file billing.json --execute",
)
def reset_offsets(
    session: CommandSession,
    name: GroupArgument,
    topics: PartitionsOption = None,
    to_earliest: Annotated[
        bool, typer.Option("--to-earliest", help="Reset to the start of each partition.")
    ] = False,
    to_latest: Annotated[
        bool, typer.Option("--to-latest", help="Reset to the end of each partition.")
    ] = False,
    to_current: Annotated[
        bool,
        typer.Option(
            "--to-current", help="Keep the committed offset, or use the end if there is none."
        ),
    ] = False,
    to_offset: Annotated[
        int | None, typer.Option("--to-offset", min=0, help="Reset to this offset.")
    ] = None,
    shift_by: Annotated[
        int | None,
        typer.Option(
            "--shift-by",
            metavar="N",
            help=(
                "Move the committed offset by N, backwards if N is negative. "
                "A partition without one is left alone."
            ),
        ),
    ] = None,
    to_timestamp: Annotated[
        str | None,
        typer.Option(
            "--to-timestamp",
            "--to-datetime",
            metavar="WHEN",
            help=(
                "Reset to the first record at or after this time, such as 2026-01-31T12:00 or -10m."
            ),
        ),
    ] = None,
    by_duration: Annotated[
        str | None,
        typer.Option(
            "--by-duration",
            metavar="DURATION",
            help="Reset to the first record of the last 90s, 1h30m or P1D.",
        ),
    ] = None,
    from_file: Annotated[
        Path | None,
        typer.Option(
            "--from-file",
            metavar="FILE",
            help=(
                "Reset to saved offsets: what `groups describe --json` prints, "
                "or the CSV of Kafka's tool, with lines like topic,partition,offset."
            ),
        ),
    ] = None,
    execute: Annotated[bool, typer.Option("--execute", help="Commit the new offsets.")] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", "-n", help="Only show the new offsets. This is the default."),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="The same as --execute, unless there is --dry-run.")
    ] = False,
) -> int:
    """Show which offsets a group would get, and commit them with --execute.

    Stop the members of the group before you use --execute.

    Without --topic, this changes all partitions for which the group has committed an offset, or
    those in the file. A new offset outside a partition's range becomes the partition's start or
    end. The retry topics of a share group move backwards only if you name them. If its delayed jobs
    may run twice, the command asks. Without a terminal, it then needs --yes.
    """
    if execute and dry_run:
        raise InvalidArgument("--execute and --dry-run exclude each other")
    execute = execute or (yes and not dry_run)
    if to_timestamp is not None:
        # The library parses it again, but its error would not name the option.
        parse_timestamp(to_timestamp, "--to-timestamp")
    duration_ms = None if by_duration is None else parse_duration(by_duration, "--by-duration")

    # The arguments of `Admin.reset_offsets` for each option, or None if it was not given.
    ways: dict[str, dict[str, Any] | None] = {
        "--to-earliest": {"to": "earliest"} if to_earliest else None,
        "--to-latest": {"to": "latest"} if to_latest else None,
        "--to-current": {"to": "current"} if to_current else None,
        "--to-offset": None if to_offset is None else {"to": to_offset},
        "--shift-by": None if shift_by is None else {"shift_by": shift_by},
        "--to-timestamp": None if to_timestamp is None else {"to_time": to_timestamp},
        "--by-duration": None if duration_ms is None else {"to_time": f"-{duration_ms}ms"},
        # Read it only once, because it may be a pipe.
        "--from-file": None
        if from_file is None
        else {"to": read_offsets(from_file, name, warn=print_warning)},
    }
    given = [way for way in ways.values() if way is not None]
    if len(given) != 1:
        raise InvalidArgument(f"give exactly one of {', '.join(ways)}")

    failed: dict[TopicPartition, ClientError] = {}
    with connect(GroupAdmin, session) as admin:
        reset = partial(
            admin.reset_offsets,
            name,
            **given[0],
            partitions=topics or None,
            on_error=failed.__setitem__,
        )
        try:
            result = reset(dry_run=True)
            if result.replay_warning:
                print_warning(result.replay_warning)
            if execute:
                confirm("Reset anyway?", yes=yes or not result.replay_warning)
                failed.clear()
                result = reset(force=True)
        except NoOffsets as error:
            problem, _, _advice = str(error).rpartition(": ")
            raise ClientError(f"{problem}: give the topics by --topic") from None

    if result.warning is not None and session.as_json:
        raise ClientError(result.warning)
    outcomes = [
        of_partition(change.partition, None, committed=change.old, new=change.new)
        for change in result.changes
    ]
    outcomes += [of_partition(key, failed[key]) for key in sorted(failed)]
    columns = ["topic", "partition", "committed", "new"]
    status = report(
        session,
        outcomes,
        done="offsets",
        columns=columns,
        summary={"group": name, "dry_run": not execute},
    )
    if result.skipped:
        lack = "no offset to shift" if from_file is None else "no offset in the file"
        print_warning(f"left alone, with {lack}: {partitions_text(result.skipped)}")
    if result.limited:
        print_warning(
            "the offset in the file is outside the partition, so its start or end is used: "
            f"{partitions_text(result.limited)}"
        )
    # Without --json, the warning comes after the table, so that users see what would change.
    if result.warning is not None:
        raise ClientError(result.warning)
    if not (execute or session.as_json):
        print_text("\nnothing is changed yet: --execute commits the new offsets")
    return status


@command(app, "delete-offsets")
def delete(
    session: CommandSession,
    name: GroupArgument,
    topics: PartitionsOption = None,
    yes: YesOption = False,
) -> int:
    """Delete committed offsets of a group.

    None of its members may be subscribed to the topics. A share group must have no members.
    """
    if not topics:
        raise InvalidArgument("give the topics by --topic")
    failed: dict[TopicPartition, ClientError] = {}
    with connect(GroupAdmin, session) as admin:
        plan = admin.delete_offsets(name, partitions=topics, dry_run=True)
        keys = [change.partition for change in plan.changes]
        names = sorted({key.topic for key in keys})
        is_share = plan.group_type == SHARE
        what = (
            f"the offsets of {name} for {counted(len(names), 'topic')}"
            if is_share
            else f"{counted(len(keys), 'offset')} of {name}"
        )
        confirm(f"Delete {what}?", yes=yes)
        admin.delete_offsets(
            name, partitions=names if is_share else keys, on_error=failed.__setitem__
        )
    if is_share:
        by_topic = {key.topic: problem for key, problem in failed.items()}
        outcomes = [
            Outcome(f"topic {topic}", {"topic": topic}, by_topic.get(topic)) for topic in names
        ]
    else:
        outcomes = [of_partition(key, failed.get(key)) for key in keys]
    noun = "offsets" if is_share else "offset"
    return report(
        session,
        outcomes,
        done="deleted",
        line=lambda each: f"deleted the {noun} of {each.subject}",
        summary={"group": name},
    )
