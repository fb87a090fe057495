"""The transaction coordinator, which keeps its state in `__transaction_state`.

A transaction ends in three steps. The shard records that it is prepared to commit or abort. This
module then writes the markers to all its partitions. Only after that does the shard record that the
transaction is complete.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ApiError, ConcurrentTransactions, ErrorCode
from raftlog.base.ids import TRANSACTION_STATE_TOPIC, ProducerId, TopicPartition
from raftlog.base.slices import in_slices
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.cluster.producer_churn import ProducerChurn
from raftlog.node.broker.cluster.producer_ids import ProducerIds
from raftlog.node.broker.coordinators.partition import Decide
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.transactions.commit_pause import CommitPause
from raftlog.node.broker.transactions.markers import MarkerSender
from raftlog.node.core.coordinators.shard import Outcome
from raftlog.node.core.coordinators.steps import Steps, with_pauses
from raftlog.node.core.coordinators.tenants import TRANSACTIONS
from raftlog.node.core.coordinators.transactions.shard import (
    NEW_ID_NEEDED,
    TransactionShard,
    WriteMarkers,
)
from raftlog.node.core.coordinators.transactions.transaction import Producer
from raftlog.node.core.metadata.image import MetadataImage


class TransactionCoordinators:
    """The transaction coordinators of a broker. `runtime` finds them and has their state."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
        producer_ids: ProducerIds,
        markers: MarkerSender,
    ) -> None:
        self.commit_pause = CommitPause()
        self.churn = ProducerChurn(environment.clock)
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._producer_ids = producer_ids
        self._markers = markers
        # By transactional id. Done when the writing of the transaction's markers has ended.
        self._endings: dict[str, asyncio.Future[None]] = {}
        # The transactions that have ended on this broker.
        self.committed_count = 0
        self.aborted_count = 0
        self.timed_out_count = 0
        self.runtime = CoordinatorRuntime(
            TRANSACTIONS,
            self._write_markers,
            environment,
            settings,
            replicas=replicas,
            metadata=metadata,
            auto_topics=auto_topics,
        )

    async def _write_markers(self, work: WriteMarkers) -> Decide[TransactionShard, None]:
        try:
            await self._markers.write(work)
        finally:
            ending = self._endings.pop(work.transactional_id, None)
            if ending is not None:
                # Wakes the waiting requests. Their turn comes after the decision returned below.
                ending.set_result(None)
        self.committed_count += work.committed
        self.aborted_count += not work.committed
        self.timed_out_count += work.has_timed_out
        return lambda shard, context: shard.complete(work, context)

    @property
    def open_count(self) -> int:
        return sum(shard.open_count for shard in self.runtime.loaded_shards())

    def committing_partition(self) -> TopicPartition | None:
        """Return a partition of this coordinator in which a commit may be under way, or None."""
        shards = self.runtime.loaded()
        for number, partition in self._replicas.partitions_of(TRANSACTION_STATE_TOPIC).items():
            if partition.leading is None:
                continue
            # A partition that is not loaded yet may have prepared commits.
            may_commit = number not in shards or shards[number].committing_count
            if may_commit or self.commit_pause.passing_count:
                return partition.name
        return None

    async def decide[Reply](
        self, transactional_id: str, decision: Decide[TransactionShard, Reply]
    ) -> Reply:
        """Run a decision about a transactional id.

        If the previous transaction is still ending, wait a little and try once more, so that the
        client need not retry. Raises the errors of `CoordinatorRuntime.decide`.
        """
        try:
            return await self.runtime.decide(transactional_id, decision)
        except ConcurrentTransactions:
            if not await self._has_ended(transactional_id):
                raise
        return await self.runtime.decide(transactional_id, decision)

    async def _has_ended(self, transactional_id: str) -> bool:
        """Wait for a prepared transaction to end. Return False if the wait times out."""
        ending = self._endings.setdefault(
            transactional_id, asyncio.get_running_loop().create_future()
        )
        await asyncio.wait(
            (ending,), timeout=self._settings.add_partitions_to_txn_retry_backoff_max_ms / 1000
        )
        if ending.done():
            return True
        if self._endings.get(transactional_id) is ending:
            del self._endings[transactional_id]
        return False

    async def decide_producer(
        self, transactional_id: str, decision: Callable[..., Outcome[Producer | None]]
    ) -> Producer:
        """Run a decision that may need a new producer id, which it gets as `new_id`.

        The decision first runs without one. If it returns NEW_ID_NEEDED, it runs again with an id.
        """
        new_id: ProducerId | None = None
        while True:
            producer = await self.decide(transactional_id, partial(decision, new_id=new_id))
            if producer is not NEW_ID_NEEDED:
                return producer
            new_id = await self._producer_ids.take()

    async def add_partitions(
        self,
        transactional_id: str,
        producer: Producer,
        partitions: Collection[TopicPartition],
        *,
        client_version: int,
        verify_only: bool = False,
        waits: bool = False,
    ) -> Mapping[TopicPartition, ErrorCode]:
        """Add partitions to a transaction, all or none. Return an error code for each.

        Args:
            verify_only: Add nothing, and only report which partitions are in the transaction.
            waits: Wait for the previous transaction to end, as `decide` does.
        """
        unknown = await in_slices(with_pauses(_unknown(partitions, self._metadata.image)))
        if unknown:
            errors = dict.fromkeys(partitions, ErrorCode.operation_not_attempted)
            return errors | dict.fromkeys(unknown, ErrorCode.unknown_topic_or_partition)

        wanted = frozenset(partitions)
        try:
            if verify_only:
                await self.runtime.ready(transactional_id)
                return self.runtime.shard(transactional_id).verify_partitions(
                    transactional_id, producer, wanted
                )
            decide = self.decide if waits else self.runtime.decide
            await decide(
                transactional_id,
                lambda shard, context: shard.add_partitions(
                    transactional_id,
                    producer,
                    wanted,
                    client_version=client_version,
                    context=context,
                ),
            )
        except ApiError as error:
            return dict.fromkeys(partitions, error.code)
        return dict.fromkeys(partitions, ErrorCode.none)


def _unknown(
    partitions: Collection[TopicPartition], image: MetadataImage
) -> Steps[set[TopicPartition]]:
    unknown = set()
    for partition in partitions:
        if image.partition(partition) is None:
            unknown.add(partition)
        yield 1
    return unknown
