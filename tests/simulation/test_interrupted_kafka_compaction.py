"""A replica starts on a log that Apache Kafka may have been compacting. Under the virtual clock.

Kafka replaces segments one by one, and writes the cleaner's checkpoint when all are done. It writes
the recovery points once a minute, and at a clean stop.
"""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.storage.side_files import checkpoints
from raftlog.node.storage.side_files.inventory import INVENTORY
from tests.simulation.cluster.archive.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_readers_after_damage import forget_damage_errors

pytestmark = pytest.mark.failover

COMPACTED = {
    "remote_storage_enable": "false",
    "local_retention_bytes": -2,
    "cleanup_policy": "compact",
}
SETTINGS = {"archive.exclude.topics": TOPIC, "log.cleaner.enable": "false"}
COUNT = 14  # Three batches fill a segment.
# The offsets that the cleaner has removed.
ROUNDS = {
    "start of a segment": {0, 1},
    "before the last batch": {1},
    "end of a segment": {2},
    "whole segment": {3, 4, 5},
    "several segments": {0, 2, 4, 6, 7, 8, 11},
}


async def leave_as_kafka(
    scene: Scene, removed: set[int], *, is_clean: bool, point: int, node_id: int = 1
) -> None:
    """Stop the node, and change its files to what Kafka leaves."""
    paths = [segment.path() for segment, _ in scene.log(node_id).segments.rolled()]
    await scene.cluster.stop(node_id)
    disk = scene.cluster.disks[node_id]
    partition = paths[0].rpartition("/")[0]
    directory = partition.rpartition("/")[0]
    for path in paths:
        content = disk.read(path)
        headers = list(iterate_headers(content))
        kept = [(at, header) for at, header in headers if header.base_offset not in removed]
        if kept != headers:
            disk.replace(
                path, b"".join(content[at : at + header.size_bytes] for at, header in kept)
            )
            disk.replace(path.replace(".log", ".index"), b"")
            disk.replace(path.replace(".log", ".timeindex"), b"")
    for folder in (directory, partition):
        for name in disk.list(folder):
            # Without its inventory, the controller would take the directory for a stale clone.
            if "raftlog" in name and name != INVENTORY:
                disk.remove(f"{folder}/{name}")
    points = f"0\n1\n{TOPIC} 0 {point}\n"
    disk.replace(f"{directory}/{checkpoints.RECOVERY_POINTS}", points.encode())
    disk.replace(f"{directory}/{checkpoints.CLEANED_OFFSETS}", b"")
    if not is_clean:
        disk.remove(f"{directory}/{checkpoints.CLEAN_SHUTDOWN}")


async def check_records(scene: Scene, removed: set[int]) -> None:
    await scene.until(lambda: scene.leader() == 1 and not scene.log().damage)
    assert await scene.read() == [record for record in scene.written if record[0] not in removed]


@pytest.mark.parametrize("removed", ROUNDS.values(), ids=list(ROUNDS))
@pytest.mark.parametrize(
    ("is_clean", "point"),
    [
        pytest.param(True, COUNT, id="clean shutdown"),
        pytest.param(False, 12, id="crash, recovery point 12"),
        pytest.param(False, 3, id="crash, recovery point 3"),
        pytest.param(False, 0, id="crash, recovery point 0"),
    ],
)
@on_stage(**SETTINGS)
@pytest.mark.soak_except(
    "clean shutdown-start of a segment",
    "clean shutdown-whole segment",
    "crash, recovery point 12-before the last batch",
    "crash, recovery point 3-end of a segment",
    "crash, recovery point 0-several segments",
)
async def test_readers_get_all_that_is_left(
    scene: Scene, removed: set[int], is_clean: bool, point: int
) -> None:
    await scene.create(1, **COMPACTED)
    await scene.write(COUNT, key=b"key")
    await leave_as_kafka(scene, removed, is_clean=is_clean, point=point)
    await scene.start(1)
    await check_records(scene, removed)

    # This time the checkpoints are not Kafka's.
    await scene.cluster.kill(1, power_loss=True)
    await scene.start(1)
    await check_records(scene, removed)
    scrubber = scene.cluster.nodes[1].broker.repairs.scrubber
    number = scrubber.request(Selection(TOPIC))
    await scene.until(lambda: scrubber.finished_number >= number)
    assert not scene.log().damage


@on_stage(**SETTINGS)
async def test_a_gap_is_damage_in_a_topic_without_compaction(scene: Scene) -> None:
    await scene.create(1, **COMPACTED | {"cleanup_policy": "delete"})
    await scene.write(COUNT)
    await leave_as_kafka(scene, {2}, is_clean=False, point=0)
    await scene.start(1)
    await scene.until(lambda: scene.log().damage.has_no_copy)
    assert [(each.start_offset, each.end_offset) for each in scene.log().damage.ranges] == [(2, 3)]
    assert await scene.read(3) == scene.written[3:]
    forget_damage_errors(scene)


@pytest.mark.parametrize("policy", ["compact", "delete"])
@pytest.mark.parametrize("crashes_again", [False, True], ids=["one crash", "crashes again"])
@on_stage(3, **SETTINGS)
async def test_other_replicas_fill_a_gap(scene: Scene, policy: str, crashes_again: bool) -> None:
    """A power loss leaves the same files as a compaction."""
    await scene.create(1, 2, 3, **COMPACTED | {"cleanup_policy": policy})
    await scene.write(COUNT, key=b"key")
    await leave_as_kafka(scene, {6, 7, 8}, is_clean=False, point=3, node_id=2)
    if crashes_again:
        await scene.cluster.stop(1)  # Without the controller, the start only opens the logs.
        scene.cluster.start(2)
        await asyncio.sleep(3)
        await scene.cluster.kill(2, power_loss=True)
        await scene.start(1)
    await scene.start(2)
    await scene.until(lambda: scene.isr() == {1, 2, 3} and not scene.log(2).damage)
    await scene.move_to(2, 1, 3)
    assert await scene.read() == scene.written
    forget_damage_errors(scene)


@on_stage(3, **SETTINGS)
async def test_a_leader_with_a_gap_copies_from_a_follower(scene: Scene) -> None:
    await scene.create(1, 2, 3, **COMPACTED)
    await scene.write(COUNT, key=b"key")
    await leave_as_kafka(scene, {3, 4, 5}, is_clean=False, point=0, node_id=3)
    await leave_as_kafka(scene, set(), is_clean=False, point=0, node_id=2)
    await leave_as_kafka(scene, {6, 7, 8}, is_clean=False, point=0, node_id=1)
    await scene.start(1, 2, 3)
    await scene.until(lambda: scene.isr() == {1, 2, 3})
    await scene.until(lambda: not any(scene.log(node_id).damage for node_id in (1, 2, 3)))
    for replicas in ((1, 2, 3), (3, 2, 1)):
        await scene.move_to(*replicas)
        assert await scene.read() == scene.written
    forget_damage_errors(scene)


@on_stage(3, **SETTINGS)
async def test_replicas_keep_their_records_if_all_have_a_gap(scene: Scene) -> None:
    removed = {3, 4, 5}
    await scene.create(1, 2, 3, **COMPACTED)
    await scene.write(COUNT, key=b"key")
    for node_id in (3, 2, 1):
        await leave_as_kafka(scene, removed, is_clean=False, point=0, node_id=node_id)
    await scene.start(1, 2, 3)
    await scene.until(lambda: scene.isr() == {1, 2, 3} and scene.log().damage.has_no_copy)
    await scene.cluster.nodes[1].broker.repairs.accept_loss(Selection(TOPIC))
    await scene.until(lambda: not any(scene.log(node_id).damage for node_id in (1, 2, 3)))
    assert await scene.read() == [record for record in scene.written if record[0] not in removed]
    forget_damage_errors(scene)
