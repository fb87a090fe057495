"""Finds the lost disks and logs of a node on this machine, and accepts their loss.

A node does not silently continue without data that it once had. The operator accepts the loss
through a file in the log directory. The node may be running.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from raftlog.base.config.node import Settings
from raftlog.base.errors import StorageError
from raftlog.base.system.permissions import let_others_read
from raftlog.base.text.shell import shell_command
from raftlog.node.storage.directories.removed_logs import RemovedLogs
from raftlog.node.storage.disk.files import OsFiles, is_locked
from raftlog.node.storage.side_files import checkpoints, inventory

# A running node that lacks logs checks for the acceptance file twice a second.
RUNNING_WAIT_S: Final = 3.0
POLL_S: Final = 0.05


class Loss(NamedTuple):
    """A disk or log that is gone. `command` accepts the loss, and `when` says when to run it."""

    text: str
    remedy: str
    command: str
    path: str
    when: str = "only if the records are lost: the node copies them from other brokers"


def losses(directories: Sequence[str], settings: Settings | None) -> Iterator[Loss]:
    """Yield the disks and logs that are gone from a node with these log directories.

    `settings` is None if they are not known.
    """
    files = OsFiles()
    yield from _lost_disks(files, directories)
    if settings is not None and settings.is_controller:
        yield from _lost_metadata_log(files, settings)
    yield from _lost_logs(files, directories)


def _lost_disks(files: OsFiles, directories: Sequence[str]) -> Iterator[Loss]:
    blanks = inventory.unexpected_blanks(
        files, list(directories), now_ms=time.time_ns() // 1_000_000
    )
    for path in blanks:
        text = f"the log directory {path} is {'empty' if files.exists(path) else 'missing'}"
        yield Loss(
            text,
            "The node does not start without it. Mount its disk.",
            inventory.accept_command(path),
            path,
        )


def _lost_metadata_log(files: OsFiles, settings: Settings) -> Iterator[Loss]:
    other = inventory.misplaced_metadata_log(files, settings)
    if other is not None:
        text = f"the metadata log is in {other}, not in {settings.metadata_directory}"
        yield Loss(
            text,
            (
                "The node does not start. Put that directory first in log.dirs, "
                "or name it in metadata.log.dir."
            ),
            "",
            other,
        )
    elif inventory.lacks_metadata_log(files, settings):
        path = settings.metadata_directory
        text = f"the metadata log in {path} is missing"
        remedy = "The node does not start without it. Mount its disk, or put it back."
        if [voter.node_id for voter in settings.voters] == [settings.node_id]:
            # This is the only voter, so no other controller has the log.
            recover = shell_command("raftlog", "quorum", "recover", settings.data_directory)
            yield Loss(
                text,
                remedy,
                recover,
                path,
                "only if the log is lost: it rebuilds the topics from their directories",
            )
        else:
            yield Loss(text, remedy, inventory.accept_command(path), path)


def _lost_logs(files: OsFiles, directories: Sequence[str]) -> Iterator[Loss]:
    """Yield the logs that a recovery point checkpoint lists, but that no log directory has."""
    for path in directories:
        try:
            listed = f"{path}/{checkpoints.RECOVERY_POINTS}"
            names = (
                checkpoints.read(files, listed, checkpoints.parse_offsets)
                if files.exists(listed)
                else {}
            )
            # The checkpoint may still wait for room, or a crash came before it was written.
            is_clean = files.exists(f"{path}/{checkpoints.CLEAN_SHUTDOWN}")
            removed = RemovedLogs(files, path, () if is_clean else files.list(path))
            gone = [
                str(name)
                for name in names
                if name not in removed
                and not any(files.exists(f"{other}/{name}") for other in directories)
            ]
        except StorageError:
            continue
        if gone:
            if len(gone) > 1:
                text = f"{len(gone)} logs have vanished from {path}, such as {gone[0]}"
            else:
                text = f"the log {gone[0]} has vanished from {path}"
            yield Loss(
                text,
                "Their replicas are offline. Stop the node, and put them back.",
                inventory.accept_command(path),
                path,
            )


def accept(directory: str, *, cluster_id: str = "") -> bool | None:
    """Accept a new disk, or the loss of logs. Raises StorageError.

    Return None if no node is using the directory. The acceptance then takes effect at the next
    start. Otherwise return whether the running node lacked anything.
    """
    files = OsFiles()
    has_config = os.path.exists(f"{directory}/server.properties")
    if has_config and not os.path.exists(f"{directory}/{checkpoints.META_PROPERTIES}"):
        raise StorageError(f"{directory} is the directory of a node: name one of its log.dirs")
    if os.path.isdir(directory) and not os.access(directory, os.W_OK):
        raise StorageError(
            f"this user can't write to {directory}: give it to the node's user with chown, "
            "and repeat the command as that user"
        )

    inventory.accept(files, directory, cluster_id=cluster_id)
    with contextlib.suppress(FileNotFoundError):
        let_others_read(Path(directory, inventory.ACCEPTANCE))  # The node may run as another user.
    if not is_locked(f"{directory}/{checkpoints.LOCK}"):
        return None

    # The running node removes the acceptance file when it uses it.
    deadline = time.monotonic() + RUNNING_WAIT_S
    while inventory.is_accepted(files, directory):
        if time.monotonic() >= deadline:
            # The node lacks nothing. Remove the file, so that it does not accept a later loss.
            files.remove(f"{directory}/{inventory.ACCEPTANCE}")
            return False
        time.sleep(POLL_S)
    return True
