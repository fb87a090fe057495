"""PURE: who may write. Checks the token, the origin of a web page, and the host name."""

from __future__ import annotations

import base64
import hmac
import re
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final

from raftlog.base.text.decoding import encode_argument
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.registry.web import foreign_origin, host_name, is_address

from .refusals import FailedLogin, Refusal
from .request import Request

ANY_ORIGIN: Final = "*"
HIDDEN_ORIGIN: Final = "null"  # Browsers send it for local files, and under some policies.
ORIGIN: Final = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+.-]{0,30})://"
    r"(?:[a-z0-9_.-]{1,253}|\[[0-9a-f:.]{2,45}\])(?::[0-9]{1,5})?"
)
DEFAULT_PORTS: Final = {"http": ":80", "https": ":443"}
PREFLIGHT_HEADERS: Final = (
    (b"access-control-allow-methods", b"POST, PUT"),
    (b"access-control-allow-private-network", b"true"),
    (b"access-control-max-age", b"7200"),
)


class Access:
    """The checks that need no body.

    `is_local` means that only its loopback address protects the server. It then refuses host names,
    because a page can point its own name at 127.0.0.1 (DNS rebinding).
    """

    def __init__(
        self, *, tokens: Sequence[str] = (), origins: Sequence[str] = (), is_local: bool
    ) -> None:
        """Raises InvalidArgument."""
        assert all(tokens)
        self._tokens = [encode_argument(token) for token in tokens]
        self._origins = frozenset(map(_as_browsers_write, origins))
        self._is_local = is_local

    def check(self, request: Request) -> None:
        """Raise Refusal unless the request may continue."""
        if self._is_local and not _is_safe_host(request.headers.get("host", "localhost")):
            raise Refusal(
                403,
                "host",
                "the request names another host; send it to 127.0.0.1 or localhost, "
                "or start the server with a token, --verify or --public",
            )
        origin = foreign_origin(request.headers)
        if origin is not None and not self._allows(origin):
            raise Refusal(403, "origin", _origin_problem(origin))
        # A browser sends no credentials in a preflight.
        if self._tokens and request.method != "OPTIONS":
            self._check_token(request)

    def answer_headers(self, request: Request) -> list[tuple[bytes, bytes]]:
        """Return the CORS headers, which let an allowed page send and read the answer."""
        origin = request.headers.get("origin")
        if origin is None or not self._allows(origin):
            return []
        # A beacon is sent with credentials. With `*` as the origin, Chromium silently drops it.
        headers = [
            (b"access-control-allow-origin", origin.encode("latin-1")),
            (b"access-control-allow-credentials", b"true"),
            (b"access-control-expose-headers", b"Retry-After"),
            (b"vary", b"Origin"),
        ]
        if request.method == "OPTIONS":
            headers += PREFLIGHT_HEADERS
            if wanted := request.headers.get("access-control-request-headers"):
                headers.append((b"access-control-allow-headers", wanted.encode("latin-1")))
        return headers

    def _allows(self, origin: str) -> bool:
        return origin.lower() in self._origins or ANY_ORIGIN in self._origins

    def _check_token(self, request: Request) -> None:
        kind: type[Refusal] = Refusal
        problem = "the request has no token"
        for given in _tokens_in(request):
            if any(hmac.compare_digest(given, token) for token in self._tokens):
                request.is_proven = True
                return
            kind = FailedLogin
            problem = "the token is wrong"
        raise kind(
            401,
            "token",
            f"{problem}; send the server's token as `Authorization: Bearer TOKEN`, "
            "as the password of a Basic login, or as ?token=TOKEN",
        )


def challenge_for(request: Request) -> tuple[bytes, bytes]:
    """Return the header of a 401.

    Many programs send their password only after a Basic challenge. A browser would show the visitor
    a login dialog.
    """
    scheme = b"Bearer" if "origin" in request.headers else b"Basic"
    return b"www-authenticate", scheme + b' realm="raftlog"'


def _tokens_in(request: Request) -> Iterator[bytes]:
    if token := request.query.get("token"):
        yield encode_argument(token)
        # In a URL, + means a space. People paste tokens in base64 without escaping it.
        yield encode_argument(token.replace(" ", "+"))
    scheme, _, credentials = request.headers.get("authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        yield credentials.encode("latin-1").strip()
    elif scheme.lower() == "basic":
        try:
            login = base64.b64decode(credentials)
        except ValueError:
            return
        yield login.partition(b":")[2]


@lru_cache(maxsize=16)  # Parsing an address costs more than all other checks of a request.
def _is_safe_host(host: str) -> bool:
    name = host_name({"host": host})
    return name == "localhost" or is_address(name)


def _as_browsers_write(origin: str) -> str:
    if origin in (ANY_ORIGIN, HIDDEN_ORIGIN):
        return origin
    found = ORIGIN.fullmatch(origin.lower().removesuffix("/"))
    if found is None:
        raise InvalidArgument(
            f"{origin!r} is not an origin; give what `location.origin` is in the page, "
            "such as https://shop.example or http://localhost:3000"
        )
    return found[0].removesuffix(DEFAULT_PORTS.get(found["scheme"], ""))


def _origin_problem(origin: str) -> str:
    if ORIGIN.fullmatch(origin):
        return f"pages of {origin} may not write; if that site is yours, add --origin {origin}"
    return (
        "the page hides its origin, as a local file or a strict Referrer-Policy can; load it "
        "from a web server that --origin names, and use fetch instead of sendBeacon"
    )
