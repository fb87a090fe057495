"""HTTP/1.1 on one connection, with limits for connections and headers. httptools parses it.

uvicorn's protocol for httptools lacks these limits, and has no public way to add them.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, cast
from urllib.parse import unquote

import httptools

from .application import Receive, Send
from .exchange import Exchange, last_answer

CONNECTIONS_MAX: Final = 1000
HEAD_BYTES_MAX: Final = 64 * 1024
HEADERS_MAX: Final = 200  # A short header takes thirty times its size in memory.
HEAD_S_MAX: Final = 10.0
PIPELINED_MAX: Final = 32
UNREAD_BYTES_MAX: Final = 64 * 1024  # Reading pauses until the application takes this much body.
# A proxy must close an idle connection first, or a request may meet our close and get 502.
# Traefik keeps one for 90 s, Caddy for 120 s, and Google's load balancers for 600 s.
IDLE_S_MAX: Final = 620

logger = logging.getLogger(__name__)


@dataclass
class Connections:
    """What the connections of one server share."""

    application: Callable[[Mapping[str, Any], Receive, Send], Awaitable[None]]
    open: set[Connection] = field(default_factory=set)
    # Each answers one request. It continues after a disconnect, because it may be writing.
    tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def make_room(self) -> None:
        """Refusing a new connection instead would let silent ones lock all senders out."""
        if len(self.open) >= CONNECTIONS_MAX:
            quietest = min(self.open, key=lambda each: (each.awaits_answer, each.heard_s))
            self.open.discard(quietest)
            quietest.transport.abort()


class Connection(asyncio.Protocol):
    """One sender's connection. The server closes it at `deadline_s`.

    Requests are answered one after the other. httptools calls the methods `on_…`.
    """

    transport: asyncio.Transport
    latest: Exchange  # The request whose head has arrived last.

    def __init__(self, connections: Connections) -> None:
        self.deadline_s = math.inf
        self.heard_s = 0.0
        self.can_write = asyncio.Event()
        self._all = connections
        self._parser = httptools.HttpRequestParser(self)
        self._unanswered: deque[Exchange] = deque()  # The application has the first one.
        self._url = b""
        self._headers: list[tuple[bytes, bytes]] = []
        self._expects_continue = False
        self._head_bytes = 0  # What has arrived since the last complete head or piece of a body.
        self._is_broken = False
        self._is_paused = False

    @property
    def awaits_answer(self) -> bool:
        """True if a complete request is open, whose records may be written."""
        return bool(self._unanswered) and self._unanswered[0].is_complete

    def close_when_answered(self) -> None:
        if self._unanswered:
            self.latest.keeps_alive = False
        else:
            self.transport.close()

    def write(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    def regulate_reading(self) -> None:
        """Read only while no request waits for its turn, and the application keeps up."""
        waiting = self._unanswered
        must_pause = len(waiting) > 1 or (bool(waiting) and len(waiting[0].body) > UNREAD_BYTES_MAX)
        if must_pause == self._is_paused or self.transport.is_closing():
            return
        self._is_paused = must_pause
        if must_pause:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()

    # The transport's events

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._all.make_room()
        self._all.open.add(self)
        self.transport = cast("asyncio.Transport", transport)
        self.can_write.set()
        self.heard_s = time.monotonic()
        self.deadline_s = self.heard_s + HEAD_S_MAX

    def connection_lost(self, exc: Exception | None) -> None:
        self._all.open.discard(self)
        self._is_broken = True
        for exchange in self._unanswered:
            exchange.end()
        self.can_write.set()
        del self._parser  # It refers to this object, which would wait for a garbage collection.

    def pause_writing(self) -> None:
        self.can_write.clear()

    def resume_writing(self) -> None:
        self.can_write.set()

    def data_received(self, data: bytes) -> None:
        self.heard_s = time.monotonic()
        self._head_bytes += len(data)
        while data and not self._is_broken:
            try:
                self._parser.feed_data(data)
                break
            except httptools.HttpParserUpgrade as upgrade:
                data = self._without_upgrade() + data[upgrade.args[0] :]
            except httptools.HttpParserError:
                self._give_up("This is not valid HTTP/1.1. Check that Content-Length counts bytes.")
        is_too_long = self._head_bytes > HEAD_BYTES_MAX or len(self._headers) > HEADERS_MAX
        if is_too_long and not self._is_broken:
            self._give_up(f"Send at most {HEADERS_MAX} headers, in {HEAD_BYTES_MAX} bytes.")
        self.regulate_reading()

    def _without_upgrade(self) -> bytes:
        """Begin the request again, and return its head without the header Upgrade.

        Java's HttpClient and `curl --http2` offer HTTP/2 in it, and httptools then skips the body.
        """
        lines = [b"%s: %s\r\n" % header for header in self._headers if header[0] != b"upgrade"]
        if len(lines) == len(self._headers):
            self._give_up("This server is not a proxy.")
        start = b"%s %s HTTP/1.1\r\n" % (self._parser.get_method(), self._url)
        self._parser = httptools.HttpRequestParser(self)
        return b"".join((start, *lines, b"\r\n"))

    def _give_up(self, message: str) -> None:
        self._is_broken = True
        if len(self._unanswered) > 1 or (self.awaits_answer and not self.latest.body):
            # A 400 would look like the answer to a request that may be written.
            self.close_when_answered()
            return
        if self._unanswered:
            # The application must not get this body. A short Content-Length may have cut it.
            self.latest.end()
        self.write(last_answer(400, message))
        self.transport.close()

    # The parser's events

    def on_message_begin(self) -> None:
        self._url = b""
        self._headers = []
        self._expects_continue = False

    def on_url(self, url: bytes) -> None:
        self._url += url

    def on_header(self, name: bytes, value: bytes) -> None:
        name = name.lower()
        value = value.rstrip(b" \t")
        if name == b"expect":
            self._expects_continue = value.lower() == b"100-continue"
        self._headers.append((name, value))

    def on_headers_complete(self) -> None:
        self._head_bytes = 0
        self.deadline_s = self.heard_s + IDLE_S_MAX
        if len(self._unanswered) > PIPELINED_MAX:
            raise httptools.HttpParserError("too many requests wait")
        if self._parser.should_upgrade():
            return
        scope = self._scope()
        keeps_alive = scope["http_version"] != "1.0" and self._parser.should_keep_alive()
        self.latest = Exchange(self, scope, keeps_alive=keeps_alive)
        self.latest.expects_continue = self._expects_continue
        self._unanswered.append(self.latest)
        if len(self._unanswered) == 1:
            self._start_next()

    def _scope(self) -> dict[str, Any]:
        """Return the part of ASGI's scope that the application reads.

        A health check or a small device may send no Host header, or two. The application decides.
        """
        url = httptools.parse_url(self._url)
        return {
            "method": self._parser.get_method().decode("ascii"),
            "http_version": self._parser.get_http_version(),
            "path": unquote((url.path or b"/").decode("ascii")),
            "query_string": url.query or b"",
            "headers": tuple(self._headers),  # The trailers of a chunked body are not headers.
        }

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        self.latest.add_body(body)

    def on_message_complete(self) -> None:
        self.deadline_s = self.heard_s + IDLE_S_MAX
        if not self._parser.should_upgrade():
            self.latest.complete()

    # The application

    def _start_next(self) -> None:
        task = asyncio.create_task(self._answer(self._unanswered[0]))
        self._all.tasks.add(task)
        task.add_done_callback(self._all.tasks.discard)

    async def _answer(self, exchange: Exchange) -> None:
        try:
            await self._all.application(exchange.scope, exchange.receive, exchange.send)
        except Exception:
            logger.exception("the HTTP input could not answer a request")
            self.write(last_answer(503, "The input has failed. Send the request again."))
            exchange.keeps_alive = False
        self._unanswered.popleft()
        if not exchange.keeps_alive:
            self.transport.close()
        elif self._unanswered and not self.transport.is_closing():
            self._start_next()
        self.regulate_reading()
