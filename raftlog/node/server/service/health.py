"""Answers the probes of a container platform over HTTP: /alive and /ready.

It is not part of `metrics.listener`, because it must answer before the logs are open, and without a
login. It reveals nothing about the data.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from http import HTTPStatus
from typing import Final

from raftlog.base.errors import RaftlogError
from raftlog.base.system.service_manager import READY as READY
from raftlog.base.system.sockets import check_unshared
from raftlog.node.network.addresses import format_address, socket_problem

REQUEST_BYTES_MAX: Final = 8192
REQUEST_TIMEOUT_S: Final = 10.0
# One more connection closes the oldest, so that idle clients can't use up the file descriptors.
CONNECTIONS_MAX: Final = 32


async def serve_probes(host: str, port: int, state: Callable[[], str]) -> asyncio.Server:
    """Listen for probes.

    `state` returns READY, or what the node is doing instead. Raises RaftlogError if the address
    can't be used.
    """

    connections: deque[asyncio.StreamWriter] = deque()

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connections.append(writer)
        if len(connections) > CONNECTIONS_MAX:
            connections.popleft().close()
        with (
            contextlib.closing(writer),
            contextlib.suppress(
                OSError, EOFError, asyncio.LimitOverrunError, asyncio.CancelledError
            ),
        ):
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = await reader.readuntil(b"\r\n\r\n")
            writer.write(_response(request, state()))

    try:
        check_unshared(host, port)
        return await asyncio.start_server(
            answer, host or None, port, limit=REQUEST_BYTES_MAX, backlog=CONNECTIONS_MAX
        )
    except OSError as error:
        raise RaftlogError(
            f"--health-listener: can't listen on {format_address((host, port))}: "
            f"{socket_problem(error)}"
        ) from error


def _response(request: bytes, state: str) -> bytes:
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    if path == b"/alive" or (path == b"/ready" and state == READY):
        status = HTTPStatus.OK
    elif path == b"/ready":
        status = HTTPStatus.SERVICE_UNAVAILABLE
    else:
        status = HTTPStatus.NOT_FOUND
        state = "ask for /alive or /ready"
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: text/plain\r\n"
        f"Content-Length: {len(state) + 1}\r\nConnection: close\r\n\r\n"
    )
    return (head if method == b"HEAD" else f"{head}{state}\n").encode()
