"""Lets a node continue with a new disk or without lost logs, for `raftlog disk accept`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from raftlog.base.text.shell import shell_command
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.ops.datadir import disks
from raftlog.ops.local.files.node_files import (
    CONFIG_FILE,
    META_PROPERTIES,
    check_cluster_id,
    node_numbers,
    remembered_cluster_id,
)


def accept_disk(
    directory: Path, *, cluster_id: str | None = None
) -> Literal["pending", "accepted", "unchanged"]:
    """Accept a log directory as it is.

    `cluster_id` defaults to the id in the node's other files. Returns "pending" if the node is
    stopped, "accepted" if the running node has acted, and "unchanged" if it lacks no log. Raises
    ClientError, StorageError.
    """
    directory = directory.absolute()
    known = (
        check_cluster_id(cluster_id)
        if cluster_id is not None
        else remembered_cluster_id(directory.parent / CONFIG_FILE)
    )
    if folders := _folders_of_brokers(directory):
        raise InvalidArgument(
            f"{directory} has the folders of several brokers: "
            f"use `{shell_command('raftlog', 'disk', 'accept', *folders)}`"
        )
    has_acted = disks.accept(str(directory), cluster_id=known or "")
    if has_acted is None:
        return "pending"
    return "accepted" if has_acted else "unchanged"


def _folders_of_brokers(disk: Path) -> list[Path]:
    """Return the log directories of the brokers if this is a disk of a machine.

    A folder `node-N` that has segments does not count: it is a partition of a topic called `node`.
    """
    if (
        not os.path.isdir(disk)
        or os.path.exists(disk / META_PROPERTIES)
        or os.path.exists(disk / CONFIG_FILE)
    ):
        return []
    folders = [disk / f"node-{number}" for number in node_numbers(disk)]
    return [folder for folder in folders if not any(folder.glob("*.log"))]
