"""Serializes the decisions about each key.

A *turn* is a lock on one key. It lasts from a decision until its records are committed or have
failed, so each decision sees the records of the previous one. Turns are granted in arrival order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from raftlog.errors import ApiError, CoordinatorNotAvailable

WAITING_MAX: Final = 10_000  # Requests per key, as many as a large group has members.
WAIT_MS_MAX: Final = 5_000  # As long as a write may take.


class _KeyQueue:
    """The turns of one key: how many are running, whether they are pipelined, and which wait."""

    __slots__ = ("is_pipelined", "taken_count", "waiting")

    def __init__(self, *, is_pipelined: bool) -> None:
        self.is_pipelined = is_pipelined
        self.taken_count = 1
        self.waiting: deque[tuple[asyncio.Future[None], bool]] = deque()


class KeyTurns:
    """The turns of all keys of a partition. Begin a turn with `enter`, and end it with `leave`.

    Pipelined turns of a key may overlap each other. Any other turn has the key to itself.
    """

    def __init__(self) -> None:
        self._queues: dict[str, _KeyQueue] = {}

    def try_enter(self, key: str, *, is_pipelined: bool = False) -> bool:
        """Begin a turn if that needs no wait. Return True if it has begun."""
        queue = self._queues.get(key)
        if queue is None:
            self._queues[key] = _KeyQueue(is_pipelined=is_pipelined)
            return True
        if is_pipelined and queue.is_pipelined and not queue.waiting:
            queue.taken_count += 1
            return True
        return False

    async def enter(self, key: str, *, is_pipelined: bool = False) -> None:
        """Begin a turn, after all that were asked for earlier.

        Raises CoordinatorNotAvailable if too many requests wait or the wait times out, and the
        error that is given to `close`.
        """
        if self.try_enter(key, is_pipelined=is_pipelined):
            return
        waiting = self._queues[key].waiting
        if len(waiting) >= WAITING_MAX:
            raise CoordinatorNotAvailable(f"{len(waiting)} requests wait for {key}")
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiting.append((turn, is_pipelined))
        try:
            async with asyncio.timeout(WAIT_MS_MAX / 1000):
                await turn
        except BaseException as error:
            if turn.done() and not turn.cancelled() and turn.exception() is None:
                # The turn was granted just before the interruption, so pass it on.
                self.leave(key)
            if isinstance(error, TimeoutError):
                raise CoordinatorNotAvailable(
                    f"the last change of {key} is not committed yet"
                ) from None
            raise

    def is_alone(self, key: str) -> bool:
        """True if exactly one turn of the key is running."""
        return key in self._queues and self._queues[key].taken_count == 1

    def leave(self, key: str) -> None:
        """End a turn, and let the next one begin. Does nothing after `close`."""
        queue = self._queues.get(key)
        if queue is None:
            return
        queue.taken_count -= 1
        while queue.waiting:
            turn, is_pipelined = queue.waiting[0]
            if queue.taken_count and not (is_pipelined and queue.is_pipelined):
                return
            queue.waiting.popleft()
            if not turn.done():
                queue.taken_count += 1
                queue.is_pipelined = is_pipelined
                turn.set_result(None)
        if not queue.taken_count:
            del self._queues[key]

    def close(self, error: ApiError) -> None:
        """Raise `error` in all calls of `enter` that wait."""
        queues = self._queues
        self._queues = {}
        for queue in queues.values():
            for turn, _ in queue.waiting:
                if not turn.done():
                    turn.set_exception(error)
