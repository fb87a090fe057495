"""ShareFetch and ShareAcknowledge: the members of share groups read records (KIP-932).

A ShareFetch is handled in these steps:

1. Open or advance the member's share session.
2. Apply the acknowledgements in the request, and begin to store them.
3. Acquire records for the member, or grant the locks that it claims.
4. Wait until the acknowledgements are stored, and only then answer.

As in Kafka, the error is UNSUPPORTED_VERSION while the feature share.version is below 1.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator, Mapping, Sequence
from typing import Any, Final

from raftlog.base.config.node import Settings
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRequest,
    ShareSessionLimitReached,
    UnknownTopicId,
    UnknownTopicOrPartition,
    UnsupportedVersion,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, NodeId, TopicId, TopicPartition
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.letter_headers import Failure
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing.share_fetch import Delivered, ShareFetch
from raftlog.node.broker.sharing.share_groups import ShareGroups
from raftlog.node.core.metadata.features import SHARE_VERSION_FEATURE
from raftlog.node.core.sharing.records_in_flight import (
    Acknowledged,
    Acknowledgement,
    Acquired,
    Claim,
    runs,
)
from raftlog.node.core.sharing.sessions import FINAL_EPOCH, INITIAL_EPOCH, Place, ShareSession
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.apis.produce import endpoints_of
from raftlog.node.server.authorization.access import Access, denied
from raftlog.node.server.authorization.needs import READ_GROUP
from raftlog.node.server.dispatch.api import Api, Charge, answers
from raftlog.node.server.dispatch.quotas import QuotaMeter

MEMBER_ID_MAX: Final = 36  # Characters.
# A response is encoded in one step, which copies its records. This much takes about 10 ms.
RESPONSE_BYTES_MAX: Final = 8 * 2**20
RENEWALS_FROM: Final = 2  # KIP-1222
RECORD_LIMIT: Final = 1  # An acquire mode (KIP-1206).

# The errors with which a response names the current leader.
_HINTED: Final = frozenset({ErrorCode.not_leader_or_follower, ErrorCode.fenced_leader_epoch})
_NO_LEADER: Final = {"leader_id": NO_NODE, "leader_epoch": NO_LEADER_EPOCH}

Results = Mapping[Place, ApiError | None]


class ShareConsumerHandlers:
    """Passes the requests of members on to this broker's share partitions."""

    def __init__(
        self,
        settings: Settings,
        groups: ShareGroups,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        quotas: QuotaMeter | None = None,
        access: Access | None = None,
    ) -> None:
        self._settings = settings
        self._groups = groups
        self._replicas = replicas
        self._metadata = metadata
        self._quotas = quotas
        self._access = access

    @answers(Api(ApiKey.SHARE_FETCH, (1, 2), needs=READ_GROUP, charge=Charge.FETCHED_BYTES))
    def fetch(self, context: RequestContext, request: Fields) -> Awaitable[Mapping[str, Any]]:
        """Answer ShareFetch: take acknowledgements, and deliver records.

        Waits for records as long as the request allows. The records stay locked for the member
        until it acknowledges them, or for `acquisition_lock_timeout`.

        v2 adds acquire modes and the renewal of locks (KIP-1206, KIP-1222).
        """
        context.cancel_on_close = True
        context.holds_connection = True  # A session has one request at a time.
        return self._fetch(context, request)

    @answers(Api(ApiKey.SHARE_ACKNOWLEDGE, (1, 2), needs=READ_GROUP))
    async def acknowledge(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer ShareAcknowledge, when the acknowledgements are stored.

        v2 adds the renewal of locks (KIP-1222).
        """
        self._check(request)
        if getattr(request, "is_stopping", False):
            self._groups.end_fetches(request.group_id, request.member_id)
            return {
                "error_code": ErrorCode.none,
                "acquisition_lock_timeout": 0,
                "responses": (),
                "node_endpoints": (),
            }
        session = self._groups.advance_session(
            request.group_id, request.member_id, request.share_session_epoch
        )
        results = await self._acknowledge(context, request)
        if request.share_session_epoch == FINAL_EPOCH:
            self._groups.end_session(session, is_planned=getattr(request, "is_planned_end", False))
        leaders: set[NodeId] = set()
        items = {
            place: {
                "error_code": _code(error),
                "error_message": _message(error),
                **self._leader(place, error, leaders),
            }
            for place, error in results.items()
        }
        return {
            "error_code": ErrorCode.none,
            "acquisition_lock_timeout": self._groups.lock_ms(request.group_id),
            "responses": _by_topic(items),
            "node_endpoints": self._endpoints(leaders, context),
        }

    # --- ShareFetch ---

    async def _fetch(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        self._check(request)
        epoch = request.share_session_epoch
        with_acknowledgements = {
            place for place, partition in _partitions(request) if partition.acknowledgement_batches
        }
        if request.is_renew_ack and (
            request.max_wait or request.min_bytes or request.max_bytes or request.max_records
        ):
            raise InvalidRequest("a ShareFetch that renews locks must not ask for records")

        if epoch == INITIAL_EPOCH:
            if with_acknowledgements:
                raise InvalidRequest(
                    "the first ShareFetch of a session can't have acknowledgements"
                )
            session = await self._open_session(context, request)
            session.may_reclaim = request.may_reclaim
        else:
            session = self._groups.advance_session(request.group_id, request.member_id, epoch)
            forgotten = [
                (topic.topic_id, index)
                for topic in request.forgotten_topics_data
                for index in topic.partitions
            ]
            session.update([place for place, _ in _partitions(request)], forgotten)

        # Acknowledgements come first, so that this fetch can deliver released records again.
        acknowledging = self._acknowledge(context, request) if with_acknowledgements else None
        delivered: Mapping[Place, Delivered] = {}
        if epoch != FINAL_EPOCH and not request.is_renew_ack:
            delivered = await self._deliver(context, request, session)
        results = {} if acknowledging is None else await acknowledging
        acknowledged = {
            place: error for place, error in results.items() if place in with_acknowledgements
        }
        if epoch == FINAL_EPOCH:
            self._groups.end_session(session)
        return self._fetched(context, request, delivered, acknowledged)

    async def _open_session(self, context: RequestContext, request: Fields) -> ShareSession:
        places = [place for place, _ in _partitions(request)]
        sessions_max = self._settings.group_share_max_share_sessions
        try:
            return self._groups.open_session(
                request.group_id,
                request.member_id,
                places,
                context.connection,
                sessions_max=sessions_max,
            )
        except ShareSessionLimitReached:
            # Delay the error, because the client retries at once.
            await asyncio.sleep(request.max_wait / 1000)
            raise

    async def _deliver(
        self, context: RequestContext, request: Fields, session: ShareSession
    ) -> Mapping[Place, Delivered]:
        size_bytes_max = min(request.max_bytes, self._settings.fetch_max_bytes, RESPONSE_BYTES_MAX)
        if self._quotas is not None and self._quotas.is_active:
            size_bytes_max = min(size_bytes_max, self._quotas.fetch_bytes_max(context))
        fetch = ShareFetch(
            member=session.member,
            is_ended=lambda: session.is_stopping,
            wait_ms_max=request.max_wait,
            size_bytes_min=min(request.min_bytes, size_bytes_max),
            size_bytes_max=size_bytes_max,
            count_max=request.max_records if size_bytes_max > 0 else 0,
            is_strict=request.share_acquire_mode == RECORD_LIMIT,
            memory=context.connection.account,
        )
        refused: dict[Place, Delivered] = {}
        places = []
        async for place in paced(list(session.partitions)):
            error = self._problem(context, place)
            if error is None:
                places.append(place)
            else:
                refused[place] = Delivered(None, error)
        if session.may_reclaim and (claims := _claims(request)):
            allowed = {place: claims[place] for place in places if place in claims}
            return refused | dict(await self._groups.reclaim(session, allowed))
        if not places or not fetch.count_max:
            return refused
        return refused | dict(await self._groups.fetch(session, places, fetch))

    def _fetched(
        self,
        context: RequestContext,
        request: Fields,
        delivered: Mapping[Place, Delivered],
        acknowledged: Results,
    ) -> Mapping[str, Any]:
        leaders: set[NodeId] = set()
        items: dict[Place, dict[str, Any]] = {}
        for place in dict.fromkeys((*delivered, *acknowledged)):
            acquired, error = delivered.get(place, _NOTHING)
            refusal = acknowledged.get(place)
            items[place] = {
                "error_code": _code(error),
                "error_message": _message(error),
                "acknowledge_error_code": _code(refusal),
                "acknowledge_error_message": _message(refusal),
                **self._leader(place, error or refusal, leaders),
                "records": b"" if acquired is None else acquired.batches,
                "acquired_records": [
                    {"first_offset": first, "last_offset": last, "delivery_count": deliveries}
                    for first, last, deliveries in (() if acquired is None else acquired.ranges)
                ],
            }
            if acquired is not None:
                self._replicas.sent(*place, len(acquired.batches))
                if request.may_reclaim:
                    items[place]["log_epoch"] = _log_epoch(acquired)
        return {
            "error_code": ErrorCode.none,
            "acquisition_lock_timeout": self._groups.lock_ms(request.group_id),
            "responses": _by_topic(items),
            "node_endpoints": self._endpoints(leaders, context),
        }

    # --- Both ---

    def _check(self, request: Fields) -> None:
        """Raise UnsupportedVersion if share groups are disabled, and InvalidRequest for bad ids."""
        if self._metadata.image.features.get(SHARE_VERSION_FEATURE, 0) < 1:
            raise UnsupportedVersion(
                f"share groups need {SHARE_VERSION_FEATURE} 1, which this cluster has not finalized"
            )
        if not request.group_id:
            raise InvalidRequest("the request has no group id")
        if not request.member_id or len(request.member_id) > MEMBER_ID_MAX:
            raise InvalidRequest(f"a member id has 1 to {MEMBER_ID_MAX} characters")

    def _acknowledge(self, context: RequestContext, request: Fields) -> Awaitable[Results]:
        """Apply the acknowledgements of a request at once.

        The result is ready when they are stored. It has the error of each partition, or None.
        """
        refused: dict[Place, ApiError] = {}
        accepted: dict[Place, Sequence[Acknowledged]] = {}
        for place, partition in _partitions(request):
            try:
                if (error := self._problem(context, place)) is not None:
                    raise error
                accepted[place] = _acknowledged(
                    partition.acknowledgement_batches,
                    may_renew=context.api_version >= RENEWALS_FROM and request.is_renew_ack,
                )
            except ApiError as error:
                refused[place] = error
        return self._groups.acknowledge(request.group_id, request.member_id, accepted, refused)

    def _problem(self, context: RequestContext, place: Place) -> ApiError | None:
        """Return why the client can't use a partition, or None."""
        topic_id, index = place
        image = self._metadata.image
        name = image.topic_names.get(topic_id)
        if name is None:
            return UnknownTopicId(f"no topic has id {topic_id}")
        if self._access is not None and not self._access.allows(
            context, Operation.READ, ResourceType.TOPIC, name
        ):
            return denied(ResourceType.TOPIC)
        if image.partition((name, index)) is None:
            return UnknownTopicOrPartition(f"no partition {name}-{index}")
        return None

    def _leader(self, place: Place, error: ApiError | None, leaders: set[NodeId]) -> dict[str, Any]:
        """Return the field `current_leader` for a partition.

        It names a leader only if the client has asked the wrong broker or used a stale epoch. That
        leader is also added to `leaders`.
        """
        topic_id, index = place
        name = self._metadata.image.topic_names.get(topic_id)
        if error is None or error.code not in _HINTED or name is None:
            return {"current_leader": _NO_LEADER}
        leader_id, leader_epoch = self._replicas.leader_of(TopicPartition(name, index))
        leaders.add(leader_id)
        return {"current_leader": {"leader_id": leader_id, "leader_epoch": leader_epoch}}

    def _endpoints(self, leaders: set[NodeId], context: RequestContext) -> list[dict[str, Any]]:
        if not leaders:
            return []
        endpoints = endpoints_of(self._metadata.image, leaders, context.listener)
        return [
            {"node_id": node_id, "host": host, "port": port, "rack": rack}
            for node_id, host, port, rack in endpoints
        ]


_NOTHING: Final = Delivered(None)


def _partitions(request: Fields) -> Iterator[tuple[Place, Fields]]:
    for topic in request.topics:
        for partition in topic.partitions:
            yield (topic.topic_id, partition.partition_index), partition


def _claims(request: Fields) -> dict[Place, list[Claim]]:
    return {
        place: [
            Claim(each.offset, each.delivery_count, each.log_epoch) for each in partition.claims
        ]
        for place, partition in _partitions(request)
        if partition.claims
    }


def _log_epoch(acquired: Acquired) -> int:
    epochs = (header.leader_epoch for _, header in iterate_headers(acquired.batches))
    return max(epochs, default=NO_LEADER_EPOCH)


def _acknowledged(batches: Sequence[Fields], *, may_renew: bool) -> list[Acknowledged]:
    """Return the acknowledged ranges of offsets, each with its type. Raises InvalidRequest."""
    found: list[Acknowledged] = []
    last_offset = -1
    for batch in batches:
        if batch.first_offset < last_offset:
            raise InvalidRequest(
                "the batches of an acknowledgement must be in the order of their offsets"
            )
        last_offset = batch.last_offset
        ranges = runs(batch.first_offset, last_offset, batch.acknowledge_types)
        if batch.exception:
            failure = Failure(batch.exception, batch.host).shortened()
            ranges = (each._replace(failure=failure) for each in ranges)
        if batch.is_unstarted:
            ranges = (
                each._replace(is_unstarted=each.kind is Acknowledgement.RELEASE) for each in ranges
            )
        found += ranges
    if not may_renew and any(one.kind is Acknowledgement.RENEW for one in found):
        raise InvalidRequest("the request renews locks, but does not say so")
    return found


def _by_topic(items: Mapping[Place, Mapping[str, Any]]) -> list[dict[str, Any]]:
    topics: dict[TopicId, list[dict[str, Any]]] = {}
    for (topic_id, index), item in items.items():
        topics.setdefault(topic_id, []).append({"partition_index": index, **item})
    return [
        {"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in topics.items()
    ]


def _code(error: ApiError | None) -> ErrorCode:
    return ErrorCode.none if error is None else error.code


def _message(error: ApiError | None) -> str | None:
    return None if error is None else str(error)
