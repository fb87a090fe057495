"""The general path of Produce. Most requests take `produce_fast_path.py` instead.

A request is handled in these steps:

1. Each batch is authorized, checked and appended, in the order of the request.
2. Two kinds of batches are appended late. A large batch is validated in steps first.
   The first batch of a transaction in a partition waits until the transaction coordinator
   has confirmed the transaction (KIP-890). Meanwhile the connection handles no other request, so a
   producer's batches are appended in the order in which it sent them.
3. The response is sent when every partition has the acks that the request asks for, or an error.

A mirror's request has its own transactional id, and its own rule: see `node/core/log/mirrored.py`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidRecord,
    InvalidTxnState,
    MalformedBatch,
    NotEnoughReplicas,
    TransactionalIdAuthorizationFailed,
    UnknownTopicId,
    UnsupportedCompressionType,
    error_for,
)
from raftlog.base.ids import MIRROR_TRANSACTIONAL_ID, NodeId, TopicName, TopicPartition
from raftlog.base.protocol.acls import Operation, ResourceType
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import (
    ATTRIBUTES_POSITION,
    COMPRESSION_MASK,
    MAGIC,
    MAGIC_POSITION,
    TRANSACTIONAL,
    Compression,
    parse_header,
    size_at,
)
from raftlog.base.protocol.frames import MalformedFrame
from raftlog.base.protocol.produce import (
    NodeEndpoint,
    ProducedPartition,
    ProduceRequest,
    RecordError,
    Topic,
    encode_produce_response,
    parse_produce_request,
    wait_limit_ms,
)
from raftlog.base.slices import others_run, paced, paced_chunks
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.replication.validation_scheduler import ScheduledValidation
from raftlog.node.broker.transactions.verification import TransactionVerifier
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.log.transactions import Verification
from raftlog.node.core.metadata.features import TRANSACTION_VERSION
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.network.connection import RequestContext, Response
from raftlog.node.server.answers import awaited
from raftlog.node.server.apis.produce_warnings import MalformedBatchWarnings
from raftlog.node.server.apis.vanished_brokers import VanishedBrokers
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.authorization.needs import OPEN
from raftlog.node.server.dispatch.api import Api, Charge, answers

if TYPE_CHECKING:
    from raftlog.node.storage.log.appending import Appended

LEADER_HINTS_FROM: Final = 10  # The version that added the new leader to errors (KIP-951).
ZSTD_FROM: Final = 7  # KIP-110.
ABORTABLE_FROM: Final = 11  # The version since which clients know TRANSACTION_ABORTABLE.
# Since this version, clients do not add partitions to their transactions themselves.
ADDS_FROM: Final = 12
# The errors with which the coordinator says that it could not decide yet. The client gets
# NOT_ENOUGH_REPLICAS instead, because even old clients then retry without refreshing their
# metadata. OPERATION_NOT_ATTEMPTED means that the coordinator does not yet know the topic of
# another partition in the request.
UNDECIDED: Final = frozenset(
    {
        ErrorCode.concurrent_transactions,
        ErrorCode.coordinator_load_in_progress,
        ErrorCode.coordinator_not_available,
        ErrorCode.network_exception,
        ErrorCode.not_coordinator,
        ErrorCode.operation_not_attempted,
    }
)

# A request with more batches is appended in slices. Each has a write of its own, of 0.05 ms.
BATCHES_AT_ONCE_MAX: Final = 200
BATCHES_PER_STEP: Final = 10

_OK: Final = ErrorCode.none

# The place of a partition's outcome in the response: a topic's list, and the index in it.
type _Place = tuple[list[ProducedPartition], int]
type _ProducedTopics = list[tuple[Topic, list[ProducedPartition]]]

# An append that waits for its acks.
type _Waiting = tuple[_Place, TopicPartition, asyncio.Future[Appended]]
# A batch that cannot be appended at once. It is still being validated, or the coordinator has to
# confirm its transaction.
type _Late = tuple[_Place, TopicPartition, bytes | ScheduledValidation]

logger = logging.getLogger(__name__)


class _Appends(NamedTuple):
    """The progress of one request.

    A partition whose outcome is not known yet has a placeholder in `topics`, and an entry in one of
    the other lists. The placeholder is replaced before the response.
    """

    topics: _ProducedTopics
    waiting: list[_Waiting]
    late: list[_Late]


class ProduceHandler:
    """Appends the batches of a request to the partitions that this broker leads."""

    def __init__(
        self,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        verifier: TransactionVerifier,
        access: Access | None = None,
        vanished: VanishedBrokers | None = None,
    ) -> None:
        self._replicas = replicas
        self._metadata = metadata
        self._verifier = verifier
        self._access = access
        self._vanished = vanished
        self._validation_scheduler = replicas.validation_scheduler
        self._warnings = MalformedBatchWarnings()

    @answers(Api(ApiKey.PRODUCE, (3, 13), needs=OPEN, charge=Charge.PRODUCED_BYTES, is_raw=True))
    def produce(self, context: RequestContext, body: memoryview) -> Response | Awaitable[Response]:
        """Answer Produce. Errors are per partition.

        The batches are appended when this returns, except large ones that
        are validated in steps, those that begin a transaction, and those of a request with more
        than BATCHES_AT_ONCE_MAX.

        An error with acks=0 closes the connection, as in Kafka: the client gets no response, but
        then asks for new metadata.
        """
        request = parse_produce_request(body, context.api_version)
        if request.transactional_id == MIRROR_TRANSACTIONAL_ID and request.acks != -1:
            raise MalformedFrame("the Produce request of a mirror must have acks=all")
        if request.batch_count > BATCHES_AT_ONCE_MAX:
            context.holds_connection = True
            # A copy, because the receive buffer is reused as soon as this method returns.
            return self._produce_in_slices(context, bytes(body))

        appends = _Appends([], [], [])
        append = self._append_function(request)
        for topic, partitions in request.topics:
            appends.topics.append((topic, []))
            append(context, request, topic, partitions, appends)
        if appends.late:
            # The next request may continue the sequence of these batches, so it has to wait.
            context.holds_connection = True
            return self._finish_holding(context, request, appends)
        return self._respond(context, request, appends)

    async def _produce_in_slices(self, context: RequestContext, body: bytes) -> Response:
        request = parse_produce_request(memoryview(body), context.api_version)
        await others_run()
        appends = _Appends([], [], [])
        append = self._append_function(request)
        async for topic, partitions in paced(request.topics):
            appends.topics.append((topic, []))
            async for some in paced_chunks(partitions, BATCHES_PER_STEP):
                append(context, request, topic, some, appends)
        return await self._finish_holding(context, request, appends)

    async def _finish_holding(
        self, context: RequestContext, request: ProduceRequest, appends: _Appends
    ) -> Response:
        """Finish a request that holds its connection."""
        if appends.late:
            await self._append_late(context, request, appends)
        # All batches are in their logs, so the next request can't overtake them.
        context.release_connection()
        if len(appends.waiting) > BATCHES_AT_ONCE_MAX:
            # Their callbacks could all run in one turn.
            async for waiting in paced(appends.waiting):
                _, _, future = waiting
                if not future.done():
                    await asyncio.wait([future])
                self._note_outcome(waiting)
            appends.waiting.clear()
        return await awaited(self._respond(context, request, appends))

    def _respond(
        self, context: RequestContext, request: ProduceRequest, appends: _Appends
    ) -> Response | Awaitable[Response]:
        if appends.waiting:
            return self._wait_for_acks(context, appends.topics, appends.waiting)
        if request.acks == 0:
            _check_unacknowledged(appends.topics)
            return None
        return [self.encode(context, appends.topics)]

    def _append_function(self, request: ProduceRequest) -> Callable[..., None]:
        is_mirrored = request.transactional_id == MIRROR_TRANSACTIONAL_ID
        return self._append_mirrored if is_mirrored else self._append

    def _append(
        self,
        context: RequestContext,
        request: ProduceRequest,
        topic: Topic,
        partitions: Sequence[tuple[int, memoryview | None]],
        appends: _Appends,
    ) -> None:
        """Append batches of the last topic in `appends`, or note that they must be appended late.

        This loop is not split into functions, because it runs for every batch.
        """
        topics, waiting, late = appends
        _, outcomes = topics[-1]
        for index, records in partitions:
            try:
                name = self._name(topic, index)
                if self._access is not None:
                    _check_access(self._access, context, request, name.topic)
                sent = _checked(request, records, context.api_version)
                batch = self._replicas.admit(name, sent)
                if isinstance(batch, tuple):  # It is to be validated.
                    validation = self._validation_scheduler.begin(batch)
                    validated = None if late else validation.try_at_once()
                    if validated is None:
                        late.append(((outcomes, len(outcomes)), name, validation))
                        outcomes.append(ProducedPartition(index, _OK))
                        continue
                    batch = validated
                appended = self._replicas.append(
                    name,
                    batch,
                    acks=self._replicas.required_acks(request.acks),
                    timeout_ms=wait_limit_ms(request),
                    on_due=context.extend_timeout,
                )
            except InvalidTxnState:
                # The producer has no open transaction in the partition yet. The batch is
                # copied, because the receive buffer is reused as soon as this method returns.
                assert not isinstance(batch, tuple)
                late.append(((outcomes, len(outcomes)), name, bytes(batch)))
                outcomes.append(ProducedPartition(index, _OK))
                continue
            except Exception as error:
                if isinstance(error, MalformedBatch):
                    self._warnings.warn(context, name, error)
                outcomes.append(self.refused(topic, index, error))
                continue
            if isinstance(appended, asyncio.Future):
                waiting.append(((outcomes, len(outcomes)), name, appended))
                outcomes.append(ProducedPartition(index, _OK))
            else:
                outcomes.append(_produced(name, appended))

    def _append_mirrored(
        self,
        context: RequestContext,
        request: ProduceRequest,
        topic: Topic,
        partitions: Sequence[tuple[int, memoryview | None]],
        appends: _Appends,
    ) -> None:
        """As `_append`, for the batches of a mirror. They always wait for all in-sync replicas.

        A standby must equal its source, so they are not validated.
        """
        topics, waiting, _ = appends
        _, outcomes = topics[-1]
        for index, records in partitions:
            try:
                name = self._name(topic, index)
                if self._access is not None:
                    # WRITE alone would let a producer choose offsets.
                    for operation in (Operation.WRITE, Operation.ALTER):
                        self._access.require(context, operation, ResourceType.TOPIC, name.topic)
                appended = self._replicas.append_mirrored(
                    name, records or b"", timeout_ms=request.timeout_ms
                )
            except Exception as error:
                outcomes.append(self.refused(topic, index, error))
                continue
            if isinstance(appended, asyncio.Future):
                waiting.append(((outcomes, len(outcomes)), name, appended))
                outcomes.append(ProducedPartition(index, _OK))
            else:
                outcomes.append(_produced(name, appended))

    def _name(self, topic: Topic, index: int) -> TopicPartition:
        if isinstance(topic, str):
            return TopicPartition(topic, index)
        name = self._replicas.topic_name(topic)
        if name is None:
            raise UnknownTopicId(f"no topic has id {topic}")
        return TopicPartition(name, index)

    def refused(self, topic: Topic, index: int, error: BaseException) -> ProducedPartition:
        """Return the outcome of a partition whose batch was not appended."""
        if not isinstance(error, ApiError):
            logger.error("an append to %s-%d failed", topic, index, exc_info=error)
            return ProducedPartition(index, ErrorCode.unknown_server_error)
        self._replicas.refused_writes[error.code] += 1
        leader = None
        if error.code is ErrorCode.not_leader_or_follower:
            with suppress(UnknownTopicId):  # The topic was deleted while the batch waited.
                leader = self._replicas.leader_of(self._name(topic, index))
        record_errors = [RecordError(*item) for item in error.record_errors]
        return ProducedPartition(
            index,
            error.code,
            error_message=str(error) or None,
            record_errors=record_errors,
            leader=leader,
        )

    async def _append_late(
        self, context: RequestContext, request: ProduceRequest, appends: _Appends
    ) -> None:
        """Append the batches that could not be appended at once.

        The other batches of the request are appended already.
        """
        host, _, _ = context.connection.peer.rpartition(":")
        client = (context.principal, host, context.client_id)
        validated: list[tuple[_Place, TopicPartition, bytes]] = []
        async for place, name, batch in paced(appends.late):
            outcomes, index = place
            try:
                records = batch if isinstance(batch, bytes) else await batch.finish(client)
                validated.append((place, name, records))
            except Exception as error:
                if isinstance(error, MalformedBatch):
                    self._warnings.warn(context, name, error)
                outcomes[index] = self.refused(name.topic, name.partition, error)

        verified: Mapping[TopicPartition, Verification | ApiError] = {}
        if request.transactional_id is not None:
            verified = await self._verify(
                context.api_version,
                request.transactional_id,
                {name: records for _, name, records in validated},
            )

        async for place, name, records in paced(validated):
            outcomes, index = place
            verification = verified.get(name)
            try:
                if isinstance(verification, ApiError):
                    raise verification
                appended = self._replicas.append(
                    name,
                    records,
                    acks=self._replicas.required_acks(request.acks),
                    timeout_ms=wait_limit_ms(request),
                    verification=verification,
                    on_due=context.extend_timeout,
                )
            except Exception as error:
                outcomes[index] = self.refused(name.topic, name.partition, error)
                continue
            if isinstance(appended, asyncio.Future):
                appends.waiting.append((place, name, appended))
            else:
                outcomes[index] = _produced(name, appended)

    async def _verify(
        self, api_version: int, transactional_id: str, batches: Mapping[TopicPartition, Buffer]
    ) -> Mapping[TopicPartition, Verification | ApiError]:
        """Ask the coordinator about the batches that begin a transaction in their partition.

        The result has a verification or an error for each such partition, and nothing for others.
        """
        verified: dict[TopicPartition, Verification | ApiError] = {}
        asked: dict[Producer, list[TopicPartition]] = {}
        transaction_version = TRANSACTION_VERSION if api_version >= ADDS_FROM else 0
        async for name, records in paced(batches.items()):
            header = parse_header(records)
            if not header.is_transactional:
                continue
            producer_id = header.producer_id
            producer_epoch = header.producer_epoch
            try:
                verification = self._replicas.begin_verification(
                    name,
                    producer_id=producer_id,
                    producer_epoch=producer_epoch,
                    first_sequence=header.base_sequence,
                    transaction_version=transaction_version,
                )
            except ApiError as error:
                verified[name] = error
                continue
            if verification is not None:
                verified[name] = verification
                asked.setdefault(Producer(producer_id, producer_epoch), []).append(name)
        for producer, names in asked.items():
            errors = await self._verifier.verify(
                transactional_id,
                producer,
                names,
                adds=api_version >= ADDS_FROM,
                knows_abortable=api_version >= ABORTABLE_FROM,
            )
            verified |= {name: _refusal(code) for name, code in errors.items() if code}
        return verified

    def _wait_for_acks(
        self, context: RequestContext, topics: _ProducedTopics, waiting: Sequence[_Waiting]
    ) -> Awaitable[Response]:
        """Return a future for the response.

        Callbacks resolve it after the last append, which is cheaper than a task.
        """
        # A disconnect cancels only the response. The batches are in their logs already.
        context.cancel_on_close = True
        answer: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        left = len(waiting)

        def resolved(each: _Waiting, _future: asyncio.Future[Appended]) -> None:
            nonlocal left
            left -= 1
            self._note_outcome(each)
            if not left and not answer.done():
                answer.set_result([self.encode(context, topics)])

        for each in waiting:
            _, _, future = each
            future.add_done_callback(partial(resolved, each))
        return answer

    def _note_outcome(self, waiting: _Waiting) -> None:
        """Replace the placeholder of an append that has ended."""
        (outcomes, index), name, future = waiting
        error = asyncio.CancelledError() if future.cancelled() else future.exception()
        if error is None:
            outcomes[index] = _produced(name, future.result())
        else:
            outcomes[index] = self.refused(name.topic, name.partition, error)

    def encode(
        self, context: RequestContext, topics: _ProducedTopics, *, correlation_id: int | None = None
    ) -> bytes:
        """Encode the response, with the endpoints of the leaders that it names.

        `correlation_id` defaults to that of the context.
        """
        endpoints: list[NodeEndpoint] = []
        has_tags = context.api_version >= LEADER_HINTS_FROM
        if context.connection.notices and self._vanished is not None:
            endpoints = self._vanished.tell_producer(context.connection, topics, has_tags=has_tags)
        if has_tags and not endpoints:
            leaders = {
                item.leader[0]
                for _, outcomes in topics
                for item in outcomes
                if item.leader is not None
            }
            if leaders:
                endpoints = endpoints_of(self._metadata.image, leaders, context.listener)
        return encode_produce_response(
            context.api_version,
            context.correlation_id if correlation_id is None else correlation_id,
            topics,
            node_endpoints=endpoints,
        )


def _produced(name: TopicPartition, appended: Appended) -> ProducedPartition:
    return ProducedPartition(
        name.partition,
        _OK,
        appended.first_offset,
        appended.log_append_time_ms,
        appended.log_start_offset,
    )


def _check_access(
    access: Access, context: RequestContext, request: ProduceRequest, topic: TopicName
) -> None:
    """Require WRITE on the transactional id, if there is one, and on the topic.

    Raises TransactionalIdAuthorizationFailed, TopicAuthorizationFailed.
    """
    if request.transactional_id is not None:
        access.require(
            context, Operation.WRITE, ResourceType.TRANSACTIONAL_ID, request.transactional_id
        )
    access.require(context, Operation.WRITE, ResourceType.TOPIC, topic)


def endpoints_of(image: MetadataImage, node_ids: set[NodeId], listener: str) -> list[NodeEndpoint]:
    """Return the addresses of these nodes on this listener."""
    brokers = image.brokers
    found: list[NodeEndpoint] = []
    for node_id in sorted(node_ids):
        broker = brokers.get(node_id)
        endpoint = broker.endpoints.get(listener) if broker is not None else None
        if broker is not None and endpoint is not None:
            found.append((node_id, endpoint.host, endpoint.port, broker.rack))
    return found


def _refusal(code: ErrorCode) -> ApiError:
    """Return the error for a producer whose transaction the coordinator has not confirmed."""
    if code is ErrorCode.invalid_txn_state:
        return InvalidTxnState("the partition is not in the producer's open transaction")
    if code in UNDECIDED:
        return NotEnoughReplicas(f"the coordinator could not confirm the transaction: {code.name}")
    return error_for(code)


def _checked(request: ProduceRequest, records: memoryview | None, version: int) -> memoryview:
    """Return a partition's records if a client may send such a batch. The log checks the rest."""
    if records is None or len(records) <= ATTRIBUTES_POSITION:
        raise InvalidRecord(
            "a produce request must hold one record batch per partition, and this holds none"
        )
    if records[MAGIC_POSITION] != MAGIC:  # Other formats have another header; the log refuses them.
        return records
    attributes = records[ATTRIBUTES_POSITION]
    if attributes & TRANSACTIONAL and request.transactional_id is None:
        raise TransactionalIdAuthorizationFailed(
            "a transactional batch needs a transactional id in the request"
        )
    if version < ZSTD_FROM and attributes & COMPRESSION_MASK == Compression.ZSTD:
        raise UnsupportedCompressionType(
            f"Produce requests with version {version} are not allowed to use ZStandard compression"
        )
    if size_at(records) < len(records):
        raise InvalidRecord("a produce request must hold exactly one record batch per partition")
    return records


def _check_unacknowledged(topics: _ProducedTopics) -> None:
    """Raise MalformedFrame, which closes the connection, if a request with acks=0 has failed."""
    for topic, outcomes in topics:
        for outcome in outcomes:
            if outcome.error_code:
                reason = ErrorCode(outcome.error_code).name
                raise MalformedFrame(
                    f"Produce with acks=0 to {str(topic)!r}, partition {outcome.partition}, "
                    f"failed: {reason}"
                )
