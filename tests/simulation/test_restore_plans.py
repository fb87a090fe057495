"""What a restore would make of the archive of a cluster that is lost at a bad moment.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest import mock
from uuid import UUID

import pytest

from raftlog.base.ids import GROUP_METADATA_TOPIC, REMOTE_METADATA_TOPIC
from raftlog.base.protocol.batches import Record, decode_records, encode_batch
from raftlog.base.protocol.messages import ApiKey
from raftlog.node.broker.archive import partition_backup as copying
from raftlog.node.core.archive.backups import BACKUPS
from raftlog.node.core.archive.progress import PROGRESS
from raftlog.node.core.archive.restore_points import RESTORE_POINTS
from raftlog.node.core.archive.state import DELETED, STATES
from raftlog.ops.restore.expiry import expired_topics, expiry_notices, keeping_all
from raftlog.ops.restore.groups import MovedGroup
from raftlog.ops.restore.metadata import NewTopic
from raftlog.ops.restore.plan import Plan, make_plan
from raftlog.ops.restore.report import Findings, findings_of
from raftlog.ops.restore.survey import Survey, Surveyor
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.scenes import (
    BATCH_BYTES,
    BROKER_CONFIGS,
    T0,
    TOPIC,
    Scene,
    on_stage,
)
from tests.simulation.cluster.groups import commit_offsets
from tests.simulation.test_archived_backups import INTERVAL_S, PLAIN, SCHEMAS, newest, put

WRITES = ("put", "create")
HOUR_MS = 3_600_000
DAY_MS = 86_400_000


async def surveyed(scene: Scene, folder: Path, *deleted: str, verifies: bool = False) -> Survey:
    settings = scene.cluster.nodes[1].settings
    selection = Selection(deleted=deleted, verifies=verifies)
    return await Surveyor(
        scene.store.client(),
        folder,
        selection,
        settings,
        node_count=1,
        keeps_all=True,
        on_progress=lambda _: None,
    ).survey()


async def planned(
    scene: Scene, folder: Path, *deleted: str, generation: int = 2
) -> tuple[Plan, Findings]:
    survey = await surveyed(scene, folder, *deleted)
    plan = make_plan(
        survey,
        NewTopic(REMOTE_METADATA_TOPIC, UUID(int=99), (1,), {}),
        generation=generation,
        now_ms=0,
    )
    return plan, findings_of(survey, plan, survey.state.image, [])


async def commit(scene: Scene, offset: int) -> None:
    for _ in range(100):
        if not await commit_offsets(scene, "g", {(TOPIC, 0): offset}):
            return
        await asyncio.sleep(0.1)
    raise AssertionError("no coordinator answers")


@on_stage()
async def test_a_group_does_not_keep_its_offset_for_the_next_topic_of_that_name(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create()
    await scene.write(2)
    await commit(scene, 2)
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: (
            method in WRITES and key.startswith(BACKUPS + GROUP_METADATA_TOPIC)
        ),
    )
    await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 9000})
    await scene.create()
    await scene.write(3)
    await asyncio.sleep(INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert (findings.moved_groups, findings.partitions[0].end) == ([], 2)
    assert (
        "events was deleted after the restore point, so it is restored, "
        "in place of the later one with that name"
    ) in findings.notices
    restore_points = {
        key: scene.store.objects.pop(key)
        for key in list(scene.store.objects)
        if key.startswith(RESTORE_POINTS)
    }
    assert (await planned(scene, tmp_path))[1].moved_groups == [
        MovedGroup("g", TOPIC, 0, 2, 0, "recreated")
    ]
    scene.store.objects |= restore_points
    scene.store.set_fault(None)
    await commit(scene, 1)
    await asyncio.sleep(3 * INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert (findings.moved_groups, findings.counts["groups"]) == ([], 1)


@on_stage()
async def test_segments_count_until_the_first_backup_has_caught_up(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create(local_retention_bytes=-2)
    await scene.write(9)
    await scene.until_uploaded()
    await commit(scene, 0)
    await scene.delete_records(1)
    scene.store.set_fault(
        StoreFault.DOWN,
        only=lambda method, key: (
            method in WRITES and key.startswith(BACKUPS + TOPIC) and bool(newest(scene))
        ),
    )
    with mock.patch.multiple(copying, SMALL_BYTES=BATCH_BYTES, PIECE_BYTES=BATCH_BYTES):
        await scene.configure(remote_storage_enable="false", remote_log_delete_on_disable="true")
        await asyncio.sleep(2 * INTERVAL_S)
    assert newest(scene).end_offset < 9
    _, findings = await planned(scene, tmp_path)
    assert [(each.source, each.start, each.end) for each in findings.partitions] == [
        ("tiered", 0, 9)
    ]
    assert not findings.losses
    await scene.configure(cleanup_policy="compact")
    await asyncio.sleep(INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert (findings.partitions[0].end, findings.losses) == (9, [])
    assert len(findings.unused_segments) == len(scene.segments()) > 0


@on_stage()
async def test_each_restore_from_one_backup_skips_other_schema_ids(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.ask_anyone(
        ApiKey.CREATE_TOPICS,
        {
            "topics": [{"name": SCHEMAS, "num_partitions": 1, "replication_factor": 1}],
            "timeout": 5000,
        },
    )
    await scene.create(**PLAIN)
    await put(scene, b"junk", b"junk", SCHEMAS)
    await asyncio.sleep(INTERVAL_S)
    for generation, last_id in ((2, b"10000"), (3, b"20000")):
        (gap,) = decode_records(
            (await planned(scene, tmp_path, generation=generation))[0].schemas[0].gap
        )
        assert b"SkippedUpTo" + last_id in gap.value


@on_stage()
async def test_a_partition_that_has_archived_nothing_is_complete_until_its_election(
    scene: Scene, tmp_path: Path
) -> None:
    """An open transaction at its start holds back all records in the same way."""
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method in WRITES and key.startswith(TOPIC)
    )
    before_ms = scene.archive_manager(1).archive.clock.wall_ms()
    await scene.create()
    await scene.write(1)
    after_ms = scene.archive_manager().archive.clock.wall_ms()
    await asyncio.sleep(INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert findings.partitions[0].end == 0
    assert before_ms <= findings.complete_ms <= after_ms


@on_stage()
async def test_partitions_without_a_time_are_named(scene: Scene, tmp_path: Path) -> None:
    await scene.create(partitions=2, **PLAIN)
    await scene.write(1)
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(StoreFault.DOWN, only=lambda method, _: method in WRITES)
    await asyncio.sleep(1)
    for key in [key for key in scene.store.objects if key.startswith((PROGRESS, RESTORE_POINTS))]:
        del scene.store.objects[key]
    _, findings = await planned(scene, tmp_path)
    assert findings.complete_ms is None
    assert "1 partition, such as events-1. The others are complete until 20" in str(
        findings.notices
    )


async def write_aged(scene: Scene, *ages_ms: int) -> None:
    """Write one record of each age. In a tiered topic, each fills a segment."""
    for age_ms in ages_ms:
        topics = [
            {
                "name": TOPIC,
                "partition_data": [
                    {
                        "index": 0,
                        "records": encode_batch([Record(0, T0 - age_ms, None, bytes(800))]),
                    }
                ],
            }
        ]
        await scene.ask_leader(ApiKey.PRODUCE, {"acks": -1, "timeout": 4500, "topic_data": topics})
        await asyncio.sleep(0.5)
    await asyncio.sleep(2 * INTERVAL_S)


def expired(survey: Survey, after_ms: int) -> list[tuple[int, int, bool]]:
    return [
        (each.expired, each.total, each.needs_choice)
        for each in expired_topics(survey, now_ms=T0 + after_ms)
    ]


@pytest.mark.parametrize(
    "configs",
    [
        {"local_retention_bytes": -2},
        {"local_retention_bytes": -2, "remote_storage_enable": "false", "segment_bytes": 2**20},
    ],
    ids=["tiered", "backed up"],
)
@on_stage()
async def test_a_late_restore_needs_a_choice_and_a_prompt_one_does_not(
    scene: Scene, tmp_path: Path, configs: dict[str, object]
) -> None:
    await scene.create(**configs)
    # The first one had expired before the loss.
    await write_aged(scene, 8 * DAY_MS, 7 * DAY_MS - HOUR_MS // 2, DAY_MS, 0)
    survey = await surveyed(scene, tmp_path)
    assert expired(survey, 60_000) == []
    assert expired(survey, HOUR_MS) == [(1, 3, False)]
    assert expired(survey, 2 * HOUR_MS) == [(1, 3, True)]
    assert expired(survey, 8 * DAY_MS) == [(3, 3, True)]
    kept = keeping_all(survey.chosen.topics[TOPIC], survey).configs
    assert (kept["retention.ms"], kept.get("local.retention.ms")) == (
        "-1",
        None if "remote_storage_enable" in configs else str(7 * DAY_MS),
    )
    await scene.configure(BROKER_CONFIGS, "", log_retention_ms=30 * DAY_MS)
    await asyncio.sleep(INTERVAL_S)
    assert expired(await surveyed(scene, tmp_path), 8 * DAY_MS) == []


@on_stage()
async def test_a_few_large_batches_expire_before_many_small_ones(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create(
        **PLAIN
        | {
            "retention_ms": 7 * DAY_MS,
            "segment_bytes": 2**20,
            "message_timestamp_after_max_ms": 31 * DAY_MS,
        }
    )
    for age_ms, count in ((-30 * DAY_MS, 1), (6 * DAY_MS, 1), (6 * DAY_MS, 1000), *[(0, 1)] * 600):
        topics = [
            {
                "name": TOPIC,
                "partition_data": [
                    {
                        "index": 0,
                        "records": encode_batch([Record(0, T0 - age_ms, None, b"")] * count),
                    }
                ],
            }
        ]
        await scene.ask_leader(ApiKey.PRODUCE, {"acks": -1, "timeout": 4500, "topic_data": topics})
    await asyncio.sleep(2 * INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method in WRITES and key.startswith(BACKUPS)
    )
    # The backup still has the record from the future, which no longer holds anything back.
    await scene.delete_records(1)
    await asyncio.sleep(INTERVAL_S)
    survey = await surveyed(scene, tmp_path)
    ((count, total, needs_choice),) = expired(survey, 2 * DAY_MS)
    assert 1001 <= count <= 1010
    assert total == 1601
    assert needs_choice


@pytest.mark.parametrize("is_tiered", [True, False], ids=["tiered", "not tiered"])
@pytest.mark.parametrize(
    "ages_ms",
    [(8 * DAY_MS,), (0, 8 * DAY_MS), ()],
    ids=["before the loss", "behind a young one", "empty"],
)
@on_stage(log_retention_check_interval_ms=HOUR_MS)
async def test_keeping_covers_every_expired_record(
    scene: Scene, tmp_path: Path, is_tiered: bool, ages_ms: tuple[int, ...]
) -> None:
    await scene.create(local_retention_bytes=-2, remote_storage_enable=is_tiered)
    await write_aged(scene, *ages_ms)
    topics = expired_topics(await surveyed(scene, tmp_path), now_ms=T0 + 60_000, keeps=True)
    assert [(each.topic, each.needs_choice) for each in topics] == (
        [(TOPIC, False)] if ages_ms else []
    )


@on_stage()
async def test_a_short_retention_needs_a_choice_only_for_a_deleted_topic(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create(retention_ms=HOUR_MS)
    await write_aged(scene, 0)
    assert expired(await surveyed(scene, tmp_path), DAY_MS) == [(1, 1, False)]
    await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 9000})
    await asyncio.sleep(INTERVAL_S)
    assert expired(await surveyed(scene, tmp_path, TOPIC), DAY_MS) == [(1, 1, True)]
    survey = await surveyed(scene, tmp_path)
    notices = [
        list(expiry_notices(survey, [], keeps=False, read_only=False, now_ms=T0 + days * DAY_MS))
        for days in (6, 8)
    ]
    assert not notices[0]
    assert f"has ended for {TOPIC}" in notices[1][0]


@on_stage()
async def test_a_partition_whose_uploads_stopped_long_before_the_loss_is_named(
    scene: Scene, tmp_path: Path
) -> None:
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method in WRITES and key.startswith(TOPIC)
    )
    await scene.create()
    await scene.write(2)
    await asyncio.sleep(INTERVAL_S)
    assert "long before" not in str((await planned(scene, tmp_path))[1].notices)
    await asyncio.sleep(62)
    assert "stopped long before the loss: events-0 lacks 2 offsets of the last 1m" in str(
        (await planned(scene, tmp_path))[1].notices
    )
    await scene.cluster.stop(1)
    await scene.start(1)
    await asyncio.sleep(3 * INTERVAL_S)
    for key in [key for key in scene.store.objects if key.startswith(RESTORE_POINTS)]:
        del scene.store.objects[key]
    assert "none of the records that the brokers reported for 1 partition, such as events-0" in str(
        (await planned(scene, tmp_path))[1].notices
    )


@pytest.mark.parametrize("failing", [STATES, DELETED])
@on_stage()
async def test_deleted_records_do_not_come_back_in_silence_after_failed_writes(
    scene: Scene, tmp_path: Path, failing: str
) -> None:
    await scene.create()
    await scene.write(3)
    await asyncio.sleep(2 * INTERVAL_S)
    await scene.delete_records(2)
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method in WRITES and key.startswith(failing)
    )
    await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 5000})
    await asyncio.sleep(2 * INTERVAL_S)
    scene.store.set_fault(None)
    await asyncio.sleep(INTERVAL_S)
    _, findings = await planned(scene, tmp_path, TOPIC)
    assert (findings.partitions[0].start, "may come back" in str(findings.notices)) == (
        (2, False) if failing == STATES else (0, True)
    )


@on_stage()
async def test_a_deleted_topic_does_not_tear_the_transactions_of_the_later_one(
    scene: Scene, tmp_path: Path
) -> None:
    async def work() -> bool:
        for topic in (TOPIC, "other"):
            await producer.write(topic, 0, [(None, b"x")])
        return True

    await scene.create()
    await scene.ask_anyone(
        ApiKey.CREATE_TOPICS,
        {
            "topics": [{"name": "other", "num_partitions": 1, "replication_factor": 1}],
            "timeout": 5000,
        },
    )
    await scene.write(1)
    await asyncio.sleep(INTERVAL_S)
    await scene.ask_anyone(ApiKey.DELETE_TOPICS, {"topics": [{"name": TOPIC}], "timeout": 5000})
    await scene.create()
    await asyncio.sleep(INTERVAL_S)
    producer = scene.transactional("shop")
    assert await producer.transact(work) == "ok"
    await asyncio.sleep(3 * INTERVAL_S)
    assert (await planned(scene, tmp_path, TOPIC))[1].torn_transactions == []
