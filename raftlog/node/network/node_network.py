"""The network of a node's process: TCP with remembered names, and with keepalives."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping, Sequence

from raftlog.base.environment import ListeningSocket
from raftlog.base.system.sockets import keep_alive
from raftlog.node.network.listener import OsNetwork, listen_on
from raftlog.node.network.names import Names, is_name


class NodeNetwork(OsNetwork):
    """An OsNetwork for connections that must last, and must open quickly in a failover."""

    def __init__(self, names: Names, bindings: Mapping[tuple[str, int], Sequence[str]]) -> None:
        """`bindings` has the addresses on which to listen in place of a host, by host and port."""
        self._names = names
        self._bindings = bindings
        # When an attempt at an address and port last failed, unless a later one has succeeded.
        self._failed_s: dict[tuple[str, int], float] = {}

    async def listen(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> ListeningSocket:
        return await listen_on(factory, self._bindings.get((host, port), [host]), port)

    async def connect(
        self, factory: Callable[[], asyncio.BaseProtocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        addresses = await self._names.addresses(host) if is_name(host) else [host]
        # A silent address uses up the caller's time, so the next attempt begins with another one.
        *others, last = sorted(addresses, key=lambda each: self._failed_s.get((each, port), -1.0))
        for address in others:
            with contextlib.suppress(OSError):
                return await self._connect_to(factory, address, port)
        return await self._connect_to(factory, last, port)

    async def _connect_to(
        self, factory: Callable[[], asyncio.BaseProtocol], address: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.BaseProtocol]:
        try:
            transport, protocol = await super().connect(factory, address, port)
        except OSError, asyncio.CancelledError:  # The caller's timeout cancels the attempt.
            self._failed_s[address, port] = asyncio.get_running_loop().time()
            raise
        self._failed_s.pop((address, port), None)
        if not transport.is_closing():
            keep_alive(transport.get_extra_info("socket"))
        return transport, protocol
