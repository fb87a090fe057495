"""Limits how much the fetches of all consumers together read in one turn of the event loop."""

from __future__ import annotations

import asyncio
from typing import Final

# Copying and checking this much takes about 3 ms.
TURN_BYTES_MAX: Final = 4 * 2**20
# A smaller read neither counts nor waits, so consumers at the end of a log are not delayed.
SMALL_READ_BYTES: Final = 16 * 1024
# What a range costs that is sent without being read: finding it, and the first call of sendfile.
RANGE_COST_BYTES: Final = 256 * 1024


class ReadTurns:
    """Counts the work of the current turn, and keeps the fetches in line that have to wait."""

    def __init__(self) -> None:
        self.is_used_up = False  # A new fetch must `wait` before it reads much.
        self.waiting_count = 0
        self._spent_bytes = 0
        self._line = asyncio.Lock()

    def spend(self, size_bytes: int) -> None:
        if not self._spent_bytes:
            asyncio.get_running_loop().call_soon(self._begin_turn)
        self._spent_bytes += size_bytes
        if self._spent_bytes >= TURN_BYTES_MAX:
            self.is_used_up = True

    async def wait(self) -> None:
        """Return when all earlier callers have had their turn, and this turn has time left."""
        self.waiting_count += 1
        try:
            async with self._line:
                while self._spent_bytes >= TURN_BYTES_MAX:  # noqa: ASYNC110 - it waits for one turn
                    await asyncio.sleep(0)
        finally:
            self.waiting_count -= 1
            self._update()

    def _begin_turn(self) -> None:
        self._spent_bytes = 0
        self._update()

    def _update(self) -> None:
        self.is_used_up = self.waiting_count > 0 or self._spent_bytes >= TURN_BYTES_MAX
