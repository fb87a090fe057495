"""Turns the results of a fetch into its response."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.environment import Records
from raftlog.base.errors import (
    ApiError,
    InvalidFetchSessionEpoch,
)
from raftlog.base.ids import NO_NODE, NodeId
from raftlog.base.protocol.fetch import (
    ENDPOINTS_FROM,
    PARTITIONS_PER_STEP,
    FetchedPartition,
    FetchRequest,
    FetchTarget,
    encode_fetch_response,
    encode_fetch_response_in_steps,
)
from raftlog.base.protocol.produce import NodeEndpoint, Topic
from raftlog.base.protocol.replica_fetch import ReplicaResponses
from raftlog.base.slices import after_steps, paced_chunks
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import (
    Fetched,
    Isolation,
    SessionResponse,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.replication.fetch_sessions import INITIAL_EPOCH
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import awaited
from raftlog.node.server.apis.produce import endpoints_of
from raftlog.node.server.apis.vanished_brokers import VanishedBrokers

_READ_COMMITTED: Final = int(Isolation.READ_COMMITTED)

type _Topics = list[tuple[Topic, list[FetchedPartition]]]


class FetchResponses:
    """Encodes the responses of one broker, and counts their records."""

    def __init__(
        self,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        vanished: VanishedBrokers | None,
    ) -> None:
        self._replicas = replicas
        self._metadata = metadata
        self._vanished = vanished
        self.replication_bytes_out = 0  # Records sent to followers.
        self.for_replicas = ReplicaResponses()

    def encode(
        self, context: RequestContext, request: FetchRequest, response: SessionResponse
    ) -> Response:
        topics: _Topics = []
        leaders: set[NodeId] = set()
        self._add_results(topics, leaders, request, response.items)
        if context.connection.read_positions is not None:
            context.connection.read_positions.note(response.items, self._metadata.image)
        endpoints = endpoints_of(self._metadata.image, leaders, context.listener) if leaders else []
        if context.connection.notices:
            try:
                endpoints = self._tell_of_vanished(context, request, topics) or endpoints
            except InvalidFetchSessionEpoch as error:
                return refusal(context, error)
        return encode_fetch_response(
            context.api_version,
            context.correlation_id,
            topics,
            session_id=response.session_id,
            node_endpoints=endpoints,
        )

    async def encode_in_slices(
        self, context: RequestContext, request: FetchRequest, response: SessionResponse
    ) -> Response:
        version = context.api_version
        topics: _Topics = []
        leaders: set[NodeId] = set()
        async for some in paced_chunks(response.items, PARTITIONS_PER_STEP):
            self._add_results(topics, leaders, request, some)
        endpoints = endpoints_of(self._metadata.image, leaders, context.listener)
        if context.connection.notices:
            try:
                endpoints = self._tell_of_vanished(context, request, topics) or endpoints
            except InvalidFetchSessionEpoch as error:
                return refusal(context, error)
        buffers: list[Records] = []
        steps = encode_fetch_response_in_steps(
            buffers,
            version,
            context.correlation_id,
            topics,
            session_id=response.session_id,
            node_endpoints=endpoints,
        )
        return await awaited(after_steps(steps, buffers))

    def _tell_of_vanished(
        self, context: RequestContext, request: FetchRequest, topics: _Topics
    ) -> list[NodeEndpoint]:
        """Put the news of a vanished broker into a response. Return the endpoints for it, if any.

        Raises InvalidFetchSessionEpoch if the session must begin again first.
        """
        connection = context.connection
        if self._vanished is None or request.replica_id >= 0:
            connection.notices = 0
            return []
        return self._vanished.tell_consumer(
            connection,
            topics,
            has_tags=context.api_version >= ENDPOINTS_FROM,
            is_incremental=request.session_epoch > INITIAL_EPOCH,
        )

    def _add_results(
        self,
        topics: _Topics,
        leaders: set[NodeId],
        request: FetchRequest,
        items: Sequence[tuple[FetchTarget, Fetched]],
    ) -> None:
        """Add the items to the topics of a response, and note the leaders that they name."""
        reads_committed = request.isolation_level == _READ_COMMITTED
        is_consumer = request.replica_id < 0
        size_bytes = 0
        topic: Topic | None = None
        partitions: list[FetchedPartition]
        if topics:
            topic, partitions = topics[-1]
        for target, fetched in items:
            (
                error_code,
                high_watermark,
                last_stable_offset,
                log_start_offset,
                records,
                diverging,
                leader_id,
                leader_epoch,
                nearest,
                aborted,
            ) = fetched
            if records_bytes := len(records):
                size_bytes += records_bytes
                if is_consumer:
                    self._replicas.sent(target.topic, target.partition, records_bytes)
            leader = None
            if leader_id != NO_NODE:
                leader = (leader_id, leader_epoch)
                leaders.add(leader_id)
            # Consecutive partitions of a topic share one entry. Comparing identities first is
            # cheaper than comparing two topic ids.
            if topic is None or (topic is not target.topic and topic != target.topic):
                topic = target.topic
                partitions = []
                topics.append((topic, partitions))
            fields = (
                target.partition,
                error_code,
                high_watermark,
                last_stable_offset,
                log_start_offset,
                records,
                aborted if reads_committed else None,
                nearest,
                diverging,
                leader,
                None,
            )
            partitions.append(tuple.__new__(FetchedPartition, fields))
        if not is_consumer:
            self.replication_bytes_out += size_bytes


def refusal(context: RequestContext, error: ApiError) -> Response:
    return encode_fetch_response(
        context.api_version, context.correlation_id, (), error_code=error.code
    )
