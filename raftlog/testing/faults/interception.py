"""Intercepts each request between its connection and its handler, to record it and apply faults.

Nodes have no code for this: the dispatcher of each connection is replaced when a node accepts it.
Repeated produce requests and the fetches of followers use the fast path, as they do outside tests.
They leave it only if a fault may affect them, or if the clock is advanced, which shifts timestamps.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
from collections.abc import Awaitable, Callable
from functools import cache, partial

from raftlog.base.protocol.apis import ApiKey
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext, Response, ServerConnection
from raftlog.testing.faults.partial_fetches import PartialFetches
from raftlog.testing.faults.requests import Handle, Request, RequestFault, without_session
from raftlog.testing.faults.tapping import tap
from raftlog.testing.transcripts.recording import Exchange, Recorder


class ClientRequests:
    """All requests to the nodes of a cluster."""

    def __init__(
        self, image: Callable[[], MetadataImage], *, is_clock_moved: Callable[[], bool]
    ) -> None:
        self.faults: list[RequestFault] = []
        self.recorder = Recorder()
        self._image = image
        self._is_clock_moved = is_clock_moved
        self._connections = itertools.count(1)

    def watch(self, protocol: asyncio.BaseProtocol, is_of_node: Callable[[], bool]) -> None:
        """Intercept the requests of a new connection.

        `is_of_node` returns True if another node, and not a client, has opened it.
        """
        if not isinstance(protocol, ServerConnection):
            return
        handle = PartialFetches(protocol.dispatcher).handle

        @cache
        def connection_number() -> int:
            """Number a client's connection at its first request. Those of nodes get 0."""
            return 0 if is_of_node() else next(self._connections)

        def dispatch(context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
            if connection_number():
                return self._record(connection_number(), context, body, handle)
            if self.faults:
                return self._with_faults(context, body, handle)
            return handle(context, body)

        def may_use_fast_path(context: RequestContext) -> bool:
            return not self._is_clock_moved() and not any(
                fault.concerns(context, is_from_broker=not connection_number())
                for fault in self.faults
            )

        def record_fast_path(
            context: RequestContext, body: memoryview
        ) -> Callable[[Response], None] | None:
            if not connection_number():
                return None
            exchange = self.recorder.begin(
                connection_number(), context.client_id, context.api_key, context.api_version, body
            )
            return partial(self.recorder.finish, exchange)

        tap(protocol, dispatch, on_taken=record_fast_path, may_take=may_use_fast_path)

    def _record(
        self, connection: int, context: RequestContext, body: memoryview, handle: Handle
    ) -> Response | Awaitable[Response]:
        exchange = self.recorder.begin(
            connection, context.client_id, context.api_key, context.api_version, body
        )
        response = (
            self._with_faults(context, body, handle, exchange)
            if self.faults
            else handle(context, body)
        )
        if inspect.isawaitable(response):
            return self._record_later(exchange, response)
        self.recorder.finish(exchange, response)
        return response

    async def _record_later(self, exchange: Exchange, pending: Awaitable[Response]) -> Response:
        response = await pending
        self.recorder.finish(exchange, response)
        return response

    def _with_faults(
        self,
        context: RequestContext,
        body: memoryview,
        handle: Handle,
        exchange: Exchange | None = None,
    ) -> Response | Awaitable[Response]:
        """Let the first fault that selects a request handle it.

        `exchange` is None if a node has sent the request.
        """
        faults = [
            fault
            for fault in self.faults
            if fault.concerns(context, is_from_broker=exchange is None)
        ]
        if not faults:
            return handle(context, body)
        request = Request(context, bytes(body), handle, self._image())
        if context.api_key == ApiKey.FETCH and any(fault.needs_topics for fault in faults):
            # A fetch within a session leaves out the topics that have not changed.
            found = without_session(request)
            if not isinstance(found, Request):
                return found
            request = found
        for fault in faults:
            if fault.selects(request):
                fault.hits += 1
                if exchange is not None:
                    exchange.fault = fault.name
                # Later requests of this client must not overtake this one.
                context.holds_connection = True
                return fault.act(fault, request)
        return handle(context, memoryview(request.body))
