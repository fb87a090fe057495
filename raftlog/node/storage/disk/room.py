"""Lets writes wait for room, so that a full disk does not take its log directory offline.

A refused write is no failure of the disk: all that was written before is intact. So a checkpoint
or a flush is repeated until there is room. To its caller, that looks like a slow disk, and all
orders of writing hold. An append is refused instead: see
node/broker/replication/disks/full_disk.py.

A failed sync of a log is never repeated, even if it reports a full disk. It has lost data.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from raftlog.base.environment import Clock
from raftlog.base.errors import DiskFull, KafkaStorageError

RETRY_PAUSE_MS: Final = 1000
LACKING_MS: Final = 3 * RETRY_PAUSE_MS  # A disk lacks room for this long after each refusal.


def is_disk_full(error: BaseException) -> bool:
    """True for DiskFull, and for the KafkaStorageError that a log has raised in its place."""
    if isinstance(error, KafkaStorageError):
        # Compiled modules set only the context.
        return isinstance(error.__cause__ or error.__context__, DiskFull)
    return isinstance(error, DiskFull)


class Room:
    """The writes that the disk of one log directory has refused."""

    def __init__(self, clock: Clock) -> None:
        self.may_wait = False  # True while the broker runs. Opening and closing must end.
        self.is_released = False  # True once another process may use the directory.
        self.on_lack: Callable[[], object] = lambda: None  # Called when `is_lacking` begins.
        self.refusal = ""  # The last error.
        self._clock = clock
        self._refused_ms: int | None = None

    @property
    def is_lacking(self) -> bool:
        """True if the disk has just refused a write."""
        refused_ms = self._refused_ms
        return refused_ms is not None and self._clock.monotonic_ms() < refused_ms + LACKING_MS

    def note_refusal(self, error: Exception) -> None:
        was_lacking = self.is_lacking
        self.refusal = str(error)
        self._refused_ms = self._clock.monotonic_ms()
        if self.may_wait and not was_lacking:
            self.on_lack()

    async def retry(self, write: Callable[[], Awaitable[None]]) -> None:
        """Repeat `write` until it has room. Raises its other errors, and DiskFull at a stop."""
        while True:
            try:
                return await write()
            except DiskFull as error:
                if not self.may_wait:
                    raise
                self.note_refusal(error)
                await self._clock.sleep_ms(RETRY_PAUSE_MS)
                if self.is_released:
                    raise
