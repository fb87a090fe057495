"""`--verify` names the restore points that can't be restored whole. Under the virtual clock."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from unittest import mock

from raftlog.node.core.archive.restore_points import RESTORE_POINTS
from raftlog.node.storage.archive.archived_restore_points import list_restore_points
from raftlog.ops.restore.left_out import overdue_ms
from raftlog.ops.restore.survey import Survey, Surveyor
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation.memory_store import MemoryStore, StoreClient
from tests.simulation.cluster.archive.scenes import Scene, on_stage
from tests.simulation.cluster.planting import around
from tests.simulation.test_archived_backups import INTERVAL_S
from tests.simulation.test_restore_points import HOUR_MS, KINDS, hold_uploads, values, with_work


async def survey_of(
    scene: Scene, objects: dict[str, bytes], folder: Path, selection: Selection
) -> Survey:
    store = MemoryStore()
    store.objects = objects
    store.delay_s = 0
    settings = scene.cluster.nodes[1].settings
    surveyor = Surveyor(
        store.client(),
        folder,
        selection,
        settings,
        node_count=1,
        keeps_all=False,
        on_progress=lambda _: None,
    )
    return await surveyor.survey()


async def with_history(scene: Scene, configs: dict[str, str]) -> dict[str, bytes]:
    """Return an archive where only earlier restore points have the first records and `done`."""
    program = await with_work(scene, configs)
    for number in (6, 7):
        await program.write("work", values(number))
        await program.write("done", values(number))
        await asyncio.sleep(INTERVAL_S)
    await program.purge("work", 7)
    await program.delete("done")
    await asyncio.sleep(2 * INTERVAL_S)
    return dict(scene.store.objects)


def first_log(objects: dict[str, bytes], topic: str) -> str:
    return min(key for key in objects if f"{topic}-" in key and key.endswith(".log"))


@KINDS
@on_stage(archive_history_ms=HOUR_MS)
async def test_the_damaged_restore_points_are_those_whose_restore_has_losses(
    scene: Scene, tmp_path: Path, configs: dict[str, str]
) -> None:
    whole = await with_history(scene, configs)
    restore_points = await list_restore_points(scene.store.client())
    for key in (first_log(whole, "work"), first_log(whole, "done")):
        changed = whole | {key: whole[key][:-1] + b"!"}
        missing = {other: content for other, content in whole.items() if other != key}
        for objects in (changed, missing):
            expected = {}
            for restore_point in restore_points:
                selection = Selection(at=restore_point.time_ms, downloads_all=True)
                if losses := (await survey_of(scene, objects, tmp_path, selection)).losses:
                    expected[restore_point.time_ms] = losses[0]
            survey = await survey_of(scene, objects, tmp_path, Selection(verifies=True))
            assert {each.moment_ms: each.losses[0] for each in survey.damaged_moments} == expected
            assert expected
            assert not survey.losses
    only_work = Selection(topics=["work"], verifies=True)
    assert (await survey_of(scene, missing, tmp_path, only_work)).damaged_moments == []


@KINDS
@on_stage(archive_history_ms=HOUR_MS)
async def test_records_that_restore_points_share_are_read_once(
    scene: Scene, tmp_path: Path, configs: dict[str, str]
) -> None:
    def counting(right, client, key, **limits):
        reads[key] += 1
        return right(client, key, **limits)

    objects = await with_history(scene, configs)
    reads = Counter[str]()
    with around(StoreClient, "get", counting):
        survey = await survey_of(scene, objects, tmp_path, Selection(verifies=True))
    assert survey.damaged_moments == []
    assert {reads[key] for key in objects if key.endswith(".log")} == {1}


@KINDS
@on_stage(archive_history_ms=HOUR_MS)
async def test_a_restore_point_that_is_given_up_meanwhile_is_not_damaged(
    scene: Scene, tmp_path: Path, configs: dict[str, str]
) -> None:
    objects = await with_history(scene, configs)
    *old, _ = sorted(key for key in objects if key.startswith(RESTORE_POINTS))
    needless = first_log(objects, "work")
    get = StoreClient.get

    def giving_up(client: StoreClient, key: str, **limits: int):
        if key == needless:
            for each in (*old, needless):
                objects.pop(each, None)
        return get(client, key, **limits)

    with mock.patch.object(StoreClient, "get", giving_up):
        survey = await survey_of(scene, objects, tmp_path, Selection(verifies=True))
    assert needless not in objects
    assert (survey.damaged_moments, survey.losses) == ([], [])


@KINDS
@on_stage()
async def test_a_cut_is_overdue_only_if_uploaded_records_have_waited_for_an_interval(
    scene: Scene, configs: dict[str, str], tmp_path: Path
) -> None:
    async def waited_s() -> float:
        survey = await survey_of(scene, dict(scene.store.objects), tmp_path, Selection(cuts=True))
        assert [len(each.offsets) for each in survey.later if each.offsets] == [1]
        return overdue_ms(survey) / 1000

    program = await with_work(scene, configs)
    await asyncio.sleep(20 * INTERVAL_S)  # An idle cluster records no restore point.
    hold_uploads(scene, "done")
    await program.write("done", values(0))
    await program.write("work", values(6))
    await asyncio.sleep(1.5 * INTERVAL_S)
    assert not await waited_s()
    await asyncio.sleep(20 * INTERVAL_S)
    assert 19 * INTERVAL_S < await waited_s() < 22 * INTERVAL_S
