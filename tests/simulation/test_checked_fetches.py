"""Checked fetches never return a damaged batch. Under the virtual clock."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.protocol.batches import HEADER_BYTES, iterate_headers
from raftlog.node.broker.replication.leader import cached_reads
from raftlog.node.storage.damage import batch_checks
from tests.simulation.cluster.archive.scenes import BATCH_BYTES, TOPIC, Scene, on_stage
from tests.simulation.test_readers_after_damage import LOCAL, forget_damage_errors

# These are positions in a batch: the lowest byte of each field.
BASE_OFFSET = 7
LENGTH = 11
LEADER_EPOCH = 15
RECORDS = HEADER_BYTES + 20
WITHOUT_BACKUP = {"archive.exclude.topics": TOPIC}


def flip(scene: Scene, offset: int, place: int, *, mask: int = 1) -> None:
    """Flip bits of a byte in the leader's batch that begins at `offset`."""
    segment = scene.log().segments.holding(offset)
    content = scene.cluster.disks[scene.leader()].read(segment.path())
    (start,) = (
        position for position, header in iterate_headers(content) if header.base_offset == offset
    )
    segment.file.write_at(start + place, (bytes([content[start + place] ^ mask]),))


async def fetch_after_repair(scene: Scene, offset: int, *, size_bytes: int = 1 << 20) -> bytes:
    """Return the first batches that a consumer gets if it retries after errors."""
    for _ in range(200):
        (found,) = await scene.fetch({0: offset}, size_bytes=size_bytes)
        if found.records:
            forget_damage_errors(scene)
            return bytes(found.records)
        assert found.error_code in (
            ErrorCode.none,
            ErrorCode.kafka_storage_error,
            ErrorCode.not_leader_or_follower,
        )
    raise AssertionError("the consumer gets no records")


@pytest.mark.parametrize(
    "count_max",
    [2, cached_reads.CHECKED_AT_ONCE_MAX],
    ids=["two checked at once", "default limit"],
)
@pytest.mark.parametrize(
    "place",
    [BASE_OFFSET, LENGTH, LEADER_EPOCH, RECORDS],
    ids=["base offset", "length", "leader epoch", "records"],
)
@on_stage(nodes=2, **WITHOUT_BACKUP)
async def test_a_fetch_has_only_intact_batches(scene: Scene, place: int, count_max: int) -> None:
    await scene.create(1, 2, **LOCAL)
    await scene.write(5)
    with mock.patch.object(cached_reads, "CHECKED_AT_ONCE_MAX", count_max):
        intact = await fetch_after_repair(scene, 0)
        flip(scene, 3, place)
        assert intact.startswith(await fetch_after_repair(scene, 0))
        assert intact.endswith(await fetch_after_repair(scene, 3))


@on_stage(nodes=2, **WITHOUT_BACKUP)
async def test_a_batch_does_not_pass_with_the_epoch_of_the_one_before(scene: Scene) -> None:
    await scene.create(1, 2, **LOCAL)
    await scene.write(2)
    await scene.move_to(2, 1)
    await scene.write(2)
    assert scene.log().epochs.entries() == [(0, 0), (1, 2)]
    intact = await fetch_after_repair(scene, 0)
    flip(scene, 2, LEADER_EPOCH)
    assert await fetch_after_repair(scene, 0) == intact


@on_stage(nodes=2, **WITHOUT_BACKUP)
async def test_a_single_batch_does_not_pass_with_a_lower_offset(scene: Scene) -> None:
    await scene.create(1, 2, **LOCAL)
    await scene.write(3, records=3)
    intact = await fetch_after_repair(scene, 3, size_bytes=1)
    assert await fetch_after_repair(scene, 4, size_bytes=1) == intact
    flip(scene, 3, BASE_OFFSET)
    assert await fetch_after_repair(scene, 3, size_bytes=1) == intact


@on_stage(nodes=2, **WITHOUT_BACKUP)
async def test_a_batch_does_not_pass_if_segments_change_during_its_check(scene: Scene) -> None:
    await scene.create(1, 2, **LOCAL)
    await scene.write(5)
    intact = await fetch_after_repair(scene, 0)
    flip(scene, 3, RECORDS)
    log = scene.log()
    check = log.check

    def change() -> None:
        log.segments.changes += 1

    async def check_during_a_change(*arguments, **options) -> None:
        log.check = check
        asyncio.get_running_loop().call_soon(change)
        await check(*arguments, **options)

    log.check = check_during_a_change
    with mock.patch.object(batch_checks, "BATCHES_PER_SLICE", 1):  # It pauses after each batch.
        assert intact.startswith(await fetch_after_repair(scene, 0))
    assert log.check == check


@pytest.mark.parametrize(
    ("count", "offset"),
    [
        pytest.param(2, 3, id="the first batch of the leader's epoch"),
        pytest.param(1, 3, id="the only batch of the leader's epoch"),
        pytest.param(2, 2, id="the last batch of the epoch before"),
        pytest.param(2, 1, id="an earlier batch"),
    ],
)
@on_stage(nodes=3, **WITHOUT_BACKUP)
async def test_a_follower_replicates_no_flipped_epoch(
    scene: Scene, count: int, offset: int
) -> None:
    """The false epoch is one that the follower expects."""
    await scene.create(1, 2, 3, **LOCAL)
    await scene.write(1)
    await scene.cluster.stop(3)
    await scene.write(2)
    await scene.cluster.stop(1)
    await scene.start(1)
    await scene.until(lambda: scene.isr() == {1, 2})
    await scene.write(count)
    (old, _), (new, _) = entries = scene.log().epochs.entries()
    intact = stored_bytes(scene, 2)
    flip(scene, offset, LEADER_EPOCH, mask=old ^ new)

    await scene.start(3)
    await scene.until(lambda: scene.isr() == {1, 2, 3})
    forget_damage_errors(scene)
    assert scene.log(3).epochs.entries() == entries
    assert stored_bytes(scene, 3) == intact


def stored_bytes(scene: Scene, node_id: int) -> bytes:
    segments = scene.log(node_id).segments.from_offset(0)
    return b"".join(scene.cluster.disks[node_id].read(segment.path()) for segment in segments)


@on_stage(nodes=2, **WITHOUT_BACKUP, **{"log.cleaner.backoff.ms": 100})
async def test_a_compacted_log_does_not_hold_up_a_followers_other_partitions(scene: Scene) -> None:
    """The inspection of a large segment takes seconds, and one fetch has all partitions."""
    compacted = {"cleanup_policy": "compact", "segment_bytes": 1024, "min_cleanable_dirty_ratio": 0}
    await scene.create(1, 2, partitions=2, **LOCAL | compacted)
    await scene.write(10, key=b"key")
    for replicas in ((2, 1), (1, 2), (1,)):  # The records are of an earlier epoch after this.
        await scene.move_to(*replicas)
    log = scene.log()
    await scene.until(lambda: log.segments.size_bytes < 5 * BATCH_BYTES)
    await scene.write(1, partition=1, key=b"key")
    inspect = log.inspect
    is_inspecting = asyncio.Event()

    async def inspect_slowly(*arguments, **options):
        is_inspecting.set()
        await asyncio.sleep(10)
        return await inspect(*arguments, **options)

    log.inspect = inspect_slowly
    moving = asyncio.create_task(scene.move_to(1, 2))
    await is_inspecting.wait()
    start_s = scene.cluster.loop.time()
    await scene.write(3, partition=1, key=b"key")
    assert scene.cluster.loop.time() - start_s < 1
    log.inspect = inspect
    await moving
    assert stored_bytes(scene, 2) == stored_bytes(scene, 1)
