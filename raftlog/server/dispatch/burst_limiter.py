"""Spreads a burst of requests over several turns of the event loop.

Other requests, such as writes and fetches, pass those that wait.

All members of a group join together, and a group can have a thousand. When a machine returns, the
leaders of all its partitions send AlterPartition at once. In one turn, that would take the active
controller longer than the other voters wait for it.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from functools import partial
from typing import Final

from raftlog.network.connection import Dispatcher, RequestContext, Response
from raftlog.protocol.apis import ApiKey

REQUESTS_PER_TURN_MAX: Final = 16  # In a group of a thousand members, this many take about 3 ms.
# So much of AlterPartition counts as one request. A turn has about 140 partitions, which take 5 ms.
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
    """The requests that wait for a later turn, in their order.

    Each holds its connection, so there is at most one per connection.
    """

    def __init__(self, dispatch: Dispatcher) -> None:
        """`dispatch` must call `admit` for each of these requests."""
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
        """Return the response to a request that is handled later.

        A task for each would take twice as long.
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
        try:
            result = self._dispatch(context, memoryview(body))
        except Exception as error:
            # It closes the connection, so the requests after this one are not handled.
            response.set_exception(error)
            return
        if inspect.isawaitable(result):
            task = asyncio.ensure_future(result)
            task.add_done_callback(partial(_pass_on, response))
            response.add_done_callback(lambda _: task.cancel())
        else:
            response.set_result(result)
        context.release_connection()


def _pass_on(response: asyncio.Future[Response], task: asyncio.Future[Response]) -> None:
    if response.done() or task.cancelled():
        response.cancel()
    elif (error := task.exception()) is not None:
        response.set_exception(error)
    else:
        response.set_result(task.result())
