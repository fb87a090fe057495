"""What clients and operators do with a tiered topic, also while the store fails. Under the virtual clock."""

from __future__ import annotations

import asyncio
import contextvars

import pytest

from raftlog.broker.tiering.remote_files import Source
from raftlog.core.coordinators.share.records import SharePartition
from raftlog.errors import ErrorCode
from raftlog.ids import TopicPartition
from raftlog.protocol.batches import decode_records, iterate_batches
from raftlog.protocol.messages import ApiKey
from raftlog.testing.simulation.memory_store import StoreFault
from raftlog.testing.simulation.virtual_time import OWNER
from tests.simulation.cluster.clients import EARLIEST
from tests.simulation.cluster.share_workers import REJECT
from tests.simulation.cluster.tiering.scenes import BATCH_BYTES, BROKER_CONFIGS, GROUP_CONFIGS, T0, TOPIC, Scene, on_stage
from tests.unit.storage.storage_helpers import read_whole

NEWEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING = -3, -4, -5, -6
QUIET_S = 5.0  # Longer than `archive.interval.ms`, and than several checks of the retention.


@on_stage()
async def test_list_offsets_knows_both_tiers(scene: Scene) -> None:
    async def special() -> list[int]:
        return [await scene.offset(timestamp) for timestamp in (EARLIEST, NEWEST, EARLIEST_LOCAL, LATEST_TIERED, EARLIEST_PENDING)]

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
async def test_tiering_is_turned_off_and_on_while_a_follower_is_down(scene: Scene) -> None:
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
async def test_without_copies_the_archive_is_read_and_the_retention_covers_both_tiers(scene: Scene) -> None:
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    await scene.configure(remote_log_copy_disable="true", local_retention_bytes=-2)
    keys = scene.keys("")
    await scene.write(9)
    await asyncio.sleep(QUIET_S)
    assert scene.keys("") == keys and await scene.read() == scene.written
    await scene.configure(retention_bytes=6 * BATCH_BYTES)
    await scene.until(lambda: scene.log().earliest_offset == 9 and not scene.segments())


@pytest.mark.parametrize("is_uploaded", [True, False])
@on_stage(3)
async def test_records_are_deleted_up_to_the_middle_of_a_batch(scene: Scene, is_uploaded: bool) -> None:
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
    await scene.configure(BROKER_CONFIGS, "", remote_log_manager_copy_max_bytes_per_second=900, remote_log_manager_fetch_max_bytes_per_second=900)
    start_s = scene.cluster.loop.time()
    await scene.write(45)  # 15 seconds at that rate.
    await scene.until_remote()
    uploaded_s = scene.cluster.loop.time()
    assert await scene.read() == scene.written
    assert 10 < uploaded_s - start_s < 22 and 10 < scene.cluster.loop.time() - uploaded_s < 22


@on_stage()
async def test_a_replica_moves_to_another_disk_with_its_remote_records(scene: Scene) -> None:
    await scene.create(local_retention_bytes=3 * BATCH_BYTES)
    await scene.write(9)
    await scene.until(lambda: scene.log().log_start_offset == 6)
    target = "/node-1" if scene.log().directory.startswith("/second") else "/second-1"
    context = contextvars.copy_context()
    context.run(OWNER.set, scene.cluster._owner(1))
    context.run(scene.cluster.nodes[1].broker.replicas.moves.move, TopicPartition(TOPIC, 0), target)
    await scene.until(lambda: scene.log().directory == f"{target}/{TOPIC}-0")
    assert await scene.read() == scene.written
    await scene.cluster.kill(1, power_loss=True)
    await scene.start(1)
    assert await scene.read() == scene.written


@pytest.mark.parametrize("suffix", [".log", ".indexes", ".rsm-manifest"])
@on_stage()
async def test_a_damaged_object_is_one_error_until_it_is_repaired(scene: Scene, suffix: str) -> None:
    await scene.create()
    await scene.write(9)
    await scene.until_remote()
    await scene.cluster.stop(1)  # This empties the cache.
    key = scene.keys(suffix)[-1]
    content, offset = scene.store.objects[key], int(key.rpartition("/")[2][:20]) + 1
    scene.store.objects[key] = content[:-1] + b"?"
    await scene.start(1)
    for _ in range(3):
        assert (await scene.fetch({0: offset}))[0].error_code == ErrorCode.corrupt_message
    assert [key in problem for problem in scene.cluster.failures] == [True]
    await scene.write(1)
    scene.store.objects[key] = content
    assert await scene.read(offset) == scene.written[offset:]
    assert not scene.tiering().archive.problems


@pytest.mark.parametrize("fault", [StoreFault.DOWN, StoreFault.HANGS, StoreFault.MISSING, StoreFault.EMPTY], ids=lambda fault: fault.name)
@on_stage()
async def test_during_an_outage_writes_and_local_reads_go_on(scene: Scene, fault: StoreFault) -> None:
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
    assert remote.error_code in (ErrorCode.none, ErrorCode.kafka_storage_error) and not remote.records and len(local.records) == BATCH_BYTES
    assert await scene.read(6) == scene.written[6:]
    assert await scene.offset(EARLIEST) == 0 and not scene.store.mount_point
    scene.store.set_fault(None)
    await scene.until_remote()
    assert await scene.read() == scene.written


@pytest.mark.parametrize("suffix", [".log", ".rsm-manifest"])
@on_stage()
async def test_a_drive_that_is_unmounted_during_an_upload_loses_nothing(scene: Scene, suffix: str) -> None:
    """The drive is away from the write of one object until the broker next asks whose archive it is."""
    await scene.create()
    steps = [lambda method, key: method == "put" and key.startswith(TOPIC) and key.endswith(suffix), lambda _, key: key.startswith("raftlog/owners")]

    def is_unmounted(method: str, key: str) -> bool:
        if steps and steps[0](method, key):
            del steps[0]
        return len(steps) == 1

    scene.store.set_fault(StoreFault.EMPTY, only=is_unmounted)
    await scene.write(1)
    await scene.until_remote()
    assert scene.store.mount_point and await scene.read() == scene.written


@on_stage(3)
async def test_a_replica_without_its_leader_epochs_serves_and_hands_on_all_records(scene: Scene) -> None:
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
async def test_a_share_group_reads_the_archive_and_its_dead_letters_wait_for_it(scene: Scene, fault: StoreFault) -> None:
    await scene.create()
    await scene.configure(GROUP_CONFIGS, "workers", errors_deadletterqueue_topic_name="dlq.jobs", errors_deadletterqueue_copy_record_enable="true")
    await scene.write(1, records=2)
    await scene.until_remote()
    node, topic_id = scene.cluster.nodes[1], scene.cluster.newest.topics[TOPIC].topic_id
    await node.broker.share_states.initialize(SharePartition("workers", topic_id, 0), state_epoch=1, start_offset=0)

    async def ask(api_key: ApiKey, epoch: int, batches: list[object], **fields: object):
        topics = [{"topic_id": topic_id, "partitions": [{"partition_index": 0, "acknowledgement_batches": batches}]}]
        fields |= {"group_id": "workers", "member_id": "AAAAAAAAAAAAAAAAAAAAAQ", "share_session_epoch": epoch, "topics": topics}
        return (await scene.ask_leader(api_key, fields, version=2)).responses[0].partitions[0]

    found = await ask(ApiKey.SHARE_FETCH, 0, [], max_wait=3000, min_bytes=1, max_bytes=1 << 20, max_records=10, batch_size=10)
    assert [(record.offset, record.value) for record in decode_records(found.records)] == scene.written
    cache = scene.tiering().files.cache
    for key in list(cache._entries):
        cache.forget(key)
    scene.store.set_fault(fault)
    assert not (await ask(ApiKey.SHARE_ACKNOWLEDGE, 1, [{"first_offset": 0, "last_offset": 1, "acknowledge_types": [REJECT]}])).error_code
    await asyncio.sleep(QUIET_S)
    scene.store.set_fault(None)
    await scene.until(lambda: (log := node.logs.get(TopicPartition("dlq.jobs", 0))) and log.log_end_offset == 2)
    letters = await node.logs.get(TopicPartition("dlq.jobs", 0)).read_cold(0, size_bytes_max=1 << 20, end_offset=2, minimum_one_batch=True)
    assert [(record.offset, record.value) for record in decode_records(letters)] == scene.written


@on_stage()
async def test_a_transaction_that_compaction_has_removed_is_not_open_in_the_archive(scene: Scene) -> None:
    async def fill(count: int) -> None:
        for _ in range(count):
            await scene.write(1, key=b"%d" % len(scene.written))

    async def abort_after(count: int) -> bool:
        await producer.write(TOPIC, 0, [(b"key", b"aborted")])
        await fill(count)
        return False

    await scene.create(remote_storage_enable="false", cleanup_policy="compact", delete_retention_ms=0, min_cleanable_dirty_ratio=0)
    producer = scene.transactional("shop")
    await fill(1)
    await producer.transact(lambda: abort_after(7))
    await fill(4)
    await producer.transact(lambda: abort_after(0))  # A producer's last marker stays.
    for _ in range(3):
        await fill(4)
        await asyncio.sleep(QUIET_S)
    assert [
        header.base_offset for header, _ in iterate_batches(await read_whole(scene.log())) if header.producer_id >= 0 and header.record_count
    ] == [15]
    await scene.configure(remote_storage_enable="true", cleanup_policy="delete")
    await scene.until_remote()
    tiering = scene.tiering()
    (remote,) = tiering.archive.topic.catalog.partitions.values()
    assert {await tiering.files.oldest_open(Source.of(remote.name, segment)) for segment in remote.finished} <= {None, 14}
