"""DeleteRecords and DescribeLogDirs, from the request to the logs of all replicas.

The tests include restarts and failover.
"""

from __future__ import annotations

import asyncio
import dataclasses
import gc
import pathlib
import types
import uuid
from typing import Any

import pytest
from replica_harness import T0, Broker, Controller, batch, brokers, one_broker

from raftlog.base.errors import (
    CorruptMessage,
    ErrorCode,
    InvalidTopic,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    PolicyViolation,
    StorageError,
    UnknownTopicOrPartition,
)
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.protocol.messages import Fields
from raftlog.node.broker.replication.follower.followed_partition import (
    FollowedPartition,
    StartsInBatch,
)
from raftlog.node.broker.replication.partitions.read_types import FetchLimits
from raftlog.node.server.apis.log_admin import LogAdminHandlers
from tests.waiting import until

pytestmark = pytest.mark.failover

SMALL_SEGMENTS = {
    "log.segment.bytes": "1024",
    "log.retention.ms": "-1",
    "log.retention.check.interval.ms": "20",
}


def handlers_of(broker: Broker) -> LogAdminHandlers:
    return LogAdminHandlers(
        replicas=broker.manager, logs=broker.logs, files=broker.environment.files
    )


async def delete(
    broker: Broker, *offsets: tuple[str, int, int], timeout_ms: int = 5000
) -> list[tuple[int, ErrorCode]]:
    """Delete records before each (topic, partition, offset).

    Return (low watermark, error code) of each.
    """
    topics = [
        Fields(name=topic, partitions=(Fields(partition_index=index, offset=offset),))
        for topic, index, offset in offsets
    ]
    answer = await handlers_of(broker).delete_records(
        types.SimpleNamespace(
            principal="User:anna",
            holds_connection=False,
            client_host="::1",
            client_id="",
            api_key=21,
        ),
        Fields(topics=tuple(topics), timeout=timeout_ms),
    )  # type: ignore[arg-type]
    return [
        (item["low_watermark"], item["error_code"])
        for topic in answer["topics"]
        for item in topic["partitions"]
    ]


async def fill(broker: Broker, count: int = 40) -> None:
    for number in range(count):
        await broker.manager.append(T0, batch(f"{number:0100d}"), acks=-1, timeout_ms=60_000)


async def fail_over_to_node_2(controller: Controller, one: Broker, two: Broker) -> None:
    """Let node 1 lead, and kill it when both nodes have three records."""
    controller.create_topic("t", (1, 2))
    await fill(one, 3)
    await until(lambda: two.manager.high_watermark(T0) == 3)
    await one.kill()


def starts(*hosts: Broker) -> list[int]:
    return [host.log().local_start_offset for host in hosts]


def fetch_code(broker: Broker, offset: int) -> ErrorCode:
    limits = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=1 << 20)
    return broker.manager.read(limits, [FetchTarget("t", 0, offset, 1 << 20)])[0].error_code


def test_all_replicas_delete_the_records_and_old_segments(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3, SMALL_SEGMENTS) as (controller, (one, two, three)):
            controller.create_topic("t", (1, 2, 3))
            await fill(one)
            count = len(one.log().segments)
            assert count > 3
            assert await delete(one, ("t", 0, 25)) == [(25, ErrorCode.none)]
            # All followers have deleted the records when the request is answered.
            assert starts(one, two, three) == [25, 25, 25]
            await until(
                lambda: all(host.log().segments.bases[0] > 16 for host in (one, two, three))
            )
            assert fetch_code(one, 24) is ErrorCode.offset_out_of_range
            assert fetch_code(one, 25) is ErrorCode.none
            # The log start offset never moves back.
            assert await delete(one, ("t", 0, 3)) == [(25, ErrorCode.none)]
            # -1 means up to the high watermark.
            assert await delete(one, ("t", 0, -1)) == [(40, ErrorCode.none)]
            assert starts(one, two, three) == [40, 40, 40]
            await fill(one, 1)
            assert one.values()[-1] == f"{0:0100d}"

    asyncio.run(main())


def test_the_log_start_offset_survives_a_crash_and_failover(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await fill(one)
            await delete(one, ("t", 0, 30))
            await one.kill()
            await two.kill()
            two = await Broker(tmp_path, 2, controller).join(epoch=12)
            controller.change(0, leader=2, isr=(2,))
            one = await Broker(tmp_path, 1, controller).join(epoch=11)
            assert starts(one) == [30]  # It was written to disk before the response.
            assert fetch_code(one, 29) is ErrorCode.not_leader_or_follower
            await until(lambda: set(controller.image.partition(T0).isr) == {1, 2})
            assert await delete(two, ("t", 0, 35)) == [(35, ErrorCode.none)]
            assert starts(one, two) == [35, 35]
            assert fetch_code(two, 34) is ErrorCode.offset_out_of_range
            text = (tmp_path / "broker-2" / "log-start-offset-checkpoint").read_text()
            assert text.split() == ["0", "1", "t", "0", "35"]

    asyncio.run(main())


def test_a_client_that_leaves_after_a_failed_deletion_causes_no_logged_error(
    tmp_path: pathlib.Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            unhandled: list[str] = []
            loop = asyncio.get_running_loop()
            loop.set_exception_handler(lambda _, context: unhandled.append(context["message"]))
            controller.create_topic("t", (1, 2))
            await fill(one, 5)

            async def disconnect() -> None:
                raise asyncio.CancelledError

            monkeypatch.setattr(one.manager, "checkpoint_log_starts", disconnect)
            request = asyncio.create_task(delete(one, ("t", 0, 3)))
            await asyncio.sleep(0)  # The request now waits for the follower.
            controller.change(0, leader=2)
            await asyncio.wait([request])
            assert request.cancelled()
            del request
            await until(lambda: two.manager.is_leader(T0))
            gc.collect()
            assert not unhandled

    asyncio.run(main())


def test_a_deletion_survives_a_crash_that_also_loses_the_checkpoint(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await fill(one, 5)
            await delete(one, ("t", 0, 3))
            await one.kill()
            await two.kill()
            (tmp_path / "broker-1" / "log-start-offset-checkpoint").unlink()
            one = await Broker(tmp_path, 1, controller).join(epoch=11)
            assert starts(one) == [3]

    asyncio.run(main())


def test_the_leader_epochs_get_the_start_although_segments_go_during_the_flush(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            await until(lambda: broker.manager.is_leader(T0))
            log = broker.log()
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=0)
            log.roll()
            broker.manager.append(T0, batch("c", "d", "e"), acks=1, timeout_ms=0)
            await until(lambda: log.flusher.recovery_point >= 2)
            write_checkpoints = log.flusher.write_checkpoints

            async def meet_the_retention_check() -> None:
                await write_checkpoints()
                log.delete_old_segments(now_ms=0, high_watermark=5)

            monkeypatch.setattr(log.flusher, "write_checkpoints", meet_the_retention_check)
            assert await delete(broker, ("t", 0, 3)) == [(3, ErrorCode.none)]
            assert log.segments.bases[0] == 2
            await broker.kill()
            (tmp_path / "broker-1" / "log-start-offset-checkpoint").unlink()
            assert starts(await Broker(tmp_path, 1, controller).join(epoch=11)) == [3]

    asyncio.run(main())


def test_slow_flushes_of_many_logs_do_not_outlast_the_request(
    tmp_path: pathlib.Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", *[(1,)] * 20)
            await until(lambda: len(broker.logs.logs) == 20)
            flushed = []

            async def flush_slowly() -> None:
                await asyncio.sleep(0.05)
                flushed.append(True)

            for log in broker.logs.logs.values():
                broker.manager.append(log.topic_partition, batch("a"), acks=1, timeout_ms=0)
                monkeypatch.setattr(log, "flush", flush_slowly)
            offsets = [("t", index, 1) for index in range(20)]
            assert await delete(broker, *offsets, timeout_ms=50) == [(1, ErrorCode.none)] * 20
            assert len(flushed) < 20
            monkeypatch.undo()

    asyncio.run(main())


def test_a_replica_with_a_diverging_log_restarts_within_the_leaders_first_batch(
    tmp_path: pathlib.Path,
) -> None:
    """Its log ends within the leader's first batch, and the leader epochs that would show the
    divergence are deleted.
    """

    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            await fail_over_to_node_2(controller, one, two)
            controller.change(0, leader=2)
            lost = asyncio.ensure_future(
                two.manager.append(T0, batch("lost", "too"), acks=-1, timeout_ms=60_000)
            )
            await until(lambda: two.log().log_end_offset == 5)
            await two.kill()
            lost.cancel()
            controller.change(0, leader=1, isr=(1,))
            one = await Broker(tmp_path, 1, controller).join(epoch=11)
            one.manager.append(
                T0, batch("kept", "and", "read", "later"), acks=-1, timeout_ms=60_000
            )
            controller.fence(2)
            assert await delete(one, ("t", 0, 5)) == [(5, ErrorCode.none)]

            two = await Broker(tmp_path, 2, controller).join(epoch=12)
            await until(lambda: set(controller.image.partition(T0).isr) == {1, 2})
            assert two.values() == one.values()
            assert starts(one, two) == [5, 5]

    asyncio.run(main())


def test_an_empty_replica_keeps_its_log_start_offset_under_a_leader_with_a_lower_one(
    tmp_path: pathlib.Path,
) -> None:
    """The replica restarts within the leader's first batch.

    It gets the whole batch, but the deleted records stay hidden.
    """

    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await one.manager.append(
                T0, batch("deleted", "kept", "read"), acks=-1, timeout_ms=60_000
            )
            assert await delete(one, ("t", 0, 1)) == [(1, ErrorCode.none)]
            await one.kill()
            await two.kill()
            # After a power loss the unflushed records are lost,
            (tmp_path / "broker-1" / "t-0" / f"{0:020d}.log").write_bytes(b"")
            # and the other node has not written its checkpoint.
            (tmp_path / "broker-2" / "log-start-offset-checkpoint").unlink(missing_ok=True)
            controller.change(0, leader=2, isr=(2,))
            two = await Broker(tmp_path, 2, controller).join(epoch=12)
            one = await Broker(tmp_path, 1, controller).join(epoch=11)
            await until(lambda: set(controller.image.partition(T0).isr) == {1, 2})
            assert one.log().log_end_offset == two.log().log_end_offset == 3
            assert starts(one, two) == [1, 0]
            assert one.manager.high_watermark(T0) >= 1

            controller.change(0, leader=1)
            await until(lambda: starts(one, two) == [1, 1])
            assert fetch_code(one, 0) is ErrorCode.offset_out_of_range

    asyncio.run(main())


def test_a_damaged_batch_does_not_empty_the_log(tmp_path: pathlib.Path) -> None:
    """The replica would restart within the leader's first batch, but that batch has a wrong CRC."""

    async def main() -> None:
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            await fail_over_to_node_2(controller, one, two)
            follower = FollowedPartition(two.manager._hosted.find(T0), leader_epoch=0)
            follower.verified_offset = 2**60
            damaged = bytearray(batch("kept", "and", "read", base_offset=2))
            damaged[-1] ^= 1
            before = two.values()
            with pytest.raises(CorruptMessage, match="CRC"):
                follower.append(bytes(damaged), leader_high_watermark=5, leader_start_offset=4)
            assert two.values() == before
            damaged[-1] ^= 1
            with pytest.raises(StartsInBatch) as start:
                follower.append(bytes(damaged), leader_high_watermark=5, leader_start_offset=4)
            follower.start_at(start.value.offset)
            follower.append(bytes(damaged), leader_high_watermark=5, leader_start_offset=4)
            assert two.log().log_end_offset == 5
            assert "read" in two.values()

    asyncio.run(main())


def test_deletion_waits_for_a_lagging_replica_until_it_is_fenced(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with brokers(tmp_path, 3) as (controller, (one, two, three)):
            controller.create_topic("t", (1, 2, 3))
            await fill(one, 5)
            await until(lambda: three.manager.high_watermark(T0) == 5)
            await three.kill()
            assert await delete(one, ("t", 0, 2), timeout_ms=50) == [
                (-1, ErrorCode.request_timed_out)
            ]
            assert one.log().local_start_offset == 2  # The leader has already deleted the records.
            pending = asyncio.ensure_future(delete(one, ("t", 0, 3), timeout_ms=60_000))
            await until(lambda: starts(one, two) == [3, 3])
            assert not pending.done()
            controller.fence(3)
            assert await pending == [(3, ErrorCode.none)]

            controller.fence(3, fenced=False)
            again = asyncio.ensure_future(delete(one, ("t", 0, 5), timeout_ms=60_000))
            await until(lambda: starts(one, two) == [5, 5])
            controller.change(0, leader=2, isr=(1, 2))
            assert await again == [(-1, ErrorCode.not_leader_or_follower)]

    asyncio.run(main())


def test_a_disconnected_client_causes_no_error_later(tmp_path: pathlib.Path) -> None:
    """When the broker stops, an abandoned request must not log an error."""

    async def main() -> None:
        complaints: list[str] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: complaints.append(context["message"])
        )
        async with brokers(tmp_path, 2) as (controller, (one, two)):
            controller.create_topic("t", (1, 2))
            await fill(one, 5)
            await until(lambda: two.manager.high_watermark(T0) == 5)
            await two.kill()
            pending = asyncio.ensure_future(delete(one, ("t", 0, 3), timeout_ms=60_000))
            await until(lambda: one.log().local_start_offset == 3)
            pending.cancel()
            await asyncio.wait([pending])
            del pending
        gc.collect()
        assert not complaints

    asyncio.run(main())


def test_invalid_requests(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.register(2, 1, epoch=2)
            controller.create_topic("t", (1,), (2,))
            controller.create_topic("__consumer_offsets", (1,), topic_id=uuid.UUID(int=500))
            broker.manager.append(T0, batch("a", "b"), acks=1, timeout_ms=1000)
            for name, offset, error in (
                (T0, 3, OffsetOutOfRange),
                (T0, -2, OffsetOutOfRange),
                (TopicPartition("t", 1), 0, NotLeaderOrFollower),
                (TopicPartition("t", 7), 0, UnknownTopicOrPartition),
                (TopicPartition("__consumer_offsets", 0), 0, InvalidTopic),
            ):
                with pytest.raises(error):
                    broker.manager.delete_records(name, offset, timeout_ms=1000)
            codes = await delete(broker, ("t", 0, 2), ("t", 1, 0), ("nowhere", 0, 0))
            assert codes == [
                (2, ErrorCode.none),
                (-1, ErrorCode.not_leader_or_follower),
                (-1, ErrorCode.unknown_topic_or_partition),
            ]

            log = broker.log()
            log.reconfigure(dataclasses.replace(log.config, cleanup_policy=("compact",)))
            with pytest.raises(PolicyViolation):
                broker.manager.delete_records(T0, 2, timeout_ms=1000)

    asyncio.run(main())


def test_log_dirs_have_sizes_and_free_space(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,), (1,))
            broker.manager.append(T0, batch("a"), acks=1, timeout_ms=1000)

            async def describe(topics: Any) -> list[dict[str, Any]]:
                answer = await handlers_of(broker).describe_log_dirs(
                    types.SimpleNamespace(), Fields(topics=topics)
                )  # type: ignore[arg-type]
                assert answer["error_code"] is ErrorCode.none
                return answer["results"]

            (result,) = await describe(None)
            assert (result["error_code"], result["log_dir"]) == (
                ErrorCode.none,
                str(tmp_path / "broker-1"),
            )
            assert result["total_bytes"] >= result["usable_bytes"] > 0
            (topic,) = result["topics"]
            sizes = {
                item["partition_index"]: item["partition_size"] for item in topic["partitions"]
            }
            assert sizes == {
                0: (tmp_path / "broker-1" / "t-0" / f"{0:020d}.log").stat().st_size,
                1: 0,
            }
            assert {
                (item["offset_lag"], item["is_future_key"]) for item in topic["partitions"]
            } == {(0, False)}

            (result,) = await describe(
                (Fields(topic="t", partitions=(1, 9)), Fields(topic="nowhere", partitions=(0,)))
            )
            assert [
                (topic["name"], [item["partition_index"] for item in topic["partitions"]])
                for topic in result["topics"]
            ] == [("t", [1])]
            assert (await describe(()))[0]["topics"] == []

            broker.logs.log_failed(broker.log(), StorageError("can't write: no such disk"))
            (result,) = await describe(None)
            assert result == {
                "error_code": ErrorCode.kafka_storage_error,
                "log_dir": str(tmp_path / "broker-1"),
            }

    asyncio.run(main())


def test_the_lag_of_a_replica_that_catches_up(tmp_path: pathlib.Path) -> None:
    async def main() -> None:
        async with one_broker(tmp_path) as (controller, broker):
            controller.create_topic("t", (1,))
            assert handlers_of(broker)._lag(T0, -5) == 5
            assert handlers_of(broker)._lag(TopicPartition("t", 3), 0) == -1

    asyncio.run(main())
