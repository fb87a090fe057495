"""`raftlog migrate`: prepare a stopped raftlog node for Apache Kafka, or the reverse.

Needs no cluster.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from raftlog.ops.local.files.node_files import CONFIG_FILE

from ...command import CommandSession, command
from ...exits import EXIT_FAILED
from ...terminal.output import print_error, print_json, print_text

if TYPE_CHECKING:
    from raftlog.ops.local.nodes.kafka_migration import KafkaMigration

app = typer.Typer(
    help=(
        "Let Apache Kafka continue with the directories of raftlog, or raftlog with those of Kafka."
    ),
    no_args_is_help=True,
)

DirectoryArgument = Annotated[
    Path, typer.Argument(metavar="DIR", help=f"The node's directory, which has its {CONFIG_FILE}.")
]
ConfigOption = Annotated[
    Path | None,
    typer.Option(
        "--config-file",
        metavar="FILE",
        help=f"The node's settings, if they are not in DIR/{CONFIG_FILE}.",
    ),
]


@command(app, "to-kafka", is_local=True)
def to_kafka(
    session: CommandSession, directory: DirectoryArgument, config: ConfigOption = None
) -> int:
    """Examine a stopped node of raftlog, and write Kafka's settings for it.

    It says what would stop Apache Kafka 4.4. If there is nothing, it writes DIR/kafka.properties,
    and changes nothing else.
    """
    from raftlog.ops.local.nodes.kafka_migration import prepare_for_kafka

    return _report(session, prepare_for_kafka(directory, config=config))


@command(app, "from-kafka", is_local=True)
def from_kafka(
    session: CommandSession, directory: DirectoryArgument, config: ConfigOption = None
) -> int:
    """Examine a stopped node of Apache Kafka, and write raftlog's settings for it.

    It says what raftlog lacks, and which settings will have no effect. If nothing stands in the
    way, it writes DIR/raftlog.properties, and changes nothing else.
    """
    from raftlog.ops.local.nodes.kafka_migration import prepare_for_raftlog

    return _report(session, prepare_for_raftlog(directory, config=config))


def _report(session: CommandSession, migration: KafkaMigration) -> int:
    examined = migration.examined
    written = migration.written
    start = migration.start_command
    if session.as_json:
        print_json(
            {
                "cluster_id": examined.cluster_id,
                "node_id": examined.node_id,
                "directories": examined.directories,
                "obstacles": examined.obstacles,
                "notes": examined.notes,
                "settings": None if written is None else str(written),
                "start": start,
            }
        )
    else:
        for note in examined.notes:
            print_text(f"note: {note}")
        for obstacle in examined.obstacles:
            print_error(obstacle)
        if written is not None:
            print_text(f"wrote {written}")
            print_text(f"when all nodes are stopped and prepared, start each with: {start}")
    return EXIT_FAILED if written is None else 0
