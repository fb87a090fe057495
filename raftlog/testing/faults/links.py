"""The connections of the nodes of a test's cluster, which a fault can silence.

A silent connection stays open. Nothing is read from it, and what the node writes is sent when the
silence ends. So the other end sees what it would see if the node's process was suspended, or if the
network lost all packets.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, Final

from raftlog.base.environment import Buffer, ListeningSocket, Network
from raftlog.base.ids import NodeId

# The transport's methods that a silent link replaces, and those that it keeps.
_REPLACED: Final = ("write", "writelines", "pause_reading", "resume_reading", "close")
_KEPT: Final = ("abort", "get_extra_info", "is_closing")


class Link:
    """The transport of a connection of `node_id`.

    `peer` is the node that it has connected to, None for an accepted connection.
    """

    def __init__(self, transport: Any, node_id: NodeId, peer: NodeId | None) -> None:
        self.node_id = node_id
        self.peer = peer
        self.ends = transport.get_extra_info("sockname"), transport.get_extra_info("peername")
        self._transport = transport
        self._unsent: list[Buffer] = []
        self._is_reading = True
        self._is_silent = False
        # If the node closes a silent link, this duplicate keeps the socket open for the other end.
        self._descriptor: int | None = None
        self._bind(transport, _KEPT + _REPLACED)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def _bind(self, target: Any, names: Iterable[str]) -> None:
        """Bind methods of `target` directly, so that a link adds no cost to their calls."""
        for name in names:
            setattr(self, name, getattr(target, name))

    @property
    def is_closed(self) -> bool:
        """True if both ends know that the connection is closed."""
        return self._descriptor is None and bool(self._transport.is_closing())

    def set_silent(self, is_silent: bool) -> None:
        if is_silent == self._is_silent:
            return
        self._is_silent = is_silent
        transport = self._transport
        if is_silent:
            self._is_reading = transport.is_reading()
            transport.pause_reading()
            self._bind(_SilentTransport(self), _REPLACED)
            return
        self._bind(transport, _REPLACED)
        if self._descriptor is not None:
            socket.close(self._descriptor)
            self._descriptor = None
        elif not transport.is_closing():
            # uvloop raises this if an error has closed the socket, and it has not said so yet.
            with suppress(RuntimeError):
                transport.writelines(self._unsent)
                if self._is_reading:
                    transport.resume_reading()
        self._unsent.clear()

    def get_write_buffer_size(self) -> int:
        size: int = self._transport.get_write_buffer_size()
        return size + sum(map(len, self._unsent))


class _SilentTransport:
    """Replaces the transport's methods while a link is silent."""

    def __init__(self, link: Link) -> None:
        self._link = link

    def write(self, data: Buffer) -> None:
        self._link._unsent.append(bytes(data))

    def writelines(self, buffers: Iterable[Buffer]) -> None:
        self._link._unsent.extend(map(bytes, buffers))

    def pause_reading(self) -> None:
        self._link._is_reading = False

    def resume_reading(self) -> None:
        self._link._is_reading = True

    def close(self) -> None:
        """Close this end. The other end learns of it when the silence ends."""
        link = self._link
        if not link._transport.is_closing():
            link._descriptor = socket.dup(link._transport.get_extra_info("socket").fileno())
            link._transport.abort()


type Silence = Callable[[Link], bool]  # True for each link that has to be silent.


class Links:
    """The open connections of all nodes."""

    def __init__(
        self,
        node_at: Callable[[int], NodeId | None],
        on_accepted: Callable[[asyncio.BaseProtocol, Callable[[], bool]], None],
    ) -> None:
        """Begin without any connections.

        Args:
            node_at: Returns the node that listens on a port.
            on_accepted: Called for each accepted connection, with its protocol and a function
                that returns True if a node has opened the connection.
        """
        self._node_at = node_at
        self._on_accepted = on_accepted
        self._open: dict[Link, None] = {}
        self._silences: list[Silence] = []

    def network_of(self, node_id: NodeId, network: Network) -> Network:
        return _NodeNetwork(self, node_id, network)

    def silence(self, silence: Silence) -> Callable[[], None]:
        """Silence links from now on, new ones too. Return the function that ends it."""

        def end() -> None:
            self._silences.remove(silence)
            self._update()

        self._silences.append(silence)
        self._update()
        return end

    def _update(self) -> None:
        for link in list(self._open):
            self._update_link(link)

    def _update_link(self, link: Link) -> None:
        link.set_silent(any(silence(link) for silence in self._silences))
        if link.is_closed:
            del self._open[link]

    def _is_of_node(self, accepted: Link | None) -> bool:
        """True if a node has opened the connection.

        Both ends are compared: connections to different ports may have the same source port.
        """
        return accepted is not None and any(
            link.peer is not None and link.ends == accepted.ends[::-1] for link in self._open
        )

    def watch(
        self, protocol: asyncio.BaseProtocol, node_id: NodeId, port: int | None = None
    ) -> asyncio.BaseProtocol:
        """Put a link between a protocol and its transport.

        `port` is the one that the node connects to.
        """
        made = protocol.connection_made
        lost = protocol.connection_lost
        link: Link | None = None

        def connection_made(transport: Any) -> None:
            nonlocal link
            link = Link(transport, node_id, None if port is None else self._node_at(port))
            self._open[link] = None
            self._update_link(link)
            made(link)  # type: ignore[arg-type]

        def connection_lost(exc: Exception | None) -> None:
            if link is not None and link.is_closed:
                self._open.pop(link, None)
            lost(exc)

        protocol.connection_made = connection_made  # type: ignore[method-assign]
        protocol.connection_lost = connection_lost  # type: ignore[method-assign]
        if port is None:
            self._on_accepted(protocol, lambda: self._is_of_node(link))
        return protocol


class _NodeNetwork:
    """`environment.Network` of one node."""

    def __init__(self, links: Links, node_id: NodeId, network: Network) -> None:
        self._links = links
        self._node_id = node_id
        self._network = network

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket:
        return await self._network.listen(
            lambda: self._links.watch(factory(), self._node_id), host, port
        )

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        return await self._network.connect(
            lambda: self._links.watch(factory(), self._node_id, port), host, port
        )
