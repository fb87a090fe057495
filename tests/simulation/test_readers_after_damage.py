"""What consumers get after damage to the only replica. Under the virtual clock."""

from __future__ import annotations

import asyncio

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.batches import HEADER_BYTES, Record, encode_batch, iterate_headers
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.storage.damage.inspection import MISSING_REASON
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import T0, TOPIC, Scene, on_stage
from tests.simulation.cluster.damage.harms import CUT, MISSING, Harm
from tests.simulation.test_archived_backups import INTERVAL_S

NAME = TopicPartition(TOPIC, 0)
LOCAL = {"remote_storage_enable": "false", "segment_bytes": 2**20, "local_retention_bytes": -2}


def forget_damage_errors(scene: Scene) -> None:
    failures = scene.cluster.failures
    expected = ("is closed to readers", "no intact copy")
    failures[:] = [each for each in failures if not any(text in each for text in expected)]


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
    forget_damage_errors(scene)


async def lose(scene: Scene, *offsets: int) -> None:
    await damage_and_scrub(scene, *offsets)
    await scene.cluster.nodes[scene.leader()].broker.repairs.accept_loss(Selection(TOPIC))
    assert not scene.log().damage
    forget_damage_errors(scene)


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


async def write_transaction(scene: Scene, producer_id: int, value: bytes) -> None:
    replicas = scene.cluster.nodes[scene.leader()].broker.replicas
    producer = {"producer_id": producer_id, "producer_epoch": 0}
    batch = encode_batch([Record(0, T0, None, value)], **producer, transactional=True)
    verification = replicas.begin_verification(NAME, **producer, first_sequence=-1)
    await replicas.append_internal(NAME, batch, verification=verification)


async def end_transaction(scene: Scene, producer_id: int, *, committed: bool) -> None:
    replicas = scene.cluster.nodes[scene.leader()].broker.replicas
    marker = EndMarker(committed=committed, coordinator_epoch=0)
    await replicas.append_marker(NAME, producer_id=producer_id, producer_epoch=0, marker=marker)


@pytest.mark.parametrize(
    "lost", [(2,), (4,), (7,), (11,), (3,), (2, 3, 4), (2, 4), (2, 7), (2, 5, 11), (4, 5)], ids=str
)
@on_stage(nodes=2, **{"archive.exclude.topics": TOPIC})
async def test_transactions_keep_their_outcome_without_their_markers(
    scene: Scene, lost: tuple[int, ...]
) -> None:
    await scene.create(1, **LOCAL)
    await write_transaction(scene, 1, b"long")
    await write_transaction(scene, 2, b"first")
    await end_transaction(scene, 2, committed=True)
    await write_transaction(scene, 2, b"aborted")
    await end_transaction(scene, 2, committed=False)
    await end_transaction(scene, 1, committed=True)
    for committed in (True, False, True):
        await write_transaction(scene, 2, b"later")
        await end_transaction(scene, 2, committed=committed)
    right = [(0, b"long"), (1, b"first"), (6, b"later"), (10, b"later")]
    assert await scene.read() == right

    await lose(scene, *lost)
    assert await scene.read() == right
    await scene.move_to(2)  # This replica learns the outcomes from the batches alone.
    assert await scene.read() == right


@pytest.mark.parametrize("is_last", [True, False], ids=["marker last", "marker not last"])
@on_stage(nodes=2, **{"archive.exclude.topics": TOPIC})
async def test_a_transaction_waits_for_its_missing_marker(scene: Scene, is_last: bool) -> None:
    """The marker's segment is gone with its index. The producer's next commit must not count."""
    await scene.create(2, **LOCAL)
    await write_transaction(scene, 1, b"committed")
    await end_transaction(scene, 1, committed=True)
    await write_transaction(scene, 1, b"aborted")
    scene.log().roll()
    await end_transaction(scene, 1, committed=False)
    lost = scene.log().segments.active
    if not is_last:
        scene.log().roll()
        await scene.write(1)
    await scene.cluster.stop(2)
    for suffix in (".log", ".txnindex"):
        Harm(MISSING, range(0)).do(scene.cluster.disks[2], lost.path(suffix))
    await scene.start(2)
    await scene.until(lambda: scene.leader() == 2 and scene.log().damage.has_no_copy)
    await write_transaction(scene, 1, b"next")
    await end_transaction(scene, 1, committed=True)

    (found,) = await scene.fetch({0: 0})
    assert [header.base_offset for _, header in iterate_headers(bytes(found.records))] == [0, 1]
    (found,) = await scene.fetch({0: 2})
    assert found.error_code == ErrorCode.corrupt_message
    scene.cluster.failures.clear()  # The node has reported the loss.


@on_stage(nodes=2)
async def test_an_archived_transaction_waits_for_its_missing_marker(scene: Scene) -> None:
    await scene.create(2, remote_copy_lag_ms=-1, remote_copy_lag_bytes=-1)
    await write_transaction(scene, 1, b"aborted")
    await scene.write(4)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: f"/{5:020d}-" in key)
    scene.log().roll()
    await end_transaction(scene, 1, committed=False)
    await scene.until(lambda: scene.log().local_start_offset == 5)
    lost = scene.log().segments.holding(5)
    await scene.cluster.stop(2)
    Harm(CUT, range(1)).do(scene.cluster.disks[2], lost.path())
    Harm(MISSING, range(0)).do(scene.cluster.disks[2], lost.path(".txnindex"))
    await scene.start(2)
    await scene.until(lambda: scene.leader() == 2 and scene.log().damage.ranges)
    await write_transaction(scene, 1, b"next")
    await end_transaction(scene, 1, committed=True)

    while not (found := (await scene.fetch({0: 0}))[0]).error_code:
        assert not found.records
    scene.cluster.failures.clear()  # The node has reported the loss.


@pytest.mark.parametrize("first", [1, 2], ids=["producer 1 first", "producer 2 first"])
@pytest.mark.parametrize("rolls", [False, True], ids=["same segment", "new segment"])
@pytest.mark.parametrize("between", ["nothing", "same transaction", "next transaction"])
@on_stage(nodes=2, **{"archive.exclude.topics": TOPIC})
async def test_two_lost_commits_each_get_a_marker(
    scene: Scene, first: int, rolls: bool, between: str
) -> None:
    second = 3 - first
    await scene.create(1, **LOCAL)
    await write_transaction(scene, first, b"first")
    await write_transaction(scene, second, b"second")
    await end_transaction(scene, first, committed=True)
    if between == "nothing":
        await scene.write(1)
    else:
        await write_transaction(
            scene, first if between == "next transaction" else second, b"between"
        )
    if rolls:
        scene.log().roll()
    await end_transaction(scene, second, committed=True)
    await scene.write(1)

    await lose(scene, 2, 4)
    await end_transaction(scene, first, committed=False)
    await scene.move_to(2)  # This replica learns the outcomes from the batches alone.
    assert not [
        state for _, state in scene.log().producers.all() if state.transaction_start is not None
    ]
    committed = [0, 1, 5] if between == "next transaction" else [0, 1, 3, 5]
    assert [offset for offset, _ in await scene.read()] == committed


@on_stage()
async def test_a_topic_that_is_not_tiered_is_repaired_from_its_backup(scene: Scene) -> None:
    await scene.create(**LOCAL)
    for _ in range(2):
        await scene.write(20)
        await asyncio.sleep(2 * INTERVAL_S)
    await damage_and_scrub(scene, 1, 19, 20, 39)
    assert not scene.log().damage
    assert await scene.read() == scene.written


@on_stage(**{"archive.exclude.topics": TOPIC})
async def test_a_damaged_range_does_not_get_the_reason_of_another(scene: Scene) -> None:
    await scene.create(**LOCAL)
    await scene.write(6)
    await damage_and_scrub(scene, 1, 4)
    for _ in range(2):  # Later attempts keep the reasons.
        first, second = scene.log().damage.ranges
        assert "at offset 1 " in first.reason
        assert second.reason == MISSING_REASON
        await asyncio.sleep(5)
