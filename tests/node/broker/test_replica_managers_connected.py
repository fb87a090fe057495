"""Several replica managers with real sockets and logs: replication, failover, truncation."""

from __future__ import annotations

import asyncio
import pathlib
import uuid
from typing import Any

import pytest
from replica_harness import T0, TOPIC_ID, Broker, batch, brokers

from raftlog.base.errors import NotLeaderOrFollower
from raftlog.base.ids import TopicPartition
from raftlog.node.broker.replication.follower import leader_fetcher
from raftlog.node.broker.replication.leader.fetch_requests import FetchRequests
from raftlog.node.broker.replication.partitions.read_types import FetchLimits, SessionRequest
from raftlog.node.core.metadata import records as r
from raftlog.node.core.replication import fetch_sessions
from tests.waiting import until

pytestmark = pytest.mark.failover


def test_followers_replicate_and_acks_all_is_fast(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3) as (controller, (one, two, three)):
            controller.create_topic("t", (1, 2, 3))
            appended = await one.manager.append(T0, batch("a", "b"), acks=-1, timeout_ms=60_000)
            assert appended.first_offset == 0
            for number in range(20):
                await one.manager.append(T0, batch(f"v{number}"), acks=-1, timeout_ms=60_000)
            # Followers learn the last high watermark with their next fetch.
            assert one.manager.high_watermark(T0) == 22
            await until(
                lambda: (
                    two.manager.high_watermark(T0) == 22 and three.manager.high_watermark(T0) == 22
                )
            )
            assert one.values() == two.values() == three.values()
            data = [
                broker.log().read(0, size_bytes_max=1 << 20, end_offset=22)
                for broker in (one, two, three)
            ]
            assert data[0] == data[1] == data[2]

    asyncio.run(main())


def test_another_broker_continues_when_the_leader_dies(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3) as (controller, (one, two, three)):
            controller.create_topic("t", (1, 2, 3))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            # Node 1 appends a record that nobody replicates, and dies.
            two.manager._leaders.abandon()
            three.manager._leaders.abandon()
            one.manager.append(T0, batch("unseen"), acks=1, timeout_ms=60_000)
            await two.close()
            await three.close()
            await one.kill()
            two = await Broker(tmp_path, 2, controller).join(epoch=12)
            three = await Broker(tmp_path, 3, controller).join(epoch=13)
            controller.fence(1)
            controller.change(0, leader=2, isr=(2, 3))
            appended = await two.manager.append(T0, batch("b"), acks=-1, timeout_ms=60_000)
            assert appended.first_offset == 1

            # Node 1 returns, truncates that record, catches up and rejoins the ISR.
            one = await Broker(tmp_path, 1, controller).join(epoch=21)
            assert one.values() == ["a", "unseen"]
            await until(lambda: set(controller.image.partition(T0).isr) == {1, 2, 3})
            await two.manager.append(T0, batch("c"), acks=-1, timeout_ms=60_000)
            assert one.values() == two.values() == three.values() == ["a", "b", "c"]
            assert (
                one.log().epochs.entries()
                == two.log().epochs.entries()
                == three.log().epochs.entries()
            )

    asyncio.run(main())


def test_a_partition_added_while_a_fetch_waits_is_fetched_at_once(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, {"replica.fetch.wait.max.ms": "300000"}) as (
            controller,
            (one, _two),
        ):
            controller.create_topic("t", (1, 2))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            await until(lambda: len(one.manager._fetch_service.purgatory) == 1)
            controller.create_topic("u", (1, 2), topic_id=uuid.UUID(int=600))
            async with asyncio.timeout(60):
                await one.manager.append(
                    TopicPartition("u", 0), batch("b"), acks=-1, timeout_ms=60_000
                )
            await until(lambda: len(one.manager._fetch_service.purgatory) == 1)

    asyncio.run(main())


def test_a_follower_that_knows_the_leader_first_retries_at_once(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2, {"replica.fetch.wait.max.ms": "300000"}) as (
            controller,
            (one, two),
        ):
            controller.create_topic("t", (1, 2))
            await until(lambda: len(one.manager._fetch_service.purgatory) == 1)
            controller.hidden.add(1)
            controller.create_topic("u", (1, 2), topic_id=uuid.UUID(int=600))
            slots = two.manager._leaders._fetchers[1, False]._followed[uuid.UUID(int=600)]
            await until(lambda: slots[0].failures > 0)  # The leader does not know its role yet.
            controller.reveal(1)
            async with asyncio.timeout(60):
                await one.manager.append(
                    TopicPartition("u", 0), batch("b"), acks=-1, timeout_ms=60_000
                )

    asyncio.run(main())


def test_a_follower_below_the_leaders_log_start_offset_restarts_there(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            await two.close()
            controller.fence(2)
            controller.change(0, isr=(1,))
            for value in "bcd":
                await _maybe(one.manager.append(T0, batch(value), acks=-1, timeout_ms=60_000))
            one.log().roll()
            one.log().advance_log_start(3)
            two = await Broker(tmp_path, 2, controller).join(epoch=12)
            await until(lambda: two.values() == ["d"])
            assert two.log().local_start_offset == 3
            await until(lambda: controller.image.partition(T0).isr == (1, 2))
            one.log().advance_log_start(4)
            await one.manager.append(T0, batch("e"), acks=-1, timeout_ms=60_000)
            await until(lambda: two.log().local_start_offset == 4)

    asyncio.run(main())


def test_a_leaders_log_may_start_within_a_batch(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1,))
            one.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            one.manager.append(T0, batch("b", "c", "d"), acks=1, timeout_ms=0)
            one.log().advance_log_start(2)
            controller.change(0, replicas=(1, 2), adding_replicas=(2,))
            await until(lambda: controller.image.partition(T0).isr == (1, 2))
            assert (two.log().local_start_offset, two.log().log_end_offset) == (2, 4)

    asyncio.run(main())


async def _maybe(result: object) -> object:
    return await result if isinstance(result, asyncio.Future) else result


def test_large_backlogs_are_replicated_in_many_rounds(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        overrides = {
            "replica.fetch.max.bytes": "2000",
            "replica.fetch.response.max.bytes": "5000",
            "log.segment.bytes": "20000",
        }
        async with brokers(tmp_path, 2, overrides) as (controller, (one, two)):
            controller.create_topic("t", *[(1, 2)] * 4)
            await two.close()
            controller.fence(2)
            for index in range(4):
                controller.change(index, isr=(1,))
                for number in range(50):
                    one.manager.append(
                        TopicPartition("t", index),
                        batch(f"{number}-" + "x" * 700),
                        acks=1,
                        timeout_ms=0,
                    )
            two = await Broker(tmp_path, 2, controller, overrides).join(epoch=12)
            await until(
                lambda: all(
                    controller.image.partition(("t", index)).isr == (1, 2) for index in range(4)
                )
            )
            for index in range(4):
                await one.manager.append(
                    TopicPartition("t", index), batch("last"), acks=-1, timeout_ms=60_000
                )
                assert one.values("t", index) == two.values("t", index)
                assert len(two.log("t", index).segments) > 1

    asyncio.run(main())


def test_many_partitions_and_leaders_on_both_sides(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3) as (controller, made):
            by_id = {broker.node_id: broker for broker in made}
            rotations = ((1, 2, 3), (2, 3, 1), (3, 1, 2))
            controller.create_topic("t", *[rotations[index % 3] for index in range(60)])
            await asyncio.gather(*(broker.manager.wait_until_created() for broker in made))
            for _ in range(3):
                await asyncio.gather(
                    *(
                        by_id[rotations[index % 3][0]].manager.append(
                            TopicPartition("t", index), batch("v"), acks=-1, timeout_ms=60_000
                        )
                        for index in range(60)
                    )
                )
            assert all(
                broker.values("t", index) == ["v"] * 3 for broker in made for index in range(60)
            )

    asyncio.run(main())


def test_many_partitions_are_named_in_several_fetches(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the last of them may wait at the leader, so the others must not delay new records."""
    sizes: list[int] = []
    serve = FetchRequests.serve

    def counted(self: FetchRequests, limits: FetchLimits, request: SessionRequest) -> Any:
        sizes.append(len(request.targets))
        return serve(self, limits, request)

    monkeypatch.setattr(fetch_sessions, "PARTITIONS_PER_FETCH_MAX", 3)
    monkeypatch.setattr(leader_fetcher, "PARTITIONS_PER_FETCH_MAX", 3)
    monkeypatch.setattr(FetchRequests, "serve", counted)

    async def main() -> None:
        async with brokers(tmp_path, 2, {"replica.fetch.wait.max.ms": "300000"}) as (
            controller,
            (one, two),
        ):
            controller.create_topic("t", *[(1, 2)] * 20)
            await asyncio.gather(one.manager.wait_until_created(), two.manager.wait_until_created())
            names = [TopicPartition("t", index) for index in range(20)]
            for _ in range(3):
                async with asyncio.timeout(60):
                    await asyncio.gather(
                        *(
                            one.manager.append(name, batch("a"), acks=-1, timeout_ms=60_000)
                            for name in names
                        )
                    )
            assert max(sizes) == 3
            assert all(two.values("t", index) == ["a"] * 3 for index in range(20))
            # There is nothing left to do.
            await until(lambda: len(one.manager._fetch_service.purgatory) == 1)

    asyncio.run(main())


def test_a_moved_replica_is_removed_and_the_new_one_catches_up(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3) as (controller, (one, two, three)):
            controller.create_topic("t", (1, 2))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            controller.change(0, replicas=(1, 2, 3), adding_replicas=(3,), removing_replicas=(2,))
            await until(lambda: set(controller.image.partition(T0).isr) == {1, 2, 3})
            assert three.values() == ["a"]
            controller.change(
                0, replicas=(1, 3), isr=(1, 3), adding_replicas=(), removing_replicas=()
            )
            assert two.log() is None
            with pytest.raises(NotLeaderOrFollower):
                two.manager.high_watermark(T0)
            await one.manager.append(T0, batch("b"), acks=-1, timeout_ms=60_000)
            assert three.values() == ["a", "b"]

    asyncio.run(main())


def test_deleting_a_topic_ends_its_waiting_fetches(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            controller.create_topic("u", (1, 2), topic_id=uuid.UUID(int=600))
            await one.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await one.manager.append(TopicPartition("u", 0), batch("b"), acks=-1, timeout_ms=60_000)
            assert one.log() is None
            assert two.log() is None

    asyncio.run(main())
