"""Loading several partitions at once, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from coordinator_fakes import LoopClock, MemoryLog, MemoryReplicas, virtually
from msgspec.structs import replace

from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.slices import SliceScheduler
from raftlog.node.broker.coordinators.loader import LogLoader, Replayed, Urgency
from raftlog.node.core.coordinators.tenants import GROUPS

BATCH_RECORDS = 100
KEYS = 7


class Offsets(list[int]):
    """A shard that notes the offsets of its records."""

    def replay(self, record: object, offset: int) -> None:
        self.append(offset)


class StallingLog(MemoryLog):
    """While `stall` is not set, only the first batch can be read."""

    stall: asyncio.Event | None = None

    async def read(self, start_offset: int) -> bytes:
        if self.stall is not None and start_offset:
            await self.stall.wait()
        return await super().read(start_offset)


class Partitions:
    """Logs with a given number of batches."""

    def __init__(self, batches: dict[int, int]) -> None:
        replicas = MemoryReplicas()
        self.states: dict[int, Replayed[Any]] = {}
        self.order: list[int] = []
        self.loader = LogLoader(
            replace(GROUPS, decode=lambda key, value: (key, value)), SliceScheduler(LoopClock())
        )
        for partition, count in batches.items():
            name = TopicPartition("t", partition)
            records = [
                Record(0, 0, b"key %d" % (number % KEYS), b"%d" % number)
                for number in range(BATCH_RECORDS)
            ]
            replicas.logs[name] = [
                encode_batch(records, base_offset=number * BATCH_RECORDS) for number in range(count)
            ]
            self.states[partition] = Replayed(
                name, StallingLog(replicas, name), Offsets(), Urgency.ELECTED
            )

    async def load(self, partition: int) -> None:
        state = self.states[partition]
        await self.loader.load(state)
        assert state.end_offset == state.log.end_offset
        self.order.append(partition)

    def load_all(self) -> dict[int, asyncio.Task[None]]:
        return {partition: asyncio.ensure_future(self.load(partition)) for partition in self.states}


def test_the_smallest_partition_is_loaded_first() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 300, 2: 20, 3: 100, 4: 0})
        await asyncio.gather(*partitions.load_all().values())
        assert partitions.order == [4, 2, 3, 1]
        assert not partitions.states[4].shard
        newest = list(range(300 * BATCH_RECORDS - KEYS, 300 * BATCH_RECORDS))
        assert partitions.states[1].shard == newest, (
            "the last record of each key must be replayed, in log order"
        )

    virtually(scenario)


def test_a_stalled_partition_does_not_delay_the_others() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 5, 2: 50, 3: 100})
        stall = partitions.states[1].log.stall = asyncio.Event()
        loads = partitions.load_all()
        await asyncio.gather(loads[2], loads[3])
        assert not loads[1].done()
        stall.set()
        await loads[1]
        assert partitions.order == [2, 3, 1]

    virtually(scenario)


def test_followed_partitions_are_loaded_one_at_a_time_after_leader_partitions() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 5, 2: 2, 3: 20, 4: 50, 5: 2})
        for number, urgency in {
            1: Urgency.SPARE,
            2: Urgency.SPARE,
            3: Urgency.PREFERRED,
            5: Urgency.SPARE,
        }.items():
            partitions.states[number].urgency = urgency
        stall = partitions.states[4].log.stall = asyncio.Event()
        loads = partitions.load_all()
        await asyncio.sleep(1)
        assert not partitions.order
        partitions.states[5].urgency = Urgency.ELECTED
        partitions.loader.order.reorder()
        await loads[5]
        stall.set()
        await asyncio.gather(*loads.values())
        assert partitions.order == [5, 4, 3, 1, 2]

    virtually(scenario)


@pytest.mark.parametrize(
    ("urgency", "is_awaited", "duration_s"),
    [(Urgency.ELECTED, False, 1), (Urgency.PREFERRED, True, 1), (Urgency.PREFERRED, False, 2)],
    ids=["elected", "preferred-and-awaited", "preferred-and-not-awaited"],
)
def test_a_load_that_nothing_waits_for_rests_half_of_the_time(
    urgency: Urgency, is_awaited: bool, duration_s: int
) -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 250})
        loop = asyncio.get_running_loop()
        state = partitions.states[1]
        start_s = loop.time()
        state.urgency = urgency
        state.log.is_awaited = is_awaited
        read = state.log.read

        async def read_slowly(start_offset: int) -> bytes:
            await asyncio.sleep(0.004)
            return await read(start_offset)

        state.log.read = read_slowly
        await partitions.load(1)
        assert loop.time() - start_s == pytest.approx(duration_s, abs=0.05)

    virtually(scenario)


def test_a_loaded_partition_follows_while_another_one_is_decoded() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 1, 2: 0})
        warm, large = partitions.states.values()
        await partitions.load(1)
        large.log._batches.append(
            encode_batch([Record(0, 0, b"%d" % number, bytes(200)) for number in range(20_000)])
        )
        loading = asyncio.ensure_future(partitions.load(2))
        while not large.shard:  # noqa: ASYNC110 - it counts turns of the event loop
            await asyncio.sleep(0)
        warm.urgency = Urgency.SPARE
        warm.log._batches.append(
            encode_batch([Record(0, 0, b"key", b"")], base_offset=BATCH_RECORDS)
        )
        await partitions.loader.follow(warm)
        assert len(large.shard) < 10_000
        await loading

    virtually(scenario)


def test_a_leader_partition_of_another_tenant_interrupts_the_decoding_of_a_followed_one() -> None:
    async def scenario() -> None:
        followed = Partitions({1: 0})
        led = Partitions({1: 300})
        led.loader.order = followed.loader.order
        large = followed.states[1]
        large.urgency = Urgency.PREFERRED
        large.log._batches.append(
            encode_batch([Record(0, 0, b"%d" % number, bytes(200)) for number in range(20_000)])
        )
        loading = asyncio.ensure_future(followed.load(1))
        while not large.shard:  # noqa: ASYNC110 - it counts turns of the event loop
            await asyncio.sleep(0)
        await led.load(1)
        assert len(large.shard) < 10_000
        await loading

    virtually(scenario)


def test_a_load_ends_although_records_come_in_every_turn() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 1})
        state = partitions.states[1]
        loading = asyncio.ensure_future(partitions.loader.load(state))
        read = state.log.read

        async def read_and_grow(start_offset: int) -> bytes:
            assert start_offset < 100 * BATCH_RECORDS
            state.log._batches.append(
                encode_batch(
                    [Record(0, 0, b"key", b"")] * BATCH_RECORDS, base_offset=state.log.end_offset
                )
            )
            return await read(start_offset)

        state.log.read = read_and_grow
        await loading

    virtually(scenario)


def test_a_cancelled_load_replays_no_more_records() -> None:
    async def scenario() -> None:
        partitions = Partitions({1: 2, 2: 50})
        loads = partitions.load_all()
        loads[1].add_done_callback(lambda _: loads[2].cancel())
        with pytest.raises(asyncio.CancelledError):
            await loads[2]
        assert partitions.order == [1]
        await asyncio.sleep(1)
        assert partitions.states[2].shard == []

    virtually(scenario)
