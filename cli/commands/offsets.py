"""`raftlog offsets`: the start and end of partitions, and the offset at a time."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from raftlog.base.ids import TopicPartition
from raftlog.base.text.display import iso_time
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.offsets import FoundOffset, OffsetAdmin, OffsetRange
from raftlog.clients.admin.queries.offsets import SPECIAL_TIMES
from raftlog.clients.connection.errors import ClientError
from raftlog.clients.connection.time_arguments import parse_timestamp

from ..command import CommandSession, command
from ..options import PartitionArguments
from ..outcomes import of_partitions, report


def register(app: typer.Typer) -> None:
    command(app, "offsets", "offsets orders", "offsets 'log*' --at yesterday")(offsets)


def offsets(
    session: CommandSession,
    chosen: PartitionArguments = None,
    at: Annotated[
        str | None,
        typer.Option(
            "--at",
            "-t",
            metavar="WHEN",
            help=(
                "A time like 2026-01-31T12:00, -10m or yesterday, "
                f"or one of {', '.join(SPECIAL_TIMES)}."
            ),
        ),
    ] = None,
    internal: Annotated[
        bool,
        typer.Option("--internal", help="Include internal topics, such as __consumer_offsets."),
    ] = False,
) -> int:
    """Show the start and end offset of partitions, or the offset at a time.

    With --at, show the first offset at or after that time.
    """
    if at is not None and at not in SPECIAL_TIMES:
        parse_timestamp(at, "--at")  # So that an error names the option.
    failed: dict[TopicPartition, ClientError] = {}
    with connect(OffsetAdmin, session) as admin:
        if at is None:
            ranges = admin.describe_offsets(
                chosen or None, internal=internal, on_error=failed.__setitem__
            )
            rows = {key: range_row(each) for key, each in ranges.items()}
            columns = ["earliest", "latest", "records_max"]
        else:
            found = admin.find_offsets(
                chosen or None, at=at, internal=internal, on_error=failed.__setitem__
            )
            rows = {key: time_row(each, as_json=session.as_json) for key, each in found.items()}
            columns = ["offset", "timestamp"]
    return report(
        session,
        of_partitions(rows, failed),
        done="offsets",
        columns=["topic", "partition", *columns],
    )


def range_row(offsets: OffsetRange) -> dict[str, Any]:
    start = offsets.start_offset
    end = offsets.end_offset
    return {"earliest": start, "latest": end, "records_max": end - start}


def time_row(found: FoundOffset, *, as_json: bool) -> dict[str, Any]:
    if as_json or found.timestamp_ms is None:
        return {"offset": found.offset, "timestamp": found.timestamp_ms}
    return {"offset": found.offset, "timestamp": iso_time(found.timestamp_ms)}
