"""Delays the commits of transactions while the archive records a restore point.

A restore point is a state to which a restore can return. In it, no transaction may have its commit
markers in only some of its partitions.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

# A pause ends by itself, in case the broker that asked for it has failed.
PAUSE_MS_MAX: Final = 2000


class CommitPause:
    """A gate that each commit must pass.

    `passing_count` is the number of commits that have passed the gate and are not decided yet.
    """

    def __init__(self) -> None:
        self.passing_count = 0
        self._ended = asyncio.Event()
        self._ended.set()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def is_on(self) -> bool:
        return not self._ended.is_set()

    def begin(self) -> None:
        self.end()  # The commits that have waited for an earlier pause do not wait again.
        self._ended.clear()
        self._timer = asyncio.get_running_loop().call_later(PAUSE_MS_MAX / 1000, self.end)

    def end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._ended.set()

    @asynccontextmanager
    async def passing(self) -> AsyncIterator[None]:
        """Wait until no pause is on. The caller decides the commit in the `async with` block."""
        await self._ended.wait()
        self.passing_count += 1
        try:
            yield
        finally:
            self.passing_count -= 1
