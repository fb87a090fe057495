"""Nothing is deleted that is still needed, whatever changes during a deletion.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from raftlog.base.errors import StoreError
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.archive.checks import CHECK_INTERVALS
from raftlog.node.broker.archive.history import History
from raftlog.node.core.archive.backups import BACKUPS, HEAD
from raftlog.node.core.archive.progress import PROGRESS
from raftlog.node.core.archive.records import SegmentUpdated
from raftlog.node.core.archive.segments import SegmentState
from raftlog.testing.simulation.memory_store import StoreFault
from tests.seeds import seeds
from tests.simulation.cluster.archive import scenes
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.cluster.archive.switching import Switching
from tests.simulation.test_archive_histories import PLAIN, SETTLED_S, backup_of, records_of, take
from tests.simulation.test_archived_backups import (
    GRACE_S,
    INTERVAL_S,
    keys,
    newest,
    until_backed_up,
)

pytestmark = pytest.mark.failover

DAY_MS = 86_400_000
OFF = {"remote_storage_enable": "false", "remote_log_delete_on_disable": "true"}
ON = {"remote_storage_enable": "true", "local_retention_bytes": 0}


async def archived(scene: Scene, *replicas: int) -> None:
    """Make a tiered topic whose records are in the archive, and on all disks."""
    await scene.create(*replicas, local_retention_bytes=-2)
    await scene.write(9)
    await scene.until_uploaded()


def hold_backups(scene: Scene) -> None:
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: method == "put" and key.startswith(BACKUPS + TOPIC),
    )


@on_stage()
async def test_a_removal_under_way_waits_for_the_backup_when_tiered_storage_is_switched_off(
    scene: Scene,
) -> None:
    await archived(scene)
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: key.startswith(TOPIC if method == "delete" else BACKUPS + TOPIC),
    )
    await scene.delete_records(3)
    await asyncio.sleep(1)
    await scene.configure(**OFF)
    hold_backups(scene)
    await asyncio.sleep(SETTLED_S)
    assert records_of(await backup_of(scene)) == scene.written  # No restore point has the deletion.


@pytest.mark.parametrize("is_committed", [True, False], ids=["committed", "not committed"])
@pytest.mark.parametrize("failing", ["mark", "deletion"])
@on_stage(3)
async def test_tiered_storage_is_switched_on_again_while_a_record_of_the_deletion_is_uncertain(
    scene: Scene, failing: str, is_committed: bool
) -> None:
    await archived(scene, 2, 3)
    topic = scene.archive_manager().archive.topic
    failed = []
    append = topic.append

    async def fail(name: Any, news: Any) -> Any:
        if (
            failing == "mark"
            or failed
            or (
                isinstance(news[0], SegmentUpdated) and news[0].state == SegmentState.DELETE_STARTED
            )
        ):
            failed.append((name, news))
            raise StoreError("no answer")
        return await append(name, news)

    with mock.patch.object(topic, "append", fail):
        await scene.configure(**OFF)
        await scene.until(lambda: failed)
        await scene.configure(**ON)
        await asyncio.sleep(SETTLED_S)
        scene.store.set_fault(
            StoreFault.DOWN, only=lambda method, key: method == "put" and key.startswith(TOPIC)
        )
    if is_committed:
        await append(*failed[0])
    await asyncio.sleep(1)
    await scene.move_to(3, 2)
    await asyncio.sleep(1)
    scene.store.set_fault(None)
    await scene.until_remote()
    await asyncio.sleep(1)
    assert await scene.read() == records_of(await backup_of(scene)) == scene.written
    assert len(scene.segments()) == 3


@on_stage(3, archive_interval_ms=30_000)
async def test_a_leader_that_has_missed_that_tiered_storage_is_on_again_deletes_nothing(
    scene: Scene,
) -> None:
    await archived(scene, 2, 3)
    hold_backups(scene)
    await scene.configure(**OFF)
    await asyncio.sleep(3)
    claim = scene.archive_manager(2).archive.claim
    number = (await claim.confirm()).number
    while (await claim.confirm()).number == number:  # noqa: ASYNC110 - Just after a renewal, the claim needs no new metadata.
        await asyncio.sleep(0.1)
    with (
        mock.patch.object(scene.cluster.nodes[2].metadata, "may_follow", return_value=False),
        mock.patch.object(History, "needs_segments", return_value=False),
    ):
        await scene.configure(**ON)
        await scene.until(lambda: scene.log(3).local_start_offset >= 6)
        scene.store.set_fault(None)
        await asyncio.sleep(10)
        assert any(
            remote.mark_count
            for remote in scene.archive_manager(2).archive.topic.catalog.partitions.values()
        )
        await scene.cluster.kill(2)
    await scene.until(lambda: scene.leader() == 3)
    await asyncio.sleep(SETTLED_S)
    assert await scene.read() == scene.written


@on_stage()
async def test_an_unfinished_segment_that_a_restore_would_use_waits_for_the_backup(
    scene: Scene,
) -> None:
    await scene.create()
    await scene.write(3)
    await scene.until_remote()
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: (
            method == "size" and key.startswith(TOPIC) and key.endswith(".rsm-manifest")
        ),
    )
    await scene.write(3)
    await scene.until(lambda: any(f"/{3:020d}-" in key for key in scene.keys(".rsm-manifest")))
    end_offset = (await backup_of(scene)).logs[TOPIC, 0].end
    await scene.configure(**OFF)
    hold_backups(scene)
    await asyncio.sleep(SETTLED_S)
    assert (await backup_of(scene)).logs[TOPIC, 0].end == end_offset > 3


@on_stage()
async def test_segments_stay_until_a_restore_knows_that_their_records_are_deleted(
    scene: Scene,
) -> None:
    await archived(scene)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(PROGRESS))
    await scene.delete_records(6)
    await asyncio.sleep(SETTLED_S)
    assert not (await backup_of(scene)).losses
    scene.store.set_fault(None)
    await scene.until(lambda: len(scene.segments()) == 1)


@on_stage()
async def test_segments_stay_until_a_backup_that_has_vanished_is_written_again(
    scene: Scene,
) -> None:
    await archived(scene)
    await scene.configure(remote_log_copy_disable="true")
    await until_backed_up(scene)
    await asyncio.sleep(1)
    for key in keys(scene, HEAD):
        del scene.store.objects[key]
    await scene.configure(**OFF)
    await scene.until(lambda: not scene.segments())
    assert records_of(await backup_of(scene)) == scene.written


@pytest.mark.parametrize("suffix", [".indexes", ".rsm-manifest", ".log"])
@on_stage()
async def test_a_segment_stays_on_the_disk_if_one_of_its_objects_is_cut_off(
    scene: Scene, suffix: str
) -> None:
    await archived(scene)
    key = scene.keys(suffix)[1]
    scene.store.objects[key] = scene.store.objects[key][:-1]
    await scene.configure(**ON)
    await scene.until(
        lambda: any(
            "lacks objects" in each for each in scene.archive_manager().archive.problems.values()
        )
    )
    assert scene.log().local_start_offset == 3
    await take(scene)
    await scene.until_remote()
    assert await scene.read() == records_of(await backup_of(scene)) == scene.written


@pytest.mark.parametrize("suffix", [".indexes", ".rsm-manifest"])
@on_stage()
async def test_take_keeps_a_whole_log_that_is_on_no_disk(scene: Scene, suffix: str) -> None:
    await scene.create()
    await scene.write(9)
    await scene.until_remote()
    key = scene.keys(suffix)[0]
    whole = scene.store.objects[key]
    scene.store.objects[key] = whole[:-1]
    await take(scene)
    await take(scene)
    scene.store.objects[key] = whole
    assert await scene.read() == records_of(await backup_of(scene)) == scene.written
    await scene.delete_records(3)
    await scene.until(lambda: key not in scene.store.objects)


@pytest.mark.parametrize("fix", ["put back", "take"])
@on_stage()
async def test_a_backup_stays_while_the_store_lacks_a_segment_that_replaces_it(
    scene: Scene, fix: str
) -> None:
    await scene.create(**PLAIN)
    await scene.write(9)
    await until_backed_up(scene)
    await scene.configure(remote_storage_enable="true")
    await scene.until_uploaded()
    whole = scene.store.objects.pop(key := scene.keys(".log")[1])
    await asyncio.sleep(2 * GRACE_S)
    assert keys(scene, HEAD)
    assert any(
        "lacks objects" in each for each in scene.archive_manager().archive.problems.values()
    )
    if fix == "take":
        await take(scene)
    else:
        scene.store.objects[key] = whole
    await scene.until(lambda: not keys(scene, "") and not scene.archive_manager().archive.problems)
    assert records_of(await backup_of(scene)) == scene.written


@pytest.mark.parametrize("suffix", [".log", ".rsm-manifest"])
@on_stage()
async def test_take_keeps_a_backup_that_is_the_only_place_of_records(
    scene: Scene, suffix: str
) -> None:
    await scene.create(**PLAIN)
    await scene.write(9)
    await until_backed_up(scene)
    await scene.configure(**ON)
    await scene.until_remote()
    del scene.store.objects[scene.keys(suffix)[1]]
    await take(scene)
    await asyncio.sleep(3 * GRACE_S)
    assert records_of(await backup_of(scene)) == scene.written


@pytest.mark.parametrize(
    "segment_bytes", [1024, 2000], ids=["segments of 1024 bytes", "segments of 2000 bytes"]
)
@on_stage(3)
async def test_a_follower_with_records_that_the_archive_lacks_asks_to_lead(
    scene: Scene, segment_bytes: int
) -> None:
    await scene.create(2, 3, local_retention_bytes=-2, segment_bytes=segment_bytes)
    for _ in range(6):
        await scene.write(2)
        await scene.until_uploaded()
    await scene.cluster.stop(3)
    await scene.configure(**ON)
    await scene.until_remote(2)
    del scene.store.objects[scene.keys(".log")[1]]
    await scene.start(3)
    await take(scene)
    problems = scene.archive_manager(3).archive.problems
    await scene.until(lambda: any("Let broker 3 lead" in text for text in problems.values()))
    await scene.move_to(3, 2)
    await scene.until_remote(3)
    await scene.until(lambda: not problems)
    assert records_of(await backup_of(scene)) == scene.written


@pytest.mark.parametrize(
    "overlaps",
    [pytest.param(False, marks=pytest.mark.soak), True],
    ids=["no overlap", "overlapping segments"],
)
@on_stage(3, replica_fetch_max_bytes=400)
async def test_a_follower_that_only_lags_reports_no_gap(scene: Scene, overlaps: bool) -> None:
    await scene.create(2, **PLAIN, segment_bytes=8000, follower_replication_throttled_replicas="*")
    with mock.patch.object(scenes, "T0", scenes.T0 - 2 * DAY_MS):
        await scene.write(22)
    await scene.write(20)
    await scene.configure(remote_storage_enable="true", local_retention_ms=DAY_MS)
    await scene.until_uploaded()
    if overlaps:  # As after a failover, another segment begins inside the first one.
        (remote,) = (await scene.archive_manager(3).archive.topic.sync()).partitions.values()
        remote.add(
            replace(remote.finished[0], id=bytes(16), start_offset=2, end_offset=3),
            SegmentState.COPY_FINISHED,
        )
    await scene.configure(scenes.BROKER_CONFIGS, "", follower_replication_throttled_rate=200)
    move = {"name": TOPIC, "partitions": [{"partition_index": 0, "replicas": [2, 3]}]}
    await scene.ask_anyone(
        ApiKey.ALTER_PARTITION_REASSIGNMENTS, {"topics": [move], "timeout": 5000}
    )
    for _ in range(100):
        await asyncio.sleep(1)
        assert not scene.archive_manager(3).archive.problems
    assert scene.isr() == {2, 3}


@on_stage(3)
async def test_a_follower_reports_no_gap_that_the_leader_is_filling(scene: Scene) -> None:
    await scene.create(2, 3, local_retention_bytes=-2)
    await scene.write(22)
    await scene.until_uploaded()
    await scene.configure(**OFF)
    scene.store.delay_s = 0.2
    await scene.until(
        lambda: any(
            each.mark_count
            for each in scene.archive_manager().archive.topic.catalog.partitions.values()
        )
    )
    await scene.configure(**ON)
    for _ in range(400):
        await asyncio.sleep(0.1)
        assert not scene.archive_manager(3).archive.problems
    await scene.until_remote(3)


@pytest.mark.parametrize("fault", [StoreFault.DOWN, StoreFault.HANGS])
@on_stage(3)
async def test_a_follower_does_not_ask_to_lead_while_the_leader_has_the_records(
    scene: Scene, fault: StoreFault
) -> None:
    await archived(scene, 2, 3)
    del scene.store.objects[scene.keys(".log")[0]]
    scene.store.set_fault(fault, only=lambda method, key: method == "put" and key.startswith(TOPIC))
    await take(scene)
    await scene.configure(**ON)
    await asyncio.sleep(4 * INTERVAL_S)
    assert scene.log(2).local_start_offset == 0
    assert "Let broker" not in str(scene.archive_manager(3).archive.problems)


@on_stage(3, archive_interval_ms=20_000, auto_leader_rebalance_enable="false")
async def test_a_follower_reports_a_marked_segment_that_ends_at_the_high_watermark(
    scene: Scene,
) -> None:
    await scene.create(2, 3, local_retention_bytes=-2, segment_bytes=100_000)
    await scene.write(3)
    await asyncio.sleep(0.2)
    scene.log(3).roll()  # Replicas roll at different offsets.
    await scene.write(3)
    await scene.until_uploaded()
    await scene.move_to(3, 2)
    scene.log(2).roll()
    await scene.cluster.stop(2)
    await scene.configure(local_retention_bytes=600)
    await scene.until(lambda: scene.log(3).local_start_offset == 3)
    (indexes,) = scene.keys(".indexes")
    del scene.store.objects[indexes]
    await take(scene)
    await scene.configure(local_retention_bytes=0)
    await scene.start(2)
    await asyncio.sleep(30)
    await scene.until(lambda: "Let broker 2 lead" in str(scene.archive_manager(2).archive.problems))


def test_a_controller_that_was_replaced_does_not_confirm_that_tiered_storage_is_off(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @on_stage(3)
    async def play(scene: Scene) -> None:
        cluster = scene.cluster
        await scene.create(**OFF, local_retention_bytes=-2)
        await asyncio.sleep(5)  # A validation waits for the changes before it.
        old = next(node_id for node_id, node in cluster.nodes.items() if node.is_active_controller)
        others = [node_id for node_id in cluster.node_ids if node_id != old]
        for node_id in others:
            cluster.network.cut(old, node_id)
            cluster.network.cut(node_id, old)
        await scene.until(
            lambda: any(cluster.nodes[node_id].is_active_controller for node_id in others)
        )
        assert cluster.nodes[old].is_active_controller
        with pytest.raises(StoreError, match="has not confirmed"):
            await scene.archive_manager(old).removals._confirm_off(mock.Mock(topic=TOPIC))

    real = scenes.FragileCluster
    monkeypatch.setattr(scenes, "FragileCluster", lambda **options: real(**options | {"voters": 3}))
    play()


@on_stage()
async def test_a_backup_stays_if_the_segments_were_deleted_since_the_last_look(
    scene: Scene,
) -> None:
    await archived(scene)
    await scene.configure(**OFF)
    while scene.segments():  # noqa: ASYNC110 - `until` would let the next look come first.
        await asyncio.sleep(0.001)
    with mock.patch.object(
        scene.archive_manager().archive.topic, "sync", side_effect=StoreError("no leader")
    ):
        await scene.configure(**ON)
        await asyncio.sleep(2 * GRACE_S)
        assert records_of(await backup_of(scene)) == scene.written


@on_stage()
async def test_a_first_piece_without_a_head_is_deleted_when_tiered_storage_is_switched_on(
    scene: Scene,
) -> None:
    await scene.create(**PLAIN)
    await asyncio.sleep(2)
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: (
            method == "put" and key.startswith(BACKUPS + TOPIC) and key.endswith(".indexes")
        ),
    )
    await scene.write(4)
    await scene.until(lambda: keys(scene, ".log"))
    await scene.configure(**ON)
    scene.store.set_fault(None)
    await scene.until(lambda: not keys(scene, ""))


# After that time, the catalog knows that the deletion has finished.
@pytest.mark.parametrize("finishing_s", [0, 3], ids=["finishes after 0 s", "finishes after 3 s"])
@on_stage()
async def test_an_upload_that_was_deleted_meanwhile_leaves_no_object(
    scene: Scene, finishing_s: int
) -> None:
    topic = scene.archive_manager(1).archive.topic
    append = topic.append

    async def append_later(name: Any, records: list[Any]) -> Any:
        if any(
            isinstance(each, SegmentUpdated) and each.state == SegmentState.DELETE_FINISHED
            for each in records
        ):
            await asyncio.sleep(finishing_s)
        return await append(name, records)

    topic.append = append_later
    await scene.create(local_retention_bytes=-2)
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: (
            method == "put" and key.startswith(TOPIC) and key.endswith(".indexes")
        ),
    )
    await scene.write(4)
    await scene.until(lambda: scene.keys(".log"))
    await scene.configure(**OFF)
    await scene.until(lambda: not scene.keys(".log"))
    await asyncio.sleep(1)
    scene.store.set_fault(None)
    await asyncio.sleep(SETTLED_S)
    assert not scene.keys("")


@on_stage()
async def test_segments_that_the_store_has_lost_in_silence_are_a_problem(scene: Scene) -> None:
    await archived(scene)
    lost = scene.keys("")[-3:]
    problems = scene.archive_manager().archive.problems
    for key in lost:
        del scene.store.objects[key]
    await asyncio.sleep(CHECK_INTERVALS * INTERVAL_S)
    await scene.until(lambda: any(lost[0].rpartition(".")[0] in each for each in problems.values()))
    await take(scene)
    assert not problems
    assert records_of(await backup_of(scene)) == scene.written


@on_stage()
async def test_take_repairs_a_backup_in_the_own_archive(scene: Scene) -> None:
    await scene.create(**PLAIN)
    await scene.write(4)
    await asyncio.sleep(2 * GRACE_S)
    del scene.store.objects[keys(scene, ".log")[0]]
    await take(scene)
    assert records_of(await backup_of(scene)) == scene.written


@on_stage(3)
async def test_a_new_leader_with_a_lower_high_watermark_writes_no_shorter_head(
    scene: Scene,
) -> None:
    await archived(scene, 2, 3)
    await scene.log(2).sync_later()
    assert await scene.log(2).drop_oldest()
    await scene.configure(remote_log_copy_disable="true", min_insync_replicas=2)
    await scene.write(3)
    await scene.cluster.stop(3)  # It has the last batch, but has not heard that it is committed.
    await until_backed_up(scene)
    await scene.cluster.kill(2)
    await scene.start(3)
    await asyncio.sleep(2 * GRACE_S)
    assert scene.leader() == 3
    assert newest(scene).end_offset == 12


@pytest.mark.parametrize("seed", seeds(100, short=1, long=1))
@on_stage(3)
async def test_no_record_is_lost_while_tiered_storage_is_switched_at_random(
    scene: Scene, seed: int
) -> None:
    switching = Switching(scene, seed)
    try:
        await switching.run()
    except AssertionError as error:
        raise AssertionError(
            f"seed {seed} at {scene.cluster.loop.time():.1f} s: {error}, after {switching.story}"
        ) from error
