"""The HTTP listener of the metrics. Each connection has one request.

It is configured like a listener for Kafka's protocol, under the name METRICS. With the security
protocol SSL it has TLS. With SASL_SSL or SASL_PLAINTEXT, Prometheus must send a username and
password (`basic_auth`): those of a user of the mechanism PLAIN. These users are in the node's
settings, so the metrics can be read even if the cluster has failed.
"""

from __future__ import annotations

import asyncio
import base64
import re
import ssl
from collections.abc import Callable
from typing import Any, Final, cast

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import METRICS_LISTENER, Settings
from raftlog.base.environment import ConnectionSlots, ListeningSocket, Network
from raftlog.base.errors import ConfigError, RaftlogError
from raftlog.node.network.addresses import format_address, socket_problem
from raftlog.node.network.refusals import Refusals
from raftlog.node.network.security.certificates import TlsContext
from raftlog.node.network.security.login_turns import LoginTurns
from raftlog.node.network.security.sasl import LoginRefused, Plain, plain_users
from raftlog.node.network.security.tls import TlsTransport, tls_problem

REQUEST_BYTES_MAX: Final = 8192  # Longest request. Prometheus sends less.
REQUEST_TIMEOUT_S: Final = 10.0

_LOGIN: Final = re.compile(
    rb"\r\nauthorization:[ \t]*basic[ \t]+(?P<login>[a-z0-9+/=]+)[ \t]*\r\n", re.IGNORECASE
)
_UNAUTHORIZED: Final = (
    b'HTTP/1.1 401 Unauthorized\r\nWWW-Authenticate: Basic realm="raftlog"\r\n'
    b"Content-Length: 0\r\nConnection: close\r\n\r\n"
)


class ScrapeListener:
    """Accepts requests on `metrics.listener`."""

    def __init__(
        self,
        settings: Settings,
        network: Network,
        answer: Callable[[asyncio.Transport], None],
        *,
        slots: ConnectionSlots | None = None,
    ) -> None:
        """`answer` gets the transport of each request that may see the metrics.

        Raises ConfigError if a setting or file is wrong.
        """
        host, colon, port = (settings.metrics_listener or "").rpartition(":")
        if not (colon and port.isdigit()):
            raise ConfigError(
                f"setting 'metrics.listener' must be host:port, not {settings.metrics_listener!r}"
            )
        self._host = host.strip("[]")
        self._port = int(port)
        protocol = settings.protocol_of(METRICS_LISTENER)
        listener_settings = settings.for_listener(METRICS_LISTENER)
        self.tls = TlsContext(listener_settings, is_server=True) if protocol.has_tls else None
        self.users = plain_users(settings, METRICS_LISTENER) if protocol.has_sasl else None
        if self.users == {}:
            name = f"listener.name.{METRICS_LISTENER.lower()}.plain.sasl.jaas.config"
            raise ConfigError(
                f"listener {METRICS_LISTENER} needs a user for Prometheus: "
                f'{name}=PlainLoginModule required user_NAME="PASSWORD";'
            )
        self.failure_delay_s = listener_settings.connection_failed_authentication_delay_ms / 1000
        self.turns = LoginTurns()
        self.answer = answer
        self.slots = slots
        self.refusals = Refusals(METRICS_LISTENER)
        self.background = BackgroundTasks()
        self._network = network
        self._socket: ListeningSocket | None = None

    async def start(self) -> None:
        """Open the port. Raises RaftlogError if the address can't be used."""
        try:
            self._socket = await self._network.listen(lambda: _Scrape(self), self._host, self._port)
        except OSError as error:
            raise RaftlogError(
                f"metrics.listener: can't listen on {self._host}:{self._port}: "
                f"{socket_problem(error)}"
            ) from error

    async def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self.background.cancel()
        await self.background.wait()


class _Scrape(asyncio.BufferedProtocol):
    """One HTTP request. Only its Authorization header is read, so every path gets the metrics."""

    def __init__(self, listener: ScrapeListener) -> None:
        self._listener = listener
        self._request = bytearray(REQUEST_BYTES_MAX)
        self._size = 0
        self._peer = ""
        self._transport: Any = None
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._peer = format_address(transport.get_extra_info("peername"))
        self._timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, transport.close)
        self._transport = transport
        if self._listener.slots is not None:
            # A scrape is short, so it is served even as a guest (see connection_budget.py).
            self._listener.slots.take(self, cast(asyncio.Transport, transport).abort)
        if self._listener.tls is not None:
            self._transport = TlsTransport(
                cast(asyncio.Transport, transport), self, self._listener.turns
            )
            self._listener.background.spawn(self._encrypt(self._listener.tls))

    async def _encrypt(self, tls: TlsContext) -> None:
        try:
            await self._transport.shake_hands(await tls.current(), None)
        except ssl.SSLError as error:
            self._listener.refusals.log(
                self._peer, f"the TLS handshake failed: {tls_problem(error)}"
            )
        except OSError:
            self._transport.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        return memoryview(self._request)[self._size :]

    def buffer_updated(self, nbytes: int) -> None:
        self._size += nbytes
        head, end, _ = self._request[: self._size].partition(b"\r\n\r\n")
        if end:
            self._transport.pause_reading()
            self._handle(bytes(head) + b"\r\n")
        elif self._size == REQUEST_BYTES_MAX:
            self._transport.close()

    def _handle(self, head: bytes) -> None:
        try:
            self._log_in(head)
        except LoginRefused as refusal:
            self._listener.refusals.log(self._peer, f"the login failed: {refusal.why}")
            asyncio.get_running_loop().call_later(self._listener.failure_delay_s, self._refuse)
        else:
            self._listener.answer(self._transport)

    def _log_in(self, head: bytes) -> None:
        """Check the username and password, if the listener has users. Raises LoginRefused."""
        if self._listener.users is None:
            return
        found = _LOGIN.search(head)
        if found is None:
            raise LoginRefused("it sent no username and password")
        try:
            login = base64.b64decode(found["login"], validate=True)
        except ValueError as error:
            raise LoginRefused(str(error)) from None
        # Convert `name:password` to the message of SASL/PLAIN.
        Plain(self._listener.users).step(b"\0" + login.replace(b":", b"\0", 1))

    def _refuse(self) -> None:
        self._transport.write(_UNAUTHORIZED)
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._listener.slots is not None:
            self._listener.slots.release(self)
        if self._timer is not None:
            self._timer.cancel()
