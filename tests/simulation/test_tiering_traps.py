"""Ten mistakes that other implementations of tiered storage have made, each in a simulation."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest

from raftlog.base.errors import ErrorCode
from raftlog.base.slices import at_once
from raftlog.node.broker.archive import snapshots
from raftlog.node.broker.archive.metadata_topic import MetadataTopic
from raftlog.node.broker.replication.leader.archive_fetches import READS_PER_FETCH_MAX
from raftlog.node.core.archive.catalog import SNAPSHOT_FILE, SNAPSHOT_KEY, Catalog, CatalogPosition
from raftlog.node.core.archive.segments import RemoteSegment
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import (
    BATCH_BYTES,
    T0,
    TOPIC,
    VALUE_BYTES,
    Scene,
    on_stage,
)
from tests.simulation.cluster.archive.stored import batches_in
from tests.simulation.cluster.clients import EARLIEST, LATEST
from tests.simulation.cluster.mutants import MUTANTS
from tests.simulation.cluster.planting import around

pytestmark = pytest.mark.failover

RETENTION_CHECKS_S = 3.0


def is_manifest_write(method: str, key: str) -> bool:
    return method == "put" and key.startswith(TOPIC) and key.endswith("manifest")


@on_stage(3)
async def test_a_new_leader_counts_no_segment_twice(scene: Scene) -> None:
    """KAFKA-20732."""
    await scene.create(2, 3, retention_bytes=12 * BATCH_BYTES, local_retention_bytes=-2)
    await scene.write(12)
    await scene.until_uploaded()
    await scene.cluster.stop(3)
    await scene.start(3)
    await scene.move_to(3, 2)
    await asyncio.sleep(RETENTION_CHECKS_S)
    assert await scene.read() == scene.written
    await scene.write(6)
    await scene.until(lambda: scene.log().log_start_offset > 0)
    await asyncio.sleep(RETENTION_CHECKS_S)
    assert 3 < await scene.offset(EARLIEST) <= 6


@on_stage()
async def test_failed_uploads_do_not_count_and_are_deleted(scene: Scene) -> None:
    """KAFKA-17062, KAFKA-17428."""
    await scene.create(retention_bytes=9 * BATCH_BYTES)
    await scene.write(6)
    await scene.until_remote()
    good_count = len(scene.segments())
    scene.store.set_fault(StoreFault.DOWN, only=is_manifest_write)
    await scene.write(3)
    for failed_count in (1, 2, 3):
        await scene.until(lambda count=failed_count: len(scene.segments()) == good_count + count)
        await scene.cluster.kill(1)
        await scene.start(1)
    scene.store.set_fault(None)
    await scene.until(lambda: all(len(objects) == 3 for objects in scene.segments().values()))
    await asyncio.sleep(RETENTION_CHECKS_S)
    assert await scene.read() == scene.written
    assert sum(len(objects["log"]) for objects in scene.segments().values()) == 9 * BATCH_BYTES


async def hang_an_upload_of_a_former_leader(scene: Scene) -> str:
    """Return how the keys of its objects begin.

    Node 3 leads then, and no manifest can be written.
    """
    await scene.create(2, 3, local_retention_bytes=-1)
    scene.store.set_fault(StoreFault.HANGS, only=is_manifest_write)
    await scene.write(2)
    await scene.until(lambda: scene.store.faults)
    (key,) = scene.keys(".log")
    await scene.write(7)
    await scene.move_to(3, 2)
    return key.removesuffix(".log")


@on_stage(3)
async def test_overlapping_segments_are_read_once_and_all_deleted(scene: Scene) -> None:
    """KAFKA-16511, KAFKA-16890."""
    former = await hang_an_upload_of_a_former_leader(scene)
    await scene.until(lambda: len(scene.keys(".log")) == 2)
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: is_manifest_write(method, key) and not key.startswith(former),
    )
    await asyncio.sleep(1)
    scene.store.set_fault(None)
    await scene.configure(local_retention_bytes=0, retention_bytes=9 * BATCH_BYTES)
    await scene.until_remote()
    await asyncio.sleep(RETENTION_CHECKS_S)
    assert sum(len(objects["log"]) for objects in scene.segments().values()) > 9 * BATCH_BYTES
    assert await scene.read() == scene.written
    await scene.configure(retention_ms=1)
    await scene.until(lambda: not scene.segments())
    assert await scene.offset(EARLIEST) == 9


@on_stage(3)
async def test_a_former_leader_deletes_what_it_has_written_after_the_deletion(scene: Scene) -> None:
    former = await hang_an_upload_of_a_former_leader(scene)
    scene.store.set_fault(
        StoreFault.HANGS,
        only=lambda method, key: is_manifest_write(method, key) and key.startswith(former),
    )
    await scene.until(lambda: not any(key.startswith(former) for key in scene.keys("")))
    scene.store.set_fault(None)
    await asyncio.sleep(2)
    assert not any(key.startswith(former) for key in scene.keys(""))


@on_stage(3, unclean_recovery_timeout_ms=1000)
async def test_records_that_an_unclean_election_has_lost_are_not_served(scene: Scene) -> None:
    """KAFKA-15241."""
    await scene.create(2, 3, unclean_leader_election_enable="true", min_insync_replicas=1)
    await scene.write(4)
    await scene.cluster.stop(3)
    await scene.write(8)
    await scene.until_remote()
    await scene.cluster.stop(2)
    await scene.start(3)
    await scene.until(lambda: scene.leader() == 3)
    del scene.written[4:]
    await scene.write(9)
    await scene.until_remote()
    assert await scene.read() == scene.written
    await scene.start(2)
    await scene.move_to(2, 3)
    assert await scene.read() == scene.written
    await scene.configure(retention_ms=1)
    await scene.until(lambda: not scene.segments())


@on_stage(3)
async def test_a_new_leader_that_has_missed_deletions_moves_its_start(scene: Scene) -> None:
    """KAFKA-15351, KAFKA-16146."""
    await scene.create(2, 3, min_insync_replicas=1)
    await scene.write(9)
    await scene.until_remote(3)
    scene.cluster.network.cut(2, 3)
    await scene.configure(retention_bytes=3 * BATCH_BYTES)
    await scene.until(
        lambda: (
            sum(len(objects.get("log", b"")) for objects in scene.segments().values())
            < 6 * BATCH_BYTES
        )
    )
    await scene.configure(retention_bytes=-1)
    start = scene.log(2).log_start_offset
    assert scene.log(3).log_start_offset == 0 < start
    await scene.cluster.stop(2)
    await scene.until(lambda: scene.leader() == 3 and scene.log().log_start_offset == start)
    assert (await scene.fetch({0: 0}))[0].error_code == ErrorCode.offset_out_of_range
    assert await scene.read(start) == scene.written[start:]
    await scene.cluster.stop(3)
    await scene.start(3)
    assert scene.log(3).log_start_offset == start


@pytest.mark.parametrize("is_marker_local", [True, False], ids=["local marker", "archived marker"])
@on_stage()
async def test_aborted_records_are_hidden_wherever_their_marker_is(
    scene: Scene, is_marker_local: bool
) -> None:
    """KIP-1058, redpanda #7819."""
    await scene.create(local_retention_bytes=BATCH_BYTES if is_marker_local else 0)
    producer = scene.transactional("aborting")

    async def work() -> bool:
        await producer.write(TOPIC, 0, [(None, bytes(VALUE_BYTES))])
        await scene.write(10)
        return False

    assert await producer.transact(work) == "fail"
    await scene.until(lambda: scene.log().local_start_offset >= (9 if is_marker_local else 12))
    assert await scene.read(size_bytes=1) == scene.written
    count = scene.archive_manager().archive.fetches.count
    assert await scene.read() == scene.written
    assert scene.archive_manager().archive.fetches.count == count


@on_stage()
async def test_one_fetch_reads_many_remote_partitions_within_its_limits(scene: Scene) -> None:
    """KAFKA-14915, KAFKA-19763."""
    count = 20
    await scene.create(partitions=count)
    for partition in range(count):
        await scene.write(2, partition=partition)
    for partition in range(count):
        await scene.until_remote(partition=partition)
    found = await scene.fetch(dict.fromkeys(range(count), 0), size_bytes=BATCH_BYTES)
    assert [len(each.records or b"") for each in found] == [BATCH_BYTES] * READS_PER_FETCH_MAX + [
        0
    ] * (count - READS_PER_FETCH_MAX)


@on_stage(remote_list_offsets_request_timeout_ms=1000)
async def test_a_slow_read_finishes_into_the_cache_and_holds_up_nothing(scene: Scene) -> None:
    """KIP-1018, KAFKA-15859."""
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    scene.store.set_fault(StoreFault.SLOW, only=lambda method, key: key.startswith(TOPIC))
    (found,) = await scene.fetch({0: 0})
    assert not found.error_code
    assert not found.records
    assert await scene.offset(T0 + 4) is ErrorCode.request_timed_out
    assert await scene.offset(LATEST) == 6
    assert await scene.read() == scene.written


@pytest.mark.parametrize(
    "snapshot", ["current", "stale", "torn", "foreign", "ahead", "of another history"]
)
@on_stage()
async def test_a_start_reads_only_what_a_valid_snapshot_lacks(scene: Scene, snapshot: str) -> None:
    """KIP-1266."""
    disk = scene.cluster.disks[1]
    path = f"/node-1/{SNAPSHOT_FILE}"
    contents = []
    await scene.create()
    for _ in range(2):
        await scene.write(4)
        await scene.until_remote()
        await scene.cluster.stop(1)
        contents.append(disk.read(path))
        if len(contents) == 1:
            await scene.start(1)
    stale, current = (at_once(Catalog.from_snapshot(content)) for content in contents)
    stale_count = stale.positions[0].offset
    count = current.positions[0].offset
    if snapshot == "foreign":
        stale.topic_id = scene.cluster.newest.topics[TOPIC].topic_id
        stale.positions = current.positions
    elif snapshot in ("ahead", "of another history"):
        stale.positions[0] = (
            CatalogPosition(count + 5, current.positions[0].epoch)
            if snapshot == "ahead"
            else CatalogPosition(count, stale.positions[0].epoch)
        )
    disk.replace(
        path,
        {"current": contents[1], "torn": contents[1][:-9]}.get(snapshot)
        or at_once(stale.to_snapshot()),
    )
    with mock.patch.object(Catalog, "replay", autospec=True, side_effect=Catalog.replay) as replay:
        await scene.start(1)
        assert await scene.read() == scene.written
    assert replay.call_count == {"current": 0, "stale": count - stale_count}.get(snapshot, count)


@pytest.mark.parametrize(
    "snapshot",
    ["valid", "missing", "torn", "foreign", "ahead", "of a copy", "of more partitions", "hanging"],
)
@on_stage(2)
async def test_a_broker_without_a_snapshot_begins_with_a_valid_one_from_the_archive(
    scene: Scene, snapshot: str
) -> None:
    with mock.patch.object(snapshots, "RECORDS_MIN", 1):
        await scene.create(1)
        await scene.write(12)
        await scene.until_remote()
        catalog = await scene.archive_manager(1).archive.topic.sync()
        await scene.until(
            lambda: scene.store.objects.get(SNAPSHOT_KEY) == at_once(catalog.to_snapshot())
        )
    await scene.write(3)
    await scene.until_remote()
    await scene.cluster.stop(2)
    scene.cluster.disks[2].remove(f"/node-2/{SNAPSHOT_FILE}")
    shared = at_once(Catalog.from_snapshot(scene.store.objects[SNAPSHOT_KEY]))
    (position,) = shared.positions.values()
    if snapshot != "valid":
        shared.partitions.clear()
    if snapshot == "foreign":
        shared.topic_id = scene.cluster.newest.topics[TOPIC].topic_id
    wrong = {
        "ahead": {0: position._replace(offset=1000)},
        "of a copy": {0: position._replace(crc=position.crc ^ 1)},
        "of more partitions": {1: position},
    }
    shared.positions |= wrong.get(snapshot, {})
    scene.store.objects[SNAPSHOT_KEY] = at_once(shared.to_snapshot())[
        : -9 if snapshot == "torn" else None
    ]
    if snapshot == "missing":
        del scene.store.objects[SNAPSHOT_KEY]

    async def get(right, self, key, **where):
        return await (
            asyncio.Future()
            if snapshot == "hanging" and key == SNAPSHOT_KEY
            else right(self, key, **where)
        )

    with (
        around(type(scene.archive_manager(1).archive.store), "get", get),
        mock.patch.object(
            snapshots, "_is_many", lambda count, own: count > 0 and not own.positions
        ),
        mock.patch.object(Catalog, "replay", autospec=True, side_effect=Catalog.replay) as replay,
    ):
        await scene.start(2)
        found = await scene.archive_manager(2).archive.topic.sync()
    assert at_once(found.to_snapshot()) == at_once(catalog.to_snapshot())
    assert replay.call_count == catalog.record_count - position.offset * (snapshot == "valid") > 0


@on_stage()
async def test_a_topic_that_was_compacted_is_read_across_its_holes(scene: Scene) -> None:
    """KAFKA-15388."""
    await scene.create(
        cleanup_policy="compact", remote_storage_enable="false", local_retention_bytes=-2
    )
    for number in range(6):
        await scene.write(1, key=b"%d" % number)
        await scene.write(4, key=b"same")
    await scene.until(lambda: scene.log().segments.size_bytes < 14 * BATCH_BYTES)
    await scene.configure(cleanup_policy="delete")
    await asyncio.sleep(2)
    before = await scene.read()
    await scene.configure(remote_storage_enable="true", local_retention_bytes=0)
    await scene.until_remote()
    assert sum(1 for objects in scene.segments().values() for _ in batches_in(objects["log"])) < 30
    for offset in range(30):
        assert await scene.read(offset) == [record for record in before if record[0] >= offset]


@on_stage()
async def test_a_missing_object_is_an_outage_and_no_deletion(scene: Scene) -> None:
    await scene.create()
    await scene.write(3)
    await scene.until_remote()
    scene.store.set_fault(StoreFault.MISSING)
    assert (await scene.fetch({0: 0}))[0].error_code == ErrorCode.kafka_storage_error
    scene.store.set_fault(None)
    assert await scene.read() == scene.written


def _without_epochs() -> object:
    return mock.patch.object(
        RemoteSegment, "agreed_end", lambda self, epochs, offset: self.end_offset
    )


def _snapshot_trusted() -> object:
    async def wrong(right, self, topic, index, end_offset):
        return self.catalog.positions.get(
            index, CatalogPosition()
        ).offset >= end_offset or await right(self, topic, index, end_offset)

    return around(MetadataTopic, "_read", wrong)


@pytest.mark.long
@pytest.mark.parametrize(
    ("planted", "test", "arguments"),
    [
        pytest.param(
            _without_epochs,
            test_records_that_an_unclean_election_has_lost_are_not_served,
            {},
            id="without epochs",
        ),
        pytest.param(
            _snapshot_trusted,
            test_a_start_reads_only_what_a_valid_snapshot_lacks,
            {"snapshot": "of another history"},
            id="snapshot trusted",
        ),
        pytest.param(
            MUTANTS["segments-counted-twice"].planted,
            test_a_new_leader_counts_no_segment_twice,
            {},
            id="segments counted twice",
        ),
        pytest.param(
            MUTANTS["unfinished-uploads-stay"].planted,
            test_failed_uploads_do_not_count_and_are_deleted,
            {},
            id="unfinished uploads stay",
        ),
        pytest.param(
            MUTANTS["missing-object-taken-for-deleted"].planted,
            test_a_missing_object_is_an_outage_and_no_deletion,
            {},
            id="missing object taken for deleted",
        ),
        pytest.param(
            MUTANTS["aborted-only-from-one-segment"].planted,
            test_aborted_records_are_hidden_wherever_their_marker_is,
            {"is_marker_local": True},
            id="aborted only from one segment",
        ),
    ],
)
def test_these_tests_notice_their_mistake(planted, test, arguments) -> None:
    with planted(), pytest.raises(AssertionError):
        test(**arguments)
