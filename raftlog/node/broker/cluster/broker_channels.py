"""Sends requests to other brokers, over one connection to each one's inter-broker listener."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.ids import NodeId
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable

CONNECT_TIMEOUT_MS: Final = 5000


class LinkBroken(PeerUnreachable):
    """The broker runs, but has not answered this one for seconds. Nothing was sent."""


class BrokerChannels:
    """The connections to other brokers.

    A connection is opened on first use. Requests to one broker are pipelined.
    """

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        metadata: MetadataFollower,
        *,
        client_id: str,
    ) -> None:
        self._network = environment.network
        self._listener = settings.inter_broker_listener_name
        self.login = PeerLogin(settings, self._listener)
        self._metadata = metadata
        self._client_id = client_id
        self._peers: dict[NodeId, asyncio.Task[PeerConnection]] = {}
        self._unreachable: frozenset[NodeId] = frozenset()
        self._is_closed = False
        metadata.subscribe(self._metadata_changed)

    async def request(
        self, node_id: NodeId, api_key: int, fields: Mapping[str, Any], *, timeout_ms: int
    ) -> Fields:
        """Return the broker's response.

        Raises UnsupportedVersion and PeerUnreachable. A broker that is fenced during the request
        counts as unreachable.
        """
        peer = await self._connected(node_id)
        return await peer.request(api_key, fields, timeout_ms=timeout_ms)

    def close(self) -> None:
        """Close all connections. Open requests raise PeerUnreachable."""
        self._is_closed = True
        for node_id in list(self._peers):
            self._drop(node_id)

    @property
    def used(self) -> Collection[NodeId]:
        """The brokers to which there is, or should be, a connection."""
        return self._peers.keys()

    def set_unreachable(self, node_ids: frozenset[NodeId]) -> None:
        """Let open and new requests to these brokers raise LinkBroken or PeerUnreachable."""
        self._unreachable = node_ids
        for node_id in sorted(node_ids & self._peers.keys()):
            self._drop(node_id)

    def disconnect(self, node_id: NodeId) -> None:
        """Close the connection to one broker. Its open requests raise PeerUnreachable."""
        if node_id in self._peers:
            self._drop(node_id)

    async def _connected(self, node_id: NodeId) -> PeerConnection:
        if node_id in self._unreachable:
            raise LinkBroken(f"the link to broker {node_id} is broken")
        opening = self._peers.get(node_id)
        if opening is None or (opening.done() and _peer_of(opening) is None):
            opening = asyncio.get_running_loop().create_task(self._open(node_id))
            self._peers[node_id] = opening
            # Marks the error as seen, so that asyncio does not log it.
            opening.add_done_callback(_peer_of)
        # Several requests share the task. With `wait`, a cancelled request does not cancel it.
        await asyncio.wait({opening})
        if opening.cancelled():
            raise PeerUnreachable(f"broker {node_id} is not available any more")
        return opening.result()

    async def _open(self, node_id: NodeId) -> PeerConnection:
        broker = self._metadata.image.brokers.get(node_id)
        endpoint = None if broker is None or broker.fenced else broker.endpoints.get(self._listener)
        if endpoint is None or self._is_closed:
            raise PeerUnreachable(f"broker {node_id} is not available")
        return await PeerConnection.open(
            self._network,
            endpoint.host,
            endpoint.port,
            client_id=self._client_id,
            timeout_ms=CONNECT_TIMEOUT_MS,
            login=self.login,
            node_id=node_id,
        )

    def _metadata_changed(self, image: MetadataImage, delta: MetadataDelta) -> None:
        """Close the connections to brokers that were fenced, removed or restarted.

        Requests on those connections might never get a response.
        """
        for node_id in delta.changed_brokers & self._peers.keys():
            self._drop(node_id)

    def _drop(self, node_id: NodeId) -> None:
        opening = self._peers.pop(node_id)
        opening.cancel()
        if opening.done() and (peer := _peer_of(opening)) is not None:
            peer.close()


def _peer_of(opening: asyncio.Task[PeerConnection]) -> PeerConnection | None:
    """Return the open connection of a task that has ended, or None."""
    if opening.cancelled() or opening.exception() is not None or opening.result().closed:
        return None
    return opening.result()
