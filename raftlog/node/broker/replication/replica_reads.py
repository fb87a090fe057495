"""Asks other brokers for checked batches of their replicas (RaftlogReadReplica).

The requests have connections of their own. A check may take long, and must not hold up the fetches.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final, Protocol

import msgspec

from raftlog.base.config.node import Settings
from raftlog.base.environment import Network
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import NO_LEADER_EPOCH, LeaderEpoch, NodeId, Offset, TopicId, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.repair_requests import VERSION
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.core.metadata.features import REPAIR_FEATURE
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerUnreachable

CONNECT_TIMEOUT_MS: Final = 3000
READ_TIMEOUT_MS: Final = 120_000  # The other broker may have to inspect a whole segment first.
WATCH_INTERVAL_S: Final = 1.0
# A connection is closed after this long without a request.
IDLE_S: Final = 5.0


class ReplicaRead(msgspec.Struct, frozen=True, kw_only=True):
    """The response of a replica. See `ReadReplicaResponse`."""

    error_code: ErrorCode
    next_offset: Offset
    last_epoch: LeaderEpoch = NO_LEADER_EPOCH
    purge_count: int = 0
    is_whole: bool = False
    records: bytes = b""

    @property
    def is_given_up(self) -> bool:
        """True if the operator has accepted the loss of these offsets on that replica."""
        return self.error_code == ErrorCode.corrupt_message and self.is_whole


class AskingReplica(Protocol):
    """The local replica for which another one is read."""

    @property
    def name(self) -> TopicPartition: ...

    @property
    def topic_id(self) -> TopicId: ...

    @property
    def high_watermark(self) -> Offset: ...


class ReplicaReads:
    """The connections to other brokers. They exist only while they are used."""

    def __init__(
        self,
        network: Network,
        hosted: HostedPartitions,
        settings: Callable[[], Settings],
        login: PeerLogin,
    ) -> None:
        self._network = network
        self._hosted = hosted
        self._settings = settings
        self._login = login
        self._idle: dict[NodeId, tuple[PeerConnection, asyncio.TimerHandle]] = {}
        self._request_locks: defaultdict[NodeId, asyncio.Lock] = defaultdict(asyncio.Lock)

    def can_ask(self, node_id: NodeId) -> bool:
        """True if the broker supports the request. Apache Kafka and earlier releases do not."""
        broker = self._hosted.image.brokers.get(node_id)
        return broker is not None and REPAIR_FEATURE in broker.features

    async def read(
        self,
        node_id: NodeId,
        partition: AskingReplica,
        offsets: range,
        *,
        is_check_only: bool = False,
    ) -> ReplicaRead:
        """Send one request. Raises PeerUnreachable, PeerRefused."""
        request = {
            "topic_id": partition.topic_id,
            "partition_index": partition.name.partition,
            "start_offset": offsets.start,
            "end_offset": offsets.stop,
            "high_watermark": partition.high_watermark,
            "is_check_only": is_check_only,
        }
        async with self._request_locks[node_id]:
            peer = await self._connected(node_id)
            watch = asyncio.get_running_loop().create_task(self._close_if_gone(node_id, peer))
            try:
                response = await peer.request(
                    ApiKey.RAFTLOG_READ_REPLICA,
                    request,
                    version=VERSION,
                    timeout_ms=READ_TIMEOUT_MS,
                )
            except BaseException:
                peer.close()
                raise
            finally:
                watch.cancel()
            timer = asyncio.get_running_loop().call_later(IDLE_S, self._close_idle, node_id)
            self._idle[node_id] = (peer, timer)
        return ReplicaRead(
            error_code=ErrorCode(response.error_code),
            next_offset=response.next_offset,
            last_epoch=response.last_epoch,
            purge_count=response.purge_count,
            is_whole=response.is_whole,
            records=bytes(response.records),
        )

    def close(self) -> None:
        for node_id in list(self._idle):
            self._close_idle(node_id)

    async def _connected(self, node_id: NodeId) -> PeerConnection:
        if node_id in self._idle:
            peer, timer = self._idle.pop(node_id)
            timer.cancel()
            if not peer.closed:
                return peer
        address = self._hosted.image.address_of(
            node_id, self._settings().inter_broker_listener_name
        )
        if address is None or self._live_epoch(node_id) is None:
            raise PeerUnreachable(f"broker {node_id} is not running")
        client_id = f"broker-{self._hosted.node_id}-repair"
        return await PeerConnection.open(
            self._network,
            *address,
            client_id=client_id,
            timeout_ms=CONNECT_TIMEOUT_MS,
            login=self._login,
            node_id=node_id,
        )

    async def _close_if_gone(self, node_id: NodeId, peer: PeerConnection) -> None:
        """Close the connection when the broker is fenced or restarts: it may never answer."""
        epoch = self._live_epoch(node_id)
        while epoch is not None and self._live_epoch(node_id) == epoch:  # noqa: ASYNC110
            await asyncio.sleep(WATCH_INTERVAL_S)
        peer.close()

    def _live_epoch(self, node_id: NodeId) -> int | None:
        broker = self._hosted.image.brokers.get(node_id)
        return None if broker is None or broker.fenced else broker.epoch

    def _close_idle(self, node_id: NodeId) -> None:
        peer, timer = self._idle.pop(node_id)
        timer.cancel()
        peer.close()
