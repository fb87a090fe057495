"""Fetch sessions of consumers and followers at a broker."""

from __future__ import annotations

import asyncio
import pathlib
from collections.abc import Callable
from typing import Any

import pytest
from msgspec.structs import replace
from replica_harness import TOPIC_ID, Broker, Controller, batch, brokers, values_of

from raftlog.base.errors import ErrorCode, FetchSessionIdNotFound, InvalidFetchSessionEpoch
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.read_types import (
    FetchLimits,
    SessionRequest,
    SessionResponse,
)
from raftlog.node.core.replication.fetch_sessions import EVICTION_MS

NOW = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=1 << 20)
WAITING = FetchLimits(wait_ms_max=300_000, size_bytes_min=1, size_bytes_max=1 << 20)


class Connection:
    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []

    def on_close(self, callback: Callable[[], None]) -> None:
        self.callbacks.append(callback)

    def remove_on_close(self, callback: Callable[[], None]) -> None:
        if callback in self.callbacks:
            self.callbacks.remove(callback)

    def close(self) -> None:
        for callback in list(self.callbacks):
            callback()


class Fetcher:
    """The client side of a fetch session."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.connection = Connection()
        self.session_id = 0
        self.epoch = 0

    def ask(
        self, limits: FetchLimits, *targets: tuple[int, int], forget: tuple[int, ...] = ()
    ) -> Any:
        request = SessionRequest(
            session_id=self.session_id,
            epoch=self.epoch,
            by_topic_id=True,
            targets=[FetchTarget(TOPIC_ID, index, offset, 1 << 20) for index, offset in targets],
            forgotten=[(TOPIC_ID, index) for index in forget],
            connection=self.connection,
        )
        self.epoch += 1
        return self.broker.manager.fetch(limits, request)

    async def fetch(
        self, limits: FetchLimits, *targets: tuple[int, int], forget: tuple[int, ...] = ()
    ) -> dict[int, Any]:
        answer = self.ask(limits, *targets, forget=forget)
        answer = answer if isinstance(answer, SessionResponse) else await answer
        self.session_id = answer.session_id
        return {target.partition: fetched for target, fetched in answer.items}


def append(broker: Broker, index: int, value: str, *, acks: int = 1) -> Any:
    return broker.manager.append(
        TopicPartition("t", index), batch(value), acks=acks, timeout_ms=60_000
    )


def sessions_of(broker: Broker) -> Any:
    return broker.manager._requests._sessions


def in_session(
    directory: pathlib.Path,
    replicas: tuple[int, ...],
    test: Callable[[Controller, Broker, Fetcher], Any],
) -> None:
    async def main() -> None:
        async with brokers(directory, 1) as (controller, (one,)):
            controller.create_topic("t", *[replicas] * 4)
            await test(controller, one, Fetcher(one))

    asyncio.run(main())


def test_responses_contain_only_changes(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, consumer: Fetcher) -> None:
        assert sorted(await consumer.fetch(NOW, (0, 0), (1, 0), (2, 0))) == [0, 1, 2]
        assert consumer.session_id > 0
        assert await consumer.fetch(NOW) == {}
        append(one, 1, "a")
        append(one, 3, "not asked for")
        for _ in range(2):  # The client has not advanced, so the records are returned again.
            answer = await consumer.fetch(NOW)
            assert {index: values_of(fetched.records) for index, fetched in answer.items()} == {
                1: ["a"]
            }
        assert await consumer.fetch(NOW, (1, 1)) == {}
        answer = await consumer.fetch(NOW, (3, 0), forget=(1,))
        assert list(answer) == [3]
        append(one, 1, "b")
        assert await consumer.fetch(NOW, (3, 1)) == {}

    in_session(tmp_path, (1,), test)


def test_a_fetch_of_a_session_waits_for_any_of_its_partitions(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0), (1, 0))
        await consumer.fetch(NOW)
        for count in range(3):
            waiting = asyncio.ensure_future(consumer.fetch(WAITING, (1, count)))
            await asyncio.sleep(0)
            append(one, 1, "a")
            async with asyncio.timeout(60):
                assert list(await waiting) == [1]

    in_session(tmp_path, (1,), test)


def test_errors_are_repeated_and_their_end_is_reported(tmp_path: pathlib.Path) -> None:
    async def test(controller: Controller, _one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0), (1, 0))
        assert await consumer.fetch(NOW) == {}
        controller.change(0, leader=2)
        for _ in range(2):
            assert {
                index: item.error_code for index, item in (await consumer.fetch(WAITING)).items()
            } == {0: ErrorCode.not_leader_or_follower}
        controller.change(0, leader=1)
        assert {index: item.error_code for index, item in (await consumer.fetch(NOW)).items()} == {
            0: ErrorCode.none
        }
        assert await consumer.fetch(NOW) == {}

    in_session(tmp_path, (1, 2), test)


def test_wrong_session_ids_and_epochs_and_the_end_of_a_session(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0))
        consumer.epoch = 5
        with pytest.raises(InvalidFetchSessionEpoch):
            await consumer.fetch(NOW)
        consumer.epoch = 1
        assert await consumer.fetch(NOW, forget=(0,)) == {}
        assert consumer.session_id == 0
        with pytest.raises(FetchSessionIdNotFound):
            await consumer.fetch(NOW)
        consumer.epoch = 0
        first = await consumer.fetch(NOW, (0, 0)) and consumer.session_id
        consumer.epoch = 0
        await consumer.fetch(NOW, (0, 0))  # A full fetch with a session id ends the session.
        assert consumer.session_id != first
        second = consumer.session_id
        assert len(consumer.connection.callbacks) == 1
        consumer.epoch = -1
        await consumer.fetch(NOW, (0, 0))
        assert (consumer.session_id, len(consumer.connection.callbacks)) == (0, 0)
        for consumer.session_id in (first, second):
            consumer.epoch = 1
            with pytest.raises(FetchSessionIdNotFound):
                await consumer.fetch(NOW)

    in_session(tmp_path, (1,), test)


@pytest.mark.parametrize("is_parked", [False, True], ids=["idle", "parked"])
def test_a_consumers_session_ends_with_its_connection(
    tmp_path: pathlib.Path, is_parked: bool
) -> None:
    async def test(_controller: Controller, one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0), (1, 0))
        await consumer.fetch(NOW)
        partition = one.manager._hosted.by_name[TopicPartition("t", 0)]
        assert len(partition._consumer_waits) == 1
        waiting = consumer.ask(WAITING) if is_parked else None
        consumer.connection.close()
        if waiting is not None:
            waiting.cancel()
            await asyncio.sleep(0)
        assert len(partition._consumer_waits) == 0
        assert len(one.manager._fetch_service.purgatory) == 0
        assert len(sessions_of(one)) == 0
        consumer.connection = Connection()
        with pytest.raises(FetchSessionIdNotFound):
            await consumer.fetch(NOW)

    in_session(tmp_path, (1,), test)


def test_consumers_beyond_the_limit_of_partitions_get_no_session(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, first: Fetcher) -> None:
        sessions_of(one).partitions_max = 3
        await first.fetch(NOW, (0, 0), (1, 0))
        second = Fetcher(one)
        assert sorted(await second.fetch(NOW, (0, 0), (1, 0))) == [0, 1]
        assert second.session_id == 0

        await first.fetch(NOW, (2, 0))
        with pytest.raises(FetchSessionIdNotFound):
            await first.fetch(NOW, (3, 0))
        third = Fetcher(one)
        await third.fetch(NOW, (0, 0), (1, 0), (2, 0))
        assert third.session_id > 0

    in_session(tmp_path, (1,), test)


def test_an_unused_session_makes_room_for_new_partitions(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, unused: Fetcher) -> None:
        sessions_of(one).partitions_max = 3
        await unused.fetch(NOW, (0, 0), (1, 0))
        growing = Fetcher(one)
        await growing.fetch(NOW, (0, 0))
        for session in sessions_of(one)._sessions.values():
            session.used_ms -= 2 * EVICTION_MS
        assert list(await growing.fetch(NOW, (1, 0))) == [1]
        with pytest.raises(FetchSessionIdNotFound):
            await unused.fetch(NOW)

    in_session(tmp_path, (1,), test)


def test_only_the_newest_sessions_of_followers_outlive_their_connections(
    tmp_path: pathlib.Path,
) -> None:
    async def test(_controller: Controller, one: Broker, old: Fetcher) -> None:
        sessions_of(one).partitions_max = 1
        limits = replace(NOW, replica_id=2)
        new = Fetcher(one)
        for follower in (old, new):
            await follower.fetch(limits, (0, 0), (1, 0))
            assert follower.session_id > 0
            follower.connection.close()
            follower.connection = Connection()
        append(one, 0, "a")
        assert values_of((await new.fetch(limits))[0].records) == ["a"]
        with pytest.raises(FetchSessionIdNotFound):
            await old.fetch(limits)

    in_session(tmp_path, (1, 2), test)


def test_an_abandoned_fetch_does_not_count_as_sent(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0), (1, 0))
        await consumer.fetch(NOW)
        consumer.ask(WAITING).cancel()
        append(one, 0, "a")
        await asyncio.sleep(0)
        assert list(await consumer.fetch(NOW)) == [0]

    in_session(tmp_path, (1,), test)


def test_a_new_fetch_on_the_connection_ends_the_waiting_one(tmp_path: pathlib.Path) -> None:
    async def test(_controller: Controller, _one: Broker, consumer: Fetcher) -> None:
        await consumer.fetch(NOW, (0, 0))
        await consumer.fetch(NOW)
        waiting = consumer.ask(WAITING)
        following = consumer.ask(WAITING, (1, 0))
        assert (await waiting).items == []
        assert not following.done()
        following.cancel()

    in_session(tmp_path, (1,), test)


def test_a_follower_without_news_counts_as_caught_up_at_its_last_fetch(
    tmp_path: pathlib.Path,
) -> None:
    async def test(controller: Controller, one: Broker, follower: Fetcher) -> None:
        controller.register(2, 1, epoch=2)
        limits = FetchLimits(
            wait_ms_max=0, size_bytes_min=1, size_bytes_max=1 << 20, replica_id=2, replica_epoch=2
        )
        await follower.fetch(limits, (0, 0), (1, 0))
        await follower.fetch(limits)
        leading = one.manager._hosted.by_name[TopicPartition("t", 0)].leading
        assert leading is not None
        progress = leading.followers[2]
        first_ms = progress.caught_up_ms
        await asyncio.sleep(0.05)
        assert await follower.fetch(limits) == {}
        assert progress.caught_up_ms == first_ms
        append(one, 0, "a")
        assert progress.caught_up_ms >= first_ms + 45
        told_ms = progress.caught_up_ms
        await asyncio.sleep(0.05)
        assert list(await follower.fetch(limits)) == [0]  # It does not advance, so it falls behind.
        append(one, 0, "b")
        assert progress.caught_up_ms == told_ms
        await follower.fetch(limits, (0, 2))
        assert one.manager.high_watermark(TopicPartition("t", 0)) == 2

    in_session(tmp_path, (1, 2), test)


@pytest.mark.parametrize("replica_id", [-1, 2], ids=["consumer", "follower"])
def test_partitions_take_turns_if_a_response_has_room_for_one(
    tmp_path: pathlib.Path, replica_id: int
) -> None:
    async def test(controller: Controller, one: Broker, client: Fetcher) -> None:
        controller.register(2, 2, epoch=1)
        limits = FetchLimits(
            wait_ms_max=0,
            size_bytes_min=1,
            size_bytes_max=len(batch("a")),
            replica_id=replica_id,
            replica_epoch=1,
        )
        offsets = [0, 0, 0]
        order = []
        await client.fetch(limits, *enumerate(offsets))
        for index in (0, 1, 2) * 5:
            append(one, index, "a")
        for _ in range(9):
            answer = await client.fetch(limits, *((index, offsets[index]) for index in order[-1:]))
            (served,) = (index for index, fetched in answer.items() if len(fetched.records))
            offsets[served] += 1
            order.append(served)
        assert order == [0, 1, 2] * 3

    in_session(tmp_path, (1,) if replica_id < 0 else (1, 2), test)
