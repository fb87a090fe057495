"""Share groups on one broker, with real logs and a share coordinator in memory."""

from __future__ import annotations

import asyncio
import contextlib
import pathlib
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from typing import Any

from replica_harness import TOPIC_ID, Broker, Controller, batch, one_broker, values_of

from raftlog.base.errors import ApiError
from raftlog.base.ids import LeaderEpoch, TopicPartition
from raftlog.node.broker.sharing.config import ShareConfig
from raftlog.node.broker.sharing.dead_letters import DeadLetterWriter
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.broker.sharing.share_fetch import ShareFetch
from raftlog.node.broker.sharing.share_groups import ShareGroups
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite, StoredState
from raftlog.node.core.sharing.records_in_flight import (
    Acknowledged,
    Acknowledgement,
    DeadLetters,
    Rules,
)
from raftlog.node.core.sharing.sessions import Place, ShareSession
from raftlog.testing.clock import AdvancedClock

ACCEPT = Acknowledgement.ACCEPT
RELEASE = Acknowledgement.RELEASE
REJECT = Acknowledgement.REJECT
PLACE: Place = (TOPIC_ID, 0)
KEY = SharePartition("g", *PLACE)


class States:
    """A fake share coordinator. `gate` delays its writes, and `error` makes them fail."""

    def __init__(self) -> None:
        self.state = StoredState(0, 0, 0, -1)
        # Start offset, number of finished records, batches.
        self.writes: list[tuple[int, int, Sequence[tuple[int, ...]]]] = []
        self.gate = asyncio.Event()
        self.gate.set()
        self.error: ApiError | None = None
        self.read_error: ApiError | None = None

    async def read(self, partition: SharePartition, leader_epoch: LeaderEpoch) -> StoredState:
        assert partition.group_id == "g"
        if self.read_error is not None:
            raise self.read_error
        return self.state

    async def summarize(self, partition: SharePartition) -> StoredState:
        return self.state

    async def initialize(
        self, partition: SharePartition, *, state_epoch: int, start_offset: int
    ) -> None:
        self.state = StoredState(state_epoch, self.state.leader_epoch, start_offset)

    async def write(self, partition: SharePartition, write: StateWrite) -> None:
        await self.gate.wait()
        if self.error is not None:
            raise self.error
        self.writes.append((write.start_offset, write.delivery_complete_count, write.state_batches))
        self.state = StoredState(0, write.leader_epoch, write.start_offset, 0, write.state_batches)


class Connection:
    """A client's connection."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []

    def on_close(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def remove_on_close(self, callback: Callable[[], None]) -> None:
        self.callbacks.remove(callback)

    def close(self) -> None:
        for callback in list(self.callbacks):
            callback()


class World:
    """One broker with a topic of two partitions, and members of the group `g`."""

    def __init__(self, controller: Controller, broker: Broker) -> None:
        self.controller = controller
        self.broker = broker
        self.clock = AdvancedClock()
        self.states = States()
        self.config = ShareConfig(
            rules=Rules(lock_ms=30_000, deliveries_max=5, locks_max=2000), offset_reset="earliest"
        )
        self.dead_letters: list[DeadLetters] = []
        self.writer: DeadLetterWriter | None = None
        self.groups = self.restart()
        controller.create_topic("t", (1,), (1,))

    def restart(self) -> ShareGroups:
        def put_aside(leader: SharePartitionLeader, letters: Sequence[DeadLetters]) -> None:
            self.dead_letters += letters
            if self.writer is not None:
                self.writer.put_aside(leader, letters)

        self.groups = ShareGroups(
            self.clock,
            random=random.Random(0),
            replicas=self.broker.manager,
            metadata=self.broker.metadata,
            states=self.states,
            config=lambda group: self.config,
            on_dead_letters=put_aside,
        )
        self.groups.start()
        return self.groups

    def member(self, name: str, *indexes: int) -> Member:
        return Member(self, name, [(TOPIC_ID, index) for index in indexes or (0,)])

    def produce(self, *values: str, index: int = 0) -> None:
        self.broker.manager.append(TopicPartition("t", index), batch(*values), acks=1, timeout_ms=0)


class Member:
    def __init__(self, world: World, name: str, places: Sequence[Place]) -> None:
        self.world = world
        self.name = name
        self.connection = Connection()
        self.session: ShareSession = world.groups.open_session(
            "g", name, places, self.connection, sessions_max=100
        )

    async def fetch(
        self,
        *,
        wait_ms: int = 10_000,
        count_max: int = 500,
        min_bytes: int = 1,
        is_strict: bool = False,
    ) -> list[str]:
        """Return the values of the records that the member gets."""
        fetch = ShareFetch(
            member=self.name,
            wait_ms_max=wait_ms,
            size_bytes_min=min_bytes,
            size_bytes_max=1 << 20,
            count_max=count_max,
            is_strict=is_strict,
        )
        results = await self.world.groups.fetch(self.session, list(self.session.partitions), fetch)
        errors = [one.error for one in results.values() if one.error is not None]
        if errors:
            raise errors[0]
        return [
            value
            for one in results.values()
            if one.acquired is not None
            for value in values_of(one.acquired.batches)
        ]

    async def acknowledge(
        self, first: int, end: int, kind: Acknowledgement = ACCEPT
    ) -> ApiError | None:
        return (
            await self.world.groups.acknowledge(
                "g", self.name, {PLACE: [Acknowledged(first, end, kind)]}
            )
        )[PLACE]


def with_world(tmp_path: pathlib.Path, test: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        async with world_of(tmp_path) as world, asyncio.timeout(60):
            await test(world)

    asyncio.run(main())


@contextlib.asynccontextmanager
async def world_of(tmp_path: pathlib.Path) -> AsyncIterator[World]:
    async with one_broker(tmp_path) as (controller, broker):
        world = World(controller, broker)
        try:
            yield world
        finally:
            await world.groups.close()
