"""The transaction coordinators of one broker, with fake partitions.

The test decides when the partitions accept markers.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator
from typing import Any

from coordinator_fakes import PARTITIONS, Channel, LoopClock, MemoryReplicas, image

from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.node.broker.cluster.auto_topics import AutoTopics
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.transactions import TransactionCoordinators
from raftlog.node.core.coordinators.transactions.shard import WriteMarkers
from raftlog.node.core.coordinators.transactions.transaction import Producer, State

SETTINGS = Settings(
    node_id=1,
    controller_quorum_voters=("1@127.0.0.1:1",),
    process_roles=("broker",),
    transaction_state_log_num_partitions=PARTITIONS,
)
DATA = TopicPartition(GROUP_METADATA_TOPIC, 0)  # The only topic of the fake cluster.


class Markers:
    """Partitions that accept markers while `is_open` is set."""

    def __init__(self) -> None:
        self.written: list[WriteMarkers] = []
        self.is_open = asyncio.Event()
        self.is_open.set()

    async def write(self, work: WriteMarkers) -> None:
        await asyncio.sleep(0.001)
        await self.is_open.wait()
        self.written.append(work)


class Ids:
    def __init__(self, ids: Iterator[int]) -> None:
        self._ids = ids

    async def take(self) -> int:
        return next(self._ids)


class Broker:
    """One of several brokers that lead the partitions of the same logs in turn."""

    def __init__(self, replicas: MemoryReplicas | None = None) -> None:
        self.replicas = replicas or MemoryReplicas()
        self.markers = Markers()
        self.metadata = metadata = MetadataFollower(image())
        self.clock = LoopClock()
        environment = Environment(
            clock=self.clock, random=random.Random(1), files=None, network=None
        )  # type: ignore[arg-type]
        self.topics = topics = AutoTopics(
            SETTINGS, metadata=metadata, channel=Channel(metadata), clock=environment.clock
        )
        ids: Any = Ids(iter(range(1, 100)))
        self.coordinators = TransactionCoordinators(
            environment,
            SETTINGS,
            replicas=self.replicas,
            metadata=metadata,
            auto_topics=topics,
            producer_ids=ids,
            markers=self.markers,
        )
        self.coordinators.runtime.start()

    async def elected(self, epoch: int) -> None:
        for partition in range(PARTITIONS):
            self.coordinators.runtime.elected(partition, epoch)
        await asyncio.sleep(0.01)

    async def init(self, current: Producer | None = None) -> Producer:
        return await self.coordinators.decide_producer(
            "a",
            lambda shard, context, new_id: shard.init_producer(
                "a", timeout_ms=60_000, current=current, new_id=new_id, context=context
            ),
        )

    async def add(self, producer: Producer, *, waits: bool = True) -> ErrorCode:
        return (
            await self.coordinators.add_partitions(
                "a", producer, [DATA], client_version=2, waits=waits
            )
        )[DATA]

    async def end(self, producer: Producer, *, committed: bool = True) -> Producer:
        return await self.coordinators.decide_producer(
            "a",
            lambda shard, context, new_id: shard.end(
                "a", producer, committed=committed, client_version=2, new_id=new_id, context=context
            ),
        )

    @property
    def counts(self) -> tuple[int, ...]:
        """Return the numbers of open, committed, aborted and timed-out transactions."""
        one = self.coordinators
        return one.open_count, one.committed_count, one.aborted_count, one.timed_out_count

    @property
    def state(self) -> State:
        return self.coordinators.runtime.shard("a").require("a").state
