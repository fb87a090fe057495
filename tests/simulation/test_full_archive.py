"""A store without room, and the order that frees some. Under the virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from raftlog.base.errors import InvalidRequest, StoreFull
from raftlog.base.protocol.archive_questions import (
    FREE,
    FREE_RESTORE_POINTS,
    FREE_UNNEEDED,
    FREEABLE,
    FREED,
    ArchiveAnswer,
)
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.text.display import iso_time
from raftlog.node.broker.archive.claim import archive_coordinator_of
from raftlog.node.broker.archive.freeing import PREVIEW_BYTES_MAX
from raftlog.node.broker.archive.recorder import Recorder
from raftlog.node.storage.archive.archived_restore_points import list_restore_points
from raftlog.ops.doctor.checks.archive import check_archive
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation.memory_store import MemoryStore, StoreClient
from tests.simulation.cluster.archive.backup import read_backup
from tests.simulation.cluster.archive.programs import COPIED, TIERED, Program
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.cluster.planting import around
from tests.simulation.test_archive_advice import answer
from tests.simulation.test_archive_figure import facts, until_archived
from tests.simulation.test_archive_histories import (
    BOTH_KINDS,
    PLAIN,
    SETTLED_S,
    backup_of,
    records_of,
)
from tests.simulation.test_verified_restore_points import survey_of


@contextmanager
def full(scene: Scene) -> Iterator[None]:
    """Let the store refuse all writes until objects of the topic are deleted."""
    keys = {key for key in scene.store.objects if TOPIC in key and key.endswith(".log")}
    request = StoreClient._request

    async def refusing(client: StoreClient, method: str, key: str, action: object) -> object:
        if method in ("put", "create") and keys <= scene.store.objects.keys():
            await asyncio.sleep(0.01)
            raise StoreFull("the archive is full")
        return await request(client, method, key, action)

    with mock.patch.object(StoreClient, "_request", refusing):
        yield
    scene.cluster.failures[:] = [each for each in scene.cluster.failures if "is full" not in each]


async def free(scene: Scene, order: str = FREE) -> tuple[str, ...]:
    scene.archive_manager(1).requests.obey(order)
    found = await answer(scene, FREED)
    assert not found.error
    return found.lines


async def fill(scene: Scene, configs: dict[str, object]) -> None:
    await scene.create(**configs)
    for _ in range(2):
        await scene.write(6)
        await until_archived(scene)


@BOTH_KINDS
@pytest.mark.parametrize("is_restarted", [False, True], ids=["running", "restarted"])
@on_stage(archive_history_ms=3_600_000)
@pytest.mark.soak_except("running-backed up", "restarted-tiered")
async def test_deleted_records_leave_a_full_store_on_request(
    scene: Scene, configs: dict[str, object], is_restarted: bool
) -> None:
    await fill(scene, configs)
    with full(scene):
        await scene.write(2)
        await scene.delete_records(6)
        if is_restarted:
            await scene.cluster.stop(1)
            await scene.start(1)
        await asyncio.sleep(5 * SETTLED_S)
        (cause,) = [each for each in check_archive(facts(scene)) if each.is_cause]
        assert "is full" in cause.text
        assert cause.fixes[0].command == "raftlog cluster archive --free"
        objects = dict(scene.store.objects)
        preview = await answer(scene, FREEABLE)
        restore_points, deleted, newest = preview.lines
        assert " restore point" in restore_points
        assert "records of events-0" in deleted
        assert "newest restore point" in newest
        assert scene.store.objects == objects
        assert await free(scene, f"{FREE} {preview.preview_id}") == (restore_points, deleted)
        await until_archived(scene)
    await free(scene, f"{FREE_RESTORE_POINTS} {preview.preview_id}")
    (oldest, *_) = await list_restore_points(scene.store.client())
    assert iso_time(oldest.time_ms) not in restore_points + newest
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written[6:], [])
    assert await scene.read(6) == scene.written[6:]


@BOTH_KINDS
@pytest.mark.parametrize("is_noted", [False, True], ids=["deleted while full", "deleted before"])
@on_stage(archive_history_ms=3_600_000)
async def test_a_deleted_topic_leaves_a_full_store_on_request(
    scene: Scene, configs: dict[str, object], is_noted: bool
) -> None:
    async def delete() -> None:
        await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 5000})
        await asyncio.sleep(SETTLED_S)

    await fill(scene, configs)
    scene.leader = lambda _partition=0: 1
    if is_noted:
        await delete()
    with full(scene):
        if not is_noted:
            await delete()
        _, deleted = await free(scene)
        assert deleted.startswith(f"the deleted topic {TOPIC} (")
        await until_archived(scene)
    assert not [
        key for key in scene.store.objects if key.startswith((TOPIC, f"raftlog/copies/{TOPIC}"))
    ]
    assert (await backup_of(scene)).losses == []


@pytest.mark.parametrize("kind", ["raftlog/moments/", ".head"])
@on_stage(archive_history_ms=3_600_000)
async def test_a_damaged_object_does_not_prevent_making_room(scene: Scene, kind: str) -> None:
    await fill(scene, PLAIN)
    await scene.write(6)
    await until_archived(scene)
    await scene.cluster.stop(1)
    before = await list_restore_points(scene.store.client())
    scene.store.objects[max(key for key in scene.store.objects if kind in key)] = b"damaged"
    with full(scene):
        await scene.start(1)
        await asyncio.sleep(SETTLED_S)
        await free(scene)
        kept_count = 1 if kind == ".head" else 2
        assert await list_restore_points(scene.store.client()) == before[-kept_count:] != before
        assert records_of(await backup_of(scene)) == scene.written


@BOTH_KINDS
@on_stage(archive_history_ms=3_600_000)
async def test_making_room_keeps_all_that_the_newest_restore_point_has(
    scene: Scene, configs: dict[str, object]
) -> None:
    await fill(scene, configs)
    await free(scene)
    backup = await backup_of(scene)
    assert (records_of(backup), backup.losses) == (scene.written, [])
    assert (await answer(scene, FREEABLE)).lines == ()


@BOTH_KINDS
@on_stage(2, archive_history_ms=3_600_000)
async def test_a_mistake_after_the_preview_can_be_undone(
    scene: Scene, tmp_path: Path, configs: dict[str, object]
) -> None:
    async def ask(node: int, question: str) -> ArchiveAnswer:
        while (found := await scene.archive_manager(node).requests.answer(question)).is_pending:
            pass
        assert not found.error
        return found

    await scene.until(lambda: archive_coordinator_of(scene.cluster.newest) > 0)
    (other,) = set(scene.cluster.node_ids) - {archive_coordinator_of(scene.cluster.newest)}
    program = Program(scene)
    await program.create("later", TIERED)
    await program.write("later", [(None, b"value")])
    await scene.create(other, **configs)
    for _ in range(2):
        await scene.write(6)
        await until_archived(scene)
    await scene.delete_records(6)
    previews = {node: await ask(node, FREEABLE) for node in scene.cluster.node_ids}
    assert "newest restore point" in previews[other].lines[-1]
    await until_archived(scene)
    before_mistake = (await list_restore_points(scene.store.client()))[-1]
    await scene.delete_records(12)
    await program.delete("later")
    await until_archived(scene)
    for order in (FREE_UNNEEDED, FREE, FREE_RESTORE_POINTS):
        for node, preview in previews.items():
            scene.archive_manager(node).requests.obey(f"{order} {preview.preview_id}")
            await ask(node, FREED)
    await asyncio.sleep(2 * SETTLED_S)
    selection = Selection(at=before_mistake.time_ms, verifies=True)
    survey = await survey_of(scene, dict(scene.store.objects), tmp_path, selection)
    assert (survey.losses, survey.damaged_moments) == ([], [])
    restored = {each.name.topic: (each.start_offset, each.end_offset) for each in survey.all()}
    assert restored == {TOPIC: (6, 12), "later": (0, 1)}
    assert not [
        key
        for key in scene.store.objects
        if TOPIC in key and scene.written[0][1] in scene.store.objects[key]
    ]


@on_stage(archive_history_ms=3_600_000)
async def test_later_restore_points_stay_if_a_partition_of_the_preview_is_deleted(
    scene: Scene,
) -> None:
    program = Program(scene)
    await program.create("gone", TIERED)
    await program.write("gone", [(None, b"value")])
    await fill(scene, {})
    await program.purge("gone", 1)
    preview = await answer(scene, FREEABLE)
    assert "records of gone-0" in preview.lines[-2]
    await program.delete("gone")
    for _ in range(2):
        await scene.write(6)
        await until_archived(scene)
    later = (await list_restore_points(scene.store.client()))[-2:]
    await free(scene, f"{FREE} {preview.preview_id}")
    assert (await list_restore_points(scene.store.client()))[-2:] == later


@pytest.mark.parametrize("change", ["deleted", "purged", "written"])
@pytest.mark.parametrize("written_before", [FREE_UNNEEDED, FREE_RESTORE_POINTS])
@on_stage(archive_history_ms=3_600_000)
async def test_no_restore_point_that_was_under_way_during_the_preview_stays_without_its_records(
    scene: Scene, tmp_path: Path, change: str, written_before: str
) -> None:
    """The topic `young` is in that restore point, but not in the one before it."""
    await fill(scene, {})
    before = (await list_restore_points(scene.store.client()))[-1]
    program = Program(scene)
    is_released = asyncio.Event()

    async def slow(right, *arguments):
        await is_released.wait()
        await right(*arguments)

    with around(Recorder, "_write", slow):
        await program.create("young", COPIED)
        await program.write("young", [(None, b"first")])
        await asyncio.sleep(SETTLED_S)
        if change == "deleted":
            await program.delete("young")
        elif change == "purged":
            await program.purge("young", 1)
        else:
            await program.write("young", [(None, b"second")])
        await asyncio.sleep(SETTLED_S)
        young_keys = {key for key in scene.store.objects if "young" in key}
        preview = await answer(scene, FREEABLE)
        for order in (FREE_UNNEEDED, FREE, FREE_RESTORE_POINTS):
            if order == written_before:
                is_released.set()
                await asyncio.sleep(SETTLED_S)
            await free(scene, f"{order} {preview.preview_id}")
            objects = dict(scene.store.objects)
            for restore_point in await list_restore_points(scene.store.client()):
                selection = Selection(at=restore_point.time_ms, verifies=True)
                survey = await survey_of(scene, objects, tmp_path, selection)
                assert (survey.losses, survey.damaged_moments) == ([], []), order
    assert (young_keys <= objects.keys()) == (change == "written")
    is_announced = "the newest restore point" in preview.lines[-1]
    assert is_announced == (before.key not in objects)


@on_stage(archive_history_ms=3_600_000)
async def test_deleted_records_of_a_backup_that_no_restore_point_has_leave_a_full_store(
    scene: Scene,
    tmp_path: Path,
) -> None:
    """The newest head no longer names their pieces."""
    await until_archived(scene)
    is_released = asyncio.Event()

    async def slow(right, *arguments):
        await is_released.wait()
        await right(*arguments)

    with around(Recorder, "_write", slow):
        await scene.create(**PLAIN)
        await scene.write(6)
        await asyncio.sleep(SETTLED_S)
        await scene.delete_records(6)
        await scene.write(2)
        await asyncio.sleep(SETTLED_S)
        with full(scene):
            preview = await answer(scene, FREEABLE)
            assert any("records of events-0" in line for line in preview.lines)
            await free(scene, f"{FREE} {preview.preview_id}")
            assert not [
                each for each in scene.store.objects.values() if scene.written[0][1] in each
            ]
            backup = await backup_of(scene)
            assert (records_of(backup), backup.losses) == (scene.written[6:], [])
            is_released.set()
            await until_archived(scene)
    await free(scene, f"{FREE_RESTORE_POINTS} {preview.preview_id}")
    survey = await survey_of(scene, dict(scene.store.objects), tmp_path, Selection(verifies=True))
    assert (survey.losses, survey.damaged_moments) == ([], [])


@on_stage(archive_history_ms=3_600_000)
async def test_what_does_not_fit_into_the_preview_stays(scene: Scene) -> None:
    await with_deletions(scene, {})
    restore_points, topic, _ = (await answer(scene, FREEABLE)).lines
    keys = scene.keys(".log")
    with mock.patch(
        "raftlog.node.broker.archive.freeing.PREVIEW_BYTES_MAX", len(restore_points + topic) + 10
    ):
        preview = await answer(scene, FREEABLE)
    assert "broker 1 has 1 more" in preview.lines[-1]
    assert await free(scene, f"{FREE} {preview.preview_id}") == (restore_points, topic)
    assert scene.keys(".log") == keys


def test_a_preview_is_sent_with_all_of_its_lines() -> None:
    preview = ArchiveAnswer(lines=("x" * 97,) * (PREVIEW_BYTES_MAX // 100 + 3), preview_id="1-1")
    assert ArchiveAnswer.parse(preview.format()) == preview


@on_stage()
async def test_a_restarted_broker_refuses_the_order_for_an_earlier_preview(scene: Scene) -> None:
    await fill(scene, {})
    preview = await answer(scene, FREEABLE)
    await scene.cluster.stop(1)
    await scene.start(1)
    await answer(scene, FREEABLE)
    with pytest.raises(InvalidRequest, match="Run the command again"):
        await free(scene, f"{FREE} {preview.preview_id}")


async def interruptions(scene: Scene, order: str) -> list[dict[str, bytes]]:
    """Carry out an order, and return the archive as it was after each deletion."""

    async def noting(right, client, key):
        await right(client, key)
        states.append(dict(scene.store.objects))

    states: list[dict[str, bytes]] = []
    with around(StoreClient, "_delete", noting):
        await free(scene, order)
    return states


async def with_deletions(scene: Scene, configs: dict[str, object]) -> Program:
    """Delete a topic and some records, and let the newest restore point know that."""
    program = Program(scene)
    await program.create("gone", TIERED)
    await program.write("gone", [(None, b"value")])
    await fill(scene, configs)
    await program.delete("gone")
    await scene.delete_records(6)
    await until_archived(scene)
    return program


@BOTH_KINDS
@pytest.mark.parametrize("is_deleted", [False, True], ids=["records deleted", "topic deleted"])
@on_stage(archive_history_ms=3_600_000)
async def test_the_first_step_on_a_full_store_can_be_interrupted_without_a_loss(
    scene: Scene, tmp_path: Path, configs: dict[str, object], is_deleted: bool
) -> None:
    program = await with_deletions(scene, configs)
    scene.leader = lambda _partition=0: 1
    with full(scene):
        await scene.delete_records(12)
        if is_deleted:
            await program.delete(TOPIC)
        states = await interruptions(scene, FREE_UNNEEDED)
    assert not [key for key in states[-1] if "gone-" in key]
    freed = [key for key in states[0].keys() - states[-1].keys() if TOPIC in key]
    assert bool(freed) is not is_deleted
    for objects in states:
        survey = await survey_of(scene, objects, tmp_path, Selection(verifies=True))
        assert (survey.losses, survey.damaged_moments) == ([], [])
        assert [(each.name.topic, each.start_offset, each.end_offset) for each in survey.all()] == [
            (TOPIC, 6, 12)
        ]


@BOTH_KINDS
@on_stage(archive_history_ms=3_600_000)
async def test_an_interrupted_last_step_costs_only_deleted_records_and_names_them(
    scene: Scene, tmp_path: Path, configs: dict[str, object]
) -> None:
    await with_deletions(scene, configs)
    await scene.write(6)
    await until_archived(scene)
    with full(scene):
        await scene.delete_records(12)
        states = await interruptions(scene, FREE)
    starts = set()
    for objects in states:
        store = MemoryStore()
        store.objects = objects
        backup = await read_backup(store, scene.cluster.nodes[1].settings)
        assert [name.topic for name in backup.logs] == [TOPIC]
        records = records_of(backup)
        assert records[-6:] == scene.written[12:]
        assert bool(backup.losses) == (records != scene.written[6:])
        starts.add(records[0])
    assert {scene.written[6], scene.written[12]} <= starts


@on_stage(2, archive_history_ms=3_600_000)
async def test_no_broker_deletes_records_before_the_restore_points_that_have_them(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.until(lambda: archive_coordinator_of(scene.cluster.newest) > 0)
    (other,) = set(scene.cluster.node_ids) - {archive_coordinator_of(scene.cluster.newest)}
    await scene.create(other)
    await scene.write(6)
    await until_archived(scene)
    await scene.delete_records(6)
    await until_archived(scene)
    scene.archive_manager(other).requests.obey(FREE)
    await scene.until(lambda: not scene.keys(".log"))
    survey = await survey_of(scene, dict(scene.store.objects), tmp_path, Selection(verifies=True))
    assert survey.damaged_moments == []
