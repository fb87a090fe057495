"""uvicorn's protocol for httptools, with the limits that it lacks."""

from __future__ import annotations

import asyncio
import math
import time
from typing import Final, cast

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

CONNECTIONS_MAX: Final = 1000
HEAD_BYTES_MAX: Final = 64 * 1024
HEADERS_MAX: Final = 200  # A short header takes thirty times its size in memory.
HEAD_S_MAX: Final = 10.0
PIPELINED_MAX: Final = 32
# A proxy must close an idle connection first, or a request may meet our close and get 502.
# Traefik keeps one for 90 s, Caddy for 120 s, and Google's load balancers for 600 s.
IDLE_S_MAX: Final = 620


class _JoinedWrites:
    """A transport that sends the head of a 200 together with its body.

    uvicorn writes them separately, which costs a second system call and a second packet.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._head = b""

    def __getattr__(self, name: str) -> object:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        if data.startswith(b"HTTP/1.1 200 "):
            self._head = data
        else:
            self._transport.write(self._head + data)
            self._head = b""


class Connection(HttpToolsProtocol):
    """One sender's connection. The server closes it at `deadline_s`."""

    deadline_s = math.inf
    _heard_s = 0.0
    _head_bytes = 0  # What has arrived since the last complete head or piece of a body.
    _is_broken = False

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        if len(self.connections) >= CONNECTIONS_MAX:
            # Refusing the new connection would let silent ones lock all senders out.
            others = cast("set[Connection]", self.connections)
            quietest = min(others, key=lambda each: (each.awaits_answer, each._heard_s))
            others.discard(quietest)
            quietest.transport.abort()
        super().connection_made(transport)
        # uvicorn's own parser ignores surplus bytes after `Connection: close`.
        self.parser = httptools.HttpRequestParser(self)
        self._joined_writes = cast("asyncio.Transport", _JoinedWrites(transport))
        self._heard_s = time.monotonic()
        self.deadline_s = self._heard_s + HEAD_S_MAX

    @property
    def awaits_answer(self) -> bool:
        """True if a complete request is open, whose records may be written."""
        cycle = self.cycle
        is_open = cycle is not None and not (cycle.more_body or cycle.response_complete)
        return is_open or bool(self.pipeline)

    def data_received(self, data: bytes | memoryview) -> None:
        self._unset_keepalive_if_required()
        self._heard_s = time.monotonic()
        self._head_bytes += len(data)
        while data and not self._is_broken:
            try:
                self.parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:
                data = self._without_upgrade() + data[upgrade.args[0] :]
            except httptools.HttpParserError:
                self._give_up("This is not valid HTTP/1.1. Check that Content-Length counts bytes.")
        is_too_long = self._head_bytes > HEAD_BYTES_MAX or len(self.headers or ()) > HEADERS_MAX
        if is_too_long and not self._is_broken:
            self._give_up(f"Send at most {HEADERS_MAX} headers, in {HEAD_BYTES_MAX} bytes.")

    def _without_upgrade(self) -> bytes:
        """Begin the request again, and return its head without the header Upgrade.

        Java's HttpClient and `curl --http2` offer HTTP/2 in it, and httptools then skips the body.
        """
        lines = [b"%s: %s\r\n" % header for header in self.headers if header[0] != b"upgrade"]
        if len(lines) == len(self.headers):
            self._give_up("This server is not a proxy.")
        start = b"%s %s HTTP/1.1\r\n" % (self.parser.get_method(), self.url)
        self.parser = httptools.HttpRequestParser(self)
        return b"".join((start, *lines, b"\r\n"))

    def _give_up(self, message: str) -> None:
        self._is_broken = True
        if self.pipeline or (self.awaits_answer and not self.cycle.body):
            self.shutdown()  # A 400 would look like the answer to a request that may be written.
            return
        if self.cycle is not None:
            # The application must not get this body. A short Content-Length may have cut it.
            self.cycle.disconnected = True
        self.send_400_response(message)

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        self.deadline_s = self._heard_s + IDLE_S_MAX
        if len(self.pipeline) >= PIPELINED_MAX:
            raise httptools.HttpParserError("too many requests wait")
        if not self.parser.should_upgrade():
            self._begin_request()
            if self.scope["method"] != "HEAD":  # No body would follow the head.
                self.cycle.transport = self._joined_writes

    def _begin_request(self) -> None:
        """Pass the request on, however many Host headers it has.

        uvicorn 0.59 demands exactly one, but a health check or a small device may send none or two.
        The application gets the headers as they were sent, and checks the host itself.
        """
        sent = self.headers
        self.headers = [header for header in sent if header[0] != b"host"]
        self.headers.append((b"host", b""))
        super().on_headers_complete()
        self.headers = sent

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self.deadline_s = self._heard_s + IDLE_S_MAX
        if not self.parser.should_upgrade():
            super().on_message_complete()

    def on_response_complete(self) -> None:
        """Leave out uvicorn's timer for an idle connection, because `deadline_s` costs less."""
        if self.pipeline:
            super().on_response_complete()
        elif not self.transport.is_closing():
            self.cycle.body = bytearray()  # A refused body would stay until the next request.
            self.flow.resume_reading()
