"""Lets a node on this machine continue with a new disk, or without logs that it has lost, for
`raftlog disk accept`.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Literal

from raftlog.client.errors import InvalidArgument
from raftlog.datadir import disks
from raftlog.local.files.node_files import (
    CONFIG_FILE,
    META_PROPERTIES,
    check_cluster_id,
    node_numbers,
    remembered_cluster_id,
)
from raftlog.text.shell import shell_command


def accept_disk(
    directory: Path, *, cluster_id: str | None = None
) -> Literal["pending", "accepted", "unchanged"]:
    """Accept a log directory as it is.

    The default cluster id is from the files beside it. Raises ClientError, StorageError.

    Return "pending" if the node is stopped, "accepted" if the running node has acted, and
    "unchanged" if it lacks no log.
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
    return "pending" if has_acted is None else "accepted" if has_acted else "unchanged"


def _folders_of_brokers(disk: Path) -> list[Path]:
    """Return the log directories on a disk of a machine.

    In any other log directory, such a folder is a partition, which has segments.
    """
    if (
        not os.path.isdir(disk)
        or os.path.exists(disk / META_PROPERTIES)
        or os.path.exists(disk / CONFIG_FILE)
    ):
        return []
    return [
        folder
        for number in node_numbers(disk)
        if not any((folder := disk / f"node-{number}").glob("*.log"))
    ]
