"""Syncs the topic ids of new logs in the background.

After a power loss, a log without a topic id is set aside as a stray.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import Final

from raftlog.base.environment import Files, FileSystem
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.disk.file_systems import worth_syncing
from raftlog.node.storage.log.log import Log

LOGS_PER_SLICE: Final = 20  # Written in one turn of the event loop.
# The most logs that one call syncs one by one. Then rolled segments and checkpoints get their turn
# again.
SYNCED_AT_ONCE_MAX: Final = 32

logger = logging.getLogger(__name__)


class NewLogs:
    """The logs of one directory whose topic ids are not on disk."""

    def __init__(self, path: str, files: Files, logs: Mapping[TopicPartition, Log]) -> None:
        self._path = path
        self._files = files
        self._logs = logs
        self._names: dict[TopicPartition, None] = {}

    def __len__(self) -> int:
        return len(self._names)

    def add(self, name: TopicPartition) -> None:
        """Note a log that is new, or has got another topic id."""
        self._names[name] = None

    async def sync(self, file_system: FileSystem | None) -> None:
        """Sync the topic ids of all logs with one sync of the file system, or else of a few logs.

        Raises StorageError.
        """
        whole = worth_syncing(file_system, logs=len(self._names))
        names = list(islice(self._names, None if whole else SYNCED_AT_ONCE_MAX))
        # Remove the names before the sync, so that an `add` during it is noticed below.
        for name in names:
            del self._names[name]
        try:
            if whole is None:
                synced = await self._sync_each(names)
            else:
                synced = await self._sync_whole(names, whole)
        except BaseException:
            self._names.update(dict.fromkeys(names))
            raise
        for log in synced:
            if log.topic_partition not in self._names:  # Else it got another topic id meanwhile.
                log.flusher.note_identity_synced()

    async def _sync_whole(
        self, names: Sequence[TopicPartition], file_system: FileSystem
    ) -> list[Log]:
        logs = []
        for number, name in enumerate(names, 1):
            log = self._logs.get(name)
            if (
                log is not None
                and not log.flusher.is_identity_synced
                and file_system.holds(log.directory)
            ):
                log.flusher.write_identity()
                logs.append(log)
            if number % LOGS_PER_SLICE == 0:
                await asyncio.sleep(0)
        if not logs:
            return await self._sync_each(names)
        try:
            await file_system.sync_later()
        except StorageError as error:  # Perhaps only another program's write has failed.
            logger.warning("%s; syncing %d new partitions one by one", error, len(logs))
            return await self._sync_each(names)
        covered = {log.topic_partition for log in logs}
        # That sync does not cover the logs whose directories are links to other disks.
        return logs + await self._sync_each([name for name in names if name not in covered])

    async def _sync_each(self, names: Iterable[TopicPartition]) -> list[Log]:
        synced = []
        for name in names:
            log = self._logs.get(name)
            if log is None or log.flusher.is_identity_synced:
                continue
            try:
                await log.flusher.sync_identity()
            except StorageError:
                if log is self._logs.get(name):  # Else it was deleted meanwhile.
                    raise
                continue
            synced.append(log)
        if synced:
            await self._files.sync_directory_later(self._path)
        return synced
