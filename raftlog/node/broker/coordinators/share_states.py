"""The share coordinator, which keeps the state of share partitions in `__share_group_state`.

It also prunes that topic. It first writes new snapshots of the share partitions whose snapshots are
old, and then deletes the records below the oldest snapshot that is still needed.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ApiError, RequestTimedOut, UnknownTopicOrPartition
from raftlog.base.ids import LeaderEpoch, Offset, TopicPartition
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.partition import Decide
from raftlog.node.broker.coordinators.runtime import CoordinatorRuntime
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.core.coordinators.shard import Outcome, TurnContext
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import (
    ShareShard,
    SnapshotDue,
    StateWrite,
    StoredState,
)
from raftlog.node.core.coordinators.tenants import SHARE_STATES
from raftlog.node.core.metadata.image import MetadataImage

TOPIC_WAIT_MS: Final = 1000  # Another broker may know a new topic a little earlier.
DELETE_TIMEOUT_MS: Final = 30_000  # For the followers to delete records, too.

logger = logging.getLogger(__name__)


class ShareCoordinators:
    """The share coordinators of a broker. `runtime` finds them and has their state."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        *,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        auto_topics: AutoTopics,
    ) -> None:
        self._clock = environment.clock
        self._settings = settings
        self._replicas = replicas
        self._metadata = metadata
        self._background = BackgroundTasks()
        self._pruned_early: set[TopicPartition] = set()  # Those for which that is under way.
        self._is_closed = False
        self.runtime = CoordinatorRuntime(
            SHARE_STATES,
            _snapshot_decision,
            environment,
            settings,
            replicas=replicas,
            metadata=metadata,
            auto_topics=auto_topics,
        )

    def start(self) -> None:
        self.runtime.start()
        self._replicas.space.early_compaction.prune_share_states = self._prune_early
        self._background.spawn(lasting(self._prune, "deleting old states of share groups"))

    async def close(self) -> None:
        self._is_closed = True
        self._background.cancel()
        await self.runtime.close()

    async def decide[Reply](
        self,
        partition: SharePartition,
        decision: Decide[ShareShard, Reply],
        *,
        is_pipelined: bool = False,
    ) -> Reply:
        """Run a decision about a share partition.

        Wait up to TOPIC_WAIT_MS if this broker does not know its topic yet. Raises the errors of
        `CoordinatorRuntime.decide`.
        """
        key = str(partition)
        try:
            return await self.runtime.decide(key, decision, is_pipelined=is_pipelined)
        except UnknownTopicOrPartition:
            if not await self._has_appeared(partition):
                raise
        return await self.runtime.decide(key, decision, is_pipelined=is_pipelined)

    async def _has_appeared(self, partition: SharePartition) -> bool:
        def is_known(image: MetadataImage) -> bool:
            name = image.topic_names.get(partition.topic_id)
            return name is not None and partition.partition in image.topics[name].partitions

        try:
            await self._metadata.wait_for(is_known, timeout_ms=TOPIC_WAIT_MS)
        except RequestTimedOut:
            return False
        return True

    # -- requests, whose errors are those of `ShareShard`

    async def initialize(
        self, partition: SharePartition, *, state_epoch: int, start_offset: Offset
    ) -> None:
        await self.decide(
            partition,
            lambda shard, context: shard.initialize(
                partition, state_epoch=state_epoch, start_offset=start_offset, context=context
            ),
        )

    async def read(self, partition: SharePartition, leader_epoch: LeaderEpoch) -> StoredState:
        return await self.decide(
            partition, lambda shard, context: shard.read(partition, leader_epoch, context)
        )

    async def write(self, partition: SharePartition, write: StateWrite) -> None:
        await self.decide(
            partition,
            lambda shard, context: shard.write(partition, write, context),
            is_pipelined=True,
        )

    async def delete(self, partition: SharePartition) -> None:
        await self.decide(partition, lambda shard, context: shard.delete(partition, context))

    async def summarize(self, partition: SharePartition) -> StoredState:
        return await self.decide(
            partition, lambda shard, context: shard.summarize(partition, context)
        )

    # -- deleting old records

    async def _prune(self) -> None:
        while True:
            await self._clock.sleep_ms(
                self._settings.share_coordinator_state_topic_prune_interval_ms
            )
            for number in self.runtime.loaded():
                await self._try_to_prune(
                    TopicPartition(SHARE_STATES.topic, number),
                    self._settings.share_coordinator_cold_partition_snapshot_interval_ms,
                )

    def _prune_early(self, partition: TopicPartition) -> None:
        """Begin to delete all but new snapshots, because the disk is full."""

        async def prune() -> None:
            try:
                await self._try_to_prune(partition, snapshot_age_ms=0)
            finally:
                self._pruned_early.remove(partition)

        if partition not in self._pruned_early and not self._is_closed:
            self._pruned_early.add(partition)
            self._background.spawn(prune())

    async def _try_to_prune(self, partition: TopicPartition, snapshot_age_ms: int) -> None:
        try:
            await self._prune_partition(partition, snapshot_age_ms)
        except ApiError as error:
            logger.info("old records of %s are not deleted yet: %s", partition, error)

    async def _prune_partition(self, partition: TopicPartition, snapshot_age_ms: int) -> None:
        """Write old snapshots again, and delete all records below the oldest one. Raises ApiError.

        The shard is looked up again before the deletion. A new leader epoch during a wait empties
        the old shard, and that shard then does not know which records are needed.
        """
        shard = self.runtime.loaded().get(partition.partition)
        if shard is None:
            return
        oldest_ms = self._clock.wall_ms() - snapshot_age_ms
        for cold in shard.cold_partitions(oldest_ms):
            await self.runtime.decide(str(cold), partial(_write_snapshot, cold))
        if self.runtime.loaded().get(partition.partition) is shard and shard.first_needed_offset:
            deleted = self._replicas.delete_records(
                partition, shard.first_needed_offset, timeout_ms=DELETE_TIMEOUT_MS, internal=True
            )
            if isinstance(deleted, asyncio.Future):
                await deleted


async def _snapshot_decision(work: SnapshotDue) -> Decide[ShareShard, None]:
    return partial(_write_snapshot, work.partition)


def _write_snapshot(
    partition: SharePartition, shard: ShareShard, context: TurnContext
) -> Outcome[None]:
    return shard.write_snapshot(partition, context)
