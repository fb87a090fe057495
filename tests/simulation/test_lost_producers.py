"""A tiered log loses the snapshot of its archived producers. Under the virtual clock."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.archive_report import OUTAGE
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.archive import lost_producers
from raftlog.node.broker.archive.manager import RESTORING
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import BATCH_BYTES, T0, TOPIC, Scene, on_stage
from tests.simulation.cluster.damage.harms import FLIP, MISSING, Harm
from tests.simulation.test_readers_after_damage import end_transaction, write_transaction

PRODUCER_ID = 7
KEPT = {"local_retention_bytes": BATCH_BYTES}


async def send_first_batch(scene: Scene) -> int | ErrorCode:
    """Send the first batch of an idempotent producer, and return its offset or the error."""
    records = [Record(0, T0, None, b"once")]
    batch = encode_batch(records, producer_id=PRODUCER_ID, producer_epoch=0, base_sequence=0)
    topics = [{"name": TOPIC, "partition_data": [{"index": 0, "records": batch}]}]
    answer = await scene.ask_leader(
        ApiKey.PRODUCE, {"acks": -1, "timeout": 4500, "topic_data": topics}
    )
    result = answer.responses[0].partition_responses[0]
    return result.error_code or result.base_offset


async def archive_first_batch(scene: Scene) -> None:
    await scene.create(**KEPT)
    assert await send_first_batch(scene) == 0
    await scene.write(7)
    await scene.until(lambda: scene.log().local_start_offset == 7)


def damage_snapshots(scene: Scene, directory: str, kind: str) -> None:
    disk = scene.cluster.disks[1]
    for path in [
        path for path in disk._names if path.startswith(directory) and path.endswith(".snapshot")
    ]:
        Harm(kind, range(3, 4)).do(disk, path)


async def restart_without_snapshots(scene: Scene, kind: str = FLIP) -> None:
    directory = scene.log().directory
    await scene.cluster.stop(1)
    damage_snapshots(scene, directory, kind)
    await scene.start(1)


async def until_restored(scene: Scene) -> None:
    await scene.until(lambda: not scene.log().lacks_archived_producers)


@pytest.mark.parametrize("kind", [FLIP, MISSING])
@on_stage()
async def test_a_repeated_batch_waits_for_the_archive(scene: Scene, kind: str) -> None:
    await archive_first_batch(scene)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _method, key: key.startswith(TOPIC))
    await restart_without_snapshots(scene, kind)
    assert await send_first_batch(scene) == ErrorCode.not_enough_replicas
    await scene.write(4)

    # The snapshots of this process lack the producer, and the next one must not trust them.
    await scene.cluster.stop(1)
    await scene.start(1)
    assert await send_first_batch(scene) == ErrorCode.not_enough_replicas
    scene.store.set_fault(None)
    await until_restored(scene)
    assert await send_first_batch(scene) == 0
    await scene.until(lambda: scene.log().local_start_offset > 7)


@on_stage()
async def test_a_scrub_restores_the_snapshot(scene: Scene) -> None:
    await archive_first_batch(scene)
    damage_snapshots(scene, scene.log().directory, FLIP)
    scrubber = scene.cluster.nodes[1].broker.repairs.scrubber
    number = scrubber.request(Selection(TOPIC))
    await scene.until(lambda: scrubber.finished_number >= number)
    await until_restored(scene)
    producers = await scene.log().producers_at(7)
    assert producers.get(PRODUCER_ID) is not None


@on_stage()
async def test_batches_stand_in_for_the_snapshots_of_the_archive(scene: Scene) -> None:
    await archive_first_batch(scene)
    for key in scene.keys(".indexes"):
        scene.store.objects[key] = scene.store.objects[key][:-1] + b"?"
    await restart_without_snapshots(scene)
    await until_restored(scene)
    assert await send_first_batch(scene) == 0


@on_stage()
async def test_lost_objects_do_not_keep_producers_out_for_ever(scene: Scene) -> None:
    await archive_first_batch(scene)
    for key in scene.keys(".log") + scene.keys(".indexes"):
        scene.store.objects[key] = b"?" + scene.store.objects[key][1:]
    with mock.patch.object(lost_producers, "PATIENCE_MS", 5000):
        await restart_without_snapshots(scene)
        await asyncio.sleep(2)
        assert await send_first_batch(scene) == ErrorCode.not_enough_replicas
        await until_restored(scene)
    assert await send_first_batch(scene) == 8


@on_stage()
async def test_an_archived_transaction_stays_aborted(scene: Scene) -> None:
    await scene.create(
        local_retention_bytes=2 * BATCH_BYTES, remote_copy_lag_ms=-1, remote_copy_lag_bytes=-1
    )
    await write_transaction(scene, PRODUCER_ID, b"aborted")
    await scene.write(4)
    await end_transaction(scene, PRODUCER_ID, committed=False)
    await scene.write(1)
    await scene.until(lambda: scene.log().local_start_offset > 0)
    log = scene.log()
    assert log.segments.active.aborted.ending_at(5) is not None

    await scene.cluster.stop(1)
    damage_snapshots(scene, log.directory, FLIP)
    Harm(MISSING, range(0)).do(scene.cluster.disks[1], log.segments.active.path(".txnindex"))
    scene.store.set_fault(StoreFault.DOWN, only=lambda _method, key: key.endswith(".indexes"))
    await scene.start(1)
    assert not len(scene.log().segments.active.aborted)
    with mock.patch.object(lost_producers.LostProducers, "is_due", return_value=False):
        scene.store.set_fault(None)
        (found,) = await scene.fetch({0: 0})
        assert found.error_code == ErrorCode.kafka_storage_error
    await until_restored(scene)
    assert await scene.read() == scene.written


@on_stage()
async def test_a_transaction_stays_aborted_if_its_producer_is_forgotten(scene: Scene) -> None:
    await scene.create(
        local_retention_bytes=2 * BATCH_BYTES, remote_copy_lag_ms=-1, remote_copy_lag_bytes=-1
    )
    await write_transaction(scene, PRODUCER_ID, b"aborted")
    await scene.write(10)
    await end_transaction(scene, PRODUCER_ID, committed=False)
    await scene.write(1)
    await scene.until(lambda: scene.log().local_start_offset == 10)

    intact = {
        key: scene.store.objects[key]
        for key in (max(scene.keys(".log")), max(scene.keys(".indexes")))
    }
    for key, content in intact.items():
        scene.store.objects[key] = b"?" + content[1:-1] + b"?"
    with mock.patch.object(lost_producers, "PATIENCE_MS", 5000):
        await restart_without_snapshots(scene)
        await until_restored(scene)

    scene.store.objects.update(intact)
    await scene.cluster.stop(1)
    await scene.start(1)
    assert await scene.read() == scene.written


@on_stage()
async def test_a_store_that_is_down_is_reported_as_an_outage(scene: Scene) -> None:
    await archive_first_batch(scene)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _method, key: key.startswith(TOPIC))
    await restart_without_snapshots(scene)
    archive = scene.archive_manager().archive
    await scene.until(lambda: RESTORING in archive.problems)
    assert archive.kind_of(RESTORING) == OUTAGE
