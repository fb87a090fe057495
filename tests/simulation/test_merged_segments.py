"""Leaders merge small remote segments, and nothing that reads them notices.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import copy
from unittest import mock

import pytest

from raftlog.node.broker.archive.merges import Merges
from raftlog.node.core.archive.merging import is_merged
from raftlog.node.core.archive.objects import LOG, key_of
from raftlog.node.core.archive.segments import RemotePartition, RemoteSegment
from raftlog.node.core.metadata.features import RESTORE_POINTS_FEATURE
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.server.broker_role import BrokerRole
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import BATCH_BYTES, T0, TOPIC, Scene, on_stage
from tests.simulation.cluster.planting import around
from tests.simulation.test_archive_histories import backup_of, records_of

UPLOAD_S = 3
GRACE_S = 9
PER_MERGED = 5
SLOW = {"segment_bytes": PER_MERGED * BATCH_BYTES + 100, "retention_ms": -1}


def remote_of(scene: Scene) -> RemotePartition:
    (remote,) = scene.archive_manager().archive.topic.catalog.partitions.values()
    return remote


def merged_of(scene: Scene) -> list[RemoteSegment]:
    return [segment for segment in remote_of(scene).finished if is_merged(segment.id)]


def ranges_of(scene: Scene) -> list[tuple[int, int]]:
    return [(segment.start_offset, segment.end_offset) for segment in remote_of(scene).finished]


async def trickle(scene: Scene, count: int) -> None:
    for _ in range(count):
        await scene.write(1)
        await asyncio.sleep(UPLOAD_S)


async def until_tidy(scene: Scene, ranges: list[tuple[int, int]]) -> None:
    """Wait until the catalog and the store have these segments, and no others."""
    await scene.until(lambda: ranges_of(scene) == ranges and not remote_of(scene).unfinished)
    remote = remote_of(scene)
    assert scene.keys(LOG) == sorted(key_of(remote.name, each) + LOG for each in remote.finished)


async def check_records(scene: Scene) -> None:
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])
    assert await scene.read() == scene.written
    assert await scene.read(3) == scene.written[3:]
    assert await scene.offset(T0 + 4) == 4


@on_stage(3)
async def test_merged_segments_serve_consumers_restores_and_new_replicas(scene: Scene) -> None:
    await scene.create(1, 2, **SLOW)
    await trickle(scene, 3)
    await scene.move_to(2, 1)  # So the first merged segment has two leader epochs.
    await trickle(scene, 9)
    await until_tidy(scene, [(0, 1), (1, 6), (6, 11), (11, 12)])
    assert len(merged_of(scene)[0].epochs) == 2
    assert scene.log().local_start_offset >= 6
    await check_records(scene)
    await scene.move_to(3)
    await check_records(scene)


@on_stage(2)
async def test_merging_waits_until_all_brokers_are_upgraded(scene: Scene) -> None:
    def earlier(right, role):
        return {
            name: levels for name, levels in right(role).items() if name != RESTORE_POINTS_FEATURE
        }

    await scene.create(1, **SLOW)
    await scene.cluster.stop(2)
    with around(BrokerRole, "_features", earlier):
        await scene.start(2)
    await trickle(scene, 7)
    await asyncio.sleep(2 * GRACE_S)
    assert ranges_of(scene) == [(offset, offset + 1) for offset in range(7)]
    await scene.cluster.stop(2)
    await scene.start(2)
    await until_tidy(scene, [(0, 1), (1, 6), (6, 7)])
    await check_records(scene)


@on_stage()
async def test_aborted_records_stay_hidden_in_a_merged_segment(scene: Scene) -> None:
    async def abort() -> bool:
        await producer.write(TOPIC, 0, [(b"key", b"aborted")])
        return False

    await scene.create(**SLOW)
    producer = scene.transactional("shop")
    for _ in range(8):
        await trickle(scene, 1)
        await producer.transact(abort)
        await asyncio.sleep(UPLOAD_S)
    await scene.until(lambda: merged_of(scene) and scene.log().local_start_offset > 10)
    await asyncio.sleep(2 * GRACE_S)
    assert ranges_of(scene)[1] == (1, merged_of(scene)[0].end_offset) != ranges_of(scene)[2]
    assert await scene.read() == scene.written


@pytest.mark.parametrize("fault", [StoreFault.LOSES_REPLIES, StoreFault.CUTS_WRITES])
@on_stage()
async def test_a_merge_outlasts_a_faulty_store_and_a_restart(
    scene: Scene, fault: StoreFault
) -> None:
    await scene.create(**SLOW)
    with mock.patch.object(Merges, "is_due", return_value=False):
        await trickle(scene, 7)
    scene.store.set_fault(fault, only=lambda method, key: method == "put" and key.startswith(TOPIC))
    await asyncio.sleep(GRACE_S)
    assert not merged_of(scene)
    scene.store.set_fault(None)
    await scene.until(lambda: merged_of(scene))
    await scene.cluster.stop(1)
    await scene.start(1)
    await asyncio.sleep(1)
    await until_tidy(scene, [(0, 1), (1, 6), (6, 7)])
    await check_records(scene)


@on_stage()
async def test_the_sources_stay_until_a_whole_merged_segment_has_their_records(
    scene: Scene,
) -> None:
    await scene.create(**SLOW)
    await trickle(scene, 7)
    await scene.until(lambda: merged_of(scene))
    (first,) = merged_of(scene)
    key = key_of(remote_of(scene).name, first) + LOG
    scene.store.objects[key] = bytes(first.size_bytes)
    await until_tidy(scene, [(0, 1), (1, 6), (6, 7)])
    assert key not in scene.store.objects
    assert not scene.archive_manager().archive.problems
    await check_records(scene)
    scene.cluster.failures[:] = [each for each in scene.cluster.failures if key not in each]


@on_stage()
async def test_a_damaged_source_is_reported_and_left_out(scene: Scene) -> None:
    await scene.create(**SLOW)
    await trickle(scene, 3)
    key = scene.keys(LOG)[1]
    scene.store.objects[key] = bytes(len(scene.store.objects[key]))
    await trickle(scene, 5)
    await until_tidy(scene, [(0, 1), (1, 2), (2, 7), (7, 8)])
    assert any(key in problem for problem in scene.archive_manager().archive.problems.values())
    scene.cluster.failures[:] = [each for each in scene.cluster.failures if key not in each]


@on_stage()
async def test_a_rehearsal_follows_the_merges_of_the_owner(scene: Scene) -> None:
    await scene.create(**SLOW)
    with mock.patch.object(Merges, "is_due", return_value=False):
        await trickle(scene, 7)
        await scene.cluster.stop(1)
        disk = scene.cluster.disks[1]
        before_merge = copy.deepcopy(
            disk, {id(each): each for each in (disk.wall_ms, disk.on_operation)}
        )
    await scene.start(1)
    await asyncio.sleep(1)
    await until_tidy(scene, [(0, 1), (1, 6), (6, 7)])
    await scene.cluster.stop(1)
    scene.cluster.disks[1] = before_merge
    scene.cluster.newest = MetadataImage()
    scene.cluster._settings["archive.read.only"] = "true"
    await scene.start(1)
    objects = dict(scene.store.objects)
    assert not (await scene.fetch({0: 2}))[0].records
    await asyncio.sleep(UPLOAD_S)
    assert await scene.read() == scene.written
    assert (scene.archive_manager().archive.problems, scene.store.objects) == ({}, objects)
