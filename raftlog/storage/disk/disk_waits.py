"""Keeps a list of the operations that wait for a disk, for `environment.Files.waits`."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeVar

from raftlog.environment import DiskWait

Result = TypeVar("Result")


class DiskWaits:
    """The disk operations that are running in threads. Several threads may use this object."""

    def __init__(self) -> None:
        self._waits: dict[DiskWait, None] = {}

    def current(self) -> list[DiskWait]:
        return list(self._waits.copy())

    async def during(self, work: Awaitable[Result], path: str, *, is_sync: bool = False) -> Result:
        """Await `work`, and list it as waiting for the disk until it ends.

        Set `is_sync` if the operation flushes data to the disk.
        """
        wait = DiskWait(path)
        self._waits[wait] = None
        try:
            result = await work
        finally:
            del self._waits[wait]
        wait.has_synced = is_sync
        return result


OS_WAITS = DiskWaits()  # For all files of this process.
