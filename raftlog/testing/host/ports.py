"""The network of a test's cluster: the operating system's, on ports that are reserved for its
nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections import deque
from collections.abc import Callable
from typing import Final

from raftlog.environment import ListeningSocket
from raftlog.errors import RaftlogError
from raftlog.network.addresses import socket_problem
from raftlog.network.listener import ACCEPT_BACKLOG, OsNetwork
from raftlog.system.sockets import BOUND_PORT_REFUSES, allow_restart, check_unshared, forget_unsent
from raftlog.testing.host.sockets import socket_type

HOST: Final = "127.0.0.1"
# Ports. Linux chooses among about 7,000 at first, so most of those stay available.
REMEMBERED_MAX: Final = 2000
TRIES_MAX: Final = 50

# The last ports of this process's clusters. A client that a test has left open keeps connecting to
# its port, and must not reach a later cluster.
_used: Final[deque[int]] = deque(maxlen=REMEMBERED_MAX)


class ReservedPorts(OsNetwork):
    """Reserves ports before the nodes start, because each must know the ports of the others, and
    while a node is down.
    """

    def __init__(self) -> None:
        """Raises RaftlogError if a tool blocks the sockets."""
        self.socket_type = socket_type()
        self._held: dict[int, socket.socket] = {}

    def hold(self, port: int, *, was_ours: bool = False) -> int:
        """Reserve a port, or any for 0, and return it.

        A node keeps its port even if a client has got the same number on another address.
        """
        taken = self._bound(port, was_ours=was_ours) if port else self._bound_to_unused()
        port = taken.getsockname()[1]
        self._held[port] = taken
        if not was_ours:
            _used.append(port)
        return port

    def _bound_to_unused(self) -> socket.socket:
        """Return a socket on a port that no recent cluster has had, unless the system offers no
        such port.
        """
        # They stay bound meanwhile, so that the system offers others.
        with contextlib.ExitStack() as rejected:
            for _ in range(TRIES_MAX):
                taken = self._bound(0)
                if taken.getsockname()[1] not in _used:
                    return taken
                rejected.enter_context(taken)
        return self._bound(0)

    def _bound(self, port: int, *, was_ours: bool = False) -> socket.socket:
        taken = self.socket_type(socket.AF_INET, socket.SOCK_STREAM)
        allow_restart(taken)
        try:
            if not was_ours:
                check_unshared(HOST, port)
            taken.bind((HOST, port))
            if not BOUND_PORT_REFUSES:
                taken.listen(ACCEPT_BACKLOG)
        except OSError as error:
            taken.close()
            raise RaftlogError(f"can't listen on port {port}: {socket_problem(error)}") from None
        taken.setblocking(False)
        return taken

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
