"""Transactions on the coordinator runtime: the records of `__transaction_state`, their shard, and
its work outside.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial

from raftlog.broker.cluster.auto_topics import AutoTopics
from raftlog.broker.cluster.metadata import MetadataFollower
from raftlog.broker.cluster.producer_ids import ProducerIds
from raftlog.broker.coordinators.partition import Decide, Reply
from raftlog.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.transactions.commit_pause import CommitPause
from raftlog.broker.transactions.markers import MarkerSender
from raftlog.config.node import Settings
from raftlog.core.coordinators.shard import Outcome
from raftlog.core.coordinators.tenants import TRANSACTIONS
from raftlog.core.coordinators.transactions.shard import (
    NEW_ID_NEEDED,
    TransactionShard,
    WriteMarkers,
)
from raftlog.core.coordinators.transactions.transaction import Producer
from raftlog.environment import Environment
from raftlog.errors import ApiError, ConcurrentTransactions, ErrorCode
from raftlog.ids import TRANSACTION_STATE_TOPIC, ProducerId, TopicPartition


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
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._producer_ids = producer_ids
        self._markers = markers
        # Done when all partitions of the transaction have the marker.
        self._endings: dict[str, asyncio.Future[None]] = {}
        # Transactions that have ended here.
        self.committed_count = self.aborted_count = self.timed_out_count = 0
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
            if (
                number not in shards
                or shards[number].committing_count
                or self.commit_pause.passing_count
            ):
                return partition.name
        return None

    async def decide(
        self, transactional_id: str, decision: Decide[TransactionShard, Reply]
    ) -> Reply:
        """Take a decision.

        If the last transaction is still ending, wait a little, so that the client need not ask
        again.

        Raises what `CoordinatorRuntime.decide` does.
        """
        try:
            return await self.runtime.decide(transactional_id, decision)
        except ConcurrentTransactions:
            if not await self._has_ended(transactional_id):
                raise
        return await self.runtime.decide(transactional_id, decision)

    async def _has_ended(self, transactional_id: str) -> bool:
        """Wait for the end of a transaction that is prepared."""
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
        """Take a decision on the shard, the context and `new_id`, a new producer id.

        It gets one only if it asks for one.
        """
        new_id: ProducerId | None = None
        while (
            producer := await self.decide(transactional_id, partial(decision, new_id=new_id))
        ) is NEW_ID_NEEDED:
            new_id = await self._producer_ids.take()
        return producer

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
        """Take partitions into a transaction, all or none, or only say which are in it.

        `waits`: see `decide`.
        """
        known = {one: self._metadata.image.partition(one) is not None for one in partitions}
        if not all(known.values()):
            return {
                one: ErrorCode.operation_not_attempted
                if known[one]
                else ErrorCode.unknown_topic_or_partition
                for one in partitions
            }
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
