"""Gives a test's cluster the topics and quotas of a file of `raftlog apply`.

Most tests have no such file, so the code that applies one is imported only when it is needed.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from raftlog.node.core.decision import Decision
from raftlog.testing.resetting import change_metadata

if TYPE_CHECKING:
    from raftlog.node.server.node import Node
    from raftlog.ops.apply.definition import ClusterFile

logger = logging.getLogger(__name__)


def read(path: str | os.PathLike[str]) -> ClusterFile:
    """Raises ClientError."""
    from raftlog.ops.apply.file_parser import read_file

    return read_file(path)


def apply(file: ClusterFile, servers: str, directory: str) -> None:
    """Apply the file as a client without a login. Raises ClientError."""
    from raftlog.clients.connection.session import Session
    from raftlog.ops.apply.run import LOGINS_FOLDER, apply_at_start

    for line in apply_at_start(Session(servers), file, Path(directory, LOGINS_FOLDER)):
        logger.info("%s", line)


async def until_known(nodes: Sequence[Node]) -> None:
    """Wait until every node has all metadata, and the replicas of the new topics."""
    await change_metadata(nodes, lambda _: Decision([], None))
    for node in nodes:
        if node.broker is not None:
            await node.broker.replicas.wait_until_created()
