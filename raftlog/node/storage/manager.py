"""All partition logs of one node, except the metadata log, which belongs to the quorum.

`LogManager` chooses the log directory for each operation, and takes a directory offline when its
disk fails. The work itself is done in directories/directory.py.

A startup first checks all directories, then locks them, and only then opens their logs. So a wrong
directory is refused before any log is changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections import ChainMap
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping

from raftlog.base.config.node import Settings
from raftlog.base.config.topic import TopicConfig
from raftlog.base.environment import Environment
from raftlog.base.errors import DiskFull, KafkaStorageError, StorageError, WrongDirectory
from raftlog.base.ids import (
    DIRECTORY_UNASSIGNED,
    NO_BROKER_EPOCH,
    NO_UUID,
    RESERVED_UUIDS_MAX,
    BrokerEpoch,
    DirectoryId,
    NodeId,
    Offset,
    TopicId,
    TopicPartition,
)
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.directories.log_trust import LogTrust
from raftlog.node.storage.disk.handles import OpenFiles
from raftlog.node.storage.disk.room import is_disk_full
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.side_files import inventory

logger = logging.getLogger(__name__)


class LogManager:
    """The log directories of one node.

    Each partition's log is in one of them. A new log goes to the directory with the fewest logs.
    Cordoned directories are used only if no other is online.

    A directory that fails goes offline with its logs. The others continue.
    """

    def __init__(self, environment: Environment, settings: Settings) -> None:
        # Called with a directory that has just gone offline.
        self.has_room_for_log: Callable[[LogDirectory], bool] = lambda _directory: True
        self.on_failure: Callable[[LogDirectory], object] = lambda _directory: None
        # The directories for logs that are not created yet.
        self.preferred: dict[TopicPartition, LogDirectory] = {}
        self._metadata_directory = settings.metadata_directory if settings.is_controller else None
        handles = OpenFiles(environment.files)
        self.directories = [
            LogDirectory(path, environment, settings, handles=handles, on_failure=self._failed)
            for path in settings.log_dirs
        ]
        self.logs: Mapping[TopicPartition, Log] = ChainMap(
            *(directory.logs for directory in self.directories)
        )
        self.high_watermarks: Mapping[TopicPartition, Offset] = ChainMap(
            *(directory.high_watermarks for directory in self.directories)
        )
        self.cleaned_offsets: Mapping[TopicPartition, Offset] = ChainMap(
            *(directory.cleaned_offsets for directory in self.directories)
        )
        self.environment = environment
        self.log_trust = LogTrust(environment, self.directories)
        self._files = environment.files
        self._clock = environment.clock

    @property
    def online(self) -> list[LogDirectory]:
        return [directory for directory in self.directories if directory.failure is None]

    @property
    def offline(self) -> list[LogDirectory]:
        return [directory for directory in self.directories if directory.failure is not None]

    @property
    def can_continue(self) -> bool:
        """False if all directories have failed, or the one with this controller's metadata log."""
        return bool(self.online) and all(
            directory.path != self._metadata_directory for directory in self.offline
        )

    def get(self, name: TopicPartition) -> Log | None:
        for directory in self.directories:  # Several times faster than ChainMap.get.
            if (log := directory.logs.get(name)) is not None:
                return log
        return None

    def reconfigure(self, settings: Settings) -> None:
        """Apply new settings.

        Settings that are topic defaults reach the logs through `Log.reconfigure` instead.
        """
        for directory in self.directories:
            directory.reconfigure(settings)

    # --- opening and failing ----------------------------------------------------------------------

    async def open(self, cluster_id: str, node_id: NodeId) -> None:
        """Open all directories and their logs.

        A directory that can't be read or written goes offline, and the others open.

        Raises WrongDirectory before anything changes, and StorageError if the node can't start
        without a failed directory. Each message is one line. Nothing stays open after an error.
        """
        self._refuse_duplicate_paths()
        paths = [directory.path for directory in self.directories]
        for path in inventory.unexpected_blanks(self._files, paths, now_ms=self._clock.wall_ms()):
            raise WrongDirectory(inventory.blank_problem(path))
        is_new = not any(self._was_used(path) for path in paths)
        try:
            for directory in self.directories:
                with self._offline_on_error(directory):
                    directory.check(cluster_id, node_id)
            self._refuse_clones()
            # Lock new directories last. Locking creates them, and that should not happen if another
            # node turns out to use an existing one.
            for directory in sorted(self.online, key=lambda directory: directory.id == NO_UUID):
                with self._offline_on_error(directory):
                    directory.lock()
            # All journals come before any log, because opening a log revokes its ticket.
            for directory in self.online:
                others = [other.path for other in self.online if other is not directory]
                with self._offline_on_error(directory):
                    await directory.replay_journal(others)
            for directory in self.online:
                with self._offline_on_error(directory):
                    await directory.open(cluster_id, node_id)
            self.log_trust.begin(is_new=is_new)
            for directory in self.online:
                with self._offline_on_error(directory):
                    await directory.write_inventory(self.log_trust.inventory_of(directory))
        except BaseException:
            self.abandon()
            raise

    def _was_used(self, path: str) -> bool:
        try:
            return inventory.was_used(self._files, path)
        except StorageError:
            return True

    def _refuse_duplicate_paths(self) -> None:
        paths: dict[str, str] = {}
        for directory in self.directories:
            path = os.path.realpath(directory.path)
            if path in paths:
                raise WrongDirectory(
                    f"log.dirs has the same directory twice: {paths[path]} and {directory.path}"
                )
            paths[path] = directory.path

    def _refuse_clones(self) -> None:
        paths: dict[DirectoryId, str] = {}
        for directory in self.online:
            if directory.id == NO_UUID:
                continue
            first_path = paths.setdefault(directory.id, directory.path)
            if first_path != directory.path:
                raise WrongDirectory(
                    f"{first_path} and {directory.path} are copies of one log directory: "
                    "keep only the newer one in log.dirs"
                )

    @contextlib.contextmanager
    def _offline_on_error(self, directory: LogDirectory) -> Iterator[None]:
        """Take the directory offline after a disk error.

        Raise the error if the node can't start without it.
        """
        try:
            yield
        except WrongDirectory:
            raise
        except StorageError as error:
            if self.online == [directory] or directory.path == self._metadata_directory:
                raise
            directory.fail(error)

    def _failed(self, directory: LogDirectory) -> None:
        count = len(directory.logs)
        logger.error(
            "log directory %s failed (%s); %s",
            directory.path,
            directory.failure,
            _consequence(count, are_others=self.can_continue),
        )
        self.on_failure(directory)

    def log_failed(self, log: Log, error: Exception) -> None:
        """Take the directory of a log offline after a disk error.

        Nothing happens if the log was deleted or has moved. A write that had no room is only noted,
        if it has left the log intact. The caller tries it again later.
        """
        directory = self.directory_of(log.topic_partition)
        if directory is None or directory.logs[log.topic_partition] is not log:
            return
        if is_disk_full(error) and not log.failed:
            directory.room.note_refusal(error)
        else:
            directory.fail(error)

    # --- creating and deleting logs ---------------------------------------------------------------

    def is_offline(self, directory_id: DirectoryId) -> bool:
        """True if a log in the directory with this id can't be reached.

        An unknown id counts as offline only while there is an offline directory whose id could not
        be read.
        """
        if directory_id.int < RESERVED_UUIDS_MAX:
            return False
        if any(directory.id == directory_id for directory in self.online):
            return False
        return any(directory.id in (directory_id, NO_UUID) for directory in self.offline)

    def create(
        self,
        name: TopicPartition,
        topic_id: TopicId,
        config: TopicConfig,
        *,
        directory_id: DirectoryId = DIRECTORY_UNASSIGNED,
    ) -> Log:
        """Return a new log, or the existing log of this topic with the new config.

        A log with the same name and another topic id is deleted first.

        A new log goes to the directory that `preferred` names, or else to the one with
        `directory_id`, if that directory is online. Raises KafkaStorageError if no directory is
        left, FilesHeld if a former log still has the name, and DiskFull.
        """
        log = self.logs.get(name)
        if log is not None and log.topic_id not in (topic_id, NO_UUID):
            self.delete(name)
        # If a directory fails, it goes offline and the next one is tried.
        while usable := self.online:
            assigned = next(
                (directory for directory in usable if directory.id == directory_id), None
            )
            preferred = self.preferred.pop(name, None)
            assigned = preferred if preferred in usable else assigned
            directory = (
                self.directory_of(name)
                or assigned
                or min(usable, key=lambda each: (each.is_cordoned, each.is_full, len(each.logs)))
            )
            if name not in directory.logs and not self.has_room_for_log(directory):
                raise DiskFull(f"{directory.path} has no room for the log of {name}")
            try:
                return directory.create(name, topic_id, config)
            except StorageError as error:
                if isinstance(error, DiskFull) and name not in directory.logs:
                    directory.room.note_refusal(error)
                    raise
                directory.fail(error)
        raise KafkaStorageError("all log directories failed")

    def is_vacant(self, name: TopicPartition) -> bool:
        """False while the directory of a former log with this name waits to be renamed.

        See deferred_renames.py.
        """
        return not any(
            directory.deferred_renames.is_in_the_way(name) for directory in self.directories
        )

    def rival_of(self, name: TopicPartition) -> TopicPartition | None:
        """Return a log that may be in the way of a new one, on a disk that ignores case."""
        for directory in self.online:
            rival = directory.rival_of(name)
            if rival is not None:
                return rival
        return None

    def delete(self, name: TopicPartition) -> None:
        """Delete a log: rename its directory at once, and remove its files in the background.

        A missing log is ignored. If the rename fails, the log directory goes offline.
        """
        self._take_out(name, LogDirectory.delete)

    def set_aside(self, name: TopicPartition, directory: LogDirectory | None = None) -> None:
        """Take a log out of use, but keep its files in a directory with Kafka's suffix `-stray`.

        This is for a log that the metadata does not know. If the metadata was lost, the records can
        still be recovered.
        """
        self._take_out(name, LogDirectory.set_aside, directory)

    def directory_at(self, path: str) -> LogDirectory | None:
        """Return the directory with this absolute path."""
        for directory in self.directories:
            if os.path.abspath(directory.path) == os.path.abspath(path):
                return directory
        return None

    def keep_one(self, name: TopicPartition, directory_id: DirectoryId) -> None:
        """If several directories have a log, set aside all but one.

        The one in the directory with this id stays, if there is one. Duplicates arise after a crash
        at the end of a move, or if a disk comes back after its replicas were replaced.
        """
        found = sorted(
            (directory for directory in self.online if name in directory.logs),
            key=lambda directory: directory.id != directory_id,
        )
        for directory in found[1:]:
            self._take_out(name, LogDirectory.set_aside, directory)

    def _take_out(
        self,
        name: TopicPartition,
        how: Callable[[LogDirectory, TopicPartition], None],
        directory: LogDirectory | None = None,
    ) -> None:
        directory = directory or self.directory_of(name)
        if directory is not None:
            try:
                how(directory, name)
            except KafkaStorageError as error:
                directory.fail(error)

    def directory_of(self, name: TopicPartition) -> LogDirectory | None:
        return next((directory for directory in self.directories if name in directory.logs), None)

    # --- checkpoints and closing ------------------------------------------------------------------

    async def checkpoint_cleaned(self, name: TopicPartition, offset: Offset) -> None:
        """Write that the log is compacted below `offset`."""
        directory = self.directory_of(name)
        if directory is not None:
            directory.cleaned_offsets[name] = offset
            await self._checkpoint(LogDirectory.checkpoint_cleaned_offsets, (directory,))

    async def checkpoint_recovery_points(self) -> None:
        """Write which logs there are, or have vanished, and how far they are on disk."""
        await self._checkpoint(LogDirectory.checkpoint_recovery_points, self.online)

    async def flush(self, names: Collection[TopicPartition], *, within_ms: int) -> None:
        """Flush these logs, but begin no further flush after `within_ms`.

        An error takes a directory offline.
        """
        flushes = (directory.flush(names, within_ms=within_ms) for directory in self.online)
        await asyncio.gather(*flushes)

    async def checkpoint_log_starts(self) -> None:
        """Write where the logs begin."""
        await self._checkpoint(LogDirectory.checkpoint_log_starts, self.online)

    async def checkpoint_high_watermarks(
        self, high_watermarks: Mapping[TopicPartition, Offset]
    ) -> None:
        """Write the high watermarks. Logs that are not named keep their last checkpoint."""
        await self._checkpoint(
            lambda directory: directory.checkpoint_high_watermarks(high_watermarks), self.online
        )

    async def free_deleted(self) -> None:
        """Remove the files of deleted records where the checkpoints have no room."""
        lacking = [directory for directory in self.online if directory.room.is_lacking]
        await self._checkpoint(LogDirectory.free_deleted, lacking)

    async def _checkpoint(
        self, write: Callable[[LogDirectory], Awaitable[None]], directories: Iterable[LogDirectory]
    ) -> None:
        # A directory that waits for room comes last, so that the others are still written.
        for directory in sorted(directories, key=lambda directory: directory.room.is_lacking):
            try:
                await write(directory)
            except StorageError as error:
                directory.fail(error)

    @property
    def closed_in(self) -> BrokerEpoch:
        """The epoch of the broker that closed all logs cleanly before this start.

        -1 if some may have lost records.
        """
        epochs = {directory.findings.closed_in for directory in self.directories}
        return epochs.pop() if len(epochs) == 1 else NO_BROKER_EPOCH

    async def close(self, *, broker_epoch: BrokerEpoch = NO_BROKER_EPOCH) -> None:
        """Close all logs cleanly. `broker_epoch` is that of this broker's registration."""
        await asyncio.gather(
            *(directory.close(broker_epoch=broker_epoch) for directory in self.directories)
        )

    def abandon(self) -> None:
        """Release everything without writing, as a crash does."""
        for directory in self.directories:
            directory.abandon()


def _consequence(partitions: int, *, are_others: bool) -> str:
    subject = "1 partition is" if partitions == 1 else f"{partitions} partitions are"
    others = ", the others continue" if are_others else ""
    return f"{subject} offline{others}"
