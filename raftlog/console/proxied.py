"""Lets the console be shown below a path, such as https://example.com/kafka/, by a proxy.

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

from raftlog.client.errors import InvalidArgument

ROOT: Final = "raftlog.root"  # The key of the path in the scope of a request.
PREFIX_HEADER: Final = "X-Forwarded-Prefix"
ROOT_LENGTH_MAX: Final = 500  # Each link repeats it.
# It needs no escapes, and can't lead to another site.
ROOT_FORM: Final = re.compile(r"(?:/(?!\.\.?(?:/|\Z))[\w.~:@-]+)*", re.ASCII)


def root_of(text: str, source: str) -> str:
    """Return a path without a slash at its end.

    `source` is where it comes from. Raises InvalidArgument.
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
    """ASGI middleware.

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
            root = scope[ROOT] = self._root or root_of(
                headers.get(PREFIX_HEADER, ""), PREFIX_HEADER
            )
        except InvalidArgument as error:
            await PlainTextResponse(f"raftlog console: {error}\n", status_code=400)(
                scope, receive, send
            )
            return
        if self._root and f"{scope['path']}/".startswith(f"{root}/"):
            scope["path"] = scope["path"].removeprefix(root) or "/"
        # The first proxy is the browser's.
        is_encrypted = headers.get("x-forwarded-proto", "").partition(",")[0].strip() == "https"

        async def send_below_root(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [
                    (name, _below(root.encode(), name, value, is_encrypted=is_encrypted))
                    for name, value in message["headers"]
                ]
            await send(message)

        await self._app(scope, receive, send_below_root)


def _below(root: bytes, name: bytes, value: bytes, *, is_encrypted: bool) -> bytes:
    """Return the value of a response's header for the browser."""
    if name == b"set-cookie":
        return value.replace(b"; Path=/", b"; Path=" + (root or b"/"), 1) + (
            b"; Secure" if is_encrypted else b""
        )
    if name == b"location":
        # Starlette's redirect from `/topics/` names the scheme and host that the proxy has used.
        if not value.startswith(b"/"):
            value = urlsplit(value)._replace(scheme=b"", netloc=b"").geturl()
        return root + b"/" + value.lstrip(b"/\\")
    return value
