"""What clients and operators do with a tiered topic, also while the store fails.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
from typing import Any
from unittest import mock
from unittest.mock import patch

import pytest

from raftlog.base.errors import ErrorCode, InvalidReplicationFactor, StorageError
from raftlog.base.ids import REMOTE_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.batches import Record, decode_records, encode_batch, iterate_batches
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.archive.manager import UPLOADING
from raftlog.node.broker.archive.segment_objects import SegmentSource
from raftlog.node.broker.replication.follower.followed_partition import FollowedPartition
from raftlog.node.core.archive.objects import BLOCK_BYTES
from raftlog.node.core.controller import placement
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.testing.simulation.memory_store import StoreFault
from raftlog.testing.simulation.virtual_time import OWNER
from tests.node.storage.storage_helpers import read_whole
from tests.simulation.cluster.archive.scenes import (
    BATCH_BYTES,
    BROKER_CONFIGS,
    GROUP_CONFIGS,
    T0,
    TOPIC,
    Scene,
    on_stage,
)
from tests.simulation.cluster.checkers import LOOK_EVERY_S, Watch
from tests.simulation.cluster.clients import EARLIEST
from tests.simulation.cluster.logged import BROKEN
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.share_workers import REJECT

pytestmark = pytest.mark.failover

NEWEST = -3
EARLIEST_LOCAL = -4
LATEST_TIERED = -5
EARLIEST_PENDING = -6
QUIET_S = 5.0  # Longer than `archive.interval.ms`, and than several checks of the retention.


async def put(scene: Scene, *times_ms: int, value: bytes = bytes(100)) -> None:
    """Write one batch, with a record at each of these times after T0."""
    data = [
        {
            "index": 0,
            "records": encode_batch(
                [Record(index, T0 + time_ms, None, value) for index, time_ms in enumerate(times_ms)]
            ),
        }
    ]
    answer = await scene.ask_leader(
        ApiKey.PRODUCE,
        {"acks": -1, "timeout": 4500, "topic_data": [{"name": TOPIC, "partition_data": data}]},
    )
    assert not answer.responses[0].partition_responses[0].error_code


@on_stage()
async def test_list_offsets_knows_both_tiers(scene: Scene) -> None:
    async def special() -> list[int]:
        return [
            await scene.offset(timestamp)
            for timestamp in (EARLIEST, NEWEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING)
        ]

    await scene.create(remote_storage_enable="false")
    assert await special() == [0, -1, 0, -1, -1]
    await scene.configure(remote_storage_enable="true")
    assert await special() == [0, -1, 0, -1, 0]
    await scene.write(4, records=2)
    await scene.until_remote()
    assert await special() == [0, 7, 8, 7, 8]
    await scene.configure(remote_log_copy_disable="true", local_retention_bytes=-2)
    await scene.write(2)
    assert await special() == [0, 9, 8, 7, 8]
    assert [await scene.offset(T0 + offset) for offset in range(11)] == [*range(10), -1]


@on_stage(3)
async def test_tiered_storage_is_turned_off_and_on_while_a_follower_is_down(scene: Scene) -> None:
    await scene.create(2, 3, min_insync_replicas=1)
    await scene.write(6)
    await scene.until_remote(2)
    await scene.until_remote(3)
    await scene.cluster.stop(3)
    await scene.configure(remote_storage_enable="false", remote_log_delete_on_disable="true")
    await scene.write(5)
    await scene.until(lambda: not scene.segments())
    assert await scene.offset(EARLIEST) == 6
    await scene.configure(remote_storage_enable="true")
    await scene.until_remote()
    await scene.start(3)
    await scene.move_to(3, 2)
    assert await scene.offset(EARLIEST) == 6
    assert await scene.read(6) == scene.written[6:]


@on_stage()
async def test_without_uploads_the_archive_is_read_and_the_retention_covers_both_tiers(
    scene: Scene,
) -> None:
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    await scene.configure(remote_log_copy_disable="true", local_retention_bytes=-2)
    keys = scene.keys("")
    await scene.write(9)
    await asyncio.sleep(QUIET_S)
    assert scene.keys("") == keys
    assert await scene.read() == scene.written
    await scene.configure(retention_bytes=6 * BATCH_BYTES)
    await scene.until(lambda: scene.log().log_start_offset == 9 and not scene.segments())


@pytest.mark.parametrize("is_uploaded", [True, False], ids=["uploaded", "local"])
@on_stage(3)
async def test_records_are_deleted_up_to_the_middle_of_a_batch(
    scene: Scene, is_uploaded: bool
) -> None:
    await scene.create(1, 2, remote_storage_enable=str(is_uploaded).lower())
    await scene.write(9, records=3)
    if is_uploaded:
        await scene.until_remote()
    await scene.delete_records(13)
    await scene.configure(remote_storage_enable="true")
    await scene.until_remote()
    await scene.move_to(3)
    assert [await scene.offset(timestamp) for timestamp in (EARLIEST, T0)] == [13, 13]
    assert (await scene.fetch({0: 12}))[0].error_code == ErrorCode.offset_out_of_range
    assert await scene.read(13) == scene.written[13:]
    await scene.delete_records(27)
    await scene.until(lambda: not scene.segments())


@on_stage()
async def test_quotas_slow_down_uploads_and_reads(scene: Scene) -> None:
    await scene.create()
    await scene.configure(
        BROKER_CONFIGS,
        "",
        remote_log_manager_copy_max_bytes_per_second=900,
        remote_log_manager_fetch_max_bytes_per_second=900,
    )
    start_s = scene.cluster.loop.time()
    await scene.write(45)  # 15 seconds at that rate.
    await scene.until_remote()
    uploaded_s = scene.cluster.loop.time()
    assert await scene.read() == scene.written
    assert 10 < uploaded_s - start_s < 22
    assert 10 < scene.cluster.loop.time() - uploaded_s < 22


def begin_move(scene: Scene, node_id: int) -> str:
    """Begin to move a replica to the other disk of its node, and return that."""
    target = (
        f"/node-{node_id}"
        if scene.log(node_id).directory.startswith("/second")
        else f"/second-{node_id}"
    )
    context = contextvars.copy_context()
    context.run(OWNER.set, scene.cluster._owner(node_id))
    context.run(
        scene.cluster.nodes[node_id].broker.replicas.moves.move, TopicPartition(TOPIC, 0), target
    )
    return target


@on_stage()
async def test_a_read_error_at_the_start_of_a_move_fails_the_source(scene: Scene) -> None:
    await scene.create()
    await scene.write(3)
    await scene.until_remote()
    if not scene.log().directory.startswith("/second"):  # The node stops without its first disk.
        begin_move(scene, 1)
        await scene.until(lambda: scene.log().directory.startswith("/second"))
    logs = scene.cluster.nodes[1].logs
    with mock.patch.object(scene.log(), "_producers_at", side_effect=StorageError(BROKEN)):
        target = begin_move(scene, 1)
        await scene.until(lambda: len(logs.online) == 1)
    assert logs.online[0].path == target


@on_stage()
async def test_a_replica_moves_to_another_disk_with_its_remote_records(scene: Scene) -> None:
    await scene.create(local_retention_bytes=3 * BATCH_BYTES)
    await scene.write(9)
    await scene.until(lambda: scene.log().local_start_offset == 6)
    target = begin_move(scene, 1)
    await scene.until(lambda: scene.log().directory == f"{target}/{TOPIC}-0")
    assert await scene.read() == scene.written
    await scene.cluster.kill(1, power_loss=True)
    await scene.start(1)
    assert await scene.read() == scene.written


@pytest.mark.parametrize("suffix", [".log", ".indexes", ".rsm-manifest"])
@on_stage()
async def test_a_damaged_object_is_one_error_until_it_is_repaired(
    scene: Scene, suffix: str
) -> None:
    await scene.create()
    await scene.write(9)
    await scene.until_remote()
    await scene.cluster.stop(1)  # This empties the cache.
    key = scene.keys(suffix)[-1]
    content = scene.store.objects[key]
    offset = int(key.rpartition("/")[2][:20]) + 1
    scene.store.objects[key] = content[:-1] + b"?"
    await scene.start(1)
    for _ in range(3):
        assert (await scene.fetch({0: offset}))[0].error_code == ErrorCode.corrupt_message
    assert [key in problem for problem in scene.cluster.failures] == [True]
    await scene.write(1)
    scene.store.objects[key] = content
    assert await scene.read(offset) == scene.written[offset:]
    assert not scene.archive_manager().archive.problems


@pytest.mark.parametrize(
    "fault",
    [StoreFault.DOWN, StoreFault.HANGS, StoreFault.MISSING, StoreFault.EMPTY],
    ids=lambda fault: fault.name,
)
@on_stage()
async def test_during_an_outage_writes_and_local_reads_go_on(
    scene: Scene, fault: StoreFault
) -> None:
    await scene.create(partitions=2)
    await scene.write(6)
    await scene.until_remote()
    await scene.cluster.stop(1)
    scene.store.set_fault(fault)
    await scene.start(1)
    await scene.write(6)
    await scene.write(1, partition=1)
    await asyncio.sleep(QUIET_S)
    remote, local = await scene.fetch({0: 0, 1: 0})
    assert remote.error_code in (ErrorCode.none, ErrorCode.kafka_storage_error)
    assert not remote.records
    assert len(local.records) == BATCH_BYTES
    assert await scene.read(6) == scene.written[6:]
    assert await scene.offset(EARLIEST) == 0
    assert not scene.store.mount_point
    scene.store.set_fault(None)
    await scene.until_remote()
    assert await scene.read() == scene.written


@pytest.mark.parametrize("suffix", [".log", ".rsm-manifest"])
@on_stage()
async def test_a_drive_that_is_unmounted_during_an_upload_loses_nothing(
    scene: Scene, suffix: str
) -> None:
    """The drive is away from the write of one object until the broker next asks whose archive it
    is.
    """
    await scene.create()
    steps = [
        lambda method, key: method == "put" and key.startswith(TOPIC) and key.endswith(suffix),
        lambda _, key: key.startswith("raftlog/owners"),
    ]

    def is_unmounted(method: str, key: str) -> bool:
        if steps and steps[0](method, key):
            del steps[0]
        return len(steps) == 1

    scene.store.set_fault(StoreFault.EMPTY, only=is_unmounted)
    await scene.write(1)
    await scene.until_remote()
    assert scene.store.mount_point
    assert await scene.read() == scene.written


@on_stage(3)
async def test_a_replica_without_its_leader_epochs_serves_and_hands_on_all_records(
    scene: Scene,
) -> None:
    await scene.create(2)
    for has_epochs in (True, False):
        await scene.write(4)
        await scene.until_remote()
        path = f"{scene.log().directory}/leader-epoch-checkpoint"
        await scene.cluster.stop(2)
        if not has_epochs:
            scene.cluster.disks[2].remove(path)
        await scene.start(2)
    assert await scene.read() == scene.written
    await scene.move_to(3, 2)
    await scene.write(4)
    await scene.until_remote(2)
    await scene.until_remote(3)
    assert await scene.read() == scene.written


@pytest.mark.parametrize("fault", [StoreFault.SLOW, StoreFault.DOWN], ids=lambda fault: fault.name)
@on_stage(errors_deadletterqueue_auto_create_topics_enable="true")
async def test_a_share_group_reads_the_archive_and_its_dead_letters_wait_for_it(
    scene: Scene, fault: StoreFault
) -> None:
    await scene.create()
    await scene.configure(
        GROUP_CONFIGS,
        "workers",
        errors_deadletterqueue_topic_name="dlq.jobs",
        errors_deadletterqueue_copy_record_enable="true",
    )
    await scene.write(1, records=2)
    await scene.until_remote()
    node = scene.cluster.nodes[1]
    topic_id = scene.cluster.newest.topics[TOPIC].topic_id
    await node.broker.share_states.initialize(
        SharePartition("workers", topic_id, 0), state_epoch=1, start_offset=0
    )

    async def ask(api_key: ApiKey, epoch: int, batches: list[object], **fields: object):
        topics = [
            {
                "topic_id": topic_id,
                "partitions": [{"partition_index": 0, "acknowledgement_batches": batches}],
            }
        ]
        fields |= {
            "group_id": "workers",
            "member_id": "AAAAAAAAAAAAAAAAAAAAAQ",
            "share_session_epoch": epoch,
            "topics": topics,
        }
        return (await scene.ask_leader(api_key, fields, version=2)).responses[0].partitions[0]

    found = await ask(
        ApiKey.SHARE_FETCH,
        0,
        [],
        max_wait=3000,
        min_bytes=1,
        max_bytes=1 << 20,
        max_records=10,
        batch_size=10,
    )
    assert [
        (record.offset, record.value) for record in decode_records(found.records)
    ] == scene.written
    cache = scene.archive_manager().files.cache
    for key in list(cache._entries):
        cache.forget(key)
    scene.store.set_fault(fault)
    assert not (
        await ask(
            ApiKey.SHARE_ACKNOWLEDGE,
            1,
            [{"first_offset": 0, "last_offset": 1, "acknowledge_types": [REJECT]}],
        )
    ).error_code
    await asyncio.sleep(QUIET_S)
    scene.store.set_fault(None)
    await scene.until(
        lambda: (log := node.logs.get(TopicPartition("dlq.jobs", 0))) and log.log_end_offset == 2
    )
    letters = await node.logs.get(TopicPartition("dlq.jobs", 0)).read_cold(
        0, size_bytes_max=1 << 20, end_offset=2, minimum_one_batch=True
    )
    assert [(record.offset, record.value) for record in decode_records(letters)] == scene.written


@on_stage()
async def test_a_transaction_that_compaction_has_removed_is_not_open_in_the_archive(
    scene: Scene,
) -> None:
    async def fill(count: int) -> None:
        for _ in range(count):
            await scene.write(1, key=b"%d" % len(scene.written))

    async def abort_after(count: int) -> bool:
        await producer.write(TOPIC, 0, [(b"key", b"aborted")])
        await fill(count)
        return False

    await scene.create(
        remote_storage_enable="false",
        cleanup_policy="compact",
        delete_retention_ms=0,
        min_cleanable_dirty_ratio=0,
    )
    producer = scene.transactional("shop")
    await fill(1)
    await producer.transact(lambda: abort_after(7))
    await fill(4)
    await producer.transact(lambda: abort_after(0))  # A producer's last marker stays.
    for _ in range(3):
        await fill(4)
        await asyncio.sleep(QUIET_S)
    assert [
        header.base_offset
        for header, _ in iterate_batches(await read_whole(scene.log()))
        if header.producer_id >= 0 and header.record_count
    ] == [15]
    await scene.configure(remote_storage_enable="true", cleanup_policy="delete")
    await scene.until_remote()
    archive_manager = scene.archive_manager()
    (remote,) = archive_manager.archive.topic.catalog.partitions.values()
    assert {
        await archive_manager.files.oldest_open(SegmentSource.of(remote.name, segment))
        for segment in remote.finished
    } <= {None, 14}


@pytest.mark.parametrize("is_missing", [True, False], ids=["missing", "damaged"])
@on_stage(3)
async def test_a_new_follower_continues_after_the_next_segment_if_one_is_unusable(
    scene: Scene, is_missing: bool
) -> None:
    await scene.create(2, local_retention_bytes=4 * BATCH_BYTES)
    await scene.write(9)
    await scene.until_uploaded()
    await scene.until(lambda: scene.log().local_start_offset == 3)
    key = [key for key in scene.keys(".indexes") if int(key.rpartition("/")[2][:20]) < 3][-1]
    content = scene.store.objects.pop(key)
    if not is_missing:
        scene.store.objects[key] = content[:-1] + b"?"
    await scene.move_to(3)
    assert await scene.read(3) == scene.written[3:]
    assert [key in problem for problem in scene.cluster.failures] == [True]
    scene.cluster.failures.clear()


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "stopped"])
@on_stage(3)
async def test_a_follower_is_briefly_empty_when_it_skips_the_archive(
    scene: Scene, is_killed: bool
) -> None:
    """Its high watermark moves back meanwhile. It is not in the ISR, and nothing is lost."""
    await scene.create(2, 3, min_insync_replicas=1)
    await scene.write(3)
    await scene.until_remote(3)
    await scene.cluster.stop(3)
    await scene.write(6)
    await scene.until_remote(2)
    may_continue = asyncio.Event()

    async def continue_late(right: Any, *arguments: Any) -> None:
        await may_continue.wait()
        await right(*arguments)

    watch = Watch(scene.cluster)
    watching = asyncio.create_task(watch.run())
    with around(FollowedPartition, "continue_at", continue_late):
        scene.store.set_fault(StoreFault.DOWN)  # The watch must see the old log first.
        await scene.start(3)
        await asyncio.sleep(2 * LOOK_EVERY_S)
        scene.store.set_fault(None)
        await scene.until(lambda: scene.log(3).log_end_offset == 0)
        await asyncio.sleep(2 * LOOK_EVERY_S)
    watching.cancel()
    assert not watch.problems
    assert scene.isr() == {2}
    if is_killed:
        await scene.cluster.kill(3)
        await scene.start(3)
    may_continue.set()
    await scene.move_to(3, 2)
    assert await scene.read() == scene.written


@pytest.mark.parametrize("is_killed", [True, False], ids=["killed", "stopped"])
@on_stage(3)
async def test_reads_and_uploads_continue_soon_while_the_former_leader_stays_down(
    scene: Scene, is_killed: bool
) -> None:
    await scene.create(2, 3, 1)
    await scene.write(6)
    await scene.until_remote(3)
    await (scene.cluster.kill(2, power_loss=True) if is_killed else scene.cluster.stop(2))
    await scene.until(lambda: scene.leader() == 3)
    async with asyncio.timeout(QUIET_S):
        assert await scene.read() == scene.written
        await scene.write(3)
        await scene.until_uploaded()


@on_stage(3)
async def test_a_group_topic_that_can_not_be_created_holds_up_no_connection(scene: Scene) -> None:
    """The fetches of a consumer wait behind its FindCoordinator."""

    async def find() -> int:
        answer = await scene.ask_leader(
            ApiKey.FIND_COORDINATOR, {"key_type": 0, "coordinator_keys": ["billing"]}, version=4
        )
        return answer.coordinators[0].error_code

    await scene.create(2)
    with patch.object(placement, "_check_replication_factor", side_effect=InvalidReplicationFactor):
        for _ in range(4):
            await find()
        async with asyncio.timeout(0.5):
            assert await find() == ErrorCode.coordinator_not_available
    await find()
    await asyncio.sleep(QUIET_S)
    assert await find() == ErrorCode.none


@on_stage()
async def test_a_segment_is_uploaded_once_it_has_lagged_by_time(scene: Scene) -> None:
    await scene.create(
        remote_copy_lag_ms=20_000, remote_copy_lag_bytes=-1, local_retention_bytes=-2
    )
    await scene.write(4)
    await asyncio.sleep(15)
    assert not scene.segments()
    await asyncio.sleep(10)
    assert await scene.offset(LATEST_TIERED) == 3


@on_stage()
async def test_a_segment_is_uploaded_once_it_has_lagged_by_size(scene: Scene) -> None:
    await scene.create(
        remote_copy_lag_ms=-1, remote_copy_lag_bytes=4 * BATCH_BYTES, local_retention_bytes=-2
    )
    for count, last_offset in ((6, -1), (1, 2), (2, 2), (1, 5)):
        await scene.write(count)
        await asyncio.sleep(QUIET_S)
        assert await scene.offset(LATEST_TIERED) == last_offset


@on_stage(3)
async def test_segments_leave_all_disks_at_their_local_age_and_the_archive_at_the_retention(
    scene: Scene,
) -> None:
    await scene.create(local_retention_bytes=-2, local_retention_ms=15_000, retention_ms=30_000)
    await scene.write(7)
    for pause_s, starts in ((10, (0, 0)), (12, (0, 7)), (15, (7, 7))):
        await asyncio.sleep(pause_s)
        assert {
            (scene.log(node_id).log_start_offset, scene.log(node_id).local_start_offset)
            for node_id in (1, 2, 3)
        } == {starts}
        assert await scene.read(starts[0]) == scene.written[starts[0] :]
    await scene.until(lambda: not scene.segments())


@on_stage()
async def test_segments_of_several_blocks_are_read_from_any_offset(scene: Scene) -> None:
    await scene.create(segment_bytes=3 * BLOCK_BYTES)
    scene.store.set_fault(StoreFault.DOWN)  # So that whole segments are uploaded.
    for offset in range(40):
        scene.written.append((offset, random.Random(offset).randbytes(BLOCK_BYTES // 7)))
        await put(scene, offset, value=scene.written[-1][1])
    scene.store.set_fault(None)
    await scene.until_remote()
    assert max(len(scene.store.objects[key]) for key in scene.keys(".log")) > 2 * BLOCK_BYTES
    # The batches at 6 and 26 cross the end of a block.
    for offset, size_bytes in ((27, 1), (6, BLOCK_BYTES // 2), (0, 4 * BLOCK_BYTES)):
        assert await scene.read(offset, size_bytes=size_bytes) == scene.written[offset:]
    assert await scene.offset(T0 + 33) == 33


@on_stage()
async def test_records_that_the_catalog_has_lost_are_an_error_and_nothing_is_deleted(
    scene: Scene,
) -> None:
    await scene.create()
    await scene.write(3)
    await scene.until_remote()
    catalog = scene.cluster.nodes[1].broker.replicas.led(REMOTE_METADATA_TOPIC, 0)
    end_offset = catalog.log.log_end_offset
    await scene.write(3)
    await scene.until_remote()
    keys = set(scene.keys(""))
    # As after an unclean election that an operator has asked for.
    catalog.log.truncate_to(end_offset)
    await scene.cluster.stop(1)  # This saves a snapshot with the lost records.
    await scene.start(1)
    await scene.write(3)
    await scene.until_remote()
    await asyncio.sleep(QUIET_S)
    assert await scene.offset(EARLIEST) == 0
    assert keys < set(scene.keys(""))
    assert [
        bool(found.records) for offset in (0, 6) for found in await scene.fetch({0: offset})
    ] == [True, True]
    assert (await scene.fetch({0: 3}))[0].error_code == ErrorCode.kafka_storage_error
    assert ["names no segment" in problem for problem in scene.cluster.failures] == [True]
    scene.cluster.failures.clear()


@on_stage()
async def test_a_large_remote_batch_is_read_beside_a_later_local_partition(scene: Scene) -> None:
    await scene.create(partitions=2)
    await put(scene, 0, value=bytes(800))
    await scene.until_remote()
    await scene.configure(local_retention_bytes=-2)
    await scene.write(1, partition=1)
    await scene.read()  # This fills the cache.
    assert [bool(found.records) for found in await scene.fetch({0: 0, 1: 0}, size_bytes=500)] == [
        True,
        True,
    ]
    assert [bool(found.records) for found in await scene.fetch({1: 0, 0: 0}, size_bytes=500)] == [
        True,
        False,
    ]


@on_stage()
async def test_a_zeroed_time_index_sends_no_young_segment_off_the_disk(scene: Scene) -> None:
    await scene.create(1, local_retention_bytes=-2, local_retention_ms=3_600_000, retention_ms=-1)
    await scene.write(12)
    await scene.until_uploaded()
    path = scene.log().segments.holding(0).path(".timeindex")
    await scene.cluster.stop(1)
    disk = scene.cluster.disks[1]
    disk.replace(path, bytes(disk.size(path)))
    await scene.start(1)
    await asyncio.sleep(10)
    assert scene.log().local_start_offset == 0


@on_stage()
async def test_a_timestamp_in_the_future_keeps_no_segment_on_the_disk(scene: Scene) -> None:
    await scene.create(local_retention_bytes=-2, local_retention_ms=2000, remote_copy_lag_ms=1000)
    await put(scene, 3_000_000)
    await scene.write(6)
    await scene.until_remote()


@pytest.mark.parametrize(
    "limit", [{"retention_ms": 3000}, {"retention_bytes": 3 * BATCH_BYTES}], ids=["ms", "bytes"]
)
@on_stage()
async def test_a_lag_of_the_uploads_does_not_outlast_the_retention(
    scene: Scene, limit: dict[str, int]
) -> None:
    await scene.create(
        local_retention_bytes=-2, remote_copy_lag_ms=10**9, remote_copy_lag_bytes=10**9, **limit
    )
    await scene.write(12)
    await scene.until(lambda: scene.log().log_start_offset >= 9)


@pytest.mark.parametrize("is_tiered", [True, False], ids=["tiered", "not tiered"])
@on_stage()
async def test_the_newest_record_is_found_among_those_that_were_not_deleted(
    scene: Scene, is_tiered: bool
) -> None:
    times_ms = [900, 500, 800, 400, 700, 300, 750, 100, 600, 200, 650, 50, 40, 45]
    await scene.create(remote_storage_enable=str(is_tiered).lower())
    for start in range(0, len(times_ms), 2):
        await put(scene, *times_ms[start : start + 2])
    if is_tiered:
        await scene.until_remote()
    for start in range(len(times_ms) + 1):
        await scene.delete_records(start)
        assert await scene.offset(NEWEST) == max(
            range(start, len(times_ms)), key=times_ms.__getitem__, default=-1
        )


@pytest.mark.parametrize("before", [0, 3], ids=["0 batches before", "3 batches before"])
@on_stage()
async def test_the_newest_record_is_found_among_those_that_compaction_has_left(
    scene: Scene, before: int
) -> None:
    await scene.create(
        remote_storage_enable="false", cleanup_policy="compact", min_cleanable_dirty_ratio=0
    )
    batches = [
        encode_batch([Record(0, T0 + key, b"a%d" % key, bytes(230))]) for key in range(before)
    ]
    batches.append(
        encode_batch(
            [Record(0, T0 + 900, b"0", bytes(230))],
            producer_id=7,
            producer_epoch=0,
            base_sequence=0,
        )
    )
    batches += (
        encode_batch([Record(0, T0 + 500 - key, b"%d" % key, bytes(230))]) for key in range(7)
    )
    for batch in batches:
        topics = [{"name": TOPIC, "partition_data": [{"index": 0, "records": batch}]}]
        await scene.ask_leader(ApiKey.PRODUCE, {"acks": -1, "timeout": 4500, "topic_data": topics})
    await asyncio.sleep(2 * QUIET_S)
    assert list(iterate_batches(await read_whole(scene.log())))[before][0].record_count == 0
    assert await scene.offset(NEWEST) == before + 1
    await scene.configure(cleanup_policy="delete")
    await scene.configure(remote_storage_enable="true")
    await scene.until_remote()
    assert await scene.offset(NEWEST) == before + 1


@pytest.mark.parametrize("replicas", [(3, 2), (3,)], ids=["follows", "leaves"])
@on_stage(3)
async def test_a_former_leader_forgets_that_its_uploads_have_failed(
    scene: Scene, replicas: tuple[int, ...]
) -> None:
    await scene.create(2, 3)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(TOPIC))
    await scene.write(4)
    problems = scene.archive_manager(2).archive.problems
    await scene.until(lambda: UPLOADING in problems)
    for _ in range(20):
        await asyncio.sleep(QUIET_S / 20)
        assert UPLOADING in problems
    await scene.move_to(*replicas)
    await scene.until(lambda: UPLOADING not in problems)
