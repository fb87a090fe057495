"""Keeps a list of the operations that wait for a disk, for `environment.Files.waits`."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TypeVar

from raftlog.environment import DiskWait

Result = TypeVar("Result")


class DiskWaits:
    """The operations that are under way off the event loop. Several threads may use it."""

    def __init__(self) -> None:
        self._waits: dict[DiskWait, None] = {}

    def current(self) -> list[DiskWait]:
        return list(self._waits.copy())

    async def during(self, work: Awaitable[Result], path: str, *, is_sync: bool = False) -> Result:
        """Return the result of `work`, and list it meanwhile. `is_sync`: it flushes to the disk."""
        wait = DiskWait(path)
        self._waits[wait] = None
        try:
            result = await work
        finally:
            del self._waits[wait]
        wait.has_synced = is_sync
        return result


OS_WAITS = DiskWaits()  # For all files of this process.
