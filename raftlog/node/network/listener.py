"""Accepts connections, limits their number, and closes idle ones.

Also has the real network, `OsNetwork`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import socket
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from raftlog.base.config.node import Settings
from raftlog.base.config.security import SecurityProtocol
from raftlog.base.environment import ConnectionSlots, ListeningSocket, Network
from raftlog.base.errors import ConfigError, RaftlogError
from raftlog.base.system.sockets import CONNECT_OPTIONS, abort, check_unshared, duplicate
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.addresses import format_address, host_of, socket_problem
from raftlog.node.network.connection import Dispatcher, FastPath, ServerConnection
from raftlog.node.network.connection_budget import screen
from raftlog.node.network.connection_limits import ConnectionLimits
from raftlog.node.network.gate import Gate
from raftlog.node.network.latencies import Latencies
from raftlog.node.network.memory_budget import MemoryBudget
from raftlog.node.network.refusals import Refusals
from raftlog.node.network.security.sasl import MACHINE_TIME, Metadata, WallTime
from raftlog.node.network.session import Session

IDLE_CHECKS_PER_LIMIT: Final = 10  # Checks for idle connections within connections.max.idle.ms.
# If that setting has no limit, the buffers of an idle connection are freed after this time.
QUIET_MS: Final = 60_000
# After a restart all clients connect at the same time, and the kernel keeps up to this many
# waiting.
ACCEPT_BACKLOG: Final = 1024
CLOSE_WAIT_MS_MAX: Final = 1000  # Longest that `close` waits for responses to be sent.

_log = logging.getLogger(__name__)


class Listener:
    """One listening socket and its connections."""

    def __init__(
        self,
        network: Network,
        host: str,
        port: int,
        dispatcher: Dispatcher,
        *,
        listener_name: str,
        settings: Settings,
        metadata: Metadata = MetadataImage,
        wall_ms: WallTime = MACHINE_TIME,
        pause_ms_of: Callable[[str], int] = lambda host: 0,
        fast_path: FastPath | None = None,
        slots: ConnectionSlots | None = None,
        budget: MemoryBudget | None = None,
    ) -> None:
        """`metadata` returns the newest image, which has the users and delegation tokens.

        `wall_ms` is the clock by which those tokens expire. `pause_ms_of` gets the address of each
        new client, and returns its throttle time under the quota for new connections.
        """
        self._network = network
        self._host = host
        self._port = port
        self._dispatcher = dispatcher
        self._name = listener_name
        self._settings = settings.for_listener(listener_name)
        self._metadata = metadata
        self._credentials: tuple[object, object] = (None, None)  # As `follow` last saw them.
        self._wall_ms = wall_ms
        self._pause_ms_of = pause_ms_of
        self._fast_path = fast_path
        self._slots = slots
        self._budget = budget
        self._gate: Gate | None = None  # None for PLAINTEXT.
        self._refusals = Refusals(listener_name)
        self._socket: ListeningSocket | None = None
        # Each with its descriptor. A dict keeps the order, so that simulations are repeatable.
        self._connections: dict[ServerConnection, int | None] = {}
        self.limits = ConnectionLimits(listener_name, self._settings)
        self.latencies = Latencies()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._all_closed: asyncio.Event | None = None

    @property
    def port(self) -> int:
        """The actual port, after `start`. It differs from the setting if that is 0."""
        return self._port if self._socket is None else self._socket.port

    @property
    def connections(self) -> int:
        return len(self._connections)

    def copy_listening_sockets(self) -> list[socket.socket]:
        """Return copies of the listening sockets, which the caller closes. Thread-safe."""
        if not isinstance(self._socket, _OsListeningSocket):
            return []
        copies = [
            duplicate(descriptor, port=port, is_peer=lambda address: address is None)
            for descriptor, port in self._socket.ports_by_descriptor.items()
        ]
        return [copy for copy in copies if copy is not None]

    def shut_down_connections(self) -> int:
        """End all connections without the event loop, and return their number. Thread-safe.

        No response can be sent on them any more. The loop closes them when it finds their end.
        """
        count = 0
        for connection, descriptor in self._connections.copy().items():
            if descriptor is not None:
                count += _shut_down(descriptor, port=self.port, peer=connection.peer)
        return count

    def open_connections(self) -> Iterable[ServerConnection]:
        return self._connections.keys()

    def follow(self, image: MetadataImage, _: MetadataDelta) -> None:
        """End the sessions of deleted users and tokens. Call this with each new image."""
        users, tokens = self._credentials
        if image.scram is users and image.tokens is tokens:
            return
        self._credentials = image.scram, image.tokens
        for connection in tuple(self._connections):
            if isinstance(connection.session, Session):
                connection.session.end_if_revoked(image)

    def reconfigure(self, settings: Settings) -> None:
        """Apply new limits, certificates and users to new connections.

        Raises ConfigError if the settings of logins are wrong.
        """
        self._settings = settings.for_listener(self._name)
        self.limits.reconfigure(self._settings)
        if self._gate is not None:
            try:
                self._gate.reconfigure(settings)
            except ConfigError as error:
                raise ConfigError(f"listener {self._name}: {error}") from None

    async def start(self) -> None:
        """Accept connections.

        Raises RaftlogError if the address or the certificates can't be used.
        """
        if self._settings.protocol_of(self._name) is not SecurityProtocol.PLAINTEXT:
            try:
                self._gate = Gate(
                    self._settings, self._name, self._metadata, self._refusals.log, self._wall_ms
                )
            except ConfigError as error:
                raise type(error)(f"listener {self._name}: {error}") from None
        try:
            self._socket = await self._network.listen(self._accept, self._host, self._port)
        except OSError as error:
            raise RaftlogError(
                f"listener {self._name}: can't listen on {self._host}:{self._port}: "
                f"{socket_problem(error)}"
            ) from error
        if self.limits.addresses.names:
            await asyncio.get_running_loop().run_in_executor(None, self.limits.addresses.resolve)
        self._schedule_idle_check()

    async def close(self) -> None:
        """Stop accepting, cancel all handlers, and close the connections.

        A connection that has not sent its responses within CLOSE_WAIT_MS_MAX is aborted.
        """
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._socket is not None:
            self._socket.close()
        self._all_closed = asyncio.Event()
        if self._connections:
            for connection in tuple(self._connections):
                connection.abandon()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), CLOSE_WAIT_MS_MAX / 1000)
            for connection in tuple(self._connections):
                connection.abort()
        if self._socket is not None:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._socket.wait_closed(), CLOSE_WAIT_MS_MAX / 1000)

    def _accept(self) -> ServerConnection:
        return ServerConnection(
            self._dispatcher,
            listener_name=self._name,
            size_bytes_max=self._settings.socket_request_max_bytes,
            latencies=self.latencies,
            fast_path=self._fast_path,
            budget=self._budget,
            on_open=self._opened,
            on_lost=self._lost,
            on_refused=self._refusals.log,
        )

    def _opened(self, connection: ServerConnection) -> None:
        # Count the connection before any refusal, because `_lost` also runs for a refused one.
        self._connections[connection] = connection.descriptor()

        if self._all_closed is not None:  # It was accepted just before `close`.
            connection.close()
            return
        is_guest = self._slots is not None and not self._slots.take(connection, connection.abort)
        # `take` may have aborted this very connection, as the oldest guest.
        if is_guest and connection.is_closed:
            return
        is_beyond_limit = not self.limits.take(connection)
        if is_beyond_limit and connection.is_closed:
            return
        pause_ms = self._pause_ms_of(host_of(connection.peer))
        # Close it after the throttle time, so that the client does not reconnect at once (KIP-612).
        if pause_ms:
            self.limits.note_throttled(connection)
            connection.close_after(pause_ms)
            return

        connection.set_buffer_sizes(
            send_bytes=self._settings.socket_send_buffer_bytes,
            receive_bytes=self._settings.socket_receive_buffer_bytes,
        )
        if self._gate is not None:
            self._gate.admit(connection)
        if is_guest or is_beyond_limit:
            screen(connection, self._slots if is_guest else None, self.limits)

    def _lost(self, connection: ServerConnection) -> None:
        if self._slots is not None:
            self._slots.release(connection)
        self.limits.release(connection)
        self._connections.pop(connection, None)
        if self._all_closed is not None and not self._connections:
            self._all_closed.set()

    def _schedule_idle_check(self) -> None:
        self._idle_timer = asyncio.get_running_loop().call_later(self._quiet_s(), self._check_idle)

    def _quiet_s(self) -> float:
        """Return after which time without a request a connection's buffers are freed."""
        limit_ms = self._settings.connections_max_idle_ms
        return (limit_ms / IDLE_CHECKS_PER_LIMIT if limit_ms > 0 else QUIET_MS) / 1000

    def _check_idle(self) -> None:
        """Close the connections that exceed the idle limit, and free the buffers of quiet ones."""
        self._schedule_idle_check()  # First: an error must not end the checks.
        now_s = asyncio.get_running_loop().time()
        limit_ms = self._settings.connections_max_idle_ms
        limit_s = limit_ms / 1000 if limit_ms > 0 else math.inf
        quiet_s = self._quiet_s()
        for connection in tuple(self._connections):
            if connection.idle_s(now_s=now_s) > limit_s and not connection.is_upgraded:
                _log.debug("closing the idle connection of %s", connection.peer)
                # An earlier close is still waiting for the client to read its last response. That
                # response may keep a deleted file open, so abort.
                if connection.is_closed:
                    connection.abort()
                else:
                    connection.close()
            elif now_s - connection.active_at > quiet_s:
                connection.release_memory()


def _shut_down(descriptor: int, *, port: int, peer: str) -> bool:
    """Shut down a connection. Return False if it has ended already."""
    copy = duplicate(descriptor, port=port, is_peer=lambda address: format_address(address) == peer)
    if copy is None:
        return False
    with copy, contextlib.suppress(OSError):
        abort(copy)
    return True


class OsNetwork:
    """TCP of the operating system."""

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket:
        """Raises OSError if the address can't be used."""
        return await listen_on(factory, [host], port)

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        """Raises OSError if the connection fails."""
        return await asyncio.get_running_loop().create_connection(
            factory, host, port, **CONNECT_OPTIONS
        )


async def listen_on(
    factory: Callable[[], asyncio.BaseProtocol], hosts: Sequence[str], port: int
) -> ListeningSocket:
    """Listen on one port of these hosts. An empty host stands for all addresses. Raises OSError."""
    for host in hosts:
        check_unshared(host, port)
    server = await asyncio.get_running_loop().create_server(
        factory, hosts if all(hosts) else None, port, backlog=ACCEPT_BACKLOG
    )
    return _OsListeningSocket(server)


class _OsListeningSocket:
    def __init__(self, server: asyncio.Server) -> None:
        self._server = server
        _, port, *_ = server.sockets[0].getsockname()
        self.port: int = port
        self.ports_by_descriptor: dict[int, int] = {
            each.fileno(): each.getsockname()[1] for each in server.sockets
        }

    def close(self) -> None:
        self._server.close()

    async def wait_closed(self) -> None:
        await self._server.wait_closed()
