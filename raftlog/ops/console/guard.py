"""Refuses cross-site requests and unknown host names, before any page handles them.

It checks the origin and the host as the registry does, and also the header Sec-Fetch-Site. Behind a
proxy, the origin may also be the host in X-Forwarded-Host: a page of another site can't make a
browser send that header.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from starlette.datastructures import Headers, MutableHeaders
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from raftlog.base.text.shell import shell_command
from raftlog.clients.registry.web import foreign_origin, host_name, is_address

SAFE_METHODS: Final = frozenset({"GET", "HEAD"})
# `none`: the user typed the address, or opened a bookmark.
OWN_SITES: Final = frozenset({"same-origin", "none"})
POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self'",
        "connect-src 'self'",
        "form-action 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    )
)
SECURITY_HEADERS: Final = {
    "Content-Security-Policy": POLICY,
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
}


class Guard:
    """ASGI middleware that refuses such requests, and adds security headers to responses.

    `hosts` are the names by which people reach the console, besides localhost and addresses.
    """

    def __init__(self, app: ASGIApp, *, hosts: Collection[str] = ()) -> None:
        self._app = app
        self._hosts = frozenset(host.lower() for host in hosts)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":  # There are no web sockets here.
            if scope["type"] == "lifespan":
                await self._app(scope, receive, send)
            return

        async def send_protected(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = MutableHeaders(scope=message)
                headers.update(SECURITY_HEADERS)
                headers.setdefault("Cache-Control", "no-store")
            await send(message)

        problem = self.problem_of(scope["method"], Headers(scope=scope))
        app = self._app
        if problem is not None:
            app = PlainTextResponse(f"raftlog console: {problem}\n", status_code=403)
        await app(scope, receive, send_protected)

    def problem_of(self, method: str, headers: Headers) -> str | None:
        """Return why a request is refused, None if it is not."""
        # An unknown host name may be an attempt at DNS rebinding.
        name = host_name(headers)
        if not self._is_known(name):
            return _unknown_host_problem(name)
        if foreign_origin(headers) is not None:
            proxied = {
                "origin": headers["origin"],
                "host": headers.get("x-forwarded-host", "").partition(",")[0],
            }
            if foreign_origin(proxied) is not None:
                return (
                    "this request came from a page of another site, "
                    "or a proxy does not pass on the host name and port in Host"
                )
            name = host_name(proxied)
            if not self._is_known(name):
                return _unknown_host_problem(name)
        site = headers.get("sec-fetch-site", "none")
        if site in OWN_SITES:
            return None
        is_link = (
            headers.get("sec-fetch-mode") == "navigate"
            and headers.get("sec-fetch-dest") == "document"
        )
        # Another site may link to a page, but it may not embed one or submit a change.
        if method in SAFE_METHODS and is_link:
            return None
        return "this request came from a page of another site"

    def _is_known(self, name: str) -> bool:
        return name in self._hosts or name == "localhost" or is_address(name)


def _unknown_host_problem(name: str) -> str:
    return (
        f"the host name {name!r} is not known here; if it is right, "
        f"start the console with --allow-host {shell_command(name)}"
    )
