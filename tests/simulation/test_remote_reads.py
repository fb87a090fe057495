"""Reads from the archive beside its other work, under the virtual clock."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Mapping
from types import FrameType
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Compression,
    Record,
    build_batch,
    encode_batch,
    iterate_headers,
    parse_header,
)
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.protocol.partial_batches import without_records
from raftlog.node.broker.archive.archived_logs import ArchivedLogs
from raftlog.node.broker.archive.cache import LOADS_MAX
from raftlog.node.broker.archive.segment_objects import READING, SegmentObjects
from raftlog.node.broker.replication.leader import archive_fetches
from raftlog.node.broker.replication.leader.cold_reads import ColdReads
from raftlog.node.broker.replication.leader.fetch_service import FetchService
from raftlog.node.broker.replication.leader.open_fetch import Fetch
from raftlog.node.broker.replication.partitions.read_types import (
    Fetched,
    FetchLimits,
    SessionRequest,
    SessionResponse,
)
from raftlog.node.core.replication.fetch_sessions import FINAL_EPOCH, INITIAL_EPOCH
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import (
    BATCH_BYTES,
    BROKER_CONFIGS,
    T0,
    TOPIC,
    Scene,
    on_stage,
)

MIB = 2**20


def is_read(method: str, key: str) -> bool:
    return method == "get" and key.startswith(TOPIC)


def service(scene: Scene) -> FetchService:
    return scene.cluster.nodes[1].broker.replicas._fetch_service


async def fetch(
    scene: Scene, offsets: Mapping[int, int], *, size_bytes: int = MIB, total_bytes: int = 50 * MIB
) -> list[Fetched]:
    """Fetch without a connection, so that many fetches can run at the same time."""
    targets = [FetchTarget(TOPIC, number, offset, size_bytes) for number, offset in offsets.items()]
    found = service(scene).serve(
        Fetch(
            FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=total_bytes),
            targets,
            service(scene).resume,
        )
    )
    return found if isinstance(found, list) else await found


class Consumer:
    """Fetches on a connection of its own.

    In a session, it names only the partitions whose offsets have changed.
    """

    def __init__(
        self,
        scene: Scene,
        *,
        has_session: bool = False,
        size_bytes: int = MIB,
        total_bytes: int = 50 * MIB,
    ) -> None:
        self.scene = scene
        self.connection = mock.Mock()
        self.size_bytes = size_bytes
        self.limits = FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=total_bytes)
        self.session_id = 0
        self.epoch = INITIAL_EPOCH if has_session else FINAL_EPOCH
        self.sent = {}

    async def fetch(self, offsets: Mapping[int, int]) -> dict[int, Fetched]:
        """Return the partitions that have records or an error."""
        targets = [
            FetchTarget(TOPIC, number, offset, self.size_bytes)
            for number, offset in offsets.items()
            if self.sent.get(number) != offset
        ]
        request = SessionRequest(
            session_id=self.session_id,
            epoch=self.epoch,
            by_topic_id=False,
            targets=targets,
            forgotten=(),
            connection=self.connection,
        )
        answer = self.scene.cluster.nodes[1].broker.replicas.fetch(self.limits, request)
        answer = answer if isinstance(answer, SessionResponse) else await answer
        if answer.session_id:
            self.session_id = answer.session_id
            self.epoch += 1
            self.sent = dict(offsets)
        return {
            target.partition: found
            for target, found in answer.items
            if len(found.records) or found.error_code
        }


async def tiered(scene: Scene, count: int, *, value_bytes: int = 230, local_count: int = 0) -> None:
    """Give each partition one batch. The first `count` have it only in the archive."""

    async def write(numbers: range) -> None:
        data = [
            {"index": number, "records": encode_batch([Record(0, T0, None, bytes(value_bytes))])}
            for number in numbers
        ]
        answer = await scene.ask_leader(
            ApiKey.PRODUCE,
            {"acks": -1, "timeout": 4500, "topic_data": [{"name": TOPIC, "partition_data": data}]},
        )
        assert not any(each.error_code for each in answer.responses[0].partition_responses)

    await scene.create(
        partitions=count + local_count,
        max_message_bytes=2 * value_bytes,
        segment_bytes=2 * value_bytes + 1024,
    )
    await write(range(count))
    for number in range(count):
        await scene.until_remote(partition=number)
    if local_count:
        await scene.configure(local_retention_bytes=-2)
        await write(range(count, count + local_count))


@on_stage()
async def test_the_quota_of_reads_does_not_hold_up_uploads(scene: Scene) -> None:
    count = 3 * (LOADS_MAX + 4)
    await scene.create()
    await scene.write(count)
    await scene.until_remote()
    await scene.configure(local_retention_bytes=-2)
    await scene.write(1)
    await scene.until_uploaded()
    await scene.configure(BROKER_CONFIGS, "", remote_log_manager_fetch_max_bytes_per_second=1)
    for offset in range(0, count, 3):
        await scene.fetch({0: offset})
    await scene.write(1)
    await scene.until_uploaded()


@on_stage()
async def test_a_read_that_meets_a_deletion_is_no_problem(scene: Scene) -> None:
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    scene.store.set_fault(StoreFault.SLOW, only=is_read)
    await scene.fetch({0: 0})
    await scene.delete_records(6)
    await scene.until(lambda: not scene.segments())
    await asyncio.sleep(10)
    assert (
        scene.archive_manager().archive.problems,
        scene.archive_manager().archive.fetches.error_count,
    ) == ({}, 0)


@on_stage()
async def test_the_problem_of_a_read_lasts_as_long_as_its_cause_without_a_consumer(
    scene: Scene,
) -> None:
    problems = scene.archive_manager(1).archive.problems
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    for is_deleted in (False, True):
        scene.store.set_fault(StoreFault.DOWN, only=is_read)
        await scene.fetch({0: 0})
        await asyncio.sleep(10)
        assert list(problems) == [READING]
        if is_deleted:
            await scene.delete_records(6)
        else:
            scene.store.set_fault(None)
        await scene.until(lambda: not problems)


@pytest.mark.parametrize("fault", [None, StoreFault.DOWN, StoreFault.DAMAGES_READS])
@on_stage()
async def test_a_fetch_leaves_nothing_to_the_garbage_collector(
    scene: Scene, fault: StoreFault | None
) -> None:
    """The collector counts objects, not bytes, and so may leave gigabytes of responses."""
    await tiered(scene, 2)
    scene.store.set_fault(
        fault, only=lambda method, key: is_read(method, key) and key.endswith(".log")
    )
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        assert bool((await fetch(scene, {0: 0, 1: 0}))[0].error_code) == bool(fault)
        assert (await scene.offset(T0) != 0) == bool(fault)
        gc.collect()
        assert not [
            each
            for each in gc.garbage
            if isinstance(each, FrameType) and "broker" in each.f_code.co_filename
        ]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    scene.cluster.failures.clear()


@pytest.mark.parametrize(
    "total_bytes", [BATCH_BYTES, 50 * MIB], ids=["limit of one batch", "limit of 50 MiB"]
)
@on_stage()
async def test_remote_and_local_partitions_take_turns_however_slow_a_read_is(
    scene: Scene, total_bytes: int
) -> None:
    async def slow(*args, **limits):
        await asyncio.sleep(1)
        return await read(*args, **limits)

    await tiered(scene, 3, local_count=1)
    read = ArchivedLogs.read
    counts = dict.fromkeys((3, 0, 1, 2), 0)
    with mock.patch.object(ArchivedLogs, "read", slow):
        for _ in range(500):
            asked = [number for number, count in counts.items() if number == 3 or not count]
            found = await fetch(scene, dict.fromkeys(asked, 0), total_bytes=total_bytes)
            assert 0 < sum(len(each.records) for each in found) <= total_bytes
            for number, each in zip(asked, found, strict=True):
                counts[number] += bool(each.records)
            if all(counts.values()):
                return
    raise AssertionError(counts)


@on_stage()
async def test_remote_partitions_leave_room_for_local_ones_while_the_store_hangs(
    scene: Scene,
) -> None:
    await tiered(scene, 2, local_count=1)
    scene.store.set_fault(StoreFault.HANGS, only=is_read)
    assert [
        bool(each.records) for each in await fetch(scene, {0: 0, 1: 0, 2: 0}, total_bytes=MIB)
    ] == [False, False, True]


@pytest.mark.parametrize("has_session", [False, True], ids=["no session", "session"])
@on_stage(remote_fetch_max_wait_ms=500)
async def test_a_slow_consumer_with_local_records_gets_archived_ones_among_many_readers(
    scene: Scene, has_session: bool
) -> None:
    async def slow(*args, **limits):
        await asyncio.sleep(0.05)
        return await read(*args, **limits)

    async def catch_up(number: int) -> None:
        while True:
            await fetch(scene, dict.fromkeys(range(1, 17), 0), size_bytes=MIB + number)

    await tiered(scene, 17, local_count=1)
    read = ArchivedLogs.read
    consumer = Consumer(scene, has_session=has_session)
    with mock.patch.object(ArchivedLogs, "read", slow):
        readers = [asyncio.ensure_future(catch_up(number)) for number in range(3)]
        for expected in ({17}, {0, 17}, {0, 17}):
            assert set(await consumer.fetch({17: 0, 0: 0})) == expected
            await asyncio.sleep(3)
        for each in readers:
            each.cancel()
    for call in consumer.connection.on_close.call_args_list:
        call.args[0]()
    assert not service(scene)._cold_reads._archive_fetches._consumers


@pytest.mark.parametrize(
    ("count", "read_s"),
    [
        pytest.param(6, 0.05, id="six with fast reads"),
        pytest.param(12, 0.3, id="twelve with slow reads"),
    ],
)
@on_stage(remote_fetch_max_wait_ms=500)
async def test_slow_consumers_do_not_starve_each_other(
    scene: Scene, count: int, read_s: float
) -> None:
    async def slow(*args, **limits):
        await asyncio.sleep(read_s)
        return await read(*args, **limits)

    async def consume(number: int) -> int:
        consumer = Consumer(scene, size_bytes=MIB - number)
        read_count = 0
        await asyncio.sleep(0.37 * number)
        for _ in range(8):
            read_count += len(await consumer.fetch(dict.fromkeys(range(17), 0))) > 1
            await asyncio.sleep(3)
        return read_count

    await tiered(scene, 16, local_count=1)
    read = ArchivedLogs.read
    with mock.patch.object(ArchivedLogs, "read", slow):
        counts = await asyncio.gather(*map(consume, range(count)))
    assert min(counts) >= 4


@pytest.mark.parametrize("has_session", [False, True], ids=["no session", "session"])
@on_stage(remote_fetch_max_wait_ms=1000)
async def test_only_a_consumer_that_has_paused_waits_longer_beside_local_records(
    scene: Scene, has_session: bool
) -> None:
    await tiered(scene, 1, local_count=1)
    scene.store.set_fault(StoreFault.HANGS, only=is_read)
    consumer = Consumer(scene, has_session=has_session)
    now_s = scene.cluster.loop.time
    for pause_s, wait_s in [
        (0, 0.01),
        (0, 0.01),
        (1.9, 0.01),
        (3, 0.75),
        (0, 0.01),
        (10, 1),
        (0, 0.01),
    ]:
        await asyncio.sleep(pause_s)
        began_s = now_s()
        assert set(await consumer.fetch({0: 0, 1: 0})) == {1}
        assert now_s() - began_s == pytest.approx(wait_s, abs=0.005)


@on_stage(remote_fetch_max_wait_ms=500)
async def test_a_slow_consumer_sees_an_error_only_while_its_cause_lasts(scene: Scene) -> None:
    await tiered(scene, 1, local_count=1)
    scene.store.delay_s = 0.1
    scene.store.set_fault(StoreFault.DOWN, only=is_read)
    consumer = Consumer(scene)
    await consumer.fetch({0: 0, 1: 0})
    await asyncio.sleep(3)
    assert (await consumer.fetch({0: 0, 1: 0}))[0].error_code == ErrorCode.kafka_storage_error
    assert 0 not in await consumer.fetch({0: 0, 1: 0})
    await asyncio.sleep(1)
    scene.store.set_fault(None)
    await asyncio.sleep(2)
    assert (await consumer.fetch({0: 0, 1: 0}))[0].records


@pytest.mark.parametrize("has_session", [False, True], ids=["no session", "session"])
@pytest.mark.parametrize(
    ("bad_count", "total_bytes", "local_count"),
    [
        pytest.param(16, 50 * MIB, 0, id="16 unreadable"),
        pytest.param(3, MIB, 0, id="3 unreadable, low limit"),
        pytest.param(33, 50 * MIB, 1, id="33 unreadable, one local"),
    ],
)
@on_stage()
async def test_unreadable_partitions_hide_no_others(
    scene: Scene, bad_count: int, total_bytes: int, local_count: int, has_session: bool
) -> None:
    await tiered(scene, bad_count + 1, local_count=local_count)
    scene.store.delay_s = 0.1
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: is_read(method, key) and f"/{bad_count}/" not in key,
    )
    consumer = Consumer(scene, has_session=has_session, total_bytes=total_bytes)
    offsets = dict.fromkeys(range(bad_count + 1 + local_count), 0)
    seen: dict[int, Fetched] = {}
    async with asyncio.timeout(10):
        while len(seen) < len(offsets):
            seen |= await consumer.fetch(offsets)
            await asyncio.sleep(0.02)
    assert seen[bad_count].records


@pytest.mark.parametrize(
    ("size_bytes", "has_session"),
    [
        pytest.param(1, False, id="one byte"),
        pytest.param(MIB // 8, False, id="128 KiB"),
        pytest.param(MIB // 8, True, id="128 KiB with a session"),
    ],
)
@on_stage(archive_cache_bytes=16 * MIB)
async def test_a_consumer_with_a_low_limit_uses_up_a_block_and_then_moves_on(
    scene: Scene, size_bytes: int, has_session: bool
) -> None:
    count = 20
    batch = encode_batch([Record(0, T0, None, bytes(100_000))])
    await scene.create(
        partitions=count, segment_bytes=4 * MIB, local_retention_bytes=-2, remote_copy_lag_ms=10**9
    )
    for _ in range(12):
        topics = [
            {
                "name": TOPIC,
                "partition_data": [{"index": number, "records": batch} for number in range(count)],
            }
        ]
        await scene.ask_leader(ApiKey.PRODUCE, {"acks": -1, "timeout": 4500, "topic_data": topics})
    await scene.configure(local_retention_bytes=0, remote_copy_lag_ms=0)
    for number in range(count):
        await scene.until_remote(partition=number)
    consumer = Consumer(
        scene, has_session=has_session, size_bytes=size_bytes, total_bytes=size_bytes
    )
    offsets = dict.fromkeys(range(count), 0)
    for _ in range(10 * count):
        for number in await consumer.fetch(offsets):
            offsets[number] = offsets.pop(number) + 1  # Java's consumer moves it to the end, too.
    assert set(offsets.values()) == {10}
    assert scene.archive_manager().archive.fetches.size_bytes < 1.5 * count * MIB


@on_stage(archive_cache_bytes=16 * MIB)
async def test_many_readers_are_served_in_order_and_those_that_have_left_hold_up_nobody(
    scene: Scene,
) -> None:
    async def read(number: int) -> None:
        while not (await fetch(scene, {number % 4: 0}, size_bytes=MIB + number))[0].records:
            assert service(scene)._cold_reads._archive_fetches._held_bytes <= 8 * MIB
        served.append(number)

    await tiered(scene, 4)
    scene.store.set_fault(StoreFault.SLOW, only=is_read)
    served: list[int] = []
    await asyncio.gather(
        *(
            fetch(scene, dict.fromkeys(range(4), 0), size_bytes=1000 + number)
            for number in range(50)
        )
    )
    async with asyncio.timeout(10):
        await asyncio.gather(*map(read, range(100)))
    assert all(abs(place - number) < 16 for place, number in enumerate(served))
    await asyncio.sleep(archive_fetches.KEEP_MS / 1000 + 1)
    assert not service(scene)._cold_reads._archive_fetches._reads
    assert not service(scene)._cold_reads._archive_fetches._held_bytes


@pytest.mark.parametrize(
    ("count", "value_bytes"),
    [
        pytest.param(1, 18 * MIB, id="one of 18 MiB"),
        pytest.param(4, 5 * MIB, id="four of 5 MiB"),
    ],
)
@on_stage(archive_cache_bytes=16 * MIB)
async def test_large_batches_are_read_once_from_a_slow_store(
    scene: Scene, count: int, value_bytes: int
) -> None:
    await tiered(scene, count, value_bytes=value_bytes)
    scene.store.set_fault(StoreFault.SLOW, only=is_read)
    offsets = dict.fromkeys(range(count), 0)
    async with asyncio.timeout(60):
        while offsets:
            sizes = {
                number: len(each.records)
                for number, each in zip(offsets, await fetch(scene, offsets), strict=True)
            }
            assert sum(sizes.values()) < 2 * value_bytes
            offsets = {number: 0 for number, size in sizes.items() if not size}
    assert scene.archive_manager().archive.fetches.size_bytes < count * (value_bytes + 2 * MIB)


@on_stage()
async def test_an_unexpected_error_of_a_read_is_answered_shown_and_logged_once(
    scene: Scene,
) -> None:
    await tiered(scene, 1)
    with mock.patch.object(SegmentObjects, "read", side_effect=MemoryError):
        for _ in range(3):
            assert (await asyncio.wait_for(fetch(scene, {0: 0}), 5))[
                0
            ].error_code == ErrorCode.kafka_storage_error
    assert (await fetch(scene, {0: 0}))[0].records
    assert "MemoryError" in scene.archive_manager().archive.unexpected.recent()[READING]
    assert len(scene.cluster.failures) == 1
    scene.cluster.failures.clear()


@on_stage()
async def test_a_fetch_is_answered_after_any_other_unexpected_error(scene: Scene) -> None:
    await tiered(scene, 1)
    with mock.patch.object(ColdReads, "_read_archived", side_effect=MemoryError):
        assert (await asyncio.wait_for(fetch(scene, {0: 0}), 5))[
            0
        ].error_code == ErrorCode.unknown_server_error
    assert (await fetch(scene, {0: 0}))[0].records
    assert ["failed in the background" in problem for problem in scene.cluster.failures] == [True]
    scene.cluster.failures.clear()


@pytest.mark.parametrize("suffix", [".rsm-manifest", ".indexes"])
@on_stage()
async def test_a_huge_object_is_not_read_whole(scene: Scene, suffix: str) -> None:
    await tiered(scene, 1)
    scene.store.objects[scene.keys(suffix)[0]] += bytes(3 * MIB)
    assert await scene.offset(T0) is ErrorCode.kafka_storage_error
    assert scene.archive_manager().archive.fetches.size_bytes < 2 * MIB
    scene.cluster.failures.clear()


@on_stage(remote_fetch_max_wait_ms=2**31 - 1)
async def test_the_longest_wait_delays_neither_an_error_nor_a_stop(scene: Scene) -> None:
    await tiered(scene, 1)
    scene.store.set_fault(StoreFault.DOWN, only=is_read)
    assert (await asyncio.wait_for(fetch(scene, {0: 0}), 1))[
        0
    ].error_code == ErrorCode.kafka_storage_error
    scene.store.set_fault(StoreFault.HANGS, only=is_read)
    waiting = asyncio.ensure_future(fetch(scene, {0: 0}))
    await asyncio.sleep(1)
    await asyncio.wait_for(asyncio.gather(service(scene).close(), waiting), 1)


@on_stage()
async def test_records_are_found_by_time_although_their_header_understates_it(scene: Scene) -> None:
    await scene.create()
    for times_ms, claimed_ms in (([T0 + 1, T0 + 50, T0 + 9], -1), ([T0 + 2], T0 + 2)):
        batch = encode_batch([Record(0, time_ms, None, b"v") for time_ms in times_ms])
        header = parse_header(batch)._replace(max_timestamp_ms=claimed_ms)
        batch = build_batch(header, batch[HEADER_BYTES:], compression=Compression.NONE)
        # This goes past the correction, as a batch of an earlier release has.
        scene.cluster.nodes[1].broker.replicas.append(
            TopicPartition(TOPIC, 0), batch, acks=1, timeout_ms=1000
        )
    await scene.until_remote()
    assert [await scene.offset(time_ms) for time_ms in (T0, T0 + 2, T0 + 50, T0 + 51, -3)] == [
        0,
        1,
        1,
        -1,
        1,
    ]


@on_stage()
async def test_empty_batches_between_records_are_left_out(scene: Scene) -> None:
    await scene.create()
    for offset in range(4):
        batch = encode_batch([Record(0, T0, None, b"v")], base_offset=offset, leader_epoch=0)
        scene.log().append_as_follower(
            without_records(parse_header(batch)) if offset in (1, 2) else batch
        )
    await scene.write(1)
    await scene.until_remote()
    (fetched,) = await fetch(scene, {0: 0})
    assert [header.base_offset for _, header in iterate_headers(fetched.records)][:2] == [0, 3]


@pytest.mark.parametrize("timestamp", [T0, -3], ids=["by time", "max timestamp"])
@on_stage()
async def test_searches_in_many_partitions_wait_for_the_store_together(
    scene: Scene, timestamp: int
) -> None:
    await tiered(scene, LOADS_MAX)
    scene.store.set_fault(StoreFault.HANGS, only=is_read)
    topics = [
        {"name": TOPIC, "partitions": [{"partition_index": number, "timestamp": timestamp}]}
        for number in range(LOADS_MAX)
    ]
    answer = asyncio.ensure_future(
        scene.ask_leader(ApiKey.LIST_OFFSETS, {"replica_id": -1, "topics": topics}, version=11)
    )
    await asyncio.sleep(1)
    assert scene.archive_manager().archive.fetches.count == LOADS_MAX
    scene.store.set_fault(None)
    found = [
        (each.partition_index, each.offset)
        for topic in (await answer).topics
        for each in topic.partitions
    ]
    assert found == [(number, 0) for number in range(LOADS_MAX)]


@on_stage()
async def test_the_work_of_a_fetch_grows_linearly_with_its_remote_partitions(scene: Scene) -> None:
    class Counted(list):
        passes = 0

        def __iter__(self):
            self.passes += 1
            return super().__iter__()

    await tiered(scene, 20)
    targets = [FetchTarget(TOPIC, number, 0, MIB) for number in range(20)]
    many = Fetch(
        FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=MIB),
        targets,
        service(scene).resume,
    )
    many.results = Counted(many.results)
    await service(scene).serve(many)
    assert many.results.passes < 10
