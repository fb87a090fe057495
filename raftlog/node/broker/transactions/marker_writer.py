"""Appends transaction markers to the partitions that this broker leads."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol

from raftlog.base.errors import ApiError, ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, ProducerEpoch, ProducerId, TopicPartition
from raftlog.base.slices import paced
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.transactions.markers import TransactionEnd
from raftlog.node.broker.transactions.shared_requests import PartitionErrors
from raftlog.node.core.log.producers import EndMarker

# The coordinator retries a marker that is not committed after this time. The wait is short because
# other markers may share the response.
COMMIT_WAIT_MS_MAX: Final = 1000

# Kafka's transaction coordinators expect only errors of partition leaders.
_AS_LEADER: Final = {
    code: ErrorCode.not_leader_or_follower
    for code in (
        ErrorCode.not_coordinator,
        ErrorCode.coordinator_not_available,
        ErrorCode.coordinator_load_in_progress,
    )
}


class GroupTransactions(Protocol):
    """The part of the group coordinators that commits or aborts the offsets of a transaction."""

    async def end_transaction(
        self,
        partition: int,
        *,
        producer_id: ProducerId,
        producer_epoch: ProducerEpoch,
        marker: EndMarker,
        transaction_version: int,
    ) -> None: ...


class MarkerWriter:
    """Ends transactions in data partitions and in partitions of `__consumer_offsets`."""

    def __init__(self, replicas: ReplicaManager, groups: GroupTransactions) -> None:
        self._replicas = replicas
        self._groups = groups
        # The open writes, by partition, producer id, producer epoch and marker.
        self._uncommitted: dict[tuple[Any, ...], asyncio.Future[Any]] = {}

    async def write(self, end: TransactionEnd) -> PartitionErrors:
        """Return an error code for each partition.

        It is REQUEST_TIMED_OUT if the marker is not committed yet.
        """
        # A request may name a partition twice.
        writes = {
            partition: self._begin(partition, end) async for partition in paced(end.partitions)
        }
        if open_writes := [write for write in writes.values() if not write.done()]:
            await asyncio.wait(open_writes, timeout=COMMIT_WAIT_MS_MAX / 1000)
        return {partition: _code_of(write) for partition, write in writes.items()}

    def _begin(self, partition: TopicPartition, end: TransactionEnd) -> asyncio.Future[Any]:
        """Append a marker.

        If the coordinator repeats one that is in the log but not committed yet, wait for that one.
        """
        key = (partition, end.producer_id, end.producer_epoch, end.marker)
        write = self._uncommitted.get(key)
        if write is None:

            def ended(write: asyncio.Future[Any]) -> None:
                del self._uncommitted[key]
                if not write.cancelled():
                    # Marks the error as seen, because the request may have stopped waiting.
                    write.exception()

            write = self._uncommitted[key] = asyncio.ensure_future(self._write(partition, end))
            write.add_done_callback(ended)
        return write

    def _write(self, partition: TopicPartition, end: TransactionEnd) -> Awaitable[Any]:
        # The group coordinator writes its markers itself, because it must apply them to its state.
        is_of_groups = partition.topic == GROUP_METADATA_TOPIC
        append: Callable[..., Awaitable[Any]] = (
            partial(self._groups.end_transaction, partition.partition)
            if is_of_groups
            else partial(self._replicas.append_marker, partition)
        )
        return append(
            producer_id=end.producer_id,
            producer_epoch=end.producer_epoch,
            marker=end.marker,
            transaction_version=end.transaction_version,
        )


def _code_of(write: asyncio.Future[Any]) -> ErrorCode:
    if not write.done() or write.cancelled():
        return ErrorCode.request_timed_out
    error = write.exception()
    if error is None:
        return ErrorCode.none
    if not isinstance(error, ApiError):
        raise error
    return _AS_LEADER.get(error.code, error.code)
