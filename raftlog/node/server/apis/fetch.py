"""The general path of Fetch, for consumers and for followers.

This module parses requests, and fetch_responses.py encodes the responses. `ReplicaManager.fetch`
reads the partitions, keeps the fetch sessions, and waits for records.
`fetch_in_sync.py` has a fast path for followers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, cast

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    FetchSessionIdNotFound,
    FetchSessionTopicIdError,
    InvalidFetchSessionEpoch,
)
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import (
    RACKS_FROM,
    TOPIC_IDS_FROM,
    FetchRequest,
    FetchTarget,
    parse_fetch_request,
    parse_fetch_request_in_steps,
)
from raftlog.base.protocol.node_clients import is_node
from raftlog.base.protocol.produce import Topic
from raftlog.base.slices import others_run, paced, run_paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.partitions.read_types import (
    ColdRead,
    FetchLimits,
    Isolation,
    SessionRequest,
    SessionResponse,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import awaited
from raftlog.node.server.apis.fetch_in_sync import LastReplicaFetch, suits_fast_path
from raftlog.node.server.apis.fetch_responses import FetchResponses, refusal
from raftlog.node.server.apis.recreated_topics import ReadPositions
from raftlog.node.server.apis.vanished_brokers import VanishedBrokers
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, Charge, answers
from raftlog.node.server.dispatch.quotas import QuotaMeter

READ_COMMITTED: Final = Isolation.READ_COMMITTED
READ_UNCOMMITTED: Final = Isolation.READ_UNCOMMITTED
ZSTD_FROM: Final = 10  # Clients of older versions can't read zstd (KIP-110).
# A larger request has about a thousand partitions or more, and is handled in slices. Those of
# raftlog's followers are smaller.
SMALL_FETCH_BYTES_MAX: Final = 32 * 1024
# A larger request has more than ten partitions. Hundreds of them are not parsed in one turn.
FEW_PARTITIONS_BYTES_MAX: Final = 384

_SESSION_ERRORS: Final = (
    FetchSessionIdNotFound,
    InvalidFetchSessionEpoch,
    FetchSessionTopicIdError,
)


class FetchHandlers:
    """Passes Fetch requests on to this broker's replicas."""

    def __init__(
        self,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        quotas: QuotaMeter | None = None,
        access: Access | None = None,
        vanished: VanishedBrokers | None = None,
    ) -> None:
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._quotas = quotas
        self._access = access
        self.responses = FetchResponses(replicas, metadata, vanished)

    @answers(Api(ApiKey.FETCH, (4, 18), needs=OPEN, charge=Charge.FETCHED_BYTES, is_raw=True))
    def fetch(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Answer Fetch. Waits for records as long as the request allows.

        Errors are per partition. FETCH_SESSION_ID_NOT_FOUND, INVALID_FETCH_SESSION_EPOCH and
        FETCH_SESSION_TOPIC_ID_ERROR are errors of the whole request. Within a session, the response
        only has partitions that changed (KIP-227).
        """
        connection = context.connection
        if len(body) > SMALL_FETCH_BYTES_MAX:
            context.holds_connection = True
            context.cancel_on_close = True
            return self._fetch_in_slices(context, bytes(body))
        if (
            self._replicas.read_turns.is_used_up
            and len(body) > FEW_PARTITIONS_BYTES_MAX
            and not is_node(context.client_id)
        ):
            context.holds_connection = True
            context.cancel_on_close = True
            return self._fetch_in_turn(context, bytes(body))

        request = parse_fetch_request(body, context.api_version)
        targets = [target for _, some in request.topics for target in some]
        if request.replica_id < 0 and context.api_version < TOPIC_IDS_FROM:
            if connection.read_positions is None:
                connection.read_positions = ReadPositions()
            targets = connection.read_positions.checked(targets, self._metadata.image)
        encode = partial(self.responses.encode, context, request)
        session = _session_request(context, request, targets, encode)
        limits = self._limits(context, request)
        try:
            fetched = self._replicas.fetch(limits, session)
        except _SESSION_ERRORS as error:
            return refusal(context, error)

        # A follower may read all topics or none, so checking one arbitrary name is enough.
        if suits_fast_path(context.api_version, body, request) and (
            limits.may_read is None or limits.may_read("")
        ):
            connection.last_replica_fetch = LastReplicaFetch(
                self.responses, self._replicas, self._access, context, request, limits
            )

        if isinstance(fetched, SessionResponse):
            return self.responses.encode(context, request, fetched)

        # A client that has half-closed its connection still gets records that exist already.
        context.cancel_on_close = type(fetched) is not ColdRead
        # A follower may send another fetch while one waits. The waiting one is answered then.
        context.holds_connection = request.replica_id < 0
        return cast("Awaitable[Response]", fetched)

    async def _fetch_in_turn(self, context: RequestContext, body: bytes) -> Response:
        """Answer a fetch that has come while the event loop is busy with other consumers."""
        await self._replicas.read_turns.wait()
        return await self._fetch_in_slices(context, body)

    async def _fetch_in_slices(self, context: RequestContext, body: bytes) -> Response:
        version = context.api_version
        request = await run_paced(parse_fetch_request_in_steps(memoryview(body), version))
        targets: list[FetchTarget] = []
        async for _, of_topic in paced(request.topics):
            targets += of_topic
        await others_run()  # The update of a session is one step.
        try:
            response = await awaited(
                self._replicas.fetch(
                    self._limits(context, request), _session_request(context, request, targets)
                )
            )
        except _SESSION_ERRORS as error:
            return refusal(context, error)

        return await self.responses.encode_in_slices(context, request, response)

    def _limits(self, context: RequestContext, request: FetchRequest) -> FetchLimits:
        is_consumer = request.replica_id < 0
        size_bytes_max = request.size_bytes_max
        if is_consumer:
            size_bytes_max = min(size_bytes_max, self._settings.fetch_max_bytes)
            if self._quotas is not None and self._quotas.is_active:
                size_bytes_max = min(size_bytes_max, self._quotas.fetch_bytes_max(context))
        reads_committed = request.isolation_level == READ_COMMITTED
        has_rack = is_consumer and context.api_version >= RACKS_FROM
        access = self._access
        connection = context.connection
        is_encrypted = connection.is_encrypted
        return FetchLimits(
            wait_ms_max=request.wait_ms_max,
            size_bytes_min=min(request.size_bytes_min, size_bytes_max),
            size_bytes_max=size_bytes_max,
            replica_id=request.replica_id,
            replica_epoch=request.replica_epoch,
            isolation=READ_COMMITTED if reads_committed else READ_UNCOMMITTED,
            rack=request.rack_id if has_rack else None,
            listener=context.listener,
            reads_zstd=context.api_version >= ZSTD_FROM,
            # With TLS a range only saves memory, and followers are too few to need much of that.
            takes_ranges=connection.sends_files and (is_consumer or not is_encrypted),
            is_encrypted=is_encrypted,
            memory=connection.account if is_consumer else None,
            may_read=None if access is None else self._permission(access, context, request),
        )

    def _permission(
        self, access: Access, context: RequestContext, request: FetchRequest
    ) -> Callable[[Topic], bool]:
        """Return a function that says whether the sender may read a topic.

        A follower needs CLUSTER_ACTION for all topics. A consumer needs READ on each topic.
        """
        if request.replica_id >= 0:
            is_allowed = access.allows(context, Operation.CLUSTER_ACTION, ResourceType.CLUSTER)
            return lambda topic: is_allowed

        def may_read(topic: Topic) -> bool:
            name = topic if isinstance(topic, str) else access.topic_name(topic)
            return name is None or access.allows(context, Operation.READ, ResourceType.TOPIC, name)

        return may_read


def _session_request(
    context: RequestContext,
    request: FetchRequest,
    targets: Sequence[FetchTarget],
    encode: Callable[[SessionResponse], Response] | None = None,
) -> SessionRequest:
    return SessionRequest(
        session_id=request.session_id,
        epoch=request.session_epoch,
        by_topic_id=context.api_version >= TOPIC_IDS_FROM,
        targets=targets,
        forgotten=[(topic, index) for topic, indexes in request.forgotten for index in indexes]
        if request.forgotten
        else (),
        connection=context.connection,
        encode=encode,
    )
