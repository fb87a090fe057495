"""What a node remembers about its log directories, so that it notices one that is missing, empty or
an old copy.

Each directory has the file `raftlog-directory.json`. Kafka and earlier releases ignore it.
`raftlog disk accept` writes the file `raftlog-accept`, which the node removes when it has acted on
it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Final

import msgspec

from raftlog.config.node import Settings
from raftlog.environment import Files
from raftlog.errors import StorageError, WrongDirectory
from raftlog.ids import METADATA_TOPIC, NO_BROKER_EPOCH, BrokerEpoch
from raftlog.storage.side_files import checkpoints
from raftlog.storage.side_files.json_checksums import verified, with_checksum
from raftlog.text.shell import shell_command

INVENTORY: Final = "raftlog-directory.json"
ACCEPTANCE: Final = "raftlog-accept"
VERSION: Final = 1
STARTS_MAX: Final = 32
ACCEPTED_MS_MAX: Final = 3_600_000  # If no inventory shows whether the node has started since.
CLOCK_ERROR_MS: Final = 60_000  # The times of files on a network drive come from another clock.


class Inventory(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `raftlog-directory.json`. Logs are named as their directories."""

    version: int = VERSION
    meta_properties: str = ""  # A copy of that file, see identity_files.py.
    directories: dict[str, str] = {}  # The paths of all log directories of the node, by their ids.
    # The epoch of the last registration that was noted here.
    broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
    # The incarnation ids of the processes since then. Each may have registered.
    starts: tuple[str, ...] = ()
    # The node was prepared from nothing, and has not seen the metadata yet. It may create any log.
    is_new: bool = False
    # The node has noticed it, and has not compared the logs with the metadata yet.
    is_old_copy: bool = False
    durable: tuple[str, ...] = ()  # Logs that had each record on disk before they confirmed it.
    accepted: tuple[str, ...] = ()  # Lost logs of the node that may be created again, once.
    # Logs of the node that may lack records which their replica had, and have not caught up since.
    doubtful: tuple[str, ...] = ()

    def started(self, incarnation: str) -> Inventory:
        return msgspec.structs.replace(
            self, starts=(*self.starts[:1], *self.starts[1:][-STARTS_MAX:], incarnation)
        )

    def doubting(self, names: Iterable[str]) -> Inventory:
        doubtful = {*self.doubtful, *names}
        return msgspec.structs.replace(
            self,
            doubtful=tuple(sorted(doubtful)),
            durable=tuple(name for name in self.durable if name not in doubtful),
        )

    def is_ahead_of(self, broker_epoch: BrokerEpoch, incarnation: str) -> bool:
        """True if the directory was used under a later registration than this one, or under one of
        a copy of the cluster.
        """
        return self.broker_epoch >= broker_epoch and incarnation not in self.starts

    def has_seen(self, *, broker_epoch: BrokerEpoch, incarnation: str) -> bool:
        """False if this is a copy from before that registration of a release that writes
        inventories.
        """
        return broker_epoch <= self.broker_epoch or incarnation in self.starts


def read(files: Files, directory: str) -> Inventory | None:
    """Return None if the directory has no inventory. Raises StorageError."""
    path = f"{directory}/{INVENTORY}"
    if not files.exists(path):
        return None
    try:
        inventory = parse(files.read(path))
    except ValueError as error:
        raise StorageError(f"{path} is damaged: {error}") from None
    if inventory.version != VERSION:
        raise StorageError(f"{path} has version {inventory.version}, which needs a later release")
    return inventory


def parse(content: bytes) -> Inventory:
    """Raises ValueError. Its text has no bytes of the file."""
    content = verified(content)
    try:
        return msgspec.json.decode(content, type=Inventory)
    except msgspec.MsgspecError:
        raise ValueError("a field has the wrong type") from None


def encode(inventory: Inventory) -> bytes:
    return with_checksum(msgspec.json.encode(inventory))


async def write(files: Files, directory: str, inventory: Inventory) -> None:
    await files.replace_later(f"{directory}/{INVENTORY}", encode(inventory))


def was_used(files: Files, directory: str) -> bool:
    """True if a node of any release, or Kafka, has run with this directory."""
    return any(
        files.exists(f"{directory}/{name}")
        for name in (INVENTORY, checkpoints.CLEAN_SHUTDOWN, checkpoints.RECOVERY_POINTS)
    )


def accept(files: Files, directory: str, *, cluster_id: str = "") -> None:
    """Let the node format this directory if it is empty, and create again all logs that it has
    lost.

    Raises StorageError.

    A node that has lost all its directories needs the `cluster_id`.
    """
    if not files.exists(directory):
        raise StorageError(f"{directory} does not exist: mount the disk, or create the directory")
    files.replace(f"{directory}/{ACCEPTANCE}", cluster_id.encode())


def is_accepted(files: Files, directory: str) -> bool:
    return files.exists(f"{directory}/{ACCEPTANCE}")


def accepted_cluster_id(files: Files, directory: str, *, now_ms: int) -> str | None:
    """Return the cluster id of a recent acceptance.

    An old one may have been hidden below a mount, while the node ran with its real disk.
    """
    path = f"{directory}/{ACCEPTANCE}"
    if not is_accepted(files, directory) or abs(now_ms - files.modified_ms(path)) > ACCEPTED_MS_MAX:
        return None
    return files.read(path).decode(errors="replace") or None


def may_format(files: Files, directory: str, directories: Iterable[str], *, now_ms: int) -> bool:
    """True if an empty directory was accepted since the node's last start.

    An acceptance on a bare mount point outlasts the mount.

    If no inventory tells when that start was, the acceptance must be recent. One from the future
    tells nothing: the clock was set back.
    """
    if not is_accepted(files, directory):
        return False
    accepted_ms = files.modified_ms(f"{directory}/{ACCEPTANCE}")
    written_ms = []
    for other in directories:
        with contextlib.suppress(StorageError):
            written_ms += (
                [files.modified_ms(f"{other}/{INVENTORY}")]
                if files.exists(f"{other}/{INVENTORY}")
                else []
            )
    if written_ms and max(written_ms) <= now_ms + CLOCK_ERROR_MS:
        return max(written_ms) <= accepted_ms
    return abs(now_ms - accepted_ms) <= ACCEPTED_MS_MAX


def accept_command(directory: str, *options: str) -> str:
    return shell_command("raftlog", "disk", "accept", os.path.abspath(directory), *options)


def unexpected_blanks(files: Files, directories: list[str], *, now_ms: int) -> list[str]:
    """Return the directories without meta.properties that may stand in the place of a known one.

    Changes nothing.

    A blank directory is simply a further disk only if the others are known to be complete.
    Directories that can't be read are left out.
    """
    blank = []
    present = set()
    known = {}
    is_unsure = False
    has_accepted = False
    for directory in directories:
        try:
            path = f"{directory}/{checkpoints.META_PROPERTIES}"
            if not files.exists(path):
                files.list(directory)  # Fails for a broken disk, which is offline instead.
                if may_format(files, directory, directories, now_ms=now_ms):
                    has_accepted = True
                else:
                    blank.append(directory)
                continue
            present.add(
                checkpoints.read(files, path, checkpoints.MetaProperties.parse).directory_id.hex
            )
            inventory = read(files, directory)
            known.update({} if inventory is None else inventory.directories)
            is_unsure |= inventory is None and was_used(files, directory)
        except StorageError:
            is_unsure = True
    return blank if known.keys() - present or ((is_unsure or has_accepted) and not known) else []


def lacks_metadata_log(files: Files, settings: Settings) -> bool:
    """True if a controller with partitions has lost its metadata log, and might begin a new cluster
    in which they are unknown.

    One of several controllers may lose only the log itself, in a directory that is still there: it
    copies it from the others.
    """
    directory = settings.metadata_directory
    names = files.list(directory)
    is_alone = [voter.node_id for voter in settings.voters] == [settings.node_id]
    if f"{METADATA_TOPIC}-0" in names or not (is_alone or set(names) <= {"lost+found", ACCEPTANCE}):
        return False
    for path in settings.log_dirs:
        with contextlib.suppress(StorageError):
            if any(
                files.exists(f"{path}/{name}/{checkpoints.PARTITION_METADATA}")
                for name in files.list(path)
                if name[-1].isdigit()
            ):
                return True
    return False


def misplaced_metadata_log(files: Files, settings: Settings) -> str | None:
    """Return another log directory that has the metadata log, if the one that should have it has
    none.
    """
    if files.exists(f"{settings.metadata_directory}/{METADATA_TOPIC}-0"):
        return None
    for path in settings.log_dirs:
        with contextlib.suppress(StorageError):
            if files.exists(f"{path}/{METADATA_TOPIC}-0"):
                return path
    return None


def check_metadata_log(files: Files, settings: Settings, *, now_ms: int) -> bool:
    """Raise WrongDirectory if a controller has lost its metadata log, unless that was accepted.

    Return True if a separate `metadata.log.dir` has a valid acceptance. The inventories of this
    start make it void, so it must be renewed.
    """
    directory = settings.metadata_directory
    if (other := misplaced_metadata_log(files, settings)) is not None:
        raise WrongDirectory(
            f"the metadata log is in {other}, not in {directory}: put {other} first in log.dirs, "
            "or name it in metadata.log.dir"
        )
    is_allowed = (
        is_accepted(files, directory)
        if directory in settings.log_dirs
        else may_format(files, directory, settings.log_dirs, now_ms=now_ms)
    )
    if lacks_metadata_log(files, settings) and not is_allowed:
        raise WrongDirectory(
            f"{directory} has no metadata log, but this node has partitions: "
            f"mount its disk or put {METADATA_TOPIC}-0 back, and start again. "
            "If the log of the only controller is lost, "
            "`raftlog quorum recover` rebuilds the topics from their directories. "
            "To copy the log from other controllers, or to begin again without topics, "
            f"run this first: {accept_command(directory)}"
        )
    if directory not in settings.log_dirs and files.exists(f"{directory}/{METADATA_TOPIC}-0"):
        files.remove(f"{directory}/{ACCEPTANCE}")
        return False
    return is_allowed and directory not in settings.log_dirs


def blank_problem(directory: str) -> str:
    return (
        f"log directory {directory} has no {checkpoints.META_PROPERTIES}: mount its disk, "
        "and start the node again. "
        "If the disk is new, and what was there is lost, run this first: "
        f"{accept_command(directory)}"
    )
