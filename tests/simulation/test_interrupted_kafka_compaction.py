"""The only replica starts on a log that Apache Kafka was compacting. Under the virtual clock.

Kafka replaces segments one by one, and writes the cleaner's checkpoint when all are done. It writes
the recovery points once a minute, and at a clean stop.
"""

from __future__ import annotations

import pytest

from raftlog.broker.repair.scrubber import Selection
from raftlog.protocol.batches import iterate_headers
from raftlog.storage import checkpoints
from raftlog.storage.inventory import INVENTORY
from tests.simulation.cluster.tiering.scenes import TOPIC, Scene, on_stage
from tests.simulation.test_readers_after_damage import forget_damage_errors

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


async def leave_as_kafka(scene: Scene, removed: set[int], *, is_clean: bool, point: int) -> None:
    """Stop the node, and change its files to what Kafka leaves."""
    paths = [segment.path() for segment, _ in scene.log().segments.rolled()]
    await scene.cluster.stop(1)
    disk = scene.cluster.disks[1]
    partition = paths[0].rpartition("/")[0]
    directory = partition.rpartition("/")[0]
    for path in paths:
        content = disk.read(path)
        headers = list(iterate_headers(content))
        kept = [(at, header) for at, header in headers if header.base_offset not in removed]
        if kept != headers:
            disk.replace(path, b"".join(content[at : at + header.size_bytes] for at, header in kept))
            disk.replace(path.replace(".log", ".index"), b"")
            disk.replace(path.replace(".log", ".timeindex"), b"")
    for folder in (directory, partition):
        for name in disk.list(folder):
            # Without its inventory, the controller would take the directory for an old copy.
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
@pytest.mark.parametrize(("is_clean", "point"), [(True, COUNT), (False, 12), (False, 3), (False, 0)])
@on_stage(**SETTINGS)
async def test_readers_get_all_that_is_left(scene: Scene, removed: set[int], is_clean: bool, point: int) -> None:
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
