"""A semaphore that serves clients round-robin, however many tasks of each client wait."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Hashable


class SharedPlaces:
    """A number of places. Each `take` that returns needs one `give_back`."""

    def __init__(self, count: int) -> None:
        self._free_count = count
        # The first client is the next one. A connection has at most one waiting task.
        self._waiting: dict[Hashable, deque[asyncio.Future[None]]] = {}

    @property
    def is_wanted(self) -> bool:
        """True if a task waits for a place."""
        return bool(self._waiting)

    async def take(self, client: Hashable) -> None:
        if self._free_count:
            self._free_count -= 1
            return
        granted = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(client, deque()).append(granted)
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                self.give_back()
            raise

    def give_back(self) -> None:
        while self._waiting:
            client = next(iter(self._waiting))
            tasks = self._waiting.pop(client)
            granted = tasks.popleft()
            if tasks:
                self._waiting[client] = tasks
            if not granted.cancelled():
                granted.set_result(None)
                return
        self._free_count += 1
