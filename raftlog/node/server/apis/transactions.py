"""Transactions and producer ids.

Producers and administrators send their requests to the transaction coordinator. EndTxn is answered
as soon as the outcome is committed in the transaction log. The coordinator then sends
WriteTxnMarkers to the leaders of the transaction's partitions.

A request that arrives while the producer's last transaction is still ending waits for up to
add.partitions.to.txn.retry.backoff.max.ms. In Kafka the client gets CONCURRENT_TRANSACTIONS at
once, and retries.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    InvalidProducerEpoch,
    InvalidRequest,
    ProducerFenced,
)
from raftlog.base.grouping import grouped
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import NO_PRODUCER_EPOCH, NO_PRODUCER_ID
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import gather_paced
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.producer_ids import ProducerIds
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.broker.transactions.marker_writer import MarkerWriter
from raftlog.node.broker.transactions.markers import TransactionEnd
from raftlog.node.core.coordinators.regexes import compile_regex
from raftlog.node.core.coordinators.transactions.transaction import BUMPING_VERSION, Producer, State
from raftlog.node.core.coordinators.transactions.views import TransactionFilter, list_transactions
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.network.connection import RequestContext
from raftlog.node.server.authorization import guards
from raftlog.node.server.authorization.needs import READ_GROUP, WRITE_TRANSACTION
from raftlog.node.server.dispatch.api import Api, Charge, answers

# Since this version, AddPartitionsToTxn has several transactions and comes from brokers.
BROKERS_FROM: Final = 4
# EndTxn and AddPartitionsToTxn: the client expects a new epoch with each transaction (KIP-890).
BUMPING_FROM: Final = 5
FENCED_FROM: Final = 2  # Clients with older versions of these APIs do not know PRODUCER_FENCED.
INIT_LAST_FROM: Final = 3  # InitProducerId: the request has the producer's last id and epoch.
INIT_FENCED_FROM: Final = 4  # InitProducerId: clients know PRODUCER_FENCED.
STATES: Final = frozenset(state.label for state in State)


class TransactionHandlers:
    """Passes the requests on to the coordinators on this broker."""

    def __init__(
        self, coordinators: TransactionCoordinators, *, auto_topics: AutoTopics, clock: Clock
    ) -> None:
        self._coordinators = coordinators
        self._auto_topics = auto_topics
        self._clock = clock

    # -- producers

    @answers(
        Api(
            ApiKey.ADD_PARTITIONS_TO_TXN,
            (0, 5),
            needs=guards.add_partitions_to_txn,
            charge=Charge.NOTHING,
        )
    )
    async def add_partitions_to_txn(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer AddPartitionsToTxn.

        If one partition is unknown, no partition of its transaction is added.
        """
        version = context.api_version
        if version >= BROKERS_FROM:
            answers = await gather_paced(
                self._add(version, transaction) for transaction in request.transactions
            )
            names = [transaction.transactional_id for transaction in request.transactions]
            return {
                "results_by_transaction": [
                    {"transactional_id": name, "topic_results": results}
                    for name, results in zip(names, answers, strict=True)
                ]
            }
        producer = Producer(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
        partitions = _partitions(request.v3_and_below_topics)
        codes = await self._coordinators.add_partitions(
            request.v3_and_below_transactional_id,
            producer,
            partitions,
            client_version=0,
            waits=True,
        )
        return {
            "results_by_topic_v3_and_below": _by_topic(
                {partition: _known_code(version, code) for partition, code in codes.items()}
            )
        }

    async def _add(self, version: int, transaction: Fields) -> list[dict[str, Any]]:
        codes = await self._coordinators.add_partitions(
            transaction.transactional_id,
            Producer(transaction.producer_id, transaction.producer_epoch),
            _partitions(transaction.topics),
            client_version=_client_version(version),
            verify_only=transaction.verify_only,
        )
        return _by_topic(codes)

    @answers(Api(ApiKey.ADD_OFFSETS_TO_TXN, (0, 4), needs=(WRITE_TRANSACTION, READ_GROUP)))
    async def add_offsets_to_txn(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer AddOffsetsToTxn: add the group's partition of __consumer_offsets."""
        partitions = frozenset(
            {self._auto_topics.partition_of(GROUP_METADATA_TOPIC, request.group_id)}
        )
        name = request.transactional_id
        producer = Producer(request.producer_id, request.producer_epoch)
        try:
            await self._coordinators.decide(
                name,
                lambda shard, context: shard.add_partitions(
                    name, producer, partitions, client_version=0, context=context
                ),
            )
        except ApiError as error:
            return {"error_code": _known_code(context.api_version, error.code)}
        return {"error_code": ErrorCode.none}

    @answers(Api(ApiKey.END_TXN, (0, 5), needs=WRITE_TRANSACTION))
    async def end_txn(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer EndTxn, when the outcome is committed. The markers are written after that."""
        name = request.transactional_id
        producer = Producer(request.producer_id, request.producer_epoch)
        committed = request.committed
        client_version = _client_version(context.api_version)
        try:
            async with self._coordinators.commit_pause.passing():
                next_producer = await self._coordinators.decide_producer(
                    name,
                    lambda shard, context, new_id: shard.end(
                        name,
                        producer,
                        committed=committed,
                        client_version=client_version,
                        new_id=new_id,
                        context=context,
                    ),
                )
        except ApiError as error:
            return {"error_code": _known_code(context.api_version, error.code)}
        answer = {"error_code": ErrorCode.none}
        if client_version < BUMPING_VERSION:
            return answer
        return answer | {"producer_id": next_producer.id, "producer_epoch": next_producer.epoch}

    # -- administrators

    @answers(Api(ApiKey.DESCRIBE_TRANSACTIONS, (0, 0), needs=guards.describe_transactions))
    async def describe_transactions(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer DescribeTransactions. Source: KIP-664."""
        await self._coordinators.runtime.ready(*request.transactional_ids)
        return {"transaction_states": map(self._describe, request.transactional_ids)}

    def _describe(self, transactional_id: str) -> dict[str, Any]:
        try:
            transaction = self._coordinators.runtime.shard(transactional_id).require(
                transactional_id
            )
        except ApiError as error:
            return {"error_code": error.code, "transactional_id": transactional_id}
        return {
            "error_code": ErrorCode.none,
            "transactional_id": transactional_id,
            "transaction_state": transaction.state.label,
            "transaction_timeout": transaction.timeout_ms,
            "transaction_start_time": transaction.started_ms,
            "producer_id": transaction.producer_id,
            "producer_epoch": transaction.epoch,
            "topics": [
                {"topic": topic, "partitions": partitions}
                for topic, partitions in grouped(sorted(transaction.partitions)).items()
            ],
        }

    @answers(Api(ApiKey.LIST_TRANSACTIONS, (0, 2), needs=guards.list_transactions))
    async def list_transactions(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer ListTransactions with the transactions that this broker coordinates.

        v1 adds a filter by duration, and v2 a filter by transactional id.
        Source: KIP-664, KIP-994, KIP-1152.
        """
        states = frozenset(request.state_filters)
        duration_ms = request.duration_filter if context.api_version >= 1 else -1
        pattern = request.transactional_id_pattern if context.api_version >= 2 else None
        unknown = sorted(states - STATES)
        try:
            wanted = TransactionFilter(
                states=states,
                producer_ids=frozenset(request.producer_id_filters),
                started_before_ms=None if duration_ms < 0 else self._clock.wall_ms() - duration_ms,
                regex=compile_regex(pattern, "TransactionalIdPattern") if pattern else None,
            )
            listed = await self._coordinators.runtime.collect(
                lambda shard: list_transactions(shard, wanted)
            )
        except ApiError as error:
            return {
                "error_code": error.code,
                "unknown_state_filters": unknown,
                "transaction_states": (),
            }
        return {
            "error_code": ErrorCode.none,
            "unknown_state_filters": unknown,
            "transaction_states": listed,
        }


class ProducerIdHandlers:
    """Gives a producer its id. With a transactional id, the coordinator decides."""

    def __init__(self, producer_ids: ProducerIds, transactions: TransactionCoordinators) -> None:
        self._producer_ids = producer_ids
        self._transactions = transactions

    @answers(Api(ApiKey.INIT_PRODUCER_ID, (0, 5), needs=guards.init_producer_id))
    async def init_producer_id(self, context: RequestContext, request: Fields) -> Mapping[str, Any]:
        """Answer InitProducerId.

        Without a transactional id the producer gets a new id and epoch 0, also if it had an id
        before, as in Kafka. With one it gets a higher epoch, and its open transaction is aborted.
        Raises InvalidRequest for an id without an epoch or an epoch without an id, and what
        `TransactionShard.init_producer` raises. Source: KIP-98, KIP-360.
        """
        has_id = request.producer_id != NO_PRODUCER_ID
        has_epoch = request.producer_epoch != NO_PRODUCER_EPOCH
        if context.api_version >= INIT_LAST_FROM and has_id != has_epoch:
            raise InvalidRequest(
                f"producer id {request.producer_id} does not go with epoch {request.producer_epoch}"
            )
        name = request.transactional_id
        timeout_ms = request.transaction_timeout
        if name is None:
            producer_id = await self._producer_ids.take()
            self._transactions.churn.note(context.client_id or "", context.client_host)
            return {"error_code": ErrorCode.none, "producer_id": producer_id, "producer_epoch": 0}
        current = Producer(request.producer_id, request.producer_epoch) if has_id else None
        try:
            producer = await self._transactions.decide_producer(
                name,
                lambda shard, context, new_id: shard.init_producer(
                    name, timeout_ms=timeout_ms, current=current, new_id=new_id, context=context
                ),
            )
        except ProducerFenced as error:
            if context.api_version >= INIT_FENCED_FROM:
                raise
            raise InvalidProducerEpoch(str(error)) from None
        if producer.epoch == 0:  # A known transactional id keeps its producer id.
            self._transactions.churn.note(context.client_id or "", context.client_host)
        return {
            "error_code": ErrorCode.none,
            "producer_id": producer.id,
            "producer_epoch": producer.epoch,
        }


class TransactionMarkerHandlers:
    """Writes markers to the partitions that this broker leads."""

    def __init__(self, writer: MarkerWriter) -> None:
        self._writer = writer

    @answers(
        Api(
            ApiKey.WRITE_TXN_MARKERS,
            (1, 2),
            needs=guards.write_txn_markers,
            charge=Charge.NOTHING,
            differs=(
                "A marker that is not committed after a second gets REQUEST_TIMED_OUT. "
                "The coordinator repeats it."
            ),
        )
    )
    async def write_txn_markers(
        self, context: RequestContext, request: Fields
    ) -> Mapping[str, Any]:
        """Answer WriteTxnMarkers. Errors are per partition.

        INVALID_PRODUCER_EPOCH means that the partition knows a later epoch of the producer.
        TRANSACTION_COORDINATOR_FENCED means that a later coordinator has written a marker here.
        """
        return {"markers": await gather_paced(map(self._write, request.markers))}

    async def _write(self, asked: Fields) -> Mapping[str, Any]:
        partitions = [
            TopicPartition(topic.name, index)
            for topic in asked.topics
            for index in topic.partition_indexes
        ]
        marker = EndMarker(asked.transaction_result, asked.coordinator_epoch)
        errors = await self._writer.write(
            TransactionEnd(
                asked.producer_id,
                asked.producer_epoch,
                marker,
                asked.transaction_version,
                partitions,
            )
        )
        topics = (
            {
                "name": topic,
                "partitions": [
                    {"partition_index": number, "error_code": errors[TopicPartition(topic, number)]}
                    for number in numbers
                ],
            }
            for topic, numbers in grouped(errors).items()
        )
        return {"producer_id": asked.producer_id, "topics": topics}


def _client_version(api_version: int) -> int:
    """Return the transaction.version that a client uses."""
    return BUMPING_VERSION if api_version >= BUMPING_FROM else 0


def _known_code(api_version: int, code: ErrorCode) -> ErrorCode:
    """Return the code, or its older equivalent if a client of this version does not know it."""
    return (
        ErrorCode.invalid_producer_epoch
        if code is ErrorCode.producer_fenced and api_version < FENCED_FROM
        else code
    )


def _partitions(topics: Iterable[Fields]) -> list[TopicPartition]:
    return [
        TopicPartition(topic.name, partition) for topic in topics for partition in topic.partitions
    ]


def _by_topic(codes: Mapping[TopicPartition, ErrorCode]) -> list[dict[str, Any]]:
    topics = grouped(
        (topic, {"partition_index": partition, "partition_error_code": code})
        for (topic, partition), code in codes.items()
    )
    return [{"name": topic, "results_by_partition": results} for topic, results in topics.items()]
