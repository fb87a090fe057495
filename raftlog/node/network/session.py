"""The SASL authentication and re-authentication of one client.

A `Session` replaces the connection's dispatcher until the client has logged in, and again when the
session has expired. So only ApiVersions and the SASL requests are handled without a valid login.
A SCRAM session ends at once when its user or its token is deleted.

Source: KIP-43, KIP-152, KIP-368.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.config.security import OAUTHBEARER, check_mechanisms
from raftlog.base.errors import ErrorCode
from raftlog.base.extras import needed_for
from raftlog.base.protocol.apis import API_VERSIONS, ApiKey, api_name
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.messages import Fields, decode_request, encode_response
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.security.scram import MECHANISMS
from raftlog.node.network.connection import Dispatcher, RequestContext, Response, ServerConnection
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.sasl import (
    Exchange,
    LoginRefused,
    Metadata,
    Plain,
    Scram,
    Step,
    WallTime,
    plain_users,
)

LOGIN_APIS: Final = (ApiKey.SASL_HANDSHAKE, ApiKey.SASL_AUTHENTICATE)
# A client must be logged in after this time, unless this node has not answered it yet.
LOGIN_MS_MAX: Final = 30_000

type OnRefused = Callable[[str, str], None]


class Logins:
    """How clients log in to one listener."""

    def __init__(
        self,
        settings: Settings,
        listener: str,
        metadata: Metadata,
        on_refused: OnRefused,
        wall_ms: WallTime,
    ) -> None:
        """`on_refused` gets the address of each client that is refused, and the reason.

        Raises ConfigError.
        """
        self._listener = listener
        self._metadata = metadata
        self._wall_ms = wall_ms
        self.on_refused = on_refused
        self.mechanisms: Mapping[str, Callable[[], Exchange]] = {}
        self.reconfigure(settings)

    def reconfigure(self, settings: Settings) -> None:
        """Use these mechanisms and users for the next logins.

        If they are wrong, raise ConfigError and keep the old ones.
        """
        self.mechanisms = _mechanisms(
            settings, self._listener, self._metadata, self._wall_ms, self.mechanisms
        )
        self.settings = settings.for_listener(self._listener)
        self.lifetimes_ms = {
            name: settings.for_listener(self._listener, name).connections_max_reauth_ms
            for name in self.mechanisms
        }

    def begin(self, connection: ServerConnection, turns: LoginTurns) -> None:
        """Make a client log in before its other requests are handled."""
        connection.turns = turns
        connection.session = Session(self, connection)


class Session:
    """The logins on one connection.

    After the first one, the user and the mechanism can't change.
    """

    def __init__(self, logins: Logins, connection: ServerConnection) -> None:
        self._logins = logins
        self._connection = connection
        self._loop = asyncio.get_running_loop()
        # Handles the requests of a client that is logged in.
        self._serve: Dispatcher = connection.dispatcher
        self._failure_delay_s = logins.settings.connection_failed_authentication_delay_ms / 1000
        self._mechanism = ""
        self._exchange: Exchange | None = None
        self._completed: Exchange | None = None  # The latest successful login.
        self._is_logged_in = False
        self._is_refused = False
        self._timer = self._loop.call_later(LOGIN_MS_MAX / 1000, self._check_time)
        connection.on_close(lambda: self._timer.cancel())
        connection.dispatcher = self._dispatch
        connection.limit_requests(logins.settings.sasl_server_max_receive_size)

    def _dispatch(self, context: RequestContext, body: memoryview) -> Any:
        """Handle a request of a client that is not logged in.

        The connection is closed if it does not belong to a login.
        """
        if self._is_refused:
            return None
        if context.api_key in LOGIN_APIS:
            return self.log_in(context, body)
        if context.api_key == ApiKey.API_VERSIONS and self._exchange is None:
            return self._serve(context, body)
        state = "is not logged in any more" if self._is_logged_in else "has not logged in"
        self._refuse(f"it {state}, but sent {api_name(context.api_key)}")
        self._connection.close()
        return None

    def log_in(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Answer SaslHandshake v0-v1 (key 17) and SaslAuthenticate v0-v2 (key 36)."""
        low, high = API_VERSIONS[context.api_key]
        if not low <= context.api_version <= high:
            raise MalformedFrame(
                f"{api_name(context.api_key)} v{context.api_version} is not supported"
            )
        request = decode_request(context.api_key, context.api_version, body)
        wait = None
        if self._exchange is not None and context.api_key == ApiKey.SASL_AUTHENTICATE:
            wait = self._exchange.ready(bytes(request.auth_bytes))
        if wait is None:
            return self._answer(context, request)
        return self._answer_after(wait, context, request)

    async def _answer_after(
        self, wait: Awaitable[None], context: RequestContext, request: Fields
    ) -> Response:
        await wait
        response = self._answer(context, request)
        return await response if inspect.isawaitable(response) else response

    def _answer(self, context: RequestContext, request: Fields) -> Response | Awaitable[Response]:
        answer = (
            self._choose(context, request)
            if context.api_key == ApiKey.SASL_HANDSHAKE
            else self._authenticate(request)
        )
        response = [
            encode_response(context.api_key, context.api_version, context.correlation_id, answer)
        ]
        return response if answer["error_code"] == ErrorCode.none else self._end_with(response)

    async def _end_with(self, response: Response) -> Response:
        """Send an error response after the delay for failed logins, then close the connection."""
        await asyncio.sleep(self._failure_delay_s)
        self._connection.finish()
        return response

    def _choose(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer SaslHandshake, in which the client chooses the mechanism."""
        name = request.mechanism
        offered = self._logins.mechanisms
        if name not in offered or (self._is_logged_in and name != self._mechanism):
            self._refuse(f"it wants the SASL mechanism {name!r}, which is not offered")
            return {"error_code": ErrorCode.unsupported_sasl_mechanism, "mechanisms": list(offered)}
        # Creating the exchange may raise, and then the mechanism must stay unchanged.
        self._exchange = offered[name]()
        self._mechanism = name
        # After a handshake in version 0, the SASL messages come without Kafka's headers.
        if context.api_version == 0:
            self._connection.take_raw(self._authenticate_raw)
        return {"error_code": ErrorCode.none, "mechanisms": list(offered)}

    def _authenticate(self, request: Fields) -> Mapping[str, Any]:
        if self._exchange is None:
            self._refuse("it sent SaslAuthenticate without SaslHandshake")
            return {
                "error_code": ErrorCode.illegal_sasl_state,
                "error_message": "SaslAuthenticate needs a SaslHandshake before",
                "auth_bytes": b"",
            }
        try:
            step = self._exchange.step(bytes(request.auth_bytes))
            lifetime_ms = 0 if step.principal is None else self._complete(step)
        except LoginRefused as refusal:
            self._refuse(f"the login failed: {refusal.why}")
            return {
                "error_code": ErrorCode.sasl_authentication_failed,
                "error_message": str(refusal),
                "auth_bytes": b"",
            }
        return {
            "error_code": ErrorCode.none,
            "error_message": None,
            "auth_bytes": step.answer,
            "session_lifetime": lifetime_ms,
        }

    def _authenticate_raw(self, message: bytes) -> None:
        """Answer a message of a client that used SaslHandshake v0."""
        if self._exchange is None or self._is_refused:
            return
        try:
            step = self._exchange.step(message)
            if step.principal is not None:
                self._complete(step)
        except LoginRefused as refusal:
            self._refuse(f"the login failed: {refusal.why}")
            self._loop.call_later(self._failure_delay_s, self._connection.close)
        else:
            # After the last message of the login, frames have Kafka's headers again.
            on_frame = self._authenticate_raw if step.principal is None else None
            send = self._connection.take_raw(on_frame)
            send([step.answer])

    def _complete(self, step: Step) -> int:
        """Complete a login, so that the client's requests are served.

        Return the time until it must log in again, in ms, or 0. Raises LoginRefused.
        """
        assert step.principal is not None
        connection = self._connection
        if self._is_logged_in and step.principal != connection.principal:
            raise LoginRefused(
                f"Cannot change principals during re-authentication from {connection.principal}: "
                f"{step.principal}"
            )
        # The shorter of the listener's limit and the token's lifetime. 0 and None mean no limit.
        limits_ms = (self._logins.lifetimes_ms.get(self._mechanism, 0), step.lifetime_ms)
        lifetime_ms = min((limit for limit in limits_ms if limit), default=0)

        connection.principal = step.principal
        connection.dispatcher = self._serve
        connection.limit_requests(self._logins.settings.socket_request_max_bytes)
        self._completed = self._exchange
        self._exchange = None
        self._is_logged_in = True
        connection.turns = None
        self._timer.cancel()
        if lifetime_ms:
            self._timer = self._loop.call_later(lifetime_ms / 1000, self._expire)
        return lifetime_ms

    def end_if_revoked(self, image: MetadataImage) -> None:
        """Close the connection if its user or token is deleted, even in the middle of a login."""
        is_revoked = any(
            isinstance(exchange, Scram) and exchange.is_revoked(image)
            for exchange in (self._completed, self._exchange)
        )
        if not is_revoked or self._is_refused:
            return
        self._refuse("its user or its delegation token was deleted")
        self._expire()
        if self._connection.waits_only_for(ApiKey.ALTER_USER_SCRAM_CREDENTIALS):
            self._connection.finish()  # A user that deletes itself still gets the response.
        else:
            # No further response may be sent: it could have new records, or a new token.
            self._connection.abort()

    def _expire(self) -> None:
        """From now on, only another login is accepted."""
        self._connection.dispatcher = self._dispatch

    def _check_time(self) -> None:
        """Close the connection if the login is overdue, unless the client waits for this node."""
        if self._connection.requests_in_flight:
            self._timer = self._loop.call_later(LOGIN_MS_MAX / 1000, self._check_time)
        else:
            self._refuse(f"it did not log in within {LOGIN_MS_MAX} ms")
            self._connection.close()

    def _refuse(self, reason: str) -> None:
        self._is_refused = True
        self._logins.on_refused(self._connection.peer, reason)


def _mechanisms(
    settings: Settings,
    listener: str,
    metadata: Metadata,
    wall_ms: WallTime,
    present: Mapping[str, Callable[[], Exchange]],
) -> Mapping[str, Callable[[], Exchange]]:
    """Return the mechanisms that a listener offers, each with a function that begins a login.

    `present` are those that it has offered so far. Raises ConfigError.
    """
    offered: dict[str, Callable[[], Exchange]] = {}
    names = settings.for_listener(listener).sasl_enabled_mechanisms
    check_mechanisms(listener, names)
    for name in names:
        if name in MECHANISMS:
            offered[name] = partial(
                Scram, name, metadata, settings.delegation_token_secret_key, wall_ms
            )
        elif name in present and name == OAUTHBEARER:
            # Its settings can't change at run time, and it has the keys of the identity provider.
            offered[name] = present[name]
        elif name == OAUTHBEARER:
            with needed_for("OAUTHBEARER"):
                # Imported here because that takes time, and only these listeners need it.
                from raftlog.node.network.security.tokens import Issuer, OAuthBearer

            offered[name] = partial(OAuthBearer, Issuer(settings.for_listener(listener, name)))
        else:
            offered[name] = partial(Plain, plain_users(settings, listener))
    return offered
