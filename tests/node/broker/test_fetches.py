"""Fetches and other reads of the replica manager."""

from __future__ import annotations

import asyncio
import pathlib
import uuid

import pytest
from replica_harness import (
    CONSUMER,
    PATIENT,
    T0,
    TOPIC_ID,
    batch,
    fetch_one,
    follower,
    one_broker,
    target,
    values_of,
)

from raftlog.base.errors import (
    ErrorCode,
    FencedLeaderEpoch,
    OffsetNotAvailable,
    StorageError,
    UnknownLeaderEpoch,
)
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import iterate_headers, parse_header
from raftlog.base.protocol.partial_batches import without_records
from raftlog.node.broker.replication.partitions.read_types import FetchLimits, Isolation
from raftlog.node.core.metadata import records as r
from raftlog.node.storage.disk.files import OsFile


def test_a_waiting_consumer_fetch_ends_only_when_the_high_watermark_moves(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2), (1,))
            parked = broker.manager.read(PATIENT, [target(0), target(0, index=1)])
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            fetch_one(broker, follower(2, epoch=2), target(0))
            await asyncio.sleep(0)
            assert not parked.done()
            fetch_one(broker, follower(2, epoch=2), target(1, leader_epoch=0, last_fetched_epoch=0))
            first, second = await parked
            assert values_of(first.records) == ["a"]
            assert second.records == b""

    asyncio.run(main())


def test_a_waiting_follower_fetch_ends_with_an_append_and_returns_the_high_watermark(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            for node_id in (2, 3):
                controller.register(node_id, 1, epoch=node_id)
            controller.create_topic("t", (1, 2, 3))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            parked = broker.manager.read(
                follower(2, epoch=2, wait_ms_max=10_000),
                [target(1, leader_epoch=0, last_fetched_epoch=0)],
            )
            fetch_one(broker, follower(3, epoch=3), target(1, leader_epoch=0, last_fetched_epoch=0))
            await asyncio.sleep(0)
            assert not parked.done()
            assert broker.manager.high_watermark(T0) == 1
            for value in "bc":
                broker.manager.append(T0, batch(value), acks=1, timeout_ms=0)
            (fetched,) = await parked
            assert (values_of(fetched.records), fetched.high_watermark) == (["b", "c"], 1)

    asyncio.run(main())


def test_a_fetch_waits_for_its_minimum_size(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            size = len(batch("a"))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            limits = FetchLimits(
                wait_ms_max=10_000, size_bytes_min=3 * size, size_bytes_max=1 << 20
            )
            parked = broker.manager.read(limits, [target(0), target(0, index=1)])
            broker.manager.append(TopicPartition("t", 1), batch("b"), acks=1, timeout_ms=0)
            await asyncio.sleep(0.01)
            assert not parked.done()
            broker.manager.append(T0, batch("c"), acks=1, timeout_ms=0)
            first, second = await parked
            assert (values_of(first.records), values_of(second.records)) == (["a", "c"], ["b"])

    asyncio.run(main())


def test_a_waiting_fetch_ends_by_timeout_or_cancellation(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            (fetched,) = await broker.manager.read(
                FetchLimits(wait_ms_max=5, size_bytes_min=1, size_bytes_max=1 << 20), [target(0)]
            )
            assert (fetched.error_code, fetched.records) == (0, b"")
            parked = broker.manager.read(PATIENT, [target(0)])
            parked.cancel()
            await asyncio.sleep(0)
            assert len(broker.manager._fetch_service.purgatory) == 0

    asyncio.run(main())


def test_size_limits_across_partitions(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            size = len(batch("a"))
            for index in (0, 1):
                for value in "abc":
                    broker.manager.append(
                        TopicPartition("t", index), batch(value), acks=1, timeout_ms=0
                    )
            limits = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=2 * size)
            first, second = broker.manager.read(
                limits, [target(0, size_bytes_max=10), target(0, index=1)]
            )
            # The first batch is returned whole, though it exceeds the partition's limit. The limit
            # of the request still applies.
            assert (values_of(first.records), values_of(second.records)) == (["a"], ["a"])

    asyncio.run(main())


def empty_batch(offset: int) -> bytes:
    """Return a batch as compaction leaves it if all its records were overwritten."""
    return without_records(parse_header(batch("gone", base_offset=offset, leader_epoch=0)))


def test_consumers_get_past_batches_without_records_and_followers_get_them(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            for offset in range(100):
                broker.log().append_as_follower(empty_batch(offset))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            for offset in range(101, 104):
                broker.log().append_as_follower(empty_batch(offset))
            copied = fetch_one(
                broker, follower(2, epoch=2), target(0, leader_epoch=0, last_fetched_epoch=0)
            ).records
            assert [header.base_offset for _, header in iterate_headers(copied)] == list(range(104))
            fetch_one(
                broker, follower(2, epoch=2), target(104, leader_epoch=0, last_fetched_epoch=0)
            )
            for isolation in Isolation:
                limits = FetchLimits(
                    wait_ms_max=0, size_bytes_min=1, size_bytes_max=10, isolation=isolation
                )
                (fetched,) = await broker.manager.read(limits, [target(7)])
                assert values_of(fetched.records) == ["a"]
                # Behind the last record, a control record makes consumers continue at the end.
                (fetched,) = await broker.manager.read(limits, [target(101)])
                assert [
                    (header.last_offset, header.is_control)
                    for _, header in iterate_headers(fetched.records)
                ] == [(103, True)]

    asyncio.run(main())


def test_a_partition_whose_read_takes_longer_keeps_its_place_in_the_response(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            for offset in range(100):
                broker.log().append_as_follower(empty_batch(offset))
            for index in (0, 1):
                broker.manager.append(TopicPartition("t", index), batch("a"), acks=1, timeout_ms=0)
            limits = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=10)
            first, second = await broker.manager.read(limits, [target(0), target(0, index=1)])
            assert (values_of(first.records), values_of(second.records)) == (["a"], [])

    asyncio.run(main())


def test_errors_of_fetches(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            for node_id in (2, 3):
                controller.register(node_id, 1, epoch=10 + node_id)
            controller.create_topic("t", (1, 2), (2, 1), (2,), leader_epoch=5)
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            for limits, what, error in (
                (CONSUMER, target(0, topic=uuid.UUID(int=77)), ErrorCode.unknown_topic_id),
                (CONSUMER, target(0, topic="nowhere"), ErrorCode.unknown_topic_or_partition),
                (CONSUMER, target(0, index=1), ErrorCode.not_leader_or_follower),
                (CONSUMER, target(0, index=2, topic=TOPIC_ID), ErrorCode.not_leader_or_follower),
                (CONSUMER, target(0, leader_epoch=4), ErrorCode.fenced_leader_epoch),
                (CONSUMER, target(0, leader_epoch=6), ErrorCode.unknown_leader_epoch),
                (CONSUMER, target(2), ErrorCode.offset_out_of_range),
                # Between the high watermark and the end of the log.
                (CONSUMER, target(1), ErrorCode.none),
                # This node has no replica.
                (follower(3, epoch=13), target(0), ErrorCode.unknown_leader_epoch),
                # The broker epoch of an earlier process.
                (follower(2, epoch=3), target(0), ErrorCode.not_leader_or_follower),
            ):
                assert fetch_one(broker, limits, what).error_code == error, what

    asyncio.run(main())


def test_an_isolated_leader_does_not_report_offset_out_of_range(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            assert (
                fetch_one(broker, CONSUMER, target(2)).error_code == ErrorCode.offset_out_of_range
            )
            broker.manager.set_cut_off_check(lambda: True)
            beyond = fetch_one(broker, CONSUMER, target(2))
            assert beyond.error_code == ErrorCode.not_leader_or_follower, (
                "the isolated leader must not name itself as leader"
            )
            assert beyond.leader_id == -1, "the isolated leader must not name itself as leader"
            assert (
                fetch_one(broker, CONSUMER, target(-1)).error_code == ErrorCode.offset_out_of_range
            ), "deleted offsets are out of range on every node"
            assert values_of(fetch_one(broker, CONSUMER, target(0)).records) == ["a"]

    asyncio.run(main())


def test_a_diverging_follower_gets_the_diverging_epoch_and_does_not_count(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            controller.change(0, leader=2)
            controller.change(0, leader=1)
            broker.manager.append(T0, batch("b"), acks=1, timeout_ms=0)
            # Node 2 led epoch 1 and appended at offset 1. This log has no records of epoch 1.
            fetched = fetch_one(
                broker, follower(2, epoch=2), target(2, leader_epoch=2, last_fetched_epoch=1)
            )
            assert (fetched.error_code, fetched.diverging, fetched.records) == (0, (0, 1), b"")
            assert broker.manager.high_watermark(T0) == 0
            assert broker.manager.end_offset_for_epoch(T0, 1) == (0, 1)
            assert broker.manager.end_offset_for_epoch(T0, 2) == (2, 2)
            assert broker.manager.end_offset_for_epoch(T0, 3) == (-1, -1)
            with pytest.raises(FencedLeaderEpoch):
                broker.manager.end_offset_for_epoch(T0, 1, leader_epoch=1)
            with pytest.raises(UnknownLeaderEpoch):
                broker.manager.end_offset_for_epoch(T0, 1, leader_epoch=3)

    asyncio.run(main())


def test_a_partition_is_deleted_while_it_is_read_from_the_disk(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        is_reading = asyncio.Event()
        is_deleted = asyncio.Event()

        async def read_slowly(file: OsFile, offset: int, size_bytes: int) -> bytes:
            is_reading.set()
            await is_deleted.wait()
            raise StorageError("no such file")

        monkeypatch.setattr(OsFile, "read_at_cached", lambda *_: None)
        monkeypatch.setattr(OsFile, "read_at_cold", read_slowly)
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=1000)
            answer = asyncio.ensure_future(broker.manager.read(PATIENT, [target(0)]))
            await is_reading.wait()
            controller.commit(r.RemoveTopicRecord(topic_id=TOPIC_ID))
            is_deleted.set()
            assert (await answer)[0].error_code == ErrorCode.unknown_topic_or_partition
            assert not broker.manager.disk_failed

    asyncio.run(main())


def test_a_new_leader_refuses_list_offsets_until_its_high_watermark_has_caught_up(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=0)
            controller.change(0, leader=2)
            controller.change(0, leader=1)
            offset_of = broker.manager.list_offset
            with pytest.raises(OffsetNotAvailable):
                await offset_of(T0, -1)
            with pytest.raises(OffsetNotAvailable):
                await offset_of(T0, 1_700_000_000_001)
            with pytest.raises(OffsetNotAvailable):
                # The previous leader may have returned an offset.
                await offset_of(T0, 1_800_000_000_000)
            assert (await offset_of(T0, -1, replica_id=2)).offset == 2
            assert (await offset_of(T0, -2)).offset == 0
            fetch_one(broker, follower(2, epoch=2), target(2, leader_epoch=2, last_fetched_epoch=0))
            assert await offset_of(T0, -1) == (2, -1, 2)
            assert await offset_of(T0, 1_700_000_000_001) == (1, 1_700_000_000_001, 0)
            assert (await offset_of(T0, 1_800_000_000_000)).offset == -1
            assert await offset_of(T0, -3) == (1, 1_700_000_000_001, 0)

    asyncio.run(main())


def test_the_committed_log_of_a_new_leader_is_complete_at_the_epoch_start(
    tmp_path: pathlib.Path,
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1, 2))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=0)
            broker.manager.append(T0, batch("b"), acks=1, timeout_ms=0)
            controller.change(0, leader=1)
            ends: list[int] = []
            log = broker.manager.committed_log(
                T0, on_change=lambda: ends.append(broker.manager.high_watermark(T0))
            )
            assert (await log.read(0), log.is_complete) == (b"", False)
            fetch_one(broker, follower(2, epoch=2), target(1, leader_epoch=1, last_fetched_epoch=0))
            assert (values_of(await log.read(0)), log.is_complete, ends) == (["a"], False, [1])
            fetch_one(broker, follower(2, epoch=2), target(2, leader_epoch=1, last_fetched_epoch=0))
            assert (values_of(await log.read(1)), log.is_complete, ends) == (["b"], True, [1, 2])

            broker.manager.append(T0, batch("c"), acks=1, timeout_ms=0)
            controller.change(0, leader=2)
            assert (values_of(await log.read(0)), log.is_complete, ends) == (
                ["a", "b"],
                False,
                [1, 2, 2],
            )

    asyncio.run(main())
