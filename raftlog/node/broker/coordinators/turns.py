"""Serializes the decisions about each key.

A *turn* is a lock on one key. It lasts from a decision until its records are committed or have
failed, so each decision sees the records of the previous one. Turns are granted in arrival order.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from raftlog.base.errors import ApiError, CoordinatorNotAvailable

WAITING_MAX: Final = 10_000  # Requests per key, as many as a large group has members.
WAIT_MS_MAX: Final = 5_000  # As long as a write may take.


class _KeyQueue:
    """The turns of one key: how many are running, whether they are pipelined, and which wait."""

    __slots__ = ("is_pipelined", "resuming_count", "taken_count", "waiting")

    def __init__(self, *, is_pipelined: bool) -> None:
        self.is_pipelined = is_pipelined
        self.taken_count = 1
        # Turns that are granted, but whose tasks run only in the next iteration of the event loop.
        self.resuming_count = 0
        self.waiting: deque[tuple[asyncio.Future[None], bool]] = deque()

    def grant_next(self) -> None:
        """Grant the first waiting turns, as far as they may overlap the running ones."""
        while self.waiting:
            turn, is_pipelined = self.waiting[0]
            if self.taken_count and not (is_pipelined and self.is_pipelined):
                return
            self.waiting.popleft()
            if not turn.done():
                self.taken_count += 1
                self.resuming_count += 1
                self.is_pipelined = is_pipelined
                turn.set_result(None)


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
        if is_pipelined and queue.is_pipelined and not (queue.waiting or queue.resuming_count):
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
        queue = self._queues[key]
        waiting = queue.waiting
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
                queue.resuming_count -= 1
                self.leave(key)
            if isinstance(error, TimeoutError):
                raise CoordinatorNotAvailable(
                    f"the last change of {key} is not committed yet"
                ) from None
            raise
        queue.resuming_count -= 1
        queue.grant_next()  # Later requests may have waited only for this task to run.

    def is_alone(self, key: str) -> bool:
        """True if exactly one turn of the key is running."""
        return key in self._queues and self._queues[key].taken_count == 1

    def leave(self, key: str) -> None:
        """End a turn, and let the next one begin. Does nothing after `close`."""
        queue = self._queues.get(key)
        if queue is None:
            return
        queue.taken_count -= 1
        queue.grant_next()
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
