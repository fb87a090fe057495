"""Observes the requests of a connection, while producers and followers keep their fast paths."""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.frames import FRAME_LENGTH
from raftlog.base.protocol.headers import parse_request_header
from raftlog.node.network.connection import (
    Dispatcher,
    FastPath,
    RequestContext,
    Response,
    ServerConnection,
    Slot,
)

type OnTaken = Callable[[RequestContext, memoryview], Callable[[Response], object] | None]
"""Called for a request that the fast path handles. It may return a callback for the response."""


def tap(
    connection: ServerConnection,
    dispatcher: Dispatcher,
    *,
    on_taken: OnTaken,
    may_take: Callable[[RequestContext], bool] = lambda _: True,
) -> None:
    """Replace the dispatcher of a new connection.

    Requests on the fast path never reach a dispatcher, so they are passed to `on_taken`. A request
    for which `may_take` returns False skips the fast path.
    """
    connection.intercept(
        dispatcher, lambda fast_path: _Tap(connection, fast_path, on_taken, may_take)
    )


class _Tap:
    """A `FastPath` that wraps the node's own."""

    def __init__(
        self,
        connection: ServerConnection,
        fast_path: FastPath,
        on_taken: OnTaken,
        may_take: Callable[[RequestContext], bool],
    ) -> None:
        self._fast_path = fast_path
        self._on_taken = on_taken
        self._may_take = may_take
        self._watched: dict[Slot, Callable[[Response], object]] = {}
        connection.on_answer = self._answered

    def take(self, connection: ServerConnection, frame: memoryview) -> Slot | None:
        api_key, version, correlation_id, client_id, body_offset = parse_request_header(frame)
        if api_key != ApiKey.PRODUCE and connection.last_replica_fetch is None:
            return None
        context = RequestContext(
            connection,
            api_key,
            version,
            correlation_id,
            client_id,
            connection.listener_name,
            connection.principal,
        )
        if not self._may_take(context):
            return None
        slot = self._fast_path.take(connection, frame)
        if slot is None:
            return None
        on_response = self._on_taken(context, frame[body_offset:])
        if on_response is not None:
            self._watched[slot] = on_response
        return slot

    def finish(self) -> None:
        self._fast_path.finish()

    def _answered(self, slot: Slot, response: Response | bytes) -> None:
        if slot in self._watched:
            on_response = self._watched.pop(slot)
            on_response(
                [response[FRAME_LENGTH.size :]] if isinstance(response, bytes) else response
            )
