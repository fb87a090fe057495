"""The replica manager: appends, created and deleted topics, and restarts.

The logs are on disk, and the controller is in memory.
"""

from __future__ import annotations

import asyncio
import pathlib
import uuid
from typing import Any

import pytest
from replica_harness import (
    CONSUMER,
    PATIENT,
    T0,
    TOPIC_ID,
    batch,
    brokers,
    fetch_one,
    follower,
    one_broker,
    target,
    values_of,
)

from raftlog.base import background
from raftlog.base.errors import (
    ErrorCode,
    InvalidRequiredAcks,
    InvalidTopic,
    NotEnoughReplicas,
    NotEnoughReplicasAfterAppend,
    NotLeaderOrFollower,
    RequestTimedOut,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import TopicPartition
from raftlog.node.core.metadata import records as r
from raftlog.node.storage.manager import LogManager


def test_one_replica_acknowledges_at_once(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            for acks in (0, 1, -1):
                appended = broker.manager.append(T0, batch("a", "b"), acks=acks, timeout_ms=1000)
                assert not isinstance(appended, asyncio.Future)
            assert broker.manager.high_watermark(T0) == 6
            fetched = fetch_one(broker, CONSUMER, target(2, topic=TOPIC_ID))
            assert (fetched.error_code, fetched.high_watermark, values_of(fetched.records)) == (
                0,
                6,
                ["a", "b", "a", "b"],
            )

    asyncio.run(main())


def test_invalid_produce_requests_append_nothing(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1,), (2, 1), (2,))
            controller.create_topic("__consumer_offsets", (1,), topic_id=uuid.UUID(int=500))
            append = broker.manager.append
            for name, acks, error in (
                (TopicPartition("nowhere", 0), 1, UnknownTopicOrPartition),
                (TopicPartition("t", 9), 1, UnknownTopicOrPartition),
                (TopicPartition("t", 1), 1, NotLeaderOrFollower),
                (TopicPartition("t", 2), 1, NotLeaderOrFollower),
                (T0, 2, InvalidRequiredAcks),
            ):
                with pytest.raises(error):
                    append(name, batch("x"), acks=acks, timeout_ms=1)
            with pytest.raises(InvalidTopic):
                broker.manager.admit(TopicPartition("__consumer_offsets", 0), batch("x"))
            assert (
                await broker.manager.append_internal(
                    TopicPartition("__consumer_offsets", 0), batch("x")
                )
            ).first_offset == 0
            with pytest.raises(NotLeaderOrFollower):
                await broker.manager.append_internal(TopicPartition("t", 2), batch("x"))

    asyncio.run(main())


def test_acks_all_waits_for_the_followers_of_the_isr(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.register(3, 1, epoch=3)
            controller.create_topic("t", (1, 2, 3))
            waiting = broker.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            assert fetch_one(broker, follower(2, epoch=2), target(0)).high_watermark == 0
            fetch_one(broker, follower(2, epoch=2), target(1, leader_epoch=0, last_fetched_epoch=0))
            assert not waiting.done()
            assert fetch_one(broker, CONSUMER, target(0)).records == b""
            last = fetch_one(
                broker, follower(3, epoch=3), target(1, leader_epoch=0, last_fetched_epoch=0)
            )
            assert last.high_watermark == 1
            assert (await waiting).first_offset == 0
            assert values_of(fetch_one(broker, CONSUMER, target(0)).records) == ["a"]

    asyncio.run(main())


def test_acks_all_times_out_or_reports_a_shrunk_isr(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path, {"min.insync.replicas": "2"}) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            with pytest.raises(RequestTimedOut):
                await broker.manager.append(T0, batch("a"), acks=-1, timeout_ms=20)
            waiting = broker.manager.append(T0, batch("b"), acks=-1, timeout_ms=20)
            controller.change(0, isr=(1,))
            with pytest.raises(NotEnoughReplicasAfterAppend):
                await waiting
            with pytest.raises(NotEnoughReplicas):
                broker.manager.append(T0, batch("c"), acks=-1, timeout_ms=20)
            broker.manager.append(T0, batch("d"), acks=1, timeout_ms=20)
            # Below min.insync.replicas the high watermark does not move.
            assert broker.manager.high_watermark(T0) == 0
            controller.configure("t", "min.insync.replicas", "1")
            assert broker.manager.high_watermark(T0) == 3

    asyncio.run(main())


def test_a_deposed_leader_fails_its_open_requests(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            producer = broker.manager.append(T0, batch("a"), acks=-1, timeout_ms=60_000)
            consumer = broker.manager.read(PATIENT, [target(0, leader_epoch=0)])
            controller.change(0, leader=2)
            with pytest.raises(NotLeaderOrFollower):
                await producer
            fetched = (await consumer)[0]
            assert (fetched.error_code, fetched.leader_id, fetched.leader_epoch) == (
                ErrorCode.fenced_leader_epoch,
                2,
                1,
            )

    asyncio.run(main())


def test_leadership_listeners(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2), (2, 1))
            heard: list[tuple[str, int, int]] = []
            broker.manager.add_leadership_listener(
                "t",
                lambda *what: heard.append(("+", *what)),
                lambda *what: heard.append(("-", *what)),
            )
            assert heard == [("+", 0, 0)]
            controller.change(0, leader=2)
            controller.change(1, leader=1)
            controller.change(1, leader=1)  # It was elected again.
            controller.change(1, isr=(1,))  # Not a change of leadership.
            assert heard[1:] == [("-", 0, 1), ("+", 1, 1), ("-", 1, 2), ("+", 1, 2)]
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            assert heard[5:] == [("-", 1, 2)]

    asyncio.run(main())


def test_a_recreated_topic_is_empty(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        other = uuid.UUID("99999999-2222-4333-8444-555555555555")
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("old"), acks=1, timeout_ms=0)
            parked = broker.manager.read(PATIENT, [target(1, topic=TOPIC_ID)])
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            assert (await parked)[0].error_code == ErrorCode.unknown_topic_id
            with pytest.raises(UnknownTopicOrPartition):
                broker.manager.append(T0, batch("x"), acks=1, timeout_ms=0)
            controller.create_topic("t", (1,), topic_id=other)
            assert broker.manager.append(T0, batch("new"), acks=1, timeout_ms=0).first_offset == 0
            assert broker.values() == ["new"]
            assert (
                fetch_one(broker, CONSUMER, target(0, topic=TOPIC_ID)).error_code
                == ErrorCode.unknown_topic_id
            )

    asyncio.run(main())


def test_a_stopping_broker_creates_no_new_logs(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            await broker.manager.close()
            controller.create_topic("late", (1,), topic_id=uuid.UUID(int=700))
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await broker.manager.wait_until_created()
            assert list(broker.logs.logs) == [T0], (
                "a new log would change the logs while they are closed"
            )

    asyncio.run(main())


def test_a_restart_keeps_logs_high_watermarks_and_roles_and_removes_deleted_topics(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1,), (1, 2))
            controller.create_topic("gone", (1,), topic_id=uuid.UUID(int=700))
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=0)
            broker.manager.append(TopicPartition("t", 1), batch("c"), acks=1, timeout_ms=0)
            broker.manager.append(TopicPartition("gone", 0), batch("x"), acks=1, timeout_ms=0)
            await broker.close()
            controller.commit(r.RemoveTopicRecord(topic_id=uuid.UUID(int=700)))
            await broker.open()
            broker.attach()
            assert (broker.manager.high_watermark(T0), broker.values()) == (2, ["a", "b"])
            assert broker.manager.high_watermark(TopicPartition("t", 1)) == 0
            assert broker.logs.get(TopicPartition("gone", 0)) is None
            assert broker.manager.append(T0, batch("d"), acks=1, timeout_ms=0).first_offset == 2

    asyncio.run(main())
    assert all(path.name.endswith("-delete") for path in tmp_path.glob("**/gone-0*"))


def test_many_new_partitions_are_created_in_slices_from_the_latest_image(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (first, second)):
            controller.create_topic("t", *[(1, 2)] * 100)
            with pytest.raises(NotLeaderOrFollower):
                first.manager.append(TopicPartition("t", 99), batch("v"), acks=1, timeout_ms=1000)
            assert not isinstance(
                first.manager.append(TopicPartition("t", 0), batch("v"), acks=1, timeout_ms=1000),
                asyncio.Future,
            )
            controller.change(99, leader=2)
            await first.manager.wait_until_created()
            await second.manager.wait_until_created()
            assert not first.manager.is_leader(TopicPartition("t", 99))
            assert all(first.manager.is_leader(TopicPartition("t", index)) for index in range(99))
            await second.manager.append(
                TopicPartition("t", 99), batch("v"), acks=-1, timeout_ms=60_000
            )
            await first.manager.append(
                TopicPartition("t", 98), batch("v"), acks=-1, timeout_ms=60_000
            )

    asyncio.run(main())


def test_a_partition_that_cant_be_created_at_first_is_tried_again(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(background, "RESTART_PAUSE_MS", 1)
    create = LogManager.create
    failures = [RuntimeError("unexpected")] * 3

    def fail_first(
        manager: LogManager, name: TopicPartition, *arguments: Any, **keywords: Any
    ) -> Any:
        if name.partition == 50 and failures:
            raise failures.pop()
        return create(manager, name, *arguments, **keywords)

    monkeypatch.setattr(LogManager, "create", fail_first)

    async def main() -> None:
        async with brokers(tmp_path, 1) as (controller, (first,)):
            elected: list[int] = []
            first.manager.add_leadership_listener(
                "t", lambda number, _: elected.append(number), lambda *_: None
            )
            controller.create_topic("t", *[(1,)] * 100)
            await first.manager.wait_until_created()
            assert sorted(elected) == list(range(100))
            assert not failures

    asyncio.run(main())


def test_a_topic_that_is_deleted_while_its_partitions_are_created_leaves_no_files(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 1) as (controller, (first,)):
            controller.create_topic("t", *[(1,)] * 100)
            await asyncio.sleep(0)
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            await first.manager.wait_until_created()
            assert not first.logs.logs

    asyncio.run(main())
