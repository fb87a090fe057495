"""`raftlog topics alter`, `add-partitions` and `delete-records`."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from operator import index
from pathlib import Path
from typing import Annotated, Final

import typer

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.arguments import past_timestamp, successes
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.moves.plan_files import read_plan
from raftlog.clients.admin.offsets import Limit, OffsetAdmin, count_deletion, offsets_before
from raftlog.clients.admin.queries.configs import TOPIC, Resource, parse_changes
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.job_state.partitions import PartitionAdmin, partition_risks

from ...command import CommandSession, command
from ...config_changes import change
from ...options import PartitionArguments, TopicArguments, ValidateOption, YesOption
from ...outcomes import of_partitions, of_topics, report
from ...overtaking import confirm_order_risks
from ...terminal.output import confirm, progress_bar
from .command import app, parse_assignment

HIGH_WATERMARK: Final = -1


@command(app, "alter")
def alter(
    session: CommandSession,
    names: TopicArguments,
    config: Annotated[
        list[str] | None,
        typer.Option(
            "--config",
            "-c",
            metavar="NAME=VALUE",
            help="Set a config. NAME+=ITEM and NAME-=ITEM change a list. Can be repeated.",
        ),
    ] = None,
    unset: Annotated[
        list[str] | None,
        typer.Option(
            "--unset", "-u", metavar="NAME", help="Return a config to its default. Can be repeated."
        ),
    ] = None,
    validate_only: ValidateOption = False,
    yes: YesOption = False,
) -> int:
    """Change the configs of topics."""
    return change(
        session,
        [Resource(TOPIC, name) for name in names],
        parse_changes(config or (), unset or ()),
        validate_only=validate_only,
        yes=yes,
    )


@command(app, "add-partitions")
def add_partitions(
    session: CommandSession,
    names: TopicArguments,
    total: Annotated[
        int,
        typer.Option("--to", "-p", min=1, metavar="COUNT", help="The new number of partitions."),
    ],
    replica_assignment: Annotated[
        str | None,
        typer.Option(
            "--replica-assignment",
            metavar="1:2:3,…",
            help="The brokers of each new partition, the preferred leader first.",
        ),
    ] = None,
    validate_only: ValidateOption = False,
    yes: YesOption = False,
) -> int:
    """Add partitions to topics.

    Existing records stay where they are, but new records with the same key may go to another
    partition. The command says so first, and asks, if ordered workers have records left, or if a
    topic with records is compacted or read by key. Without a terminal, it then needs --yes.
    """
    assignment = parse_assignment(replica_assignment)
    failed: dict[str, ClientError] = {}
    with Brokers(session) as brokers:
        confirm_order_risks(partition_risks(brokers, names, total), yes=yes or validate_only)
        altered = connect(PartitionAdmin, brokers).add_partitions(
            names,
            total=total,
            assignment=assignment,
            force=True,
            validate_only=validate_only,
            on_error=failed.__setitem__,
        )
    verb = "could have" if validate_only else "now has"
    return report(
        session,
        of_topics(altered, failed),
        done="altered",
        line=lambda outcome: f"{outcome.subject} {verb} {total} partitions",
        summary={"partitions": total, "validate_only": validate_only},
    )


@command(app, "delete-records")
def delete_records(
    session: CommandSession,
    chosen: PartitionArguments = None,
    offsets: Annotated[
        list[str] | None,
        typer.Option(
            "--offset",
            "-o",
            metavar="OFFSET|PARTITION=OFFSET",
            help=(
                "Delete the records before this offset, in all or in one partition. "
                "Can be repeated."
            ),
        ),
    ] = None,
    before: Annotated[
        str | None,
        typer.Option(
            "--before",
            metavar="WHEN",
            help="Delete the records before the first one with this timestamp or a later one.",
        ),
    ] = None,
    everything: Annotated[bool, typer.Option("--all", help="Delete all records.")] = False,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            "-f",
            help="Read partitions and offsets from a JSON file of kafka-delete-records.",
        ),
    ] = None,
    yes: YesOption = False,
) -> int:
    """Delete the oldest records of partitions, up to an offset or a time.

    Says how many records it would delete, and asks. Prints the new start of each partition, its low
    watermark.
    """
    if sum((bool(offsets), before is not None, everything, file is not None)) != 1:
        raise InvalidArgument("give exactly one of --offset, --before, --all and --file")
    if (file is None) == (not chosen):
        raise InvalidArgument(
            "name the topics" if file is None else "--file excludes topics on the command line"
        )
    fixed, anywhere = parse_offsets(offsets or [])
    time_ms = None if before is None else past_timestamp(before, "--before", instead="--all")
    failed: dict[TopicPartition, ClientError] = {}
    with Brokers(session) as brokers:
        admin = connect(OffsetAdmin, brokers)
        plan = (
            plan_of_json(file)
            if file is not None
            else plan_of_options(admin.list_partitions(chosen), fixed, anywhere)
        )
        # Turn the time into offsets before the question, so that records which arrive while the
        # user decides are kept.
        if time_ms is not None:
            plan = successes(offsets_before(brokers, list(plan), time_ms), failed.__setitem__)
        if not yes:
            deletion = count_deletion(brokers, plan)
            confirm(f"Delete {deletion}?", yes=False)
            # Delete up to the offsets that were counted, even if the partitions have grown since.
            plan = dict(deletion.limits)
        limits: dict[TopicPartition, Limit] = {
            key: "latest" if offset == HIGH_WATERMARK else offset for key, offset in plan.items()
        }
        with progress_bar(total=len(plan)) as move:
            starts = admin.delete_records(
                limits,
                progress=lambda progress: move(progress.completed or 0, progress.text),
                on_error=failed.__setitem__,
            )
    outcomes = of_partitions(
        {key: {"low_watermark": start} for key, start in starts.items()}, failed
    )
    return report(
        session, outcomes, done="deleted", columns=["topic", "partition", "low_watermark"]
    )


def parse_offsets(texts: Sequence[str]) -> tuple[dict[int, int], int | None]:
    """Parse the values of --offset: `0=100` for one partition, and `100` for all others.

    Return the offsets by partition, and the offset for the other partitions or None. The offset -1
    is the high watermark. Raises InvalidArgument.
    """
    fixed: dict[int, int] = {}
    anywhere: int | None = None if texts else HIGH_WATERMARK
    for text in texts:
        number, separator, offset = text.rpartition("=")
        is_offset = offset.removeprefix("-").isdecimal() and int(offset) >= HIGH_WATERMARK
        if not is_offset or (separator and not number.isdecimal()):
            raise InvalidArgument(f"--offset {text!r} is neither an offset nor PARTITION=OFFSET")
        is_repeated = int(number) in fixed if separator else anywhere is not None
        if is_repeated:
            raise InvalidArgument(f"--offset {text!r}: another --offset is for the same partition")
        if separator:
            fixed[int(number)] = int(offset)
        else:
            anywhere = int(offset)
    return fixed, anywhere


def plan_of_options(
    partitions: Sequence[TopicPartition], fixed: Mapping[int, int], anywhere: int | None
) -> dict[TopicPartition, int]:
    """Return the offset of each partition that has one, see `parse_offsets`.

    Raises ClientError if one is for a partition that was not chosen.
    """
    missing = sorted(fixed.keys() - {partition.partition for partition in partitions})
    if missing:
        raise ClientError(f"no partition {missing[0]} among those chosen")
    return {
        key: offset
        for key in partitions
        if (offset := fixed.get(key.partition, anywhere)) is not None
    }


def plan_of_json(file: Path) -> dict[TopicPartition, int]:
    """Read the offsets from a JSON file in the format of kafka-delete-records.

    The format is `{"partitions": [{"topic": …, "partition": …, "offset": …}], "version": 1}`.
    Raises ClientError.
    """
    plan: dict[TopicPartition, int] = {}
    for item in read_plan(file):
        try:
            key = TopicPartition(str(item["topic"]), index(item["partition"]))
            offset = index(item["offset"])
        except KeyError, TypeError, ValueError:
            raise ClientError(
                f'{file}: {json.dumps(item)} is not like {{"topic": "orders", "partition": 0, '
                f'"offset": 100}}'
            ) from None
        if key.partition < 0:
            raise ClientError(f"{file}: {key.topic} has no partition {key.partition}")
        if key in plan:
            raise ClientError(f"{file}: {key} is given twice")
        plan[key] = offset
    return plan
