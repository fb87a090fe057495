"""Sends the markers that end a transaction to the leaders of its partitions.

A marker is a control batch. Until a partition has it, `read_committed` consumers can't read past
the transaction. So the sender retries until the partition has the marker or is deleted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftlog.base.backoff import Backoff
from raftlog.base.errors import ErrorCode, RequestTimedOut
from raftlog.base.grouping import grouped
from raftlog.base.ids import NO_NODE, NodeId, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.messages import Fields
from raftlog.base.slices import in_slices
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.transactions.shared_requests import (
    GatheredRequests,
    ItemApi,
    PartitionErrors,
)
from raftlog.node.core.coordinators.steps import Steps, completed, with_pauses
from raftlog.node.core.coordinators.transactions.shard import WriteMarkers
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.core.metadata.image import MetadataImage

# The exponential backoff after a failed write. A new leader ends the pause at once.
RETRY_PAUSE_MS_MIN: Final = 20
RETRY_PAUSE_MS_MAX: Final = 1000
# A leader gets more partitions in several requests, whose responses are decoded one at a time.
PARTITIONS_PER_REQUEST_MAX: Final = 500

# With these codes, the partition needs no retry: it has the marker, the producer already uses a
# newer epoch, or a later coordinator ends the transaction.
_DONE: Final = frozenset(
    {ErrorCode.none, ErrorCode.invalid_producer_epoch, ErrorCode.transaction_coordinator_fenced}
)

logger = logging.getLogger(__name__)


class TransactionEnd(NamedTuple):
    """A marker, and the partitions in which it ends a producer's transaction."""

    producer_id: ProducerId
    producer_epoch: ProducerEpoch
    marker: EndMarker
    transaction_version: int
    partitions: Collection[TopicPartition]


class MarkerSender:
    """Ends the transactions that this broker coordinates."""

    def __init__(
        self, metadata: MetadataFollower, requests: GatheredRequests[TransactionEnd]
    ) -> None:
        self._metadata = metadata
        self._requests = requests

    async def write(self, work: WriteMarkers) -> None:
        """Return when every partition has the marker or is deleted.

        Cancel this when another broker becomes the coordinator.
        """
        marker = EndMarker(work.committed, work.coordinator_epoch)
        # The order of a set differs between processes, and a simulation must be repeatable.
        partitions = await in_slices(with_pauses(_in_order(work.partitions)))
        end = TransactionEnd(
            work.producer_id, work.producer_epoch, marker, work.transaction_version, partitions
        )
        async with asyncio.TaskGroup() as tasks:
            await self._write(end, tasks)

    async def _write(self, end: TransactionEnd, tasks: asyncio.TaskGroup) -> None:
        backoff = Backoff(first_ms=RETRY_PAUSE_MS_MIN, max_ms=RETRY_PAUSE_MS_MAX)
        while by_leader := await in_slices(
            with_pauses(_by_leader(self._metadata.image, end.partitions))
        ):
            (leader, partitions), *others = by_leader.items()
            # One leader may be slow to answer, so each of the others gets a task of its own.
            for _, other_partitions in others:
                tasks.create_task(self._write(end._replace(partitions=other_partitions), tasks))

            errors: PartitionErrors = {}
            if leader != NO_NODE:
                errors = await self._send(leader, end, partitions)
            pending = [partition for partition in partitions if errors.get(partition) not in _DONE]
            end = end._replace(partitions=pending)
            if pending:
                first = pending[:PARTITIONS_PER_REQUEST_MAX]
                pause_ms = backoff.next_pause_ms()
                if pause_ms == RETRY_PAUSE_MS_MIN:
                    logger.info(
                        "a marker of producer %d is not written yet, trying again: %s",
                        end.producer_id,
                        _describe(first, errors),
                    )
                await self._pause(first, pause_ms)

    async def _send(
        self, leader: NodeId, end: TransactionEnd, partitions: Sequence[TopicPartition]
    ) -> PartitionErrors:
        """Return the error codes. If a request gets no response, the later ones are not sent."""
        errors: dict[TopicPartition, ErrorCode] = {}
        for start in range(0, len(partitions), PARTITIONS_PER_REQUEST_MAX):
            part = partitions[start : start + PARTITIONS_PER_REQUEST_MAX]
            found = await self._requests.send(leader, end._replace(partitions=part))
            errors.update(found)
            if ErrorCode.network_exception in found.values():
                break
        return errors

    async def _pause(self, partitions: Collection[TopicPartition], pause_ms: int) -> None:
        """Wait for `pause_ms`, or until one of the partitions has another leader."""
        by_leader = completed(_by_leader(self._metadata.image, partitions))
        try:
            await self._metadata.wait_for(
                lambda image: completed(_by_leader(image, partitions)) != by_leader,
                timeout_ms=pause_ms,
            )
        except RequestTimedOut:
            return


def _in_order(partitions: Collection[TopicPartition]) -> Steps[list[TopicPartition]]:
    by_topic = grouped(partitions)
    found = []
    for topic in sorted(by_topic):
        found += [TopicPartition(topic, number) for number in sorted(by_topic[topic])]
        yield len(by_topic[topic])
    return found


def _by_leader(
    image: MetadataImage, partitions: Collection[TopicPartition]
) -> Steps[dict[NodeId, list[TopicPartition]]]:
    """Return the partitions of each leader, without deleted ones.

    The partitions without a leader are listed under NO_NODE.
    """
    by_leader: dict[NodeId, list[TopicPartition]] = {}
    for partition in partitions:
        found = image.partition(partition)
        if found is not None:
            by_leader.setdefault(found.leader, []).append(partition)
        yield 1
    return by_leader


def _describe(partitions: Collection[TopicPartition], errors: PartitionErrors) -> str:
    return ", ".join(
        f"{partition} {errors.get(partition, ErrorCode.leader_not_available).name}"
        for partition in partitions
    )


def _encode(ends: Sequence[TransactionEnd]) -> dict[str, Any]:
    return {
        "markers": [
            {
                "producer_id": end.producer_id,
                "producer_epoch": end.producer_epoch,
                "transaction_result": end.marker.committed,
                "topics": [
                    {"name": topic, "partition_indexes": indexes}
                    for topic, indexes in grouped(end.partitions).items()
                ],
                "coordinator_epoch": end.marker.coordinator_epoch,
                "transaction_version": end.transaction_version,
            }
            for end in ends
        ]
    }


def _decode(response: Fields) -> Iterator[tuple[ProducerId, PartitionErrors]]:
    for marker in response.markers:
        errors = {
            TopicPartition(topic.name, item.partition_index): item.error_code
            for topic in marker.topics
            for item in topic.partitions
        }
        yield marker.producer_id, errors


WRITE_TXN_MARKERS: Final = ItemApi(
    api_key=ApiKey.WRITE_TXN_MARKERS,
    key=lambda end: end.producer_id,
    encode=_encode,
    decode=_decode,
)
