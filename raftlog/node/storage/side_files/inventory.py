"""What a node remembers about its log directories, to notice one that is missing, empty or stale.

A node must not mistake an unmounted disk for an empty one, or a stale clone (such as a restored
snapshot of the disk) for its current data. So each directory has an *inventory*, the file
`raftlog-directory.json`. It lists all log directories of the node, and the node's last broker
registration. Kafka and earlier releases ignore the file.

An operator *accepts* a loss with `raftlog disk accept`, which writes the file `raftlog-accept`.
The node removes that file after it has acted on it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from typing import Final

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.environment import Files
from raftlog.base.errors import StorageError, WrongDirectory
from raftlog.base.ids import METADATA_TOPIC, NO_BROKER_EPOCH, BrokerEpoch, Offset
from raftlog.base.text.shell import shell_command
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.json_checksums import verified, with_checksum

INVENTORY: Final = "raftlog-directory.json"
ACCEPTANCE: Final = "raftlog-accept"
VERSION: Final = 1
# The same fields, while the logs rely on a journal. Earlier releases refuse this version.
VERSION_WITH_JOURNAL: Final = 2
STARTS_MAX: Final = 32
# How long an acceptance is valid if no inventory shows whether the node has started since.
ACCEPTED_MS_MAX: Final = 3_600_000
CLOCK_ERROR_MS: Final = 60_000  # The times of files on a network drive come from another clock.


class Inventory(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `raftlog-directory.json`. Logs are named as their directories."""

    version: int = VERSION
    meta_properties: str = ""  # A copy of that file, see identity_files.py.
    directories: dict[str, str] = {}  # The paths of all log directories of the node, by their ids.
    # The epoch of the last registration that was noted here.
    broker_epoch: BrokerEpoch = NO_BROKER_EPOCH
    # The incarnation ids of the processes that have started since then. Each may have registered.
    starts: tuple[str, ...] = ()
    # The node was prepared from nothing, and has not seen the metadata yet. It may create any log.
    is_new: bool = False
    # The directory is a stale clone, and the node has not compared its logs with the metadata yet.
    is_old_copy: bool = False
    durable: tuple[str, ...] = ()  # Logs that had each record on disk before acknowledging it.
    accepted: tuple[str, ...] = ()  # Lost logs of the node that may be created again, once.
    # The node's untrusted logs: they may lack records that they once had, and have not caught up.
    doubtful: tuple[str, ...] = ()
    journal: str = ""  # With version 2, the name of the journal's file. Release 0.5.0 has none.
    # A journal has proven that these logs were durable below these offsets. They are stored from
    # its replay until the logs are recovered.
    durable_ends: dict[str, Offset] = {}

    def with_journal(self, name: str) -> Inventory:
        """Return the inventory of logs that rely on this journal, or on none if `name` is empty."""
        version = VERSION_WITH_JOURNAL if name else VERSION
        return msgspec.structs.replace(self, version=version, journal=name)

    @property
    def has_journal(self) -> bool:
        return self.version == VERSION_WITH_JOURNAL

    def may_rely_on(self, journal: str) -> bool:
        """False if the journal with this name is a leftover."""
        return self.has_journal and self.journal in (journal, "")

    def started(self, incarnation: str) -> Inventory:
        """Return the inventory with one more process start.

        Of the earlier starts, it keeps the first one and the latest STARTS_MAX.
        """
        first = self.starts[:1]
        latest = self.starts[1:][-STARTS_MAX:]
        return msgspec.structs.replace(self, starts=(*first, *latest, incarnation))

    def doubting(self, names: Iterable[str]) -> Inventory:
        """Return the inventory with these logs marked as untrusted, and not as durable."""
        doubtful = {*self.doubtful, *names}
        return msgspec.structs.replace(
            self,
            doubtful=tuple(sorted(doubtful)),
            durable=tuple(name for name in self.durable if name not in doubtful),
        )

    def is_ahead_of(self, broker_epoch: BrokerEpoch, incarnation: str) -> bool:
        """True if the directory was used under a registration that this one does not explain.

        That is a later registration, or one in a clone of the cluster.
        """
        return self.broker_epoch >= broker_epoch and incarnation not in self.starts

    def has_seen(self, *, broker_epoch: BrokerEpoch, incarnation: str) -> bool:
        """False if the directory is a stale clone from before this registration.

        The answer is valid only if the registered release writes inventories.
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
    if inventory.version not in (VERSION, VERSION_WITH_JOURNAL):
        raise StorageError(f"{path} has version {inventory.version}, which needs a later release")
    return inventory


def parse(content: bytes) -> Inventory:
    """Decode an inventory. Raises ValueError, whose text never quotes the file's content."""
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
    """Allow the node to format this directory if it is empty, and to recreate its lost logs.

    A node that has lost all its directories needs the `cluster_id`. Raises StorageError.
    """
    if not files.exists(directory):
        raise StorageError(f"{directory} does not exist: mount the disk, or create the directory")
    files.replace(f"{directory}/{ACCEPTANCE}", cluster_id.encode())


def is_accepted(files: Files, directory: str) -> bool:
    return files.exists(f"{directory}/{ACCEPTANCE}")


def accepted_cluster_id(files: Files, directory: str, *, now_ms: int) -> str | None:
    """Return the cluster id in a recent acceptance, or None.

    An old acceptance is ignored. It may have been hidden under a mount point while the node ran
    with its real disk.
    """
    path = f"{directory}/{ACCEPTANCE}"
    if not is_accepted(files, directory) or abs(now_ms - files.modified_ms(path)) > ACCEPTED_MS_MAX:
        return None
    return files.read(path).decode(errors="replace") or None


def may_format(files: Files, directory: str, directories: Iterable[str], *, now_ms: int) -> bool:
    """True if an empty directory was accepted since the node's last start.

    An older acceptance does not count: one that was written on a bare mount point appears again
    whenever the disk is not mounted.

    The modification times of the inventories tell when the last start was. If there is no
    inventory, or its time is in the future because the clock was set back, the acceptance must be
    recent instead.
    """
    if not is_accepted(files, directory):
        return False
    accepted_ms = files.modified_ms(f"{directory}/{ACCEPTANCE}")
    written_ms = []
    for other in directories:
        with contextlib.suppress(StorageError):
            if files.exists(f"{other}/{INVENTORY}"):
                written_ms.append(files.modified_ms(f"{other}/{INVENTORY}"))
    if written_ms and max(written_ms) <= now_ms + CLOCK_ERROR_MS:
        return max(written_ms) <= accepted_ms
    return abs(now_ms - accepted_ms) <= ACCEPTED_MS_MAX


def accept_command(directory: str, *options: str) -> str:
    return shell_command("raftlog", "disk", "accept", os.path.abspath(directory), *options)


def unexpected_blanks(files: Files, directories: list[str], *, now_ms: int) -> list[str]:
    """Return the directories without `meta.properties` that may replace a known directory.

    A blank directory counts as an added disk only if no known directory is missing. Directories
    that can't be read are not returned. This changes no file.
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
            meta = checkpoints.read(files, path, checkpoints.MetaProperties.parse)
            present.add(meta.directory_id.hex)
            inventory = read(files, directory)
            known.update({} if inventory is None else inventory.directories)
            is_unsure |= inventory is None and was_used(files, directory)
        except StorageError:
            is_unsure = True

    is_known_missing = bool(known.keys() - present)
    # Without any inventory, nothing lists the directories that the node had.
    may_be_missing = not known and (is_unsure or has_accepted)
    return blank if is_known_missing or may_be_missing else []


def lacks_metadata_log(files: Files, settings: Settings) -> bool:
    """True if a controller has partitions, but has lost its metadata log.

    It might then bootstrap a new cluster that does not know these partitions.

    This is False for one of several controllers whose directory still has other files. That
    controller replicates the log from the others.
    """
    directory = settings.metadata_directory
    names = files.list(directory)
    is_alone = [voter.node_id for voter in settings.voters] == [settings.node_id]
    is_blank = set(names) <= {"lost+found", ACCEPTANCE}
    if f"{METADATA_TOPIC}-0" in names or not (is_alone or is_blank):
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
    """Return the log directory that has the metadata log, if that is not the configured one."""
    if files.exists(f"{settings.metadata_directory}/{METADATA_TOPIC}-0"):
        return None
    for path in settings.log_dirs:
        with contextlib.suppress(StorageError):
            if files.exists(f"{path}/{METADATA_TOPIC}-0"):
                return path
    return None


def check_metadata_log(files: Files, settings: Settings, *, now_ms: int) -> bool:
    """Raise WrongDirectory if a controller has lost its metadata log, unless that was accepted.

    Return True if a separate `metadata.log.dir` has a valid acceptance. The caller must then renew
    it, because this start writes newer inventories, which invalidate it.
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
