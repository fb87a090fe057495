"""The network of a test's cluster: real sockets, on ports that are reserved for its nodes."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raftlog.base.environment import ListeningSocket
from raftlog.base.errors import RaftlogError
from raftlog.base.system.sockets import (
    BOUND_PORT_REFUSES,
    allow_restart,
    check_unshared,
    forget_unsent,
)
from raftlog.node.network.addresses import socket_problem
from raftlog.node.network.listener import ACCEPT_BACKLOG, OsNetwork
from raftlog.testing.host.sockets import socket_type

HOST: Final = "127.0.0.1"
# How many recent ports are avoided. Linux chooses among about 7,000 at first, so most stay free.
REMEMBERED_MAX: Final = 2000
TRIES_MAX: Final = 50

# The last ports of this process's clusters. A client that a test has left open keeps connecting to
# its port, and must not reach a later cluster.
_recent_ports: Final[deque[int]] = deque(maxlen=REMEMBERED_MAX)


class ReservedPorts(OsNetwork):
    """A network that holds the ports of nodes that are not running.

    Ports are reserved before the nodes start, because each node must know the ports of the others.
    They are reserved again while a node is down, so that it can restart on them.
    """

    def __init__(self) -> None:
        """Raises RaftlogError if a tool blocks the sockets."""
        self.socket_type = socket_type()
        self._held: dict[int, socket.socket] = {}

    def hold(self, port: int, *, was_ours: bool = False) -> int:
        """Reserve a port and return it. 0 chooses a free port.

        `was_ours` skips the check for other users of the port number: a node keeps its port even
        if a client has since got the same number on another address.
        """
        reserved = self._bound(port, was_ours=was_ours) if port else self._bound_to_unused()
        port = int(reserved.getsockname()[1])
        self._held[port] = reserved
        if not was_ours:
            _recent_ports.append(port)
        return port

    def _bound_to_unused(self) -> socket.socket:
        """Return a socket on a free port, if possible one that no recent cluster has used."""
        # Rejected ports stay bound until the end, so that the system offers different ones.
        with contextlib.ExitStack() as rejected:
            for _ in range(TRIES_MAX):
                reserved = self._bound(0)
                _, port = reserved.getsockname()
                if port not in _recent_ports:
                    return reserved
                rejected.enter_context(reserved)
        return self._bound(0)

    def _bound(self, port: int, *, was_ours: bool = False) -> socket.socket:
        reserved = self.socket_type(socket.AF_INET, socket.SOCK_STREAM)
        allow_restart(reserved)
        try:
            if not was_ours:
                check_unshared(HOST, port)
            reserved.bind((HOST, port))
            if not BOUND_PORT_REFUSES:
                reserved.listen(ACCEPT_BACKLOG)
        except OSError as error:
            reserved.close()
            raise RaftlogError(f"can't listen on port {port}: {socket_problem(error)}") from None
        reserved.setblocking(False)
        return reserved

    def hold_while_down(self, port: int) -> None:
        """Reserve the port of a node that has ended, so that connections to it fail at once.

        Call this on the cluster's loop.
        """
        held = self._held[self.hold(port, was_ours=True)]
        if not BOUND_PORT_REFUSES:
            asyncio.get_running_loop().add_reader(held.fileno(), _reset_connection, held)

    def close(self) -> None:
        for held in self._held.values():
            held.close()
        self._held.clear()

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket:
        held = self._held.pop(port, None)
        if held is None:
            return await super().listen(factory, host, port)
        asyncio.get_running_loop().remove_reader(held.fileno())
        server = await asyncio.get_running_loop().create_server(
            factory, sock=held, backlog=ACCEPT_BACKLOG
        )
        return _Listening(server, port)

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        loop = asyncio.get_running_loop()
        if not isinstance(loop, asyncio.SelectorEventLoop):  # uvloop does not use Python's sockets.
            return await super().connect(factory, host, port)
        opened = self.socket_type(socket.AF_INET, socket.SOCK_STREAM)
        try:
            opened.setblocking(False)
            await loop.sock_connect(opened, (host, port))
            return await loop.create_connection(factory, sock=opened)
        except BaseException:
            opened.close()
            raise


def _reset_connection(listener: socket.socket) -> None:
    with contextlib.suppress(OSError), listener.accept()[0] as connection:
        forget_unsent(connection)


class _Listening:
    def __init__(self, server: asyncio.Server, port: int) -> None:
        self._server = server
        self.port = port

    def close(self) -> None:
        self._server.close()

    async def wait_closed(self) -> None:
        await self._server.wait_closed()


def role_settings(
    node_id: int, voters: Sequence[int], ports: Mapping[int, Sequence[int]]
) -> dict[str, str]:
    """Return a node's id, roles and addresses. Each node has a broker and a controller port."""
    broker_port, controller_port = ports[node_id]
    is_voter = node_id in voters
    listeners = f"PLAINTEXT://{HOST}:{broker_port}"
    if is_voter:
        listeners += f",CONTROLLER://{HOST}:{controller_port}"
    voter_addresses = []
    for voter in voters:
        _, voter_port = ports[voter]
        voter_addresses.append(f"{voter}@{HOST}:{voter_port}")
    return {
        "node.id": str(node_id),
        "process.roles": "broker,controller" if is_voter else "broker",
        "listeners": listeners,
        "controller.quorum.voters": ",".join(voter_addresses),
    }
