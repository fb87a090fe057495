"""Turns: decisions about one key are taken one after the other, each after the records of the last
are committed.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from raftlog.errors import ApiError, CoordinatorNotAvailable

WAITING_MAX: Final = 10_000  # Requests per key, as many as a large group has members.
WAIT_MS_MAX: Final = 5_000  # As long as a write may take.


class _Line:
    """The turns of one key: how many are being taken, of which kind, and who is next."""

    __slots__ = ("is_pipelined", "taken_count", "waiting")

    def __init__(self, *, is_pipelined: bool) -> None:
        self.is_pipelined = is_pipelined
        self.taken_count = 1
        self.waiting: deque[tuple[asyncio.Future[None], bool]] = deque()


class KeyTurns:
    """Begin a turn with `enter`, and end it with `leave` when its records are committed or have
    failed.

    Pipelined turns of a key may overlap each other. No other turn overlaps any.
    """

    def __init__(self) -> None:
        self._lines: dict[str, _Line] = {}

    def try_enter(self, key: str, *, is_pipelined: bool = False) -> bool:
        """Begin a turn if that is possible at once."""
        line = self._lines.get(key)
        if line is None:
            self._lines[key] = _Line(is_pipelined=is_pipelined)
            return True
        if is_pipelined and line.is_pipelined and not line.waiting:
            line.taken_count += 1
            return True
        return False

    async def enter(self, key: str, *, is_pipelined: bool = False) -> None:
        """Begin a turn, after all that were asked for earlier.

        Raises CoordinatorNotAvailable if it takes too long; see `close`.
        """
        if self.try_enter(key, is_pipelined=is_pipelined):
            return
        waiting = self._lines[key].waiting
        if len(waiting) >= WAITING_MAX:
            raise CoordinatorNotAvailable(f"{len(waiting)} requests wait for {key}")
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting.append((turn, is_pipelined))
        try:
            async with asyncio.timeout(WAIT_MS_MAX / 1000):
                await turn
        except BaseException as error:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                self.leave(key)  # The turn had just begun.
            if isinstance(error, TimeoutError):
                raise CoordinatorNotAvailable(
                    f"the last change of {key} is not committed yet"
                ) from None
            raise

    def leave(self, key: str) -> None:
        """End a turn, and let the next one begin. Does nothing after `close`."""
        line = self._lines.get(key)
        if line is None:
            return
        line.taken_count -= 1
        while line.waiting:
            turn, is_pipelined = line.waiting[0]
            if line.taken_count and not (is_pipelined and line.is_pipelined):
                return
            line.waiting.popleft()
            if not turn.done():
                line.taken_count += 1
                line.is_pipelined = is_pipelined
                turn.set_result(None)
        if not line.taken_count:
            del self._lines[key]

    def close(self, error: ApiError) -> None:
        """Raise `error` in all calls of `enter` that wait."""
        lines = self._lines
        self._lines = {}
        for turn, _ in (waiting for line in lines.values() for waiting in line.waiting):
            if not turn.done():
                turn.set_exception(error)
