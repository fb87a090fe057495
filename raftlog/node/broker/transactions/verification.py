"""Checks a producer's transaction with its coordinator before the producer's records are appended.

Without this check, a write that arrives late could get into the producer's next transaction, or
open a transaction that never ends.

Source: KIP-890.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.backoff import Backoff
from raftlog.base.config.node import Settings
from raftlog.base.environment import Clock
from raftlog.base.errors import ErrorCode, error_for
from raftlog.base.grouping import grouped
from raftlog.base.ids import NO_NODE, TRANSACTION_STATE_TOPIC, NodeId, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.transactions.shared_requests import (
    GatheredRequests,
    ItemApi,
    PartitionErrors,
)
from raftlog.node.core.coordinators.keys import partition_of
from raftlog.node.core.coordinators.transactions.transaction import Producer

# The first pause while the producer's previous transaction ends. It doubles, up to
# add.partitions.to.txn.retry.backoff.ms.
RETRY_PAUSE_MS_MIN: Final = 2


class AddPartitions(NamedTuple):
    """The partitions that a producer writes to.

    With `verify_only` they must be in its transaction already.
    """

    transactional_id: str
    producer: Producer
    verify_only: bool
    partitions: Collection[TopicPartition]


class TransactionVerifier:
    """Asks transaction coordinators to add or verify the partitions that producers write to."""

    def __init__(
        self,
        settings: Settings,
        metadata: MetadataFollower,
        clock: Clock,
        requests: GatheredRequests[AddPartitions],
    ) -> None:
        self._settings = settings
        self._metadata = metadata
        self._clock = clock
        self._requests = requests

    def reconfigure(self, settings: Settings) -> None:
        self._settings = settings

    async def verify(
        self,
        transactional_id: str,
        producer: Producer,
        partitions: Collection[TopicPartition],
        *,
        adds: bool,
        knows_abortable: bool = True,
    ) -> PartitionErrors:
        """Return an error code for each partition: NONE if it is in the open transaction.

        This retries for a short time while the producer's previous transaction is ending.

        Args:
            adds: Add missing partitions, and begin the transaction if necessary. Without it,
                transaction.partition.verification.enable decides whether the coordinator is asked.
            knows_abortable: True if the client knows the error code TRANSACTION_ABORTABLE.
        """
        settings = self._settings
        if not adds and not settings.transaction_partition_verification_enable:
            return dict.fromkeys(partitions, ErrorCode.none)

        item = AddPartitions(transactional_id, producer, not adds, partitions)
        deadline_ms = (
            self._clock.monotonic_ms() + settings.add_partitions_to_txn_retry_backoff_max_ms
        )
        backoff = Backoff(
            first_ms=RETRY_PAUSE_MS_MIN, max_ms=settings.add_partitions_to_txn_retry_backoff_ms
        )
        while True:
            coordinator = self._coordinator(transactional_id)
            if coordinator == NO_NODE:
                return dict.fromkeys(partitions, ErrorCode.coordinator_not_available)
            errors = await self._requests.send(coordinator, item)
            is_still_ending = ErrorCode.concurrent_transactions in errors.values()
            if not is_still_ending or self._clock.monotonic_ms() >= deadline_ms:
                return {
                    partition: _producer_error(code, knows_abortable=knows_abortable)
                    for partition, code in errors.items()
                }
            await asyncio.sleep(backoff.next_pause_ms() / 1000)

    def _coordinator(self, transactional_id: str) -> NodeId:
        topic = self._metadata.image.topics.get(TRANSACTION_STATE_TOPIC)
        if topic is None:
            return NO_NODE
        number = partition_of(transactional_id, len(topic.partitions))
        leader: NodeId = topic.partitions[number].leader
        return leader


def _producer_error(code: ErrorCode, *, knows_abortable: bool) -> ErrorCode:
    """Return what producers expect in place of a coordinator's error code."""
    if code is ErrorCode.producer_fenced:
        return ErrorCode.invalid_producer_epoch
    if code is ErrorCode.transaction_abortable and not knows_abortable:
        return ErrorCode.invalid_txn_state
    return code


def _encode(items: Sequence[AddPartitions]) -> dict[str, Any]:
    return {
        "transactions": [
            {
                "transactional_id": item.transactional_id,
                "producer_id": item.producer.id,
                "producer_epoch": item.producer.epoch,
                "verify_only": item.verify_only,
                "topics": [
                    {"name": topic, "partitions": numbers}
                    for topic, numbers in grouped(item.partitions).items()
                ],
            }
            for item in items
        ]
    }


def _decode(response: Fields) -> Iterator[tuple[str, PartitionErrors]]:
    """Yield the error codes of each transaction.

    Raises ApiError if the whole request was refused, for example because this broker has no
    permission for the cluster.
    """
    if response.error_code:
        raise error_for(response.error_code)
    for result in response.results_by_transaction:
        errors = {
            TopicPartition(topic.name, item.partition_index): item.partition_error_code
            for topic in result.topic_results
            for item in topic.results_by_partition
        }
        yield result.transactional_id, errors


ADD_PARTITIONS_TO_TXN: Final = ItemApi(
    api_key=ApiKey.ADD_PARTITIONS_TO_TXN,
    key=lambda item: item.transactional_id,
    encode=_encode,
    decode=_decode,
)
