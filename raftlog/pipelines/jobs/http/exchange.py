"""One request and its answer, as the ASGI application sees them."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, Protocol

CLOSE: Final = (b"connection", b"close")


class Channel(Protocol):
    """What an exchange needs from its connection."""

    can_write: asyncio.Event

    def write(self, data: bytes) -> None: ...
    def regulate_reading(self) -> None: ...


class Exchange:
    """The connection adds the body, and the application calls `receive` and `send`.

    An answer has a Content-Length and one piece of a body. So it needs only one write.
    """

    def __init__(self, channel: Channel, scope: Mapping[str, Any], *, keeps_alive: bool) -> None:
        self.scope = scope
        self.keeps_alive = keeps_alive
        self.expects_continue = False
        self.body = bytearray()  # The part that the application has not taken yet.
        self.is_complete = False  # True once the whole body has arrived.
        self.is_over = False  # True after the answer, or if no answer can be sent.
        self._channel = channel
        self._changed = asyncio.Event()
        self._head = b""

    def add_body(self, body: bytes) -> None:
        if not self.is_over:
            self.body += body
            self._changed.set()

    def complete(self) -> None:
        self.is_complete = True
        self._changed.set()

    def end(self) -> None:
        """Keep the rest of the body from the application, and send nothing more."""
        self.is_over = True
        self.body = bytearray()  # A refused body would stay until the next request.
        self._changed.set()

    async def receive(self) -> Mapping[str, Any]:
        if not self.is_over:
            if self.expects_continue:
                self.expects_continue = False
                self._channel.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            await self._changed.wait()
            self._changed.clear()
        if self.is_over:
            return {"type": "http.disconnect"}
        body = bytes(self.body)
        self.body = bytearray()
        self._channel.regulate_reading()
        return {"type": "http.request", "body": body, "more_body": not self.is_complete}

    async def send(self, message: Mapping[str, Any]) -> None:
        if message["type"] == "http.response.start":
            await self._channel.can_write.wait()
            headers = message["headers"]
            if CLOSE in headers:
                self.keeps_alive = False
            elif not self.keeps_alive:
                headers = [*headers, CLOSE]
            self._head = _head(message["status"], headers)
        elif not self.is_over:
            body = b"" if self.scope["method"] == "HEAD" else message["body"]
            self._channel.write(self._head + body)
            self.end()


def last_answer(status: int, message: str) -> bytes:
    """Return a whole answer in plain text, after which the connection closes."""
    body = message.encode()
    headers = (
        (b"content-type", b"text/plain; charset=utf-8"),
        (b"content-length", b"%d" % len(body)),
        CLOSE,
    )
    return _head(status, headers) + body


def _head(status: int, headers: Iterable[tuple[bytes, bytes]]) -> bytes:
    lines = [b"%s: %s\r\n" % header for header in headers]
    return b"".join((_first_lines(status, int(time.time())), *lines, b"\r\n"))


@lru_cache(maxsize=16)
def _first_lines(status: int, now_s: int) -> bytes:
    date = formatdate(now_s, usegmt=True)
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\ndate: {date}\r\n".encode()
