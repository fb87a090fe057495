"""Backups of partitions that are not tiered, the schemas before them, and the brokers' progress.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from typing import Any
from unittest import mock

import pytest

from raftlog.base.ids import TRANSACTION_STATE_TOPIC, TopicPartition
from raftlog.base.protocol.batches import Record, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.slices import at_once
from raftlog.node.broker.archive import partition_backup as copying
from raftlog.node.core.archive.backups import BACKUPS, HEAD, Head, backup_key, parse_key
from raftlog.node.core.archive.progress import PROGRESS, PartitionPosition, positions_of
from raftlog.node.core.archive.status import PartitionStatus
from raftlog.node.storage.archive.archived_backups import list_backups, read_head, read_reports
from raftlog.node.storage.compaction.compaction_round import CompactionRound
from raftlog.ops.restore.sources import read_whole
from raftlog.testing.simulation.memory_store import StoreFault
from tests.seeds import seeds, sized
from tests.simulation.cluster.archive.scenes import (
    BATCH_BYTES,
    BROKER_CONFIGS,
    T0,
    TOPIC,
    Scene,
    on_stage,
)
from tests.simulation.cluster.archive.stored import batches_in
from tests.simulation.cluster.archive.watch import TierWatch
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.records import committed_of, seen_in

INTERVAL_S = 3.0
GRACE_S = 3 * INTERVAL_S
PLAIN = {"remote_storage_enable": "false", "local_retention_bytes": -2, "retention_ms": -1}
COMPACTED = PLAIN | {
    "cleanup_policy": "compact",
    "delete_retention_ms": 0,
    "min_cleanable_dirty_ratio": 0.01,
}
SCHEMAS = "_schemas"


def keys(scene: Scene, suffix: str = "", topic: str = TOPIC) -> list[str]:
    return sorted(
        key
        for key in scene.store.objects
        if key.startswith(f"{BACKUPS}{topic}-") and key.endswith(suffix)
    )


def head_at(scene: Scene, key: str) -> Head:
    return Head.decode(*parse_key(key)[:2], scene.store.objects[key])


def newest(scene: Scene, topic: str = TOPIC) -> Head | None:
    return head_at(scene, found[-1]) if (found := keys(scene, HEAD, topic)) else None


async def until_backed_up(scene: Scene) -> Head:
    await scene.until(
        lambda: (head := newest(scene)) and head.end_offset == scene.log().log_end_offset
    )
    return newest(scene)


async def restored(scene: Scene) -> list[tuple[int, bytes | None]]:
    """Return the offsets and values that a restore would read."""
    store = scene.store.client()
    ((name, listing),) = [
        each for each in (await list_backups(store)).items() if each[0].topic == TOPIC
    ]
    head = await read_head(store, name, listing, notice=pytest.fail)
    parts = [
        part
        for piece in head.pieces
        async for part in read_whole(store, backup_key(name, piece.stamp), piece.size_bytes)
    ]
    content = b"".join(batch.content for part in parts for batch in part)
    return [
        (record.offset, record.value)
        for record in seen_in(content)[0]
        if record.offset >= head.start_offset
    ]


async def position(scene: Scene) -> PartitionPosition | None:
    return positions_of(await read_reports(scene.store.client(), notice=pytest.fail)).get(
        (scene.cluster.newest.topics[TOPIC].topic_id, 0)
    )


def status(scene: Scene) -> PartitionStatus:
    return next(
        each
        for each in at_once(scene.archive_manager().status()).partitions
        if each.name == (TOPIC, 0)
    )


def requests_for(scene: Scene, prefix: str) -> list[tuple[str, str]]:
    """Return a list that gets the requests below a prefix from now on."""
    found: list[tuple[str, str]] = []
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: key.startswith(prefix) and bool(found.append((method, key))),
    )
    return found


async def put(scene: Scene, key: bytes, value: bytes | None, topic: str = TOPIC) -> None:
    topics = [
        {
            "name": topic,
            "partition_data": [{"index": 0, "records": encode_batch([Record(0, T0, key, value)])}],
        }
    ]
    answer = await scene.ask(
        await scene.leader_port(topic, 0),
        ApiKey.PRODUCE,
        {"acks": -1, "timeout": 4500, "topic_data": topics},
    )
    assert not answer.responses[0].partition_responses[0].error_code


def table_of(content: bytes) -> dict[bytes | None, bytes]:
    """Return the keys and values of a log after a restore has aborted its open transactions."""
    batches = list(batches_in(content))
    ended = set()
    for batch in reversed(batches.copy()):
        attributes = batch.content[22]
        producer_id = batch.content[43:51]
        if attributes & 0x20:
            ended.add(producer_id)
        elif attributes & 0x10 and producer_id not in ended:
            batches.remove(batch)
    table = {
        record.key: record.value
        for record in committed_of(b"".join(batch.content for batch in batches))
    }
    return {key: value for key, value in table.items() if value is not None}


# --- Backups ---


@on_stage(3)
async def test_a_backup_is_continued_by_the_next_leader_and_costs_nothing_while_idle(
    scene: Scene,
) -> None:
    await scene.create(1, 2, **PLAIN)
    for _ in range(2):
        await scene.write(4)
        start_s = scene.cluster.loop.time()
        first = await until_backed_up(scene)
    assert scene.cluster.loop.time() - start_s < INTERVAL_S
    await scene.move_to(2, 1)
    await scene.write(1)
    second = await until_backed_up(scene)
    assert second.pieces[:-1] == first.pieces
    assert second.pieces[-1].size_bytes == BATCH_BYTES
    assert await restored(scene) == scene.written
    await scene.until(lambda: len(keys(scene)) == 1 + 3 * len(second.pieces))
    await asyncio.sleep(GRACE_S + 1)
    requests = requests_for(scene, BACKUPS)
    await asyncio.sleep(GRACE_S + 1)
    assert not requests
    assert len([key for key in scene.store.objects if key.startswith(PROGRESS)]) <= 3 * 4
    assert (status(scene).unarchived_ms, status(scene).remote[:2]) == (
        0,
        (len(second.pieces), 9 * BATCH_BYTES),
    )


@on_stage(archive_interval_ms=60_000)
async def test_deleted_records_are_reported_soon_and_a_clean_stop_uploads_the_rest(
    scene: Scene,
) -> None:
    await scene.create(partitions=2, **PLAIN)
    await asyncio.sleep(5)
    await scene.write(6)
    await scene.delete_records(2)
    await asyncio.sleep(5)
    found = await position(scene)
    assert (found.start_offset, found.archived_end, found.high_watermark) == (2, 2, 6)
    assert not keys(scene)
    written_ms = scene.archive_manager().archive.clock.wall_ms()
    await scene.cluster.stop(1)
    found = await position(scene)
    assert await restored(scene) == scene.written[2:]
    assert found.archived_end == 6
    assert found.complete_ms >= written_ms


@on_stage(archive_interval_ms=60_000)
async def test_a_clean_stop_uploads_the_rest_of_a_tiered_partition(scene: Scene) -> None:
    await scene.create()
    await asyncio.sleep(5)
    await scene.write(1)
    await scene.cluster.stop(1)
    assert len(scene.keys("manifest")) == 1
    assert (await position(scene)).archived_end == 1


@on_stage()
async def test_pieces_below_the_start_go_after_the_grace_time(scene: Scene) -> None:
    await scene.create(**PLAIN)
    for _ in range(2):
        await scene.write(3)
        await until_backed_up(scene)
    first = keys(scene, ".log")[0]
    await scene.delete_records(4)
    await scene.until(lambda: newest(scene).start_offset == 4)
    await asyncio.sleep(GRACE_S - 1)
    assert first in scene.store.objects
    await scene.until(lambda: first not in scene.store.objects)
    assert await restored(scene) == scene.written[4:]


@on_stage(archive_interval_ms=500)
async def test_small_pieces_are_merged_and_large_ranges_are_cut(scene: Scene) -> None:
    await scene.create(**PLAIN)
    with mock.patch.multiple(copying, SMALL_BYTES=BATCH_BYTES, PIECE_BYTES=20 * BATCH_BYTES):
        scene.store.set_fault(StoreFault.DOWN)
        await scene.write(30)
        scene.store.set_fault(None)
        large = (await until_backed_up(scene)).pieces
        for _ in range(17):
            await scene.write(1)
            head = await until_backed_up(scene)
    assert 2 <= len(large) <= 3
    assert head.pieces[: len(large)] == large
    assert len(head.pieces) == len(large) + 1
    assert await restored(scene) == scene.written


@pytest.mark.parametrize("suffix", [".log", ".rsm-manifest", HEAD])
@on_stage()
async def test_a_backup_with_a_lost_or_damaged_object_heals(scene: Scene, suffix: str) -> None:
    await scene.create(**PLAIN)
    await scene.write(4)
    before = await until_backed_up(scene)
    if suffix == HEAD:
        await scene.cluster.stop(1)
        scene.store.objects[keys(scene, HEAD)[-1]] += b"?"
        await scene.start(1)
        await scene.until(lambda: parse_key(keys(scene, HEAD)[-1])[1] > before.stamp)
    else:
        del scene.store.objects[keys(scene, suffix)[0]]
        await scene.until(lambda: newest(scene).stamp > before.stamp)
    assert await restored(scene) == scene.written


@on_stage(3, unclean_recovery_timeout_ms=1000, archive_deleted_topics_retention_ms=25_000)
async def test_records_that_an_unclean_election_has_lost_stay_for_a_time(scene: Scene) -> None:
    await scene.create(2, 3, unclean_leader_election_enable="true", min_insync_replicas=1, **PLAIN)
    await scene.write(4)
    await scene.cluster.stop(3)
    await scene.write(4)
    await until_backed_up(scene)
    lost = keys(scene, ".log")
    await scene.cluster.stop(2)
    await scene.start(3)
    await scene.until(lambda: scene.leader() == 3)
    del scene.written[4:]
    await scene.write(5)
    await until_backed_up(scene)
    await asyncio.sleep(2 * GRACE_S)
    assert await restored(scene) == scene.written
    assert set(lost) <= set(keys(scene))
    assert status(scene).strays == (
        len(lost),
        8 * BATCH_BYTES,
        lost[0],
    )
    await scene.until(lambda: not set(lost) & set(keys(scene)))


@on_stage(3)
async def test_a_former_leader_that_is_cut_off_deletes_nothing(scene: Scene) -> None:
    await scene.create(2, 3, min_insync_replicas=1, **PLAIN)
    for _ in range(2):
        await scene.write(3)
        await until_backed_up(scene)
    await scene.write(1)
    for other in (1, 3):
        scene.cluster.network.cut(2, other)
    with mock.patch.object(
        scene.archive_manager(2).archive.store,
        "delete",
        wraps=scene.archive_manager(2).archive.store.delete,
    ) as delete:
        await scene.until(lambda: scene.leader() == 3)
        await scene.write(3)
        head = await until_backed_up(scene)
        await asyncio.sleep(2 * GRACE_S + 1)
    assert not [
        key for call in delete.call_args_list for key in call.args[0] if key.startswith(BACKUPS)
    ]
    assert newest(scene) == head
    assert await restored(scene) == scene.written
    assert (await position(scene)).leader_epoch == head.stamp.leader_epoch


@on_stage()
async def test_a_backup_and_remote_segments_take_over_from_each_other(scene: Scene) -> None:
    await scene.create(**PLAIN)
    await scene.write(4)
    await until_backed_up(scene)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(TOPIC))
    await scene.configure(remote_storage_enable="true")
    await asyncio.sleep(2 * GRACE_S)
    assert await restored(scene) == scene.written
    scene.store.set_fault(None)
    await scene.until(lambda: not keys(scene))
    await scene.configure(remote_log_copy_disable="true")
    await scene.write(2)
    await until_backed_up(scene)
    await scene.configure(BROKER_CONFIGS, "", archive_exclude_topics="eve*")
    await scene.until(lambda: not keys(scene))
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(BACKUPS))
    await scene.configure(BROKER_CONFIGS, "", archive_exclude_topics="other")
    await scene.configure(remote_storage_enable="false", remote_log_delete_on_disable="true")
    await asyncio.sleep(INTERVAL_S)
    assert scene.segments()
    scene.store.set_fault(None)
    await scene.until(lambda: not scene.segments())
    assert await restored(scene) == scene.written


@on_stage(3)
async def test_a_leader_with_more_on_its_disk_backs_that_up_before_the_remote_segments_go(
    scene: Scene,
) -> None:
    await scene.create(2, min_insync_replicas=1)
    await scene.write(6)
    await scene.until_remote()
    await scene.configure(local_retention_bytes=-2)
    await scene.write(6)
    await scene.move_to(2, 3)
    await scene.until_uploaded()
    with mock.patch.object(scene.log(2), "drop_oldest", mock.AsyncMock(return_value=False)):
        await scene.configure(local_retention_bytes=0)
        await scene.until_remote(3)
        await scene.move_to(3, 2)
        await scene.configure(local_retention_bytes=-2, remote_log_copy_disable="true")
    await scene.write(1)
    assert (await until_backed_up(scene)).start_offset == 12
    await scene.move_to(2, 3)
    await scene.configure(remote_storage_enable="false", remote_log_delete_on_disable="true")
    await scene.until(lambda: not scene.segments())
    assert await restored(scene) == scene.written[6:]


@on_stage()
async def test_a_new_archive_gets_all_backups_again(scene: Scene) -> None:
    await scene.create(**PLAIN)
    await scene.write(4)
    await until_backed_up(scene)
    scene.store.objects.clear()
    await scene.until(lambda: "claiming the archive" in scene.archive_manager().archive.problems)
    await scene.configure(BROKER_CONFIGS, "", archive_claim="new")
    await until_backed_up(scene)
    assert await restored(scene) == scene.written


# --- Compaction ---


@on_stage()
async def test_what_compaction_has_removed_leaves_the_backup(scene: Scene) -> None:
    await scene.create(**COMPACTED)
    await put(scene, b"secret", b"forget me")
    await until_backed_up(scene)
    with mock.patch.object(copying, "RENEWAL_INTERVALS", 5):
        await put(scene, b"secret", None)
        await until_backed_up(scene)
        for number in range(8):
            await scene.write(1, key=b"%d" % number)
        await scene.until(
            lambda: not any(b"forget me" in content for content in scene.store.objects.values())
        )
    assert [each for each in await restored(scene) if each[1]] == scene.written


@on_stage()
async def test_a_tombstone_that_is_removed_during_an_outage_still_deletes_its_key(
    scene: Scene,
) -> None:
    await scene.create(**COMPACTED)
    for number in range(12):
        await scene.write(1, key=b"%d" % number)
    await until_backed_up(scene)
    scene.store.set_fault(StoreFault.DOWN)
    await put(scene, b"0", None)
    # A renewal that fails keeps the tombstone for this many intervals.
    with mock.patch.object(copying, "RENEWAL_INTERVALS", 10):
        while not scene.log().purge_count:
            await scene.write(3, key=b"other")
            await asyncio.sleep(1)
    scene.store.set_fault(None)
    await until_backed_up(scene)
    assert (await restored(scene))[0] == scene.written[1]


@on_stage(3)
async def test_a_renewal_keeps_tombstones_through_failures_but_not_for_ever(scene: Scene) -> None:
    await scene.create(2, 3, **COMPACTED)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method == "put" and key.startswith(BACKUPS)
    )
    await put(scene, b"0", None)
    await scene.until(lambda: scene.log().keeps_tombstones)
    scene.store.set_fault(StoreFault.DOWN)
    await asyncio.sleep(GRACE_S)
    assert scene.log().keeps_tombstones
    with mock.patch.object(copying, "RENEWAL_INTERVALS", 5):
        await scene.until(lambda: not scene.log().keeps_tombstones)
    await scene.until(lambda: scene.log().keeps_tombstones)
    await scene.move_to(3, 2)
    await scene.until(lambda: not scene.log(2).keeps_tombstones)
    scene.store.set_fault(None)
    await until_backed_up(scene)
    await scene.until(lambda: not scene.log().keeps_tombstones)


async def churn(scene: Scene, name: str, rng: random.Random, until_s: float) -> None:
    """Write and delete a few keys in transactions, which overlap with those of other producers."""
    producer = scene.transactional(name)

    async def work() -> bool:
        for _ in range(rng.randint(1, 3)):
            await producer.write(
                TOPIC, 0, [(b"%d" % rng.randrange(25), rng.choice([None, rng.randbytes(200)]))]
            )
            await asyncio.sleep(rng.uniform(0, 0.3))
        return rng.random() < 0.7

    while scene.cluster.loop.time() < until_s:
        await producer.transact(work)


@pytest.mark.parametrize("seed", seeds(1, 41, short=1, long=1))
@on_stage(3, archive_interval_ms=1000, log_cleaner_backoff_ms=100)
async def test_each_head_has_the_keys_of_the_log_although_compaction_runs(
    scene: Scene, seed: int
) -> None:
    await scene.create(**COMPACTED)
    rng = random.Random(seed)
    watch = TierWatch(scene.cluster, {TOPIC: -1})
    checked = set()
    until_s = scene.cluster.loop.time() + sized(ci=15, soak=25)
    scene.store.slow_s = 0.4

    def check_heads() -> None:
        watch.look()
        for key in set(keys(scene, HEAD)) - checked:
            checked.add(key)
            name = parse_key(key)[0]
            head = head_at(scene, key)
            history = b"".join(
                batch.content
                for batch in watch.committed[TopicPartition(TOPIC, 0)]
                if batch.end <= head.end_offset
            )
            content = b"".join(
                scene.store.objects[backup_key(name, piece.stamp) + ".log"] for piece in head.pieces
            )
            assert table_of(content) == table_of(history), key
            assert not head.strays, key

    def look_first(right: Any, compaction: CompactionRound) -> Any:
        watch.look()
        return right(compaction)

    async def disturb() -> None:
        while scene.cluster.loop.time() < until_s:
            fault = rng.choice(
                [
                    None,
                    StoreFault.SLOW,
                    StoreFault.SLOW,
                    StoreFault.DOWN,
                    StoreFault.LATE,
                    StoreFault.LOSES_REPLIES,
                ]
            )
            scene.store.set_fault(
                fault,
                probability=rng.choice([0.1, 1]),
                only=lambda _, key: key.startswith(BACKUPS + TOPIC),
            )
            if rng.random() < 0.2:
                await scene.move_to(*rng.sample([1, 2, 3], 3))
            await asyncio.sleep(rng.uniform(0, 3))
        scene.store.set_fault(None)

    with (
        around(CompactionRound, "run", look_first),
        mock.patch.multiple(copying, SMALL_BYTES=700, COMPACTED_BYTES=700),
    ):
        work = asyncio.gather(disturb(), *(churn(scene, name, rng, until_s) for name in "ab"))
        while not work.done():
            check_heads()
            await asyncio.wait([work], timeout=0.2)
        await work
        await until_backed_up(scene)
        check_heads()
    assert len(checked) > 2
    assert scene.log().purge_count


# --- Schemas and transactions ---


@pytest.mark.parametrize("configs", [PLAIN, {}], ids=["backed up", "tiered"])
@on_stage(3, archive_interval_ms=20_000, archive_exclude_topics="_*")
async def test_schemas_are_archived_at_once_and_before_records(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(1, **configs)
    topic = {
        "name": SCHEMAS,
        "num_partitions": -1,
        "replication_factor": -1,
        "assignments": [{"partition_index": 0, "broker_ids": [2]}],
    }
    await scene.ask_anyone(ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": 5000})
    await asyncio.sleep(5)
    await put(scene, b"1", b"first", SCHEMAS)
    await asyncio.sleep(1)
    assert newest(scene, SCHEMAS).end_offset == 1
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: method == "put" and key.startswith(BACKUPS + SCHEMAS),
    )
    await put(scene, b"2", b"second", SCHEMAS)
    await scene.write(4)
    await scene.until(
        lambda: any(
            "has not copied _schemas-0" in error
            for error in scene.archive_manager().archive.problems.values()
        )
    )
    assert not keys(scene)
    assert not scene.keys("")
    scene.store.set_fault(None)
    await scene.until(lambda: not status(scene).unarchived_ms)
    assert newest(scene, SCHEMAS).end_offset == 2


@on_stage(
    3,
    unclean_recovery_timeout_ms=1000,
    unclean_leader_election_enable="true",
    min_insync_replicas=1,
)
async def test_records_wait_for_the_schemas_of_the_present_leader(scene: Scene) -> None:
    def schemas_leader() -> int:
        return scene.cluster.newest.topics[SCHEMAS].partitions[0].leader

    await scene.create(1, **PLAIN)
    topic = {
        "name": SCHEMAS,
        "num_partitions": -1,
        "replication_factor": -1,
        "assignments": [{"partition_index": 0, "broker_ids": [2, 3]}],
    }
    await scene.ask_anyone(ApiKey.CREATE_TOPICS, {"topics": [topic], "timeout": 5000})
    await asyncio.sleep(2)
    await scene.cluster.stop(3)
    for key in (b"1", b"2"):
        await put(scene, key, b"lost", SCHEMAS)
    await scene.until(lambda: (head := newest(scene, SCHEMAS)) and head.end_offset == 2)
    await scene.cluster.stop(2)
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: method == "put" and key.startswith(BACKUPS + SCHEMAS),
    )
    await scene.start(3)
    await scene.until(lambda: schemas_leader() == 3)
    await asyncio.sleep(1)
    scene.forget_leader(SCHEMAS, 0)
    await put(scene, b"1", b"new", SCHEMAS)
    await scene.write(1)
    await asyncio.sleep(GRACE_S)
    assert not keys(scene)
    scene.store.set_fault(None)
    await until_backed_up(scene)
    await scene.start(2)
    await scene.until(lambda: len(scene.cluster.newest.topics[SCHEMAS].partitions[0].isr) == 2)
    await scene.cluster.stop(3)
    await scene.write(1)
    await until_backed_up(scene)  # Although the next leader has no new schema.


@on_stage(archive_interval_ms=300_000)
async def test_the_state_of_transactions_is_backed_up_promptly_but_not_at_each_change(
    scene: Scene,
) -> None:
    await scene.create(**COMPACTED)
    await churn(scene, "a", random.Random(0), scene.cluster.loop.time() + 12)
    await asyncio.sleep(5)
    end_offset = sum(
        log.log_end_offset
        for name, log in scene.cluster.nodes[1].logs.logs.items()
        if name.topic == TRANSACTION_STATE_TOPIC
    )
    head = newest(scene, TRANSACTION_STATE_TOPIC)
    assert head.end_offset == end_offset > 30
    assert len(keys(scene, HEAD, TRANSACTION_STATE_TOPIC)) <= 7


# --- The status ---


@pytest.mark.parametrize("configs", [PLAIN, {}], ids=["backed up", "tiered"])
@on_stage(3)
async def test_the_status_counts_an_outage_also_on_a_new_leader(
    scene: Scene, configs: dict[str, object]
) -> None:
    await scene.create(1, 2, **configs)
    await scene.write(1)
    await scene.until(lambda: not status(scene).unarchived_ms)
    scene.store.set_fault(StoreFault.DOWN)
    await scene.write(2)
    await asyncio.sleep(10)
    assert 10_000 <= status(scene).unarchived_ms < 11_000
    assert status(scene).unarchived_bytes == 2 * BATCH_BYTES
    await scene.move_to(2, 1)
    await asyncio.sleep(0.1)
    assert 10_000 <= status(scene).unarchived_ms < 15_000
    scene.store.set_fault(None)
    await scene.until(
        lambda: not status(scene).unarchived_ms and not scene.archive_manager().archive.problems
    )


@pytest.mark.parametrize("fault", [StoreFault.HANGS, StoreFault.DOWN])
@on_stage()
async def test_a_quiet_time_does_not_count_as_waiting_while_a_head_is_written(
    scene: Scene, fault: StoreFault
) -> None:
    await scene.create(**PLAIN)
    await scene.write(1)
    await until_backed_up(scene)
    await asyncio.sleep(20)
    scene.store.set_fault(fault, only=lambda method, key: method == "put" and key.endswith(HEAD))
    await scene.write(1)
    await asyncio.sleep(5)
    assert scene.store.faults[fault]
    assert 5000 <= status(scene).unarchived_ms < 6000
    scene.store.set_fault(None)
    await scene.until(lambda: not status(scene).unarchived_ms)


@on_stage(3)
async def test_a_new_leader_of_a_quiet_partition_has_time_for_its_upload(scene: Scene) -> None:
    await scene.create(1, 2, **PLAIN)
    await scene.write(1)
    await until_backed_up(scene)
    await asyncio.sleep(20)
    scene.store.set_fault(
        StoreFault.HANGS, only=lambda method, key: method == "put" and key.endswith(HEAD)
    )
    await scene.write(1)
    await scene.move_to(2, 1)
    await scene.until(lambda: scene.store.faults[StoreFault.HANGS])
    assert not status(scene).is_age_known
    assert status(scene).unarchived_ms <= 1000 * INTERVAL_S
    await asyncio.sleep(INTERVAL_S)
    assert status(scene).unarchived_ms > 1000 * INTERVAL_S
    scene.store.set_fault(None)
    await scene.until(lambda: not status(scene).unarchived_ms)


@on_stage()
async def test_backups_and_the_status_work_while_the_catalog_cannot_be_read(scene: Scene) -> None:
    await scene.create(**PLAIN)
    await scene.write(1)
    await until_backed_up(scene)
    with contextlib.ExitStack() as stack:
        for node_id in scene.cluster.node_ids:
            stack.enter_context(
                mock.patch.object(
                    scene.archive_manager(node_id).archive.topic, "sync", asyncio.Event().wait
                )
            )
        await scene.write(1)
        await until_backed_up(scene)
        await scene.configure(remote_storage_enable="true")
        await scene.write(1)
        await asyncio.sleep(10)
        assert status(scene).is_tiered
        assert 10_000 <= status(scene).unarchived_ms < 11_000
