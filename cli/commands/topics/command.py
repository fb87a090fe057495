"""`raftlog topics`: create, list, describe and delete."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final

import typer

from raftlog.base.ids import MIRROR_SOURCE_CONFIG
from raftlog.base.state_topics import deletion_warning
from raftlog.clients.admin.arguments import names_of
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.queries.partitions import find_topics, topics_of
from raftlog.clients.admin.retention import Limits
from raftlog.clients.admin.topics import (
    PartitionDescription,
    ReplicaPosition,
    TopicAdmin,
    TopicDescription,
    TopicSummary,
    create_topics,
    delete_topics,
    limits_of_new,
    wanted_topic,
)
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, InvalidArgument

from ...command import CommandSession, command
from ...completion import complete_topic
from ...hidden import note_hidden
from ...options import TopicArguments, YesOption, parse_pairs
from ...outcomes import of_topics, report
from ...terminal.output import (
    confirm,
    print_json,
    print_list,
    print_pairs,
    print_rows,
    print_text,
    print_warning,
)
from ...terminal.watching import warn_if_unconfirmed, watch_cluster

LINES_AROUND_ROWS: Final = 13  # With --watch, a topic needs these lines besides its table rows.
ROWS_SHOWN_MIN: Final = 3

app = typer.Typer(
    help="Create, list, describe, change, move and delete topics.", no_args_is_help=True
)


@command(app, "create", "topics create orders --partitions 6 --config retention.ms=86400000")
def create(
    session: CommandSession,
    names: Annotated[list[str], typer.Argument(metavar="TOPIC")],
    partitions: Annotated[
        int | None,
        typer.Option(
            "--partitions",
            "-p",
            min=1,
            help="Number of partitions. Default: the cluster's num.partitions.",
        ),
    ] = None,
    replication_factor: Annotated[
        int | None,
        typer.Option(
            "--replication-factor",
            "-r",
            min=1,
            help="Replicas of each partition. Default: the cluster's default.replication.factor.",
        ),
    ] = None,
    config: Annotated[
        list[str] | None,
        typer.Option(
            "--config", "-c", metavar="NAME=VALUE", help="Set a topic config. Can be repeated."
        ),
    ] = None,
    replica_assignment: Annotated[
        str | None,
        typer.Option(
            "--replica-assignment",
            metavar="1:2:3,2:3:1,…",
            help="The brokers of each partition, the preferred leader first.",
        ),
    ] = None,
    if_not_exists: Annotated[
        bool,
        typer.Option(
            "--if-not-exists",
            help="Leave existing topics as they are, and say where they differ from the options.",
        ),
    ] = False,
) -> int:
    """Create topics, and say how long they keep their records."""
    configs = parse_pairs(config, "--config")
    if replica_assignment is not None and (
        partitions is not None or replication_factor is not None
    ):
        raise InvalidArgument("--replica-assignment excludes --partitions and --replication-factor")
    failed: dict[str, ClientError] = {}
    wanted = wanted_topic(
        partitions, replication_factor, configs, parse_assignment(replica_assignment)
    )
    differences: list[str] = []
    with Brokers(session) as brokers:
        created = create_topics(
            brokers,
            names_of(names, "topic"),
            wanted,
            on_difference=differences.append if if_not_exists else None,
            on_error=failed.__setitem__,
        )
        limits = limits_of_new(brokers, created[0]) if created and not session.as_json else None
    summary = {"differences": differences} if differences else None
    status = report(session, of_topics(created, failed), done="created", summary=summary)
    if limits is not None:
        print_text(f"{'it keeps' if len(created) == 1 else 'they keep'} {limits}")
    for difference in () if session.as_json else differences:
        print_text(difference)
    return status


@command(app, "list")
def list_topics(
    session: CommandSession,
    internal: Annotated[
        bool,
        typer.Option("--internal", help="Include internal topics, such as __consumer_offsets."),
    ] = False,
) -> None:
    """List topics with the number of their partitions and replicas."""
    with connect(TopicAdmin, session) as admin:
        rows = [
            {"topic": topic.name, "partitions": topic.partition_count, **health(topic)}
            for topic in admin.list_topics(internal=internal)
        ]
    print_list(
        ["topic", "partitions", "replicas", "under_replicated", "leaderless"],
        rows,
        as_json=session.as_json,
    )
    note_hidden(session, rows, "topics")


@command(app, "describe", "topics describe orders", "topics describe 'log*' --watch")
def describe(
    session: CommandSession,
    names: Annotated[
        list[str],
        typer.Argument(metavar="TOPIC", help="Names or patterns.", autocompletion=complete_topic),
    ],
    watch: Annotated[
        bool, typer.Option("--watch", help="Show it again every second, until Ctrl-C.")
    ] = False,
) -> None:
    """Show the configs of topics, and the leader, replicas, ISR and offsets of each partition.

    A partition's end is its high watermark. The position `3:90(-10)` says that the log of broker 3
    ends at 90, which is 10 below that. With --json, each topic is one line.
    """
    if watch:
        watch_cluster(
            session,
            lambda brokers, _: describe_all(brokers, names),
            partial(show_all, session, fits_screen=sys.stdout.isatty()),
            as_json=session.as_json,
        )
    with Brokers(session) as brokers:
        topics = describe_all(brokers, names)
    show_all(session, topics)
    if any(isinstance(topic, TopicDescription) and _has_silent_replica(topic) for topic in topics):
        warn_if_unconfirmed(session)


def _has_silent_replica(topic: TopicDescription) -> bool:
    """True if a replica that counts as in sync has not answered."""
    positions = (position for partition in topic.partitions for position in partition.positions)
    return any(position.in_sync and position.end_offset is None for position in positions)


def describe_all(brokers: Brokers, names: list[str]) -> list[TopicDescription | ClientError]:
    failed: dict[str, ClientError] = {}
    chosen = find_topics(brokers, names)
    topics = connect(TopicAdmin, brokers).describe_topics(chosen, on_error=failed.__setitem__)
    return [failed.get(name) or topics[name] for name in chosen]


def show_all(
    session: CommandSession,
    topics: list[TopicDescription | ClientError],
    *,
    fits_screen: bool = False,
) -> None:
    rows_max = None
    if fits_screen:
        lines = os.get_terminal_size().lines // max(1, len(topics))
        rows_max = max(ROWS_SHOWN_MIN, lines - LINES_AROUND_ROWS)
    for place, topic in enumerate(topics):
        if isinstance(topic, ClientError):
            raise topic
        if place and not session.as_json:
            print_text()
        show(session, topic, rows_max=rows_max)


def health(topic: TopicSummary) -> dict[str, int]:
    return {
        "replicas": topic.replication_factor,
        "under_replicated": topic.under_replicated,
        "leaderless": topic.leaderless,
    }


def partition_row(partition: PartitionDescription) -> dict[str, Any]:
    return _fields_of(partition) | {"positions": [_fields_of(each) for each in partition.positions]}


def _fields_of(value: PartitionDescription | ReplicaPosition) -> dict[str, Any]:
    return {name.removesuffix("_offset"): each for name, each in vars(value).items()}


def position_text(position: ReplicaPosition) -> str:
    end = "?" if position.end_offset is None else position.end_offset
    return f"{position.broker}:{end}" + (f"(-{position.lag})" if position.lag else "")


def show(session: CommandSession, topic: TopicDescription, *, rows_max: int | None) -> None:
    rows = [partition_row(partition) for partition in topic.partitions]
    limits = Limits(topic.retention_ms, topic.retention_bytes, topic.compacted)
    if session.as_json:
        summary = {
            "topic": topic.name,
            "topic_id": topic.topic_id,
            "internal": topic.internal,
            **health(topic),
            "configs": topic.configs,
            **limits._asdict(),
        }
        print_json(summary | {"partitions": rows})
        return
    shown = {
        "topic": topic.name,
        "id": topic.topic_id,
        "partitions": len(rows),
        "replicas": topic.replication_factor,
        "keeps": str(limits),
    }
    if source := topic.configs.get(MIRROR_SOURCE_CONFIG):
        shown["mirror of"] = f"{source} (refuses producers until it is promoted)"
    configs = ", ".join(f"{key}={value}" for key, value in sorted(topic.configs.items()))
    print_pairs(shown | {"configs": configs or "(defaults)"})
    print_text()
    show_partitions(topic.partitions, rows_max=rows_max)


def show_partitions(partitions: Sequence[PartitionDescription], *, rows_max: int | None) -> None:
    """If not all partitions may be shown, those with a problem come first."""
    shown = partitions
    if rows_max is not None and len(partitions) > rows_max:
        shown = sorted(partitions, key=_health_rank)[:rows_max]
    rows = [
        _fields_of(partition) | {"positions": " ".join(map(position_text, partition.positions))}
        for partition in shown
    ]
    optional = [
        column
        for column in ("offline", "elr", "last_known_elr")
        if any(row[column] for row in rows)
    ]
    columns = ["partition", "leader", "replicas", "isr", *optional, "start", "end", "positions"]
    print_rows(columns, rows)
    if len(shown) < len(partitions):
        print_text(f"and {len(partitions) - len(shown):,} more; those with a problem come first")


def _health_rank(partition: PartitionDescription) -> tuple[bool, int]:
    behind = sum(not each.in_sync or each.lag != 0 for each in partition.positions)
    return partition.leader is not None, -behind


@command(app, "delete")
def delete(session: CommandSession, names: TopicArguments, yes: YesOption = False) -> int:
    """Delete topics with all their records."""
    failed: dict[str, ClientError] = {}
    with Brokers(session) as brokers:
        # Do not ask if none of the topics exists.
        if found := topics_of(brokers.metadata(names), internal=True):
            for warning in filter(None, map(deletion_warning, found)):
                print_warning(f"raftlog: {warning}")
            confirm(f"Delete {', '.join(names)} with all records?", yes=yes)
        deleted = delete_topics(brokers, names, on_error=failed.__setitem__, warn=print_warning)
    return report(session, of_topics(deleted, failed), done="deleted")


def parse_assignment(text: str | None) -> list[list[int]] | None:
    """Parse `1:2:3,2:3:1` to one list of brokers per partition. Raises InvalidArgument."""
    if text is None:
        return None
    try:
        return [[int(node) for node in part.split(":")] for part in text.split(",")]
    except ValueError:
        raise InvalidArgument(f"--replica-assignment {text!r} is not like 1:2:3,2:3:1") from None
