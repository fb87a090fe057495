"""Spreads a burst of requests over several turns of the event loop.

Only the APIs in BURST_LIMITED_APIS are limited. Requests on other connections, such as Produce and
Fetch, overtake the requests that wait.

There are two kinds of bursts. All members of a group join together, and a group can have a thousand
members. And when a machine returns, the leaders of all its partitions send AlterPartition at once.
Handling those in one turn would block the active controller for longer than the other voters wait
for it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from functools import partial
from typing import Final

from raftlog.base.background import cancel_handler
from raftlog.base.protocol.apis import ApiKey
from raftlog.node.network.connection import Dispatcher, RequestContext, Response

REQUESTS_PER_TURN_MAX: Final = 16  # In a group of a thousand members, this many take about 3 ms.
# This many bytes of an AlterPartition request count as one more request. A turn then handles about
# 140 partitions, which take 5 ms.
ALTER_BYTES_PER_REQUEST: Final = 512
BURST_LIMITED_APIS: Final[frozenset[int]] = frozenset(
    {
        ApiKey.ALTER_PARTITION,
        ApiKey.FIND_COORDINATOR,
        ApiKey.JOIN_GROUP,
        ApiKey.SYNC_GROUP,
        ApiKey.HEARTBEAT,
        ApiKey.LEAVE_GROUP,
        ApiKey.OFFSET_FETCH,
        ApiKey.CONSUMER_GROUP_HEARTBEAT,
        ApiKey.SHARE_GROUP_HEARTBEAT,
        ApiKey.STREAMS_GROUP_HEARTBEAT,
    }
)


class BurstLimiter:
    """A FIFO queue of the requests that wait for a later turn.

    A waiting request blocks its connection, so the queue has at most one request per connection.
    """

    def __init__(self, dispatch: Dispatcher) -> None:
        """`dispatch` must call `admit` for each request of a limited API, also for a queued one."""
        self._dispatch = dispatch
        self._admitted_count = 0  # In this turn.
        self._waiting: deque[tuple[RequestContext, bytes, asyncio.Future[Response]]] = deque()

    def admit(self, api_key: int, size_bytes: int) -> bool:
        """True if a request may be handled in this turn. Otherwise it has to `wait`."""
        if self._admitted_count >= REQUESTS_PER_TURN_MAX:
            return False
        if not self._admitted_count:
            asyncio.get_running_loop().call_soon(self._next_turn)
        self._admitted_count += 1 + (
            size_bytes // ALTER_BYTES_PER_REQUEST if api_key == ApiKey.ALTER_PARTITION else 0
        )
        return True

    def wait(self, context: RequestContext, body: memoryview) -> asyncio.Future[Response]:
        """Queue a request, and return a future for its response.

        A task for each request would take twice as long as a plain future.
        """
        response: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        context.holds_connection = True
        self._waiting.append((context, bytes(body), response))
        return response

    def _next_turn(self) -> None:
        self._admitted_count = 0
        while self._waiting and self._admitted_count < REQUESTS_PER_TURN_MAX:
            context, body, response = self._waiting.popleft()
            if not response.done():
                self._handle(context, body, response)

    def _handle(
        self, context: RequestContext, body: bytes, response: asyncio.Future[Response]
    ) -> None:
        context.holds_connection = False  # A large request sets it again.
        try:
            result = self._dispatch(context, memoryview(body))
        except Exception as error:
            # The error closes the connection. It stays blocked, so no later request is handled.
            context.holds_connection = True
            response.set_exception(error)
            return
        if inspect.isawaitable(result):
            task = asyncio.ensure_future(result)
            task.add_done_callback(partial(_copy_outcome, response))
            response.add_done_callback(lambda _: cancel_handler(task))
        else:
            response.set_result(result)
        if not context.holds_connection:
            context.release_connection()


def _copy_outcome(response: asyncio.Future[Response], task: asyncio.Future[Response]) -> None:
    if response.done() or task.cancelled():
        response.cancel()
    elif (error := task.exception()) is not None:
        response.set_exception(error)
    else:
        response.set_result(task.result())
