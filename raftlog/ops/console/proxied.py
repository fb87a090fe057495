"""Serves the console behind a proxy, below a path such as https://example.com/kafka/.

Pages and routes use addresses without that path. Templates put `root` before their links, and this
module adds it to redirects and cookies.
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import urlsplit

from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftlog.clients.connection.errors import InvalidArgument

ROOT: Final = "raftlog.root"  # The key of the path in the scope of a request.
PREFIX_HEADER: Final = "X-Forwarded-Prefix"
ROOT_LENGTH_MAX: Final = 500  # Each link repeats it.
# A path of this form needs no escaping, and can't lead to another site.
ROOT_FORM: Final = re.compile(r"(?:/(?!\.\.?(?:/|\Z))[\w.~:@-]+)*", re.ASCII)


def root_of(text: str, source: str) -> str:
    """Validate a root path, and return it without a trailing slash.

    `source` names the option or header for errors. Raises InvalidArgument.
    """
    root = text.removesuffix("/")
    if len(root) > ROOT_LENGTH_MAX:
        raise InvalidArgument(f"{source} has more than {ROOT_LENGTH_MAX} characters")
    if not ROOT_FORM.fullmatch(root):
        raise InvalidArgument(
            f"{source} must be a path such as /kafka, of letters, digits and . _ - ~ : @, "
            f"not {text!r}"
        )
    return root


class Proxied:
    """ASGI middleware that removes the root path from requests, and adds it to responses.

    Requests may come with `root` or without it. A proxy that removes a path can name it in
    X-Forwarded-Prefix instead.
    """

    def __init__(self, app: ASGIApp, *, root: str = "") -> None:
        self._app = app
        self._root = root

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        headers = Headers(scope=scope)
        try:
            root = self._root or root_of(headers.get(PREFIX_HEADER, ""), PREFIX_HEADER)
        except InvalidArgument as error:
            response = PlainTextResponse(f"raftlog console: {error}\n", status_code=400)
            await response(scope, receive, send)
            return
        scope[ROOT] = root
        if self._root and f"{scope['path']}/".startswith(f"{root}/"):
            scope["path"] = scope["path"].removeprefix(root) or "/"
        # In a chain of proxies, the first value is the protocol that the browser used.
        is_encrypted = headers.get("x-forwarded-proto", "").partition(",")[0].strip() == "https"

        async def send_below_root(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [
                    (name, _rewrite_header(root.encode(), name, value, is_encrypted=is_encrypted))
                    for name, value in message["headers"]
                ]
            await send(message)

        await self._app(scope, receive, send_below_root)


def _rewrite_header(root: bytes, name: bytes, value: bytes, *, is_encrypted: bool) -> bytes:
    """Rewrite the value of a response header for the root path."""
    if name == b"set-cookie":
        cookie = value.replace(b"; Path=/", b"; Path=" + (root or b"/"), 1)
        return cookie + b"; Secure" if is_encrypted else cookie
    if name == b"location":
        # Starlette's redirect from `/topics/` names the scheme and host that the proxy has used.
        if not value.startswith(b"/"):
            value = urlsplit(value)._replace(scheme=b"", netloc=b"").geturl()
        return root + b"/" + value.lstrip(b"/\\")
    return value
