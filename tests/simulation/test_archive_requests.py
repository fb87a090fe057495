"""A request in `archive.claim` applies only to the situation in which it was given.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import random

import pytest
from msgspec.structs import replace

from raftlog.base.slices import at_once
from raftlog.node.broker.archive.renewals import CLAIMING
from raftlog.node.core.archive.owners import link_key
from raftlog.node.storage.archive.archived_cluster import add_link, read_owner, take_over
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import BROKER_CONFIGS, TOPIC, Scene, on_stage
from tests.simulation.test_archive_histories import PLAIN, backup_of, records_of

pytestmark = pytest.mark.failover

SETTLED_S = 15  # The archive coordinator needs five seconds for a refusal.


async def tiered(scene: Scene, *replicas: int) -> None:
    await scene.create(*replicas)
    await scene.write(4)
    await scene.until_remote()


async def request(scene: Scene, value: str) -> None:
    await scene.configure(BROKER_CONFIGS, "", archive_claim=value)
    await asyncio.sleep(SETTLED_S)


async def refusal(scene: Scene) -> str:
    await asyncio.sleep(SETTLED_S)
    return scene.archive_manager().archive.problems.get(CLAIMING, "")


async def restore(scene: Scene, cluster_id: str = "restored") -> None:
    await take_over(
        scene.store.client(), cluster_id=cluster_id, now_ms=0, random=random.Random(cluster_id)
    )


async def assert_unmounting_is_an_outage(scene: Scene) -> None:
    scene.store.set_fault(StoreFault.EMPTY)
    await asyncio.sleep(SETTLED_S)
    assert link_key(0) not in scene.store.mount_point
    assert scene.log().log_start_offset == 0
    assert "archive.claim" not in scene.cluster.newest.broker_configs(1)
    scene.store.set_fault(None)
    assert await scene.read() == scene.written


@on_stage()
async def test_a_request_that_a_refused_cluster_cannot_follow_is_removed(scene: Scene) -> None:
    await tiered(scene)
    await restore(scene)
    assert "taken over" in await refusal(scene)
    await request(scene, "new")
    assert (
        "archive.claim=new was removed without an effect: the place is not empty"
        in await refusal(scene)
    )
    await assert_unmounting_is_an_outage(scene)


@pytest.mark.parametrize("fault", [StoreFault.DOWN, StoreFault.HANGS])
@on_stage()
async def test_a_claim_override_during_an_outage_does_not_wait_for_its_end(
    scene: Scene, fault: StoreFault
) -> None:
    await tiered(scene)
    scene.store.set_fault(fault)
    await asyncio.sleep(2)
    await request(scene, "new")
    await assert_unmounting_is_an_outage(scene)


@on_stage(nodes=2)
async def test_a_claim_override_does_not_wait_for_an_archive_coordinator(scene: Scene) -> None:
    await tiered(scene, 1)
    scene.store.set_fault(StoreFault.EMPTY)
    await asyncio.sleep(SETTLED_S)
    scene.store.set_fault(StoreFault.HANGS)
    await asyncio.sleep(2)
    await request(scene, "new")
    for node_id in (2, 1):
        await scene.cluster.kill(node_id)
    scene.store.set_fault(StoreFault.EMPTY)
    await scene.start(1, 2)
    await assert_unmounting_is_an_outage(scene)


@on_stage()
async def test_a_request_that_is_given_twice_begins_one_archive(scene: Scene) -> None:
    await tiered(scene)
    scene.store.objects.clear()
    assert "gives up the records" in await refusal(scene)
    await scene.configure(BROKER_CONFIGS, "", archive_claim="new")
    await request(scene, "new")
    await scene.write(2)
    await scene.until_remote()
    scene.store.set_fault(StoreFault.EMPTY)
    assert "is missing or empty" in await refusal(scene)
    assert scene.log().log_start_offset == 4
    scene.store.set_fault(None)
    assert (await read_owner(scene.store.client())).generation == 2


@on_stage()
async def test_all_records_can_be_saved_after_a_new_archive_in_an_empty_mount_point(
    scene: Scene,
) -> None:
    await tiered(scene)
    await asyncio.sleep(SETTLED_S)
    drive = scene.store.objects
    scene.store.objects = {}
    await asyncio.sleep(SETTLED_S)
    await request(scene, "new")
    await scene.write(3)
    await scene.until_remote()
    later = scene.store.objects
    scene.store.objects = dict(drive)
    assert "or keep both" in await refusal(scene)
    assert records_of(await backup_of(scene)) == scene.written[:4]
    scene.store.objects |= {key: each for key, each in later.items() if key.startswith(TOPIC)}
    await request(scene, "take")
    assert (await refusal(scene), await scene.read(4)) == ("", scene.written[4:])
    assert all(key in scene.store.objects for key in drive if key.startswith(TOPIC))


@pytest.mark.parametrize("configs", [PLAIN, {}], ids=["backed up", "tiered"])
@on_stage()
async def test_an_archive_is_taken_back_from_restores_whose_clusters_never_ran(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(**configs)
    await scene.write(4)
    await asyncio.sleep(SETTLED_S)
    await restore(scene, "interrupted")
    await restore(scene)
    await scene.write(3)
    assert "If the restore was a mistake" in await refusal(scene)
    await request(scene, "take")
    assert not [
        each
        for each in at_once(scene.archive_manager().status()).partitions
        if each.strays.segment_count
    ]
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses, scene.archive_manager().archive.problems) == (
        scene.written,
        [],
        {},
    )
    assert await scene.read() == scene.written


@pytest.mark.parametrize(
    "is_restored_again", [False, True], ids=["restored once", "restored again"]
)
@on_stage()
async def test_an_archive_is_not_taken_back_after_a_restored_cluster_has_used_it(
    scene: Scene, is_restored_again: bool
) -> None:
    await tiered(scene)
    await restore(scene)
    store = scene.store.client()
    first = await read_owner(store)
    await add_link(store, replace(first, number=first.number + 1, returns_to=None, period_ms=600))
    if is_restored_again:
        await restore(scene, "second")
    owner = await read_owner(store)
    assert "can't be taken back" in await refusal(scene)
    await request(scene, "take")
    assert "archive.claim=take was removed without an effect" in await refusal(scene)
    assert await read_owner(store) == owner
