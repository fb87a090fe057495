"""The registry as an ASGI application: checks origin and login, and sends responses and errors."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from raftlog.clients.registry import errors
from raftlog.clients.registry.answers import Answer
from raftlog.clients.registry.errors import RegistryError
from raftlog.clients.registry.permissions import Permissions
from raftlog.clients.registry.registry import SchemaRegistry
from raftlog.clients.registry.request import RegistryRequest
from raftlog.clients.registry.web import foreign_origin, host_name, is_loopback

CONTENT_TYPE: Final = "application/vnd.schemaregistry.v1+json"
JSON: Final = "application/json"
NO_CONTENT: Final = 204

_log = logging.getLogger(__name__)


class App:
    def __init__(
        self,
        registry: SchemaRegistry,
        admit: Callable[[Request], Awaitable[Permissions]] | None = None,
        *,
        is_local: bool = True,
    ) -> None:
        """`admit` checks the login of a request, and returns what its user may do.

        `is_local` is True if the registry listens on a loopback address.
        """
        self._registry = registry
        self._admit = admit
        self._is_local = is_local

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        response = await self._respond(Request(scope, receive))
        await response(scope, receive, send)

    async def _respond(self, request: Request) -> Response:
        try:
            _check_origin(request, is_local=self._is_local)
            permissions = Permissions() if self._admit is None else await self._admit(request)
            answer = await Answer(self._registry, RegistryRequest(request), permissions).answer()
            if answer is None:
                return Response(status_code=NO_CONTENT)
            content = answer if isinstance(answer, bytes) else msgspec.json.encode(answer)
            return Response(content, media_type=_content_type(request.headers.get("accept", "")))
        except RegistryError as error:
            return _error_response(error)
        except Exception as error:
            _log.error(
                "%s %r failed: %s: %s",
                request.method,
                request.scope["path"],
                type(error).__name__,
                error,
            )
            _log.debug("traceback:", exc_info=error)
            return _error_response(
                RegistryError(errors.FAILED, f"unexpected {type(error).__name__}: {error}")
            )


def _error_response(error: RegistryError) -> Response:
    content = msgspec.json.encode({"error_code": error.code, "message": errors.short(str(error))})
    headers = (
        {"WWW-Authenticate": 'Basic realm="schema registry"'}
        if error.code == errors.UNAUTHORIZED
        else None
    )
    return Response(content, error.status, headers, CONTENT_TYPE)


def _content_type(accepted: str) -> str:
    """Return the content type of a response. Some clients accept only plain JSON."""
    return JSON if JSON in accepted and CONTENT_TYPE not in accepted else CONTENT_TYPE


def _check_origin(request: Request, *, is_local: bool) -> None:
    """Raise RegistryError for a cross-site request from a browser, or for DNS rebinding."""
    if (origin := foreign_origin(request.headers)) is not None:
        raise RegistryError(errors.DENIED, f"requests of the web page {origin} are refused")
    if not is_local:
        return
    name = host_name(request.headers)
    if not is_loopback(name):
        raise RegistryError(
            errors.DENIED,
            (
                f"only this machine reaches this registry, as localhost, not as {name}; "
                "see `raftlog registry --listen`"
            ),
        )
