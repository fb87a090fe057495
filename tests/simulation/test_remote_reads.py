"""Reads from the archive beside its other work, under the virtual clock."""

from __future__ import annotations

import asyncio

from raftlog.broker.tiering.cache import LOADS_MAX
from raftlog.broker.tiering.remote_files import READING
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.tiering.scenes import BROKER_CONFIGS, TOPIC, Scene, on_stage


def is_read(method: str, key: str) -> bool:
    return method == "get" and key.startswith(TOPIC)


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
    assert (scene.tiering().archive.problems, scene.tiering().archive.fetches.error_count) == ({}, 0)


@on_stage()
async def test_the_problem_of_a_read_lasts_as_long_as_its_cause_without_a_consumer(scene: Scene) -> None:
    problems = scene.tiering(1).archive.problems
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
