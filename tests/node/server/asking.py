"""Requests to a router, encoded and decoded as on a connection."""

from __future__ import annotations

from collections.abc import Awaitable
from types import SimpleNamespace
from typing import Any

from raftlog.base.protocol.apis import API_VERSIONS
from raftlog.base.protocol.headers import parse_request_header
from raftlog.base.protocol.messages import Fields, decode_response, encode_request
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.dispatch.api import handlers_of
from raftlog.node.server.dispatch.router import Router

CONNECTION: Any = SimpleNamespace(peer="127.0.0.1:5555")


def router_of(*families: object) -> Router:
    """Return a router for the APIs that these objects answer, without permissions."""
    found = {api: method for family in families for api, method in handlers_of(family).items()}
    handlers = {api.key: method for api, method in found.items() if not api.is_raw}
    return Router(
        handlers, {api.key: method for api, method in found.items() if api.is_raw}, API_VERSIONS
    )


async def ask(router: Router, key: int, version: int, fields: Any) -> Fields:
    """Send a request, and return the response."""
    frame = encode_request(key, version, 7, "client", fields)
    header = parse_request_header(frame)
    context = RequestContext(
        CONNECTION, key, version, header.correlation_id, header.client_id, "PLAINTEXT"
    )
    answer = router.dispatch(context, memoryview(frame)[header.body_offset :])
    response = await answer if isinstance(answer, Awaitable) else answer
    assert response is not None
    correlation_id, decoded = decode_response(key, version, b"".join(response))
    assert correlation_id == 7
    return decoded
