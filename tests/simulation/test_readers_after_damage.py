"""What consumers get after damage to the only replica. Under the virtual clock."""

from __future__ import annotations

from raftlog.broker.repair.scrubber import Selection
from raftlog.protocol.batches import HEADER_BYTES, iterate_headers
from tests.simulation.cluster.tiering.scenes import TOPIC, Scene, on_stage

LOCAL = {"remote_storage_enable": "false", "segment_bytes": 2**20, "local_retention_bytes": -2}


async def damage_and_scrub(scene: Scene, *offsets: int) -> None:
    """Damage the batches that begin at these offsets, on the leader."""
    node_id = scene.leader()
    for offset in offsets:
        segment = scene.log().segments.holding(offset)
        headers = iterate_headers(scene.cluster.disks[node_id].read(segment.path()))
        (position,) = (position for position, header in headers if header.base_offset == offset)
        segment.file.write_at(position + HEADER_BYTES, (b"damage",))
    scrubber = scene.cluster.nodes[node_id].broker.repairs.scrubber
    number = scrubber.request(Selection(TOPIC))
    await scene.until(lambda: scrubber.finished_number >= number)


async def lose(scene: Scene, *offsets: int) -> None:
    await damage_and_scrub(scene, *offsets)
    await scene.cluster.nodes[scene.leader()].broker.repairs.accept_loss(Selection(TOPIC))
    assert not scene.log().damage


async def restart_leader(scene: Scene) -> None:
    node_id = scene.leader()
    await scene.cluster.stop(node_id)
    await scene.start(node_id)
    await scene.until(lambda: scene.leader() == node_id)


@on_stage(nodes=3, **{"archive.exclude.topics": TOPIC})
async def test_placeholders_are_not_sent_by_any_replica(scene: Scene) -> None:
    async def record_counts() -> list[int]:
        (found,) = await scene.fetch({0: 0})
        return [header.record_count for _, header in iterate_headers(bytes(found.records))]

    await scene.create(1, **LOCAL)
    await scene.write(4)
    await lose(scene, 1)
    await lose(scene, 2)
    assert await record_counts() == [1, 1]
    await restart_leader(scene)
    assert await record_counts() == [1, 1]
    await scene.move_to(2)
    assert await record_counts() == [1, 1]
    await restart_leader(scene)
    assert await record_counts() == [1, 1]
