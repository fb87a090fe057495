"""Renames the directories of logs that are out of use.

If another program has locked a file in a directory, the rename is deferred until the file is free.
See disk/locked_files.py. It is also deferred while the disk has no room for the longer name.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from raftlog.base.environment import Files
from raftlog.base.errors import DiskFull, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.disk import locked_files
from raftlog.node.storage.disk.handles import OpenFiles
from raftlog.node.storage.log.log import Log


class _DeferredRename(NamedTuple):
    source: str
    task: asyncio.Task[None]


class DeferredRenames:
    """The logs of one log directory that still have their old names.

    After a crash, they are found as if they had not been removed yet.
    """

    def __init__(
        self,
        files: Files,
        handles: OpenFiles,
        *,
        after_wait: Callable[[Log, str], Awaitable[None]],
        on_error: Callable[[StorageError], object],
    ) -> None:
        """`after_wait` is called after a deferred rename, with the log and its old path.

        No new log may take the old name until `after_wait` returns.
        """
        # Called when a name becomes free for a new log.
        self.on_gone: Callable[[], object] = lambda: None
        self._files = files
        self._handles = handles
        self._after_wait = after_wait
        self._on_error = on_error
        self._waiting: dict[str, _DeferredRename] = {}  # By the new path.

    @property
    def paths(self) -> list[str]:
        return [deferred.source for deferred in self._waiting.values()]

    def is_in_the_way(self, name: TopicPartition) -> bool:
        """True if a new log with this name would get the files of an old one.

        The disk may ignore case.
        """
        return any(path.lower().endswith(f"/{name}".lower()) for path in self.paths)

    def is_expected(self, path: str) -> bool:
        """True if a log will get this path."""
        return path in self._waiting

    def try_rename(self, log: Log, path: str) -> bool:
        """Rename a log's directory. Return False if it must wait. Raises StorageError."""
        try:
            if not self._files.try_rename(log.directory, path):
                # This node's own open files also block a rename on Windows.
                self._handles.close_in(log.directory)
                if not self._files.try_rename(log.directory, path):
                    return False
        except DiskFull:
            return False
        log.moved(path)
        return True

    def rename(self, log: Log, path: str) -> None:
        """Give a log's directory another path, now or as soon as it is free.

        Raises StorageError.
        """
        if not self.try_rename(log, path):
            task = asyncio.get_running_loop().create_task(self._rename_later(log, path))
            self._waiting[path] = _DeferredRename(log.directory, task)

    async def _rename_later(self, log: Log, path: str) -> None:
        source = log.directory
        try:
            await locked_files.insist(lambda: self.try_rename(log, path), source)
            await self._after_wait(log, source)
        except StorageError as error:
            self._on_error(error)
        else:
            del self._waiting[path]
            self.on_gone()

    async def wait_for(self, path: str) -> None:
        """Return when no log is waiting for this path any more."""
        if path in self._waiting:
            await asyncio.wait([self._waiting[path].task])

    async def wait_for_all(self, *, timeout_s: float) -> None:
        if self._waiting:
            await asyncio.wait(
                [deferred.task for deferred in self._waiting.values()], timeout=timeout_s
            )

    def abandon(self) -> None:
        """Leave the logs under their old names."""
        for deferred in self._waiting.values():
            deferred.task.cancel()
        self._waiting.clear()
