"""Options and arguments that several commands have, and the parser of NAME=VALUE."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.connection.pairs import parse_pair as parse_pair
from raftlog.clients.connection.pairs import parse_pairs as parse_pairs

from .completion import complete_group, complete_topic

YesOption = Annotated[
    bool, typer.Option("--yes", "-y", help="Do not ask. A deletion needs this in a script.")
]
ValidateOption = Annotated[
    bool,
    typer.Option("--validate-only", help="Only check whether the cluster would accept the change."),
]
ApplyOption = Annotated[
    Path | None,
    typer.Option(
        "--apply",
        metavar="FILE",
        help="Give the cluster the topics, users, rights and quotas of this file.",
    ),
]
ArchiveOption = Annotated[
    str | None,
    typer.Option(
        "--archive",
        metavar="URL",
        help=(
            "Back up the cluster and tier its topics to a directory, or to s3://BUCKET/PREFIX. "
            "It is remembered."
        ),
    ),
]
DurableOption = Annotated[
    bool | None,
    typer.Option(
        "--durable/--no-durable",
        show_default=False,
        help=(
            "Acknowledge records only when they are on disk, so that they survive a power cut. "
            "It is remembered. Default: on. "
            "With --durable, each replica flushes, even if they share a disk."
        ),
    ),
]
PartitionerOption = Annotated[
    str | None,
    typer.Option(
        "--partitioner",
        metavar="NAME",
        help=(
            "How keys choose partitions: `java` or `librdkafka`. Default: "
            "`partitioner` of the client properties, or else the one that explains the topic's "
            "recent keys, or else librdkafka."
        ),
    ),
]
SetOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="NAME=VALUE",
        help="Override a setting of the .properties file. Can be repeated.",
    ),
]

TopicArgument = Annotated[str, typer.Argument(metavar="TOPIC", autocompletion=complete_topic)]
TopicArguments = Annotated[
    list[str], typer.Argument(metavar="TOPIC...", autocompletion=complete_topic)
]
PartitionArguments = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="TOPIC[:PARTITIONS]",
        help="Topics or partitions, such as orders, orders:0,2-4 or 'log*'.",
        autocompletion=complete_topic,
    ),
]
PartitionsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--topic",
        "-t",
        metavar="TOPIC[:PARTITIONS]",
        help="Only this topic, or these partitions of it. Can be repeated.",
        autocompletion=complete_topic,
    ),
]
GroupArgument = Annotated[str, typer.Argument(metavar="GROUP", autocompletion=complete_group)]
GroupArguments = Annotated[
    list[str], typer.Argument(metavar="GROUP...", autocompletion=complete_group)
]


def option(name: str, metavar: str | None, text: str) -> Any:
    """Return an option with its help, in a form that is short enough for one line."""
    return typer.Option(name, metavar=metavar, help=text)


def refuse_given(problem: str, options: Mapping[str, object]) -> None:
    """Raise InvalidArgument for the first of the options that has a value."""
    for name, value in options.items():
        if value:
            raise InvalidArgument(f"{name} {problem}")
