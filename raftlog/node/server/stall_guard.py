"""Sends the clients of a broker away while its event loop is stalled and others have taken over.

The kernel keeps the connections of such a broker open, and even accepts new ones. So its clients
would wait for their own timeouts, although their partitions have new leaders.

The guard needs evidence: another broker must say that this one is fenced. So it does nothing for
the only broker, for the last survivor, or if all brokers stall together.

This runs in the thread of stall_watch.py, and the node's loop may wake up at any moment. So it uses
only the node's immutable values, and methods that say that they are thread-safe.
"""

from __future__ import annotations

import asyncio
import contextlib
import encodings.idna  # noqa: F401 - the first host name would import it, perhaps from a hung disk
import logging
import socket
from collections.abc import Callable, Collection

from raftlog.base.ids import NodeId, Offset
from raftlog.base.system.sockets import forget_unsent
from raftlog.node.broker.links.probes import Prober
from raftlog.node.core.metadata.entities import Broker
from raftlog.node.core.metadata.features import PROBES_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.core.progress import TICK_MS
from raftlog.node.core.replication.links import Link, neighbours_of
from raftlog.node.network.listener import Listener
from raftlog.node.network.names import Names
from raftlog.node.network.node_network import NodeNetwork
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.server.node import Node

logger = logging.getLogger(__name__)


class StallGuard:
    """Guards the broker listeners of one node."""

    def __init__(self, node: Node, names: Names) -> None:
        self._node = node
        self._names = names

    async def run(self, *, is_stalled: Callable[[], bool]) -> None:
        """Guard the broker during one stall. Cancel this when the stall has ended."""
        broker = self._node.broker
        if broker is None or not broker.is_serving:
            return
        await self._wait_until_fenced(broker.replicas.login.for_other_loop())
        if is_stalled():
            await send_clients_away(broker.listeners.values(), is_stalled=is_stalled)

    async def _wait_until_fenced(self, login: PeerLogin) -> None:
        """Probe several brokers in each tick, until one says that this broker is fenced."""
        settings = self._node.settings
        listener = settings.inter_broker_listener_name
        image = self._node.image
        network = NodeNetwork(self._names.for_other_loop(), bindings={})
        fenced = asyncio.Event()

        def on_fenced(metadata_offset: Offset) -> None:
            # A broker that is behind may still show an earlier fencing.
            if metadata_offset >= image.offset:
                fenced.set()

        probers = [
            Prober(
                network,
                login,
                Link(machine=peer.machine, lag_ms_max=settings.replica_lag_time_max_ms),
                own_id=settings.node_id,
                peer_id=peer.node_id,
                address=(peer.endpoints[listener].host, peer.endpoints[listener].port),
                on_fenced=on_fenced,
                on_timeout=lambda: None,
            )
            for peer in _witnesses(image, own_id=settings.node_id, listener=listener)
        ]
        try:
            while not fenced.is_set():
                for prober in probers:
                    prober.probe(is_padded=False, reconnects=False)
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_MS / 1000):
                        await fenced.wait()
        finally:
            for prober in probers:
                prober.disconnect()


def _witnesses(image: MetadataImage, *, own_id: NodeId, listener: str) -> list[Broker]:
    """Return the brokers to ask. Some are fenced, because they may return during the stall."""
    peers = [
        peer
        for peer in image.brokers.values()
        if peer.node_id != own_id and PROBES_FEATURE in peer.features and listener in peer.endpoints
    ]
    unfenced = neighbours_of(own_id, (peer.node_id for peer in peers if not peer.fenced))
    fenced = neighbours_of(own_id, (peer.node_id for peer in peers if peer.fenced))
    return [image.brokers[peer] for peer in unfenced + fenced]


async def send_clients_away(
    listeners: Collection[Listener], *, is_stalled: Callable[[], bool]
) -> None:
    """End the connections of the listeners, and reset new ones until the stall has ended."""
    count = sum(listener.shut_down_connections() for listener in listeners)
    logger.warning(
        "the event loop is stalled, and this broker is fenced: it has ended %d connections, "
        "and refuses new ones until the loop runs again. Check the disks of this node",
        count,
    )
    loop = asyncio.get_running_loop()

    def reset_next(listening: socket.socket) -> None:
        try:
            if is_stalled():
                with listening.accept()[0] as connection:
                    forget_unsent(connection)
                return
        except BlockingIOError, ConnectionError:
            return
        except OSError:
            pass  # No descriptor is left. The next tick tries again.
        loop.remove_reader(listening)

    copies = [copy for listener in listeners for copy in listener.copy_listening_sockets()]
    try:
        while is_stalled():
            for listening in copies:
                listening.setblocking(False)
                loop.add_reader(listening, reset_next, listening)
            await asyncio.sleep(TICK_MS / 1000)
    finally:
        for listening in copies:
            loop.remove_reader(listening)
            listening.close()
