"""`raftlog cluster move-replicas`: move replicas between the log directories of one broker."""

from __future__ import annotations

from typing import Annotated

import typer

from raftlog.base.ids import TopicPartition
from raftlog.clients.admin.connected import connect
from raftlog.clients.admin.moving import MoveAdmin
from raftlog.clients.connection.errors import ClientError

from ...command import CommandSession, command
from ...completion import complete_broker
from ...moves import failures
from ...options import PartitionArguments
from ...outcomes import of_partition, report
from .command import app


@command(app, "move-replicas")
def move_replicas(
    session: CommandSession,
    node_id: Annotated[
        int,
        typer.Option(
            "--broker",
            min=0,
            help="The broker whose replicas move.",
            autocompletion=complete_broker,
        ),
    ],
    directory: Annotated[
        str, typer.Option("--to", metavar="DIRECTORY", help="One of the broker's log directories.")
    ],
    chosen: PartitionArguments = None,
) -> int:
    """Move replicas of a broker to another of its log directories, while clients use them.

    Without TOPIC, all replicas move. `raftlog cluster log-dirs --replicas` shows the moves in
    progress as future replicas.
    """
    failed: dict[TopicPartition, ClientError] = {}
    with connect(MoveAdmin, session) as admin:
        moving = admin.move_replicas(
            node_id, directory=directory, partitions=chosen or None, on_error=failed.__setitem__
        )
    started = [of_partition(key, None, broker=node_id, directory=directory) for key in moving]
    return report(session, [*started, *failures(failed)], done="moving")
