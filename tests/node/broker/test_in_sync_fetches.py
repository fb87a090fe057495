"""The fetches of a follower that is in sync take a fast path, which answers as the general one."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from replica_harness import T0, TOPIC_ID, Broker, Controller, batch, brokers, values_of

from raftlog.base.config.node import RACK_AWARE_SELECTOR
from raftlog.base.errors import ApiError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.fetch import FetchTarget, parse_fetch_response
from raftlog.base.protocol.frames import FRAME_LENGTH
from raftlog.base.protocol.headers import encode_request_header
from raftlog.base.protocol.replica_fetch import (
    FETCH_VERSION,
    encode_partition,
    encode_replica_fetch,
)
from raftlog.node.broker.replication.partitions import purgatory
from raftlog.node.broker.replication.partitions.read_types import FetchLimits
from raftlog.node.core.metadata import records as r
from raftlog.node.core.replication.fetch_sessions import PARTITIONS_PER_FETCH_MAX
from raftlog.node.network.connection import ServerConnection
from raftlog.node.network.latencies import Latencies
from raftlog.node.server.authorization.access import Access
from tests.compiling import needs_source
from tests.waiting import until

PARTITIONS = 3
FOREVER_MS = 3_600_000
PARTITION_BYTES_MAX = 30_000
# The sizes of values: small ones stay in memory, and larger ones are read from the file.
SIZES = (10,) * 12 + (10_000, 20_000)
OVERSIZED = 35_000
WITH_SELECTOR = {
    "replica.selector.class": RACK_AWARE_SELECTOR,
    "replica.fetch.wait.max.ms": str(FOREVER_MS),
}


class Follower:
    """A follower that a test drives. It is also the transport of its connection to the leader."""

    def __init__(self, leader: Broker, node_id: int, *, is_fast: bool) -> None:
        self.leader = leader
        self.node_id = self.broker_epoch = node_id
        self.is_fast = is_fast
        self.received: list[Any] = []
        self.logs = [b""] * PARTITIONS
        self.ends = [(0, -1)] * PARTITIONS  # The end offset and the last epoch of each log.
        self.general_count = self.sent_count = 0
        self.connect()

    def connect(self) -> None:
        def dispatch(*arguments: Any) -> Any:
            self.general_count += 1
            return self.leader.router.dispatch(*arguments)

        self.connection = ServerConnection(
            dispatch,
            listener_name="PLAINTEXT",
            size_bytes_max=1 << 20,
            latencies=Latencies(),
            fast_path=self.leader.fast_path if self.is_fast else None,
        )
        transport = mock.Mock(spec=asyncio.Transport, write=self.write)
        transport.writelines = lambda buffers: self.write(b"".join(buffers))
        transport.get_write_buffer_size = lambda: 0
        transport.is_closing = lambda: False
        transport.set_write_buffer_limits.return_value = None
        transport.get_extra_info = {"peername": ("127.0.0.1", 9)}.get
        self.connection.connection_made(transport)
        self.session = (0, 0)
        self.open_count = 0
        self.reported: dict[int, bytes] = {}

    def fetch(self, *, wrong: str = "") -> None:
        """Name the partitions that have changed. `wrong` is a mistake in the request."""
        named = []
        for index, (offset, last_epoch) in enumerate(self.ends):
            state = self.leader.controller.image.partition(TopicPartition("t", index))
            encoded = encode_partition(
                index,
                leader_epoch=state.leader_epoch + (wrong == "leader epoch"),
                fetch_offset=offset + 1000 * (wrong == "offset"),
                last_fetched_epoch=last_epoch - (wrong == "last epoch"),
                log_start_offset=self.leader.log("t", index).local_start_offset,
                size_bytes_max=PARTITION_BYTES_MAX,
            )
            if self.reported.get(index) != encoded or self.session[1] == 0:
                self.reported[index] = encoded
                named.append(encoded)
        session_id, epoch = self.session
        self.sent_count += 1
        self.open_count += 1
        frame = encode_request_header(ApiKey.FETCH, FETCH_VERSION, self.sent_count, "follower")
        frame += encode_replica_fetch(
            [(TOPIC_ID, named)] if named else [],
            wait_ms_max=FOREVER_MS,
            size_bytes_min=1,
            size_bytes_max=1 << 20,
            replica_id=self.node_id,
            replica_epoch=self.broker_epoch,
            session=(session_id, epoch + (wrong == "session epoch")),
        )
        if epoch:
            self.session = (session_id, epoch + 1)
        frame = FRAME_LENGTH.pack(len(frame)) + frame
        self.connection.get_buffer(-1)[: len(frame)] = frame
        self.connection.buffer_updated(len(frame))

    def write(self, data: bytes) -> None:
        while data:
            end = 4 + FRAME_LENGTH.unpack_from(data)[0]
            self.take(parse_fetch_response(memoryview(data)[9:end]))
            data = data[end:]

    def take(self, response: Any) -> None:
        self.open_count -= 1
        # The order of the partitions has no meaning.
        results = sorted(each for _, partitions in response.topics for each in partitions)
        self.received.append((response.error_code, response.session_id, results))
        if response.error_code:
            self.session = (0, 0)
        elif self.session[1] == 0:
            self.session = (response.session_id, 1)
        for _, partitions in response.topics:
            for fetched in partitions:
                index = fetched.partition
                for at, header in iterate_headers(fetched.records):
                    if header.base_offset == self.ends[index][0]:
                        self.logs[index] += fetched.records[at : at + header.size_bytes]
                        self.ends[index] = (header.end_offset, header.leader_epoch)


async def settle() -> None:
    for _ in range(8):
        await asyncio.sleep(0)


async def leader_of_two(directory: Path) -> Broker:
    controller = Controller()
    leader = await Broker(directory, 1, controller).join(epoch=1)
    for node_id in (2, 3):
        controller.register(node_id, 1, epoch=node_id)
    controller.create_topic("t", *[(1, 2, 3)] * PARTITIONS)
    await leader.manager.wait_until_created()
    return leader


def disturb(rng: random.Random, leader: Broker, follower: Follower, index: int) -> None:
    """Do one of the things that end the steady state."""
    controller = leader.controller
    kind = rng.choice(("mistake", "mistake", "elect", "shrink", "delete", "reconnect", "restart"))
    if kind == "mistake" and not follower.open_count:
        follower.fetch(wrong=rng.choice(("leader epoch", "offset", "last epoch", "session epoch")))
    elif kind == "elect":
        controller.change(index, leader=1)
    elif kind == "shrink":
        controller.change(index, isr=(1, 5 - follower.node_id))
    elif kind == "delete":
        partition = leader.manager.partitions_of("t")[index]
        partition.advance_start(min(partition.high_watermark, rng.randrange(20)), "of a test")
    elif kind == "reconnect":
        follower.connection.connection_lost(None)
        follower.connect()
    elif kind == "restart":
        epoch = controller.image.brokers[follower.node_id].epoch + 10
        controller.register(follower.node_id, 1, epoch=epoch)
        follower.reported.clear()  # Only the partitions that it names are sure to refuse it.


async def history(directory: Path, seed: int, *, is_fast: bool) -> tuple[list[Any], Counter[str]]:
    """Return what the followers and the producers see after each step, and counts of fetches."""
    rng = random.Random(seed)
    leader = await leader_of_two(directory)
    followers = [Follower(leader, node_id, is_fast=is_fast) for node_id in (2, 3)]
    writes: list[Any] = []
    steps = []
    for step in range(1200):
        follower = rng.choice(followers)
        # Only the first partition of a response may get an oversized batch, and the two paths may
        # have different orders. So a run has either such batches or several busy partitions.
        index = rng.randrange(PARTITIONS) if seed % 2 else 0
        sizes = SIZES if seed % 2 else (*SIZES, OVERSIZED)
        chance = rng.random()
        if chance < 0.3:
            records = batch(f"{step:<{rng.choice(sizes)}}")
            name = TopicPartition("t", index)
            writes.append(leader.manager.append(name, records, acks=-1, timeout_ms=FOREVER_MS))
        elif chance < 0.32:
            disturb(rng, leader, follower, index)
        elif chance < 0.36:
            leader.manager.purgatory.close()  # As if the waits were over.
            follower.broker_epoch = leader.controller.image.brokers[follower.node_id].epoch
        elif not follower.open_count or (chance > 0.98 and follower.session[1]):
            follower.fetch()
        await settle()
        partitions = leader.manager.partitions_of("t").values()
        steps.append(
            (
                [each.received for each in followers],
                [(each.high_watermark, sorted(each.leading.isr)) for each in partitions],
                sum(not isinstance(each, asyncio.Future) or each.done() for each in writes),
            )
        )
        for each in followers:
            each.received = []
    steps.append(([each.logs for each in followers], [], 0))
    await leader.close()
    await asyncio.gather(*filter(asyncio.isfuture, writes), return_exceptions=True)
    return steps, Counter(
        sent=sum(each.sent_count for each in followers),
        general=sum(each.general_count for each in followers),
        committed=sum(mark for mark, _ in steps[-2][1]),
    )


@needs_source
@pytest.mark.parametrize(
    "seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 7))]
)
def test_the_responses_and_logs_are_those_of_the_general_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(purgatory, "HIGH_WATERMARK_DELAY_MS", FOREVER_MS)
    fast, fast_counts = asyncio.run(history(tmp_path / "fast", seed, is_fast=True))
    general, general_counts = asyncio.run(history(tmp_path / "general", seed, is_fast=False))
    for step, (one, other) in enumerate(zip(fast, general, strict=True)):
        assert one == other, f"step {step}"
    assert general_counts["general"] == general_counts["sent"]
    assert fast_counts["general"] < 0.7 * fast_counts["sent"]
    assert fast_counts["committed"] > 200


async def in_step(leader: Broker) -> Follower:
    """Return a follower whose fetch is parked on the fast path."""
    follower = Follower(leader, 2, is_fast=True)
    follower.fetch()
    for _ in range(3):
        for index in range(PARTITIONS):
            leader.manager.append(TopicPartition("t", index), batch("a"), acks=1, timeout_ms=1000)
        await until(lambda: not follower.open_count)
        general_count = follower.general_count
        follower.fetch()
    assert (follower.general_count, follower.open_count) == (general_count, 1)
    return follower


def test_a_follower_gets_no_records_after_it_has_lost_its_permission(tmp_path: Path) -> None:
    async def main() -> None:
        leader = await leader_of_two(tmp_path)
        access = leader.fetches._access = mock.Mock(spec=Access, acls=object())
        access.allows.return_value = True
        follower = await in_step(leader)
        leader.manager.purgatory.close()
        access.acls = object()
        access.allows.return_value = False
        for _ in range(3):
            leader.manager.append(T0, batch("secret"), acks=1, timeout_ms=1000)
            follower.fetch()
            await until(lambda: not follower.open_count)
        assert "secret" not in values_of(follower.logs[0])
        await leader.close()

    asyncio.run(main())


def test_a_busy_partition_does_not_keep_an_oversized_batch_out(tmp_path: Path) -> None:
    async def main() -> None:
        leader = await leader_of_two(tmp_path)
        follower = await in_step(leader)
        leader.manager.append(TopicPartition("t", 2), batch("v" * OVERSIZED), acks=1, timeout_ms=1)
        for _ in range(2):
            leader.manager.append(T0, batch("a"), acks=1, timeout_ms=1)
            await until(lambda: not follower.open_count)
            follower.fetch()
        assert len(follower.logs[2]) > OVERSIZED
        await leader.close()

    asyncio.run(main())


def test_a_closed_connection_leaves_no_parked_fetch(tmp_path: Path) -> None:
    async def main() -> None:
        leader = await leader_of_two(tmp_path)
        follower = await in_step(leader)
        follower.connection.connection_lost(None)
        assert len(leader.manager.purgatory) == 0
        assert follower.connection.requests_in_flight == 0
        await leader.close()

    asyncio.run(main())


def test_a_consumer_at_a_follower_does_not_wait_for_the_timeout_of_a_fetch(tmp_path: Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3, WITH_SELECTOR) as (controller, (one, two, _)):
            controller.create_topic("t", (1, 2, 3))
            limits = FetchLimits(
                wait_ms_max=FOREVER_MS, size_bytes_min=1, size_bytes_max=1 << 20, rack=""
            )
            for offset in range(5):
                waiting = two.manager.read(limits, [FetchTarget("t", 0, offset, 1 << 20)])
                await one.manager.append(T0, batch(str(offset)), acks=-1, timeout_ms=FOREVER_MS)
                # The follower itself gives up its fetch after 30 s.
                (fetched,) = await asyncio.wait_for(waiting, 25)
                assert values_of(fetched.records) == [str(offset)]

    asyncio.run(main())


def test_a_durable_follower_fetches_again_only_after_its_sync(tmp_path: Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, {"log.flush.interval.messages": "1"}) as (
            controller,
            (one, two),
        ):
            controller.create_topic("t", (1, 2))
            for _ in range(3):
                await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=FOREVER_MS)
            settle_log = two.log().settle
            is_syncing, may_sync = asyncio.Event(), asyncio.Event()

            async def settle_later() -> None:
                is_syncing.set()
                await may_sync.wait()
                await settle_log()

            with mock.patch.object(type(two.log()), "settle", lambda _: settle_later()):
                write = one.manager.append(T0, batch("b"), acks=-1, timeout_ms=FOREVER_MS)
                await is_syncing.wait()
                await until(lambda: one.log().is_settled)
                assert two.manager._leaders._fetchers[1, False]._in_flight == 0
                assert not write.done()
                may_sync.set()
                await write

    asyncio.run(main())


def test_each_waiting_write_has_its_own_timeout(tmp_path: Path) -> None:
    async def main() -> None:
        leader = await leader_of_two(tmp_path)
        patient, first, second = (
            leader.manager.append(T0, batch("a"), acks=-1, timeout_ms=timeout_ms)
            for timeout_ms in (FOREVER_MS, 5, 30)
        )
        for write, timeout_ms in ((first, 5), (second, 30)):
            with pytest.raises(ApiError, match=f"within {timeout_ms} ms"):
                await write
        assert not patient.done()
        patient.cancel()
        await leader.close()

    asyncio.run(main())


def test_a_follower_learns_more_high_watermarks_than_one_response_has(tmp_path: Path) -> None:
    async def main() -> None:
        settings = {"replica.fetch.wait.max.ms": str(FOREVER_MS)}
        async with brokers(tmp_path, 2, settings) as (controller, (one, two)):
            controller.register(3, 1, epoch=3)
            count = PARTITIONS_PER_FETCH_MAX + 10
            controller.create_topic("t", *[(1, 2, 3)] * count)
            for broker in (one, two):
                await broker.manager.wait_until_created()
            led = one.manager.partitions_of("t").values()
            for each in led:
                one.manager.append(each.name, batch("a"), acks=1, timeout_ms=FOREVER_MS)
            await until(lambda: all(each.leading.followers[2].log_end_offset == 1 for each in led))
            # All high watermarks move at once when the silent follower leaves the ISR.
            controller.commit(
                *(
                    r.PartitionChangeRecord(partition_id=index, topic_id=TOPIC_ID, isr=(1, 2))
                    for index in range(count)
                )
            )
            followed = two.manager.partitions_of("t").values()
            await until(lambda: all(each.high_watermark == 1 for each in followed))

    asyncio.run(main())


@needs_source
def test_an_unexpected_error_of_a_read_closes_the_connection(tmp_path: Path) -> None:
    async def main() -> None:
        leader = await leader_of_two(tmp_path)
        follower = await in_step(leader)
        with mock.patch.object(type(leader.log()), "read", side_effect=MemoryError):
            leader.manager.append(T0, batch("a"), acks=1, timeout_ms=1000)
            await settle()
        follower.connection._transport.close.assert_called_once()
        await leader.close()

    asyncio.run(main())


def resign_and_return(leader: Broker) -> None:
    leader.controller.change(0, leader=3)
    leader.controller.change(0, leader=1)


EVENTS = {
    "resign": lambda leader: leader.controller.change(0, leader=3),
    "resign and return": resign_and_return,
    "remove follower": lambda leader: leader.controller.change(0, replicas=(1, 3), isr=(1, 3)),
    "move away": lambda leader: leader.controller.change(0, replicas=(2, 3), isr=(2, 3), leader=3),
    "fence follower": lambda leader: leader.controller.fence(2),
    "restart follower": lambda leader: leader.controller.register(2, 1, epoch=50),
    "lose disk": lambda leader: leader.manager.partitions_of("t")[0].retire(offline=True),
}


@pytest.mark.parametrize("event", EVENTS)
def test_a_waiting_write_ends_as_on_the_general_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    async def outcome(*, is_fast: bool) -> tuple[str, list[Any]]:
        leader = await leader_of_two(tmp_path / str(is_fast))
        followers = [Follower(leader, node_id, is_fast=is_fast) for node_id in (2, 3)]
        for _ in range(3):
            for follower in followers:
                follower.fetch()
            for index in range(PARTITIONS):
                leader.manager.append(TopicPartition("t", index), batch("a"), acks=1, timeout_ms=1)
            await until(lambda: not any(follower.open_count for follower in followers))
        for follower in followers:
            follower.fetch()
        write = leader.manager.append(T0, batch("w"), acks=-1, timeout_ms=FOREVER_MS)
        followers[0].received = []
        EVENTS[event](leader)
        await settle()
        leader.manager.purgatory.close()
        await settle()

        result = repr(write.exception()) if write.done() else "waits"
        answers = [
            (each.partition, each.error_code, each.high_watermark, len(each.records))
            for _, _, partitions in followers[0].received
            for each in partitions
        ]
        await leader.close()
        await asyncio.gather(write, return_exceptions=True)
        return result, answers

    delay = "raftlog.node.broker.replication.partitions.purgatory.HIGH_WATERMARK_DELAY_MS"
    monkeypatch.setattr(delay, FOREVER_MS)
    assert asyncio.run(outcome(is_fast=True)) == asyncio.run(outcome(is_fast=False))


@pytest.mark.parametrize("event", ["first write", "reconnection", "election"])
def test_a_new_session_does_not_delay_the_high_watermark(tmp_path: Path, event: str) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3, WITH_SELECTOR) as (controller, nodes):
            controller.create_topic("t", (1, 2, 3))
            for broker in nodes:
                await broker.manager.wait_until_created()
            count = 1 if event == "first write" else 3
            for _ in range(count):
                await nodes[0].manager.append(T0, batch("a"), acks=-1, timeout_ms=FOREVER_MS)
            if event == "election":
                controller.change(0, leader=2)
            elif event == "reconnection":
                for connection in tuple(nodes[0].listener._connections):
                    connection.abort()
            replicas = [broker.manager.partitions_of("t")[0] for broker in nodes]
            # The follower itself gives up its fetch after 30 s.
            await asyncio.wait_for(
                until(lambda: all(each.high_watermark == count for each in replicas)), 25
            )

    asyncio.run(main())
