"""What a restore gives after the archive has changed its owner, or after a topic was deleted.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import copy
import random
from typing import Any

import pytest

from raftlog.base.protocol.messages import ApiKey
from raftlog.node.core.archive.backups import BACKUPS, HEAD
from raftlog.node.core.archive.progress import PROGRESS
from raftlog.node.core.archive.state import STATES
from raftlog.node.core.archive.takes import TAKES
from raftlog.node.core.metadata.image import MetadataImage
from raftlog.node.storage.archive.archived_cluster import take_over
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.backup import Backup, read_backup
from tests.simulation.cluster.archive.run import is_outage
from tests.simulation.cluster.archive.scenes import BROKER_CONFIGS, TOPIC, Scene, on_stage
from tests.simulation.cluster.records import seen_in

SETTLED_S = 6  # Two intervals.
PLAIN = {"remote_storage_enable": "false", "local_retention_bytes": -2, "retention_ms": -1}
BOTH_KINDS = pytest.mark.parametrize("configs", [PLAIN, {}], ids=["backed up", "tiered"])


async def backup_of(scene: Scene, *deleted: str) -> Backup:
    return await read_backup(scene.store, scene.cluster.nodes[1].settings, deleted=deleted)


def records_of(backup: Backup) -> list[tuple[int, bytes | None]]:
    return [
        (record.offset, record.value)
        for batch in backup.logs[TOPIC, 0].batches
        for record in seen_in(batch.content)[0]
    ]


async def saved(scene: Scene) -> tuple[Any, list[tuple[int, bytes]]]:
    """Stop the node, and return a clone of its disk with the records that it has."""
    await asyncio.sleep(SETTLED_S)
    await scene.cluster.stop(1)
    disk = scene.cluster.disks[1]
    return copy.deepcopy(
        disk, {id(each): each for each in (disk.wall_ms, disk.on_operation)}
    ), list(scene.written)


async def run_from(scene: Scene, state: tuple[Any, list[tuple[int, bytes]]], *, count: int) -> None:
    """Start a saved cluster, and write more records."""
    scene.cluster.disks[1], scene.written = state
    scene.cluster.newest = MetadataImage()
    await scene.start(1)
    await scene.write(count)


def setting(token: str) -> dict[str, Any]:
    """Return the request that gives a cluster a token, as a restore does."""
    configs = [{"name": token, "value": "0", "config_operation": 0}]
    return {
        "resources": [{"resource_type": BROKER_CONFIGS, "resource_name": "", "configs": configs}],
        "validate_only": False,
    }


async def take(scene: Scene) -> None:
    await scene.configure(BROKER_CONFIGS, "", archive_claim="take")
    await asyncio.sleep(2 * SETTLED_S)


@BOTH_KINDS
@pytest.mark.parametrize("count", [2, 8], ids=["2 new records", "8 new records"])
@on_stage()
@pytest.mark.soak_except("2 new records-backed up", "8 new records-tiered")
async def test_a_restore_has_only_the_records_of_the_clone_that_took_the_archive_last(
    scene: Scene, configs: dict[str, object], count: int
) -> None:
    await scene.create(**configs)
    await scene.write(4)
    old = await saved(scene)
    await scene.start(1)
    await scene.write(5)
    epochs = scene.log().epochs.entries()
    other = await saved(scene)
    await run_from(scene, old, count=count)
    assert scene.log().epochs.entries() == epochs
    for state in (other, None):
        await take(scene)
        backup = await backup_of(scene)
        assert (records_of(backup), backup.losses) == (
            scene.written,
            [],
        )
        assert await scene.read() == scene.written
        if state is not None:
            await scene.cluster.stop(1)
            await run_from(scene, state, count=1)
    await take_over(scene.store.client(), cluster_id="restored", now_ms=0, random=random.Random(0))
    assert records_of(await backup_of(scene)) == scene.written
    key = max(key for key in scene.store.objects if key.startswith(TAKES))
    scene.store.objects[key] += b"?"
    assert key in (await backup_of(scene)).losses[0]


@pytest.mark.parametrize("is_tiered", [False, True], ids=["not tiered", "tiered"])
@on_stage()
async def test_the_backup_and_the_partitions_of_the_other_cluster_are_not_restored_silently(
    scene: Scene, is_tiered: bool
) -> None:
    await scene.create(
        **PLAIN | {"remote_storage_enable": is_tiered, "remote_log_delete_on_disable": "true"}
    )
    await scene.write(4)
    old = await saved(scene)
    await scene.start(1)
    await scene.configure(remote_log_copy_disable="true")
    await scene.ask_leader(
        ApiKey.CREATE_PARTITIONS,
        {"topics": [{"name": TOPIC, "count": 2, "assignments": None}], "timeout": 5000},
        version=3,
    )
    await scene.write(5)
    await scene.write(1, partition=1)
    await saved(scene)
    await run_from(scene, old, count=1)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda _, key: key.startswith(BACKUPS) and key.endswith(HEAD)
    )
    await take(scene)
    backup = await backup_of(scene)
    assert (TOPIC, 1) not in backup.logs
    if is_tiered:
        assert (records_of(backup), backup.losses) == (scene.written, [])
    else:
        assert "its copy is from before archive.claim=take" in backup.losses[0]


@pytest.mark.parametrize("is_refused", [True, False], ids=["older", "incomplete"])
@on_stage()
async def test_records_that_an_exchanged_archive_lacks_stay_on_the_disk_and_are_uploaded_again(
    scene: Scene, is_refused: bool
) -> None:
    await scene.create(local_retention_bytes=-2)
    await scene.write(3)
    await scene.until_uploaded()
    older = dict(scene.store.objects)
    await scene.write(7)
    await asyncio.sleep(SETTLED_S)
    scene.store.objects = (
        older
        if is_refused
        else {
            key: each
            for key, each in scene.store.objects.items()
            if key in older or TOPIC not in key
        }
    )
    await scene.configure(local_retention_bytes=0)
    await asyncio.sleep(SETTLED_S)
    assert scene.log().local_start_offset <= 3
    assert any(
        "archive.claim=take" in each for each in scene.archive_manager().archive.problems.values()
    )
    await take(scene)
    await scene.until_remote()
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses, scene.archive_manager().archive.problems) == (
        scene.written,
        [],
        {},
    )
    assert await scene.read() == scene.written


@on_stage()
async def test_a_take_that_undoes_a_restore_uploads_missing_segments_again(scene: Scene) -> None:
    await scene.create(local_retention_bytes=-2)
    await scene.write(9)
    await asyncio.sleep(SETTLED_S)
    await take_over(scene.store.client(), cluster_id="restored", now_ms=0, random=random.Random(0))
    del scene.store.objects[scene.keys(".log")[1]]
    await asyncio.sleep(SETTLED_S)
    await take(scene)
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])


@on_stage()
async def test_a_broker_that_is_stopping_logs_no_failure_as_an_error(scene: Scene) -> None:
    await asyncio.sleep(SETTLED_S)
    await scene.archive_manager(1).finish()
    scene.store.set_fault(StoreFault.DOWN)
    await scene.until(lambda: scene.archive_manager(1).archive.problems)
    assert not list(filter(is_outage, scene.cluster.failures))


@on_stage()
async def test_a_restored_cluster_does_not_rely_on_the_backup_of_the_former_one(
    scene: Scene,
) -> None:
    await scene.create(**PLAIN)
    await scene.write(4)
    await asyncio.sleep(SETTLED_S)
    key = max(
        key
        for key in scene.store.objects
        if key.startswith(BACKUPS + TOPIC) and key.endswith(".log")
    )
    scene.store.objects[key] = scene.store.objects[key][::-1]
    assert (await backup_of(scene)).losses
    link = await take_over(
        scene.store.client(),
        cluster_id=scene.archive_manager().archive.claim.cluster_id,
        now_ms=0,
        random=random.Random(0),
    )
    await scene.cluster.nodes[1].broker.channel.request(
        ApiKey.INCREMENTAL_ALTER_CONFIGS, setting(link.token.config_name), timeout_ms=5000
    )
    await scene.until(lambda: key not in scene.store.objects)
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])


@BOTH_KINDS
@on_stage()
async def test_a_deleted_topic_comes_back_without_its_deleted_records(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(**configs)
    await scene.write(3)
    await asyncio.sleep(SETTLED_S)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(BACKUPS))
    await scene.delete_records(2)
    await asyncio.sleep(1)
    reports = {key for key in scene.store.objects if key.startswith(PROGRESS)}
    await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 5000})
    await asyncio.sleep(SETTLED_S)
    assert not reports & scene.store.objects.keys()
    assert records_of(await backup_of(scene, TOPIC)) == scene.written[2:]


@pytest.mark.parametrize("suffix", [".log", ".rsm-manifest"])
@pytest.mark.parametrize("numbers", [(0,), (1,), (2,), (0, 1, 2)], ids=str)
@on_stage()
async def test_a_whole_backup_makes_up_for_damaged_segments(
    scene: Scene, suffix: str, numbers: tuple[int, ...]
) -> None:
    await scene.create(**PLAIN)
    await scene.write(9)
    await asyncio.sleep(SETTLED_S)
    await scene.configure(remote_storage_enable="true")
    await scene.until_uploaded()
    for number in numbers:
        scene.store.objects[scene.keys(suffix)[number]] = b""
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])
    await scene.write(1)
    await scene.until_uploaded()
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])


@on_stage()
async def test_the_state_of_the_other_cluster_is_not_restored_in_silence(scene: Scene) -> None:
    old = await saved(scene)
    await scene.start(1)
    await saved(scene)
    await run_from(scene, old, count=0)
    await scene.create()
    await scene.write(5)
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: method in ("put", "create") and key.startswith(STATES),
    )
    await take(scene)
    await scene.until_remote()
    backup = await backup_of(scene)
    assert "state is from before archive.claim=take" in backup.losses[0]
    assert records_of(backup) == scene.written
    scene.store.set_fault(None)
    await asyncio.sleep(SETTLED_S)
    assert not (await backup_of(scene)).losses
