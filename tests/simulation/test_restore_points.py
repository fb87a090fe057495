"""A restore returns to one restore point, and the archive keeps what its restore points need.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftlog.base.errors import CoordinatorNotAvailable, ErrorCode
from raftlog.base.ids import GROUP_METADATA_TOPIC, TopicPartition
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.archive_questions import NOW
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.protocol.messages import ApiKey
from raftlog.base.slices import at_once
from raftlog.base.text.display import iso_time
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.node.broker.archive import cuts as cuts_module
from raftlog.node.broker.archive.report import report
from raftlog.node.core.archive.backups import BACKUPS
from raftlog.node.core.archive.restore_point_steps import Question, Step, StepAnswer
from raftlog.node.core.archive.restore_points import RESTORE_POINTS, RestorePointId
from raftlog.node.core.archive.state import DELETED
from raftlog.node.core.coordinators.groups.shard import GroupShard
from raftlog.node.core.metadata.features import RESTORE_POINTS_FEATURE
from raftlog.node.server.authorization.access import Access
from raftlog.node.server.broker_role import BrokerRole
from raftlog.node.storage.archive.archived_restore_points import list_restore_points
from raftlog.ops.restore.groups import MovedGroup
from raftlog.ops.restore.topics import Selection
from raftlog.testing.simulation.memory_store import StoreFault
from tests.simulation.cluster.archive.programs import COMPACTED, COPIED, TIERED, Program
from tests.simulation.cluster.archive.restored import restore
from tests.simulation.cluster.archive.scenes import (
    BROKER_CONFIGS,
    TOPIC,
    TOPIC_CONFIGS,
    Scene,
    on_stage,
)
from tests.simulation.cluster.groups import coordinator_of
from tests.simulation.cluster.planting import around
from tests.simulation.test_archived_backups import INTERVAL_S
from tests.simulation.test_restore_plans import planned

pytestmark = pytest.mark.failover

HOUR_MS = 3_600_000
UNTIERED = {"remote_storage_enable": "false", "local_retention_bytes": -2}
KINDS = pytest.mark.parametrize("configs", [TIERED, COPIED], ids=["tiered", "backed up"])


def values(*numbers: int) -> list[tuple[None, bytes]]:
    return [(None, (b"%d" % number).ljust(400)) for number in numbers]


async def numbers_in(scene: Scene, topic: str) -> list[int]:
    return [int(record.value) for record in await Program(scene).read_all(topic)]


def hold_uploads(scene: Scene, topic: str) -> None:
    scene.store.set_fault(
        StoreFault.HANGS, only=lambda _, key: key.startswith((f"{topic}-", f"{BACKUPS}{topic}-"))
    )


async def with_work(scene: Scene, configs: dict[str, str]) -> Program:
    """Return a program whose input is in the archive."""
    program = Program(scene)
    for topic in ("work", "done"):
        await program.create(topic, configs)
    for number in range(6):
        await program.write("work", values(number))
    await program.commit("stage", "work", 0)
    await asyncio.sleep(2 * INTERVAL_S)
    return program


@KINDS
@on_stage()
async def test_input_is_neither_passed_nor_purged_while_its_output_is_not_archived(
    scene: Scene, configs: dict[str, str]
) -> None:
    program = await with_work(scene, configs)
    hold_uploads(scene, "done")
    for number in range(6):
        await program.write("done", values(number))
    await program.commit("stage", "work", 6)
    await program.purge("work", 6)
    await asyncio.sleep(10 * INTERVAL_S)
    restored, findings = await restore(scene.store, Selection())
    assert await numbers_in(restored, "work") == list(range(6))
    assert await Program(restored).committed("stage", "work") == 0
    assert findings.moved_groups == [MovedGroup("stage", "work", 0, 6, 0, "moment")]
    assert (
        "the next restore point was held back, because done-0 is not uploaded yet"
        in findings.notices
    )


@on_stage()
async def test_a_topic_stays_if_it_was_deleted_or_its_retention_lowered_after_the_restore_point(
    scene: Scene,
) -> None:
    program = await with_work(scene, TIERED)
    await program.create("slow", COPIED)
    hold_uploads(scene, "slow")
    await program.write("slow", values(0))
    await program.delete("done")
    await scene.configure(TOPIC_CONFIGS, "work", retention_bytes=1)
    await asyncio.sleep(5 * INTERVAL_S)
    assert 0 not in await numbers_in(scene, "work")
    restored, findings = await restore(scene.store, Selection())
    await asyncio.sleep(3 * INTERVAL_S)
    assert await numbers_in(restored, "work") == list(range(6))
    assert {each.topic for each in findings.partitions} == {"work", "done", "slow"}


@on_stage()
async def test_a_restore_point_has_the_leader_epochs_from_its_start_on(scene: Scene) -> None:
    """They tell a restore which segments belong to the log, also if the start has moved since."""
    await scene.create()
    await scene.write(6)
    await scene.until_remote()
    cuts = scene.archive_manager().cuts

    async def move_start(right: Any, recording: Any) -> None:
        await right(recording)
        scene.log().advance_log_start(3)

    ends = []

    def end_of(right: Any, cut: Any) -> Any:
        end = right(cut)
        if cut.backup.progress.name.topic == TOPIC:
            ends.append((cut.start_offset, end.epochs))
        return end

    with around(cuts, "_note_starts", move_start), around(cuts_module, "_end_of", end_of):
        await scene.write(1)
        await scene.until(lambda: ends)
    assert scene.log().log_start_offset == 3
    assert ends[0] == (0, ((0, 0),))


@on_stage()
async def test_a_topic_is_not_compacted_if_it_became_so_after_the_restore_point(
    scene: Scene,
) -> None:
    program = await with_work(scene, COPIED)
    hold_uploads(scene, "done")
    await program.write("done", values(0))
    await scene.configure(TOPIC_CONFIGS, "work", cleanup_policy="compact")
    await asyncio.sleep(INTERVAL_S)
    restored, findings = await restore(scene.store, Selection())
    assert restored.cluster.newest.topic_configs("work")["cleanup.policy"] == "delete"
    assert "cleanup.policy of work was changed after the restore point" in str(findings.notices)


@on_stage()
async def test_only_one_deletion_waits_for_an_upload_that_is_stuck(scene: Scene) -> None:
    program = await with_work(scene, TIERED)
    loop = scene.cluster.loop
    hold_uploads(scene, "work")
    await program.write("work", values(6))
    await asyncio.sleep(INTERVAL_S)
    waits_s = []
    for offset in (1, 2):
        start_s = loop.time()
        await program.purge("work", offset)
        waits_s.append(round(loop.time() - start_s))
    assert waits_s == [2, 0]


@on_stage()
async def test_an_open_transaction_holds_the_restore_point_back_and_costs_other_topics_nothing(
    scene: Scene,
) -> None:
    async def stay_open() -> bool:
        await producer.write("done", 0, values(0))
        await program.write("work", values(6))
        await asyncio.sleep(3 * INTERVAL_S)
        assert (
            "done-0 has an open transaction"
            in at_once(report(scene.archive_manager(1))).moment_holder
        )
        for at, count in ((None, 7), ("latest", 6)):
            restored, findings = await restore(scene.store, Selection(at=at))
            assert await numbers_in(restored, "work") == list(range(count))
            assert (
                "the next restore point was held back, because done-0 has an open transaction"
                in findings.notices
            )
            assert ("may be ahead of its output" in str(findings.notices)) is (at is None)
            assert ("the cut leaves out 1 offset" in str(findings.notices)) is (at is not None)
        return True

    program = await with_work(scene, TIERED)
    producer = scene.transactional("slow")
    with mock.patch(
        "tests.simulation.cluster.transactional.TransactionalProducer.timeout_ms", 60_000
    ):
        assert await producer.transact(stay_open) == "ok"
    await asyncio.sleep(INTERVAL_S)
    assert at_once(report(scene.archive_manager(1))).moment_behind_ms == 0


@on_stage(3)
async def test_a_leaderless_partition_delays_the_restore_point_and_costs_other_topics_nothing(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create(3)
    program = await with_work(scene, COPIED)
    await scene.cluster.kill(3)
    await program.write("work", values(6))
    await asyncio.sleep(7 * INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert [each.end for each in findings.partitions if each.topic == "work"] == [7]
    assert (
        "the next restore point was held back, because events-0 has no leader" in findings.notices
    )


@pytest.mark.long
@on_stage(3, archive_history_ms=HOUR_MS, archive_interval_ms=500)
async def test_each_restore_point_has_a_transaction_in_all_its_partitions_or_in_none(
    scene: Scene,
) -> None:
    async def work() -> bool:
        for topic in ("work", "done"):
            await producer.write(topic, 0, [(None, b"%d" % number)])
        return True

    program = Program(scene)
    producer = scene.transactional("shop", is_old=True)
    for topic in ("work", "done"):
        await program.create(topic, COPIED)
    for number in range(150):  # noqa: B007 - `work` reads it
        await producer.transact(work)
    restore_points = await list_restore_points(scene.store.client())
    assert len(restore_points) > 6
    for restore_point in restore_points[-6:]:
        restored, _ = await restore(
            scene.store, Selection(at=restore_point.time_ms), read_only=True
        )
        assert await numbers_in(restored, "work") == await numbers_in(restored, "done") != []
        await restored.cluster.kill(1)


@on_stage()
async def test_records_after_the_cut_do_not_compact_those_of_the_restore_point(
    scene: Scene,
) -> None:
    program = Program(scene)
    await program.create("table", COMPACTED)
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(f"{BACKUPS}table-"))
    await program.write("table", [(b"key", b"0".ljust(900))])
    log = scene.cluster.nodes[1].logs.get(TopicPartition("table", 0))
    await scene.until(lambda: log.compaction_limit == 1)
    for number in (1, 2, 3):
        await program.write("table", [(b"key", (b"%d" % number).ljust(900))])
    await asyncio.sleep(INTERVAL_S)
    before = await list_restore_points(scene.store.client())
    scene.store.set_fault(None)
    await scene.until(lambda: before[-1].key not in scene.store.objects)
    restored, _ = await restore(scene.store, Selection(at="latest"))
    assert await numbers_in(restored, "table") == [0]


@pytest.mark.parametrize("wrong_offset", [None, 1], ids=["intact", "wrong offset"])
@on_stage()
async def test_a_group_in_a_gap_of_compaction_skips_no_input(
    scene: Scene, wrong_offset: int | None
) -> None:
    """The damage moves a batch from after the group's offset to before it."""
    program = Program(scene)
    await program.create("table", COMPACTED)
    scene.store.set_fault(StoreFault.DOWN, only=lambda _, key: key.startswith(f"{BACKUPS}table-"))
    for number, key in enumerate((b"a", b"b", b"b", b"b", b"b", b"c")):
        await program.write("table", [(key, (b"%d" % number).ljust(900))])
    await program.commit("stage", "table", 2)
    await asyncio.sleep(8 * INTERVAL_S)
    assert await numbers_in(scene, "table") == [0, 4, 5]
    scene.store.set_fault(None)
    await asyncio.sleep(2 * INTERVAL_S)
    objects = scene.store.objects
    (piece,) = (key for key in objects if "table-" in key and key.endswith(".log"))
    if wrong_offset is not None:
        content = bytearray(objects[piece])
        positions = {header.base_offset: at for at, header in iterate_headers(objects[piece])}
        position = positions[4]
        content[position : position + 8] = wrong_offset.to_bytes(8)
        objects[piece] = bytes(content)
    restored, findings = await restore(scene.store, Selection())
    reader = Program(restored)
    assert (await reader.committed("stage", "table"), findings.losses) == (2, [])
    records = await reader.read_all("table")
    assert [(each.offset, int(each.value)) for each in records] == [(0, 0), (4, 4), (5, 5)]


@KINDS
@on_stage()
async def test_a_program_that_purges_all_the_time_does_not_prevent_restore_points(
    scene: Scene, configs: dict[str, str]
) -> None:
    program = await with_work(scene, configs)
    (first,) = await list_restore_points(scene.store.client())
    scene.store.delay_s = 0.05
    for offset in range(6, 200):
        await program.write("work", values(offset))
        await program.purge("work", offset)
        await asyncio.sleep(0.05)
    assert (await list_restore_points(scene.store.client()))[-1].number >= first.number + 4


@on_stage(archive_history_ms=20_000)
async def test_deleted_records_leave_the_archive_with_the_last_restore_point_that_has_them(
    scene: Scene,
) -> None:
    def stored() -> list[str]:
        return [key for key in scene.store.objects if "work-" in key and key.endswith(".log")]

    program = await with_work(scene, TIERED)
    await program.create("other-work", COPIED)
    await program.write("other-work", values(0))
    await asyncio.sleep(INTERVAL_S)
    before_ms = scene.cluster.clocks[1].wall_ms()
    keys = stored()
    await program.purge("work", 6)
    await program.purge("other-work", 1)
    await asyncio.sleep(19)
    assert stored() == keys
    restored, _ = await restore(scene.store, Selection(at=before_ms), read_only=True)
    assert (await numbers_in(restored, "work"), await numbers_in(restored, "other-work")) == (
        list(range(6)),
        [0],
    )
    await scene.until(lambda: not stored())
    with pytest.raises(InvalidArgument, match="no restore point before"):
        await restore(scene.store, Selection(at=before_ms), read_only=True)


@on_stage(archive_history_ms=10_000)
async def test_a_restore_point_from_a_clock_that_was_ahead_is_given_up_in_its_turn(
    scene: Scene,
) -> None:
    program = await with_work(scene, COPIED)
    clock = scene.cluster.clocks[1]
    clock.skew_ms = 720 * HOUR_MS
    await program.write("work", values(6))
    await asyncio.sleep(2 * INTERVAL_S)
    clock.skew_ms = 0
    wrong = (await list_restore_points(scene.store.client()))[-1]
    assert wrong.time_ms > clock.wall_ms()
    await program.write("work", values(7))
    await asyncio.sleep(2 * INTERVAL_S)
    assert wrong.key in scene.store.objects
    await scene.until(lambda: wrong.key not in scene.store.objects)


@pytest.mark.parametrize(
    "behind_ms", [HOUR_MS // 2, 720 * HOUR_MS], ids=["half an hour", "thirty days"]
)
@on_stage(archive_history_ms=HOUR_MS)
async def test_a_restore_point_from_a_clock_that_was_behind_does_not_hide_the_one_before(
    scene: Scene, behind_ms: int
) -> None:
    async def offset_at(time_ms: int) -> tuple[int, str]:
        restored, findings = await restore(scene.store, Selection(at=time_ms), read_only=True)
        return await Program(restored).committed("stage", "work"), str(findings.notices)

    program = await with_work(scene, COPIED)
    clock = scene.cluster.clocks[1]
    before_ms = clock.wall_ms()
    earlier = await list_restore_points(scene.store.client())
    clock.skew_ms = -behind_ms
    await program.commit("stage", "work", 6)
    await asyncio.sleep(2 * INTERVAL_S)
    clock.skew_ms = 0
    await asyncio.sleep(2 * INTERVAL_S)
    *kept, wrong = await list_restore_points(scene.store.client())
    assert kept == earlier
    assert wrong.time_ms < earlier[0].time_ms
    offset, notices = await offset_at(before_ms)
    assert offset == 0
    assert f"give --at {iso_time(wrong.time_ms)}" in notices
    offset, notices = await offset_at(wrong.time_ms)
    assert offset == 6
    assert "passed over" not in notices
    with pytest.raises(InvalidArgument, match=r"no restore point before .* passed over"):
        await offset_at(wrong.time_ms + 1)


@on_stage(archive_history_ms=HOUR_MS)
async def test_restore_points_that_are_given_up_free_their_objects_without_a_write(
    scene: Scene,
) -> None:
    program = await with_work(scene, TIERED)
    await program.purge("work", 6)
    await asyncio.sleep(INTERVAL_S)
    scene.store.set_fault(StoreFault.DOWN, only=lambda method, _: method in ("put", "create"))
    *old, _ = await list_restore_points(scene.store.client())
    await scene.store.client().delete([each.key for each in old])
    await scene.until(lambda: not any(key.startswith("work-") for key in scene.store.objects))


@on_stage(3, archive_interval_ms=300_000)
async def test_a_clean_stop_records_a_restore_point(scene: Scene, tmp_path: Path) -> None:
    program = await with_work(scene, COPIED)
    await asyncio.sleep(90)
    await program.commit("stage", "work", 4)
    await asyncio.gather(*map(scene.cluster.stop, (2, 3)))
    restored, findings = await restore(scene.store, Selection(at="latest"))
    assert (await Program(restored).committed("stage", "work"), findings.losses) == (4, [])


@on_stage(2)
async def test_restore_points_begin_when_all_brokers_record_them(
    scene: Scene, tmp_path: Path
) -> None:
    def earlier(right, role):
        return {
            name: levels for name, levels in right(role).items() if name != RESTORE_POINTS_FEATURE
        }

    await scene.create(1)
    await scene.cluster.stop(2)
    with around(BrokerRole, "_features", earlier):
        await scene.start(2)
    before = await list_restore_points(scene.store.client())
    await scene.write(6)
    await scene.until_uploaded()
    await scene.delete_records(6)
    await scene.until(lambda: not scene.segments())
    _, findings = await planned(scene, tmp_path)
    assert (
        findings.moment_ms,
        findings.losses,
        await list_restore_points(scene.store.client()),
    ) == (
        None,
        [],
        before,
    )
    assert "Groups may be ahead" in str(findings.notices)
    await scene.cluster.stop(2)
    await scene.start(2)
    await asyncio.sleep(2 * INTERVAL_S)
    assert (await planned(scene, tmp_path))[1].moment_ms


@on_stage()
async def test_an_idle_cluster_records_no_restore_point_and_sends_few_requests(
    scene: Scene,
) -> None:
    """Before there were restore points, this cluster sent 1,038 requests."""
    await with_work(scene, TIERED)
    await asyncio.sleep(20 * INTERVAL_S)
    keys = [key for key in scene.store.objects if key.startswith(RESTORE_POINTS)]
    scene.store.requests.clear()
    await asyncio.sleep(20 * INTERVAL_S)
    assert keys == [key for key in scene.store.objects if key.startswith(RESTORE_POINTS)]
    assert scene.store.requests.total() <= 1038


@pytest.mark.parametrize("is_missing", [True, False], ids=["missing", "damaged"])
@on_stage(archive_history_ms=HOUR_MS)
async def test_an_idle_cluster_replaces_a_lost_restore_point(
    scene: Scene, tmp_path: Path, is_missing: bool
) -> None:
    program = await with_work(scene, COPIED)
    await program.commit("stage", "work", 4)
    await asyncio.sleep(2 * INTERVAL_S)
    newest = (await list_restore_points(scene.store.client()))[-1]
    if is_missing:
        del scene.store.objects[newest.key]
    else:
        scene.store.objects[newest.key] = b"damaged"
        scene.archive_manager(1).requests.obey(NOW)
    await asyncio.sleep(2 * INTERVAL_S)
    _, findings = await planned(scene, tmp_path)
    assert (findings.moved_groups, findings.losses) == ([], [])


@on_stage()
async def test_a_wrong_step_gets_an_error_and_a_pause_ends_by_itself(scene: Scene) -> None:
    async def ask(name: str) -> int:
        resource = {
            "resource_type": BROKER_CONFIGS,
            "resource_name": "1",
            "configuration_keys": [name],
        }
        answer = await scene.ask(
            scene.cluster.bootstrap_ports()[0],
            ApiKey.DESCRIBE_CONFIGS,
            {"resources": [resource]},
            version=4,
        )
        return answer.results[0].error_code

    await asyncio.sleep(INTERVAL_S)
    assert await ask("raftlog.moment.{") == ErrorCode.invalid_request
    (restore_point,) = await list_restore_points(scene.store.client())
    pause = scene.cluster.nodes[1].broker.transactions.commit_pause
    assert not await ask(Question(Step.PAUSE, restore_point._replace(number=99)).encode())
    assert pause.is_on
    await scene.until(lambda: not pause.is_on)


@on_stage(
    authorizer_class_name="org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    allow_everyone_if_no_acl_found="true",
)
async def test_only_a_broker_may_pause_commits(scene: Scene) -> None:
    def as_client(right, access, context, operation, *rest, **named):
        is_step = (
            context.api_key == ApiKey.DESCRIBE_CONFIGS and operation is Operation.CLUSTER_ACTION
        )
        return not is_step and right(access, context, operation, *rest, **named)

    resource = {
        "resource_type": BROKER_CONFIGS,
        "resource_name": "1",
        "configuration_keys": [Question(Step.PAUSE, RestorePointId(1, 99, 0)).encode()],
    }
    with around(Access, "allows", as_client):
        answer = await scene.ask(
            scene.cluster.bootstrap_ports()[0],
            ApiKey.DESCRIBE_CONFIGS,
            {"resources": [resource]},
            version=4,
        )
    assert answer.results[0].error_code == ErrorCode.cluster_authorization_failed


@on_stage(
    archive_history_ms=HOUR_MS,
    authorizer_class_name="org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    allow_everyone_if_no_acl_found="true",
)
async def test_an_earlier_restore_point_has_the_acls_users_and_schemas_that_were_removed(
    scene: Scene,
) -> None:
    async def held(cluster: Scene) -> tuple[int, int, list[bytes | None]]:
        image = cluster.cluster.newest
        schemas = await Program(cluster).read_all("_schemas")
        return (
            len(image.acls),
            len(image.scram),
            [each.value for each in schemas if each.key == key],
        )

    program = Program(scene)
    key = b'{"keytype":"SCHEMA","subject":"orders","version":1,"magic":1}'
    schema = b'{"subject":"orders","version":1,"id":1,"schema":"\\"int\\"","deleted":false}'
    rule = {"operation": Operation.READ, "permission_type": Permission.ALLOW}
    resource = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": "orders",
        "resource_pattern_type": PatternType.LITERAL,
    }
    user = {"name": "alice", "mechanism": 1}
    password = {"iterations": 4096, "salt": b"salt", "salted_password": bytes(32)}
    await program.create("_schemas", COMPACTED)
    await program.write("_schemas", [(key, schema)])
    await program.ask_anyone(
        ApiKey.CREATE_ACLS,
        {"creations": [resource | rule | {"principal": "User:alice", "host": "*"}]},
    )
    port = scene.cluster.bootstrap_ports()[0]
    await scene.ask(
        port,
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        {"deletions": [], "upsertions": [user | password]},
        version=0,
    )
    await asyncio.sleep(2 * INTERVAL_S)
    before_ms = scene.cluster.clocks[1].wall_ms()

    any_name = {"resource_name_filter": None, "principal_filter": None, "host_filter": None}
    kinds = {"resource_type_filter": ResourceType.TOPIC, "pattern_type_filter": PatternType.LITERAL}
    await program.ask_anyone(ApiKey.DELETE_ACLS, {"filters": [any_name | kinds | rule]})
    await scene.ask(
        port,
        ApiKey.ALTER_USER_SCRAM_CREDENTIALS,
        {"deletions": [user], "upsertions": []},
        version=0,
    )
    await program.write("_schemas", [(key, None)])
    await asyncio.sleep(2 * INTERVAL_S)

    for at, expected in ((before_ms, (1, 1, [schema])), ("latest", (0, 0, [schema, None]))):
        restored, _ = await restore(scene.store, Selection(at=at), read_only=True)
        assert await held(restored) == expected
        await restored.cluster.kill(1)


@on_stage(archive_deleted_topics_retention_ms=0)
async def test_a_deleted_topic_leaves_an_idle_archive_after_its_note_was_late(scene: Scene) -> None:
    program = await with_work(scene, TIERED)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method == "put" and key.startswith(DELETED)
    )
    await program.delete("work")
    await asyncio.sleep(2 * INTERVAL_S)
    scene.store.set_fault(None)
    await scene.until(lambda: not any(key.startswith("work-") for key in scene.store.objects))


@pytest.mark.long
@on_stage(archive_history_ms=HOUR_MS)
async def test_any_one_missing_or_damaged_object_costs_only_what_it_held(scene: Scene) -> None:
    program = Program(scene)
    written = {"tiered": list[int](), "copied": list[int](), "table": list[int]()}
    for topic, configs in zip(written, (TIERED, COPIED, COMPACTED), strict=True):
        await program.create(topic, configs)
    await program.create("gone", COPIED)
    for part in (range(0, 2), range(2, 4), range(4, 6)):
        for topic, numbers in written.items():
            for number in part:
                await program.write(topic, [(b"%d" % number, (b"%d" % number).ljust(200))])
            numbers += part
        await program.commit("stage", "tiered", part.stop)
        await asyncio.sleep(INTERVAL_S)
    await program.delete("gone")
    await asyncio.sleep(2 * INTERVAL_S)
    await scene.cluster.kill(1)
    objects = dict(scene.store.objects)
    assert {key.split("/")[1] for key in objects if key.startswith("raftlog/")} == {
        "owners",
        "state",
        "deleted",
        "progress",
        "moments",
        "copies",
    }
    for key in _some_of_each_kind(objects):
        content = objects[key]
        middle = len(content) * 3 // 4
        for damaged in (
            None,
            content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :],
        ):
            scene.store.objects = objects | {key: damaged}
            if damaged is None:
                del scene.store.objects[key]
            restored, findings = await restore(scene.store, Selection(verifies=True))
            found = {topic: await numbers_in(restored, topic) for topic in written}
            lost = [
                number
                for topic in written
                for number in written[topic]
                if number not in found[topic]
            ]
            if not key.endswith(".log") or GROUP_METADATA_TOPIC in key:
                held_count = 0
            else:
                held_count = 2 if damaged is None else 1
            assert len(lost) == held_count, (key, damaged is None, found)
            assert findings.losses or not lost, key
            assert await Program(restored).committed("stage", "tiered") >= 4, key
            await restored.cluster.kill(1)


def _some_of_each_kind(objects: dict[str, bytes]) -> list[str]:
    """Return the last object of each folder and suffix, and also the first two of the topics."""
    kinds: dict[tuple[str, str], list[str]] = {}
    for key in sorted(objects):
        folder, _, name = key.rpartition("/")
        kinds.setdefault((folder, name.partition(".")[2]), []).append(key)
    chosen = {keys[-1] for keys in kinds.values()}
    chosen |= {
        key
        for (folder, _), keys in kinds.items()
        if "tiered-" in folder or "table-" in folder
        for key in keys[:2]
    }
    return sorted(chosen)


@on_stage(2)
async def test_a_dead_broker_of_an_earlier_release_prevents_restore_points_until_it_is_unregistered(
    scene: Scene,
) -> None:
    def earlier(right, role):
        return {
            name: levels for name, levels in right(role).items() if name != RESTORE_POINTS_FEATURE
        }

    await scene.create(1, **UNTIERED)
    await scene.cluster.stop(2)
    with around(BrokerRole, "_features", earlier):
        await scene.start(2)
    await scene.cluster.stop(2)
    before = set(await list_restore_points(scene.store.client()))
    await scene.write(1)
    await asyncio.sleep(4 * INTERVAL_S)
    assert set(await list_restore_points(scene.store.client())) <= before
    await scene.ask_leader(ApiKey.UNREGISTER_BROKER, {"broker_id": 2}, version=0)
    await asyncio.sleep(4 * INTERVAL_S)
    assert set(await list_restore_points(scene.store.client())) - before


async def with_offset(scene: Scene) -> Program:
    program = Program(scene)
    await scene.create(**UNTIERED)
    await scene.write(2)
    await program.commit("stage", TOPIC, 2)
    await asyncio.sleep(2 * INTERVAL_S)
    return program


async def recreate(program: Program, leader: int) -> None:
    await program.delete(TOPIC)
    await program.scene.create(leader, **UNTIERED)
    await program.scene.write(3)


async def check_no_input_is_skipped(scene: Scene) -> None:
    """Restore each restore point. None may have the new topic with the offset of the former one."""
    await asyncio.sleep(2 * INTERVAL_S)
    offsets = []
    for restore_point_id in await list_restore_points(scene.archive_manager(1).archive.store):
        restored, _ = await restore(scene.store, Selection(at=restore_point_id.time_ms))
        if TOPIC in restored.cluster.newest.topics and len(await numbers_in(restored, TOPIC)) == 3:
            offsets.append(await Program(restored).committed("stage", TOPIC))
    assert set(offsets) == {-1}


@on_stage(archive_history_ms=HOUR_MS)
async def test_a_restore_point_with_a_recreated_topic_waits_until_the_former_offsets_are_removed(
    scene: Scene,
) -> None:
    program = await with_offset(scene)
    with mock.patch.object(GroupShard, "expire", side_effect=CoordinatorNotAvailable("it lags")):
        await recreate(program, 1)
        await asyncio.sleep(2 * INTERVAL_S)
    await check_no_input_is_skipped(scene)


@on_stage(2, archive_history_ms=HOUR_MS)
async def test_a_restore_point_is_given_up_if_a_topic_is_recreated_after_the_groups_were_cut(
    scene: Scene,
) -> None:
    program = await with_offset(scene)
    coordinator = scene.cluster.node_at(await coordinator_of(program, "stage"))
    (other,) = set(scene.cluster.node_ids) - {coordinator}
    cuts = scene.archive_manager(other).cuts
    answer = cuts.answer
    recreated = asyncio.Event()

    async def answer_late(question: Question) -> StepAnswer:
        if question.step is Step.REFERENCES and not recreated.is_set():
            await asyncio.sleep(0.05)  # The coordinator answers first.
            await recreate(program, other)
            recreated.set()
        return await answer(question)

    with mock.patch.object(cuts, "answer", answer_late):
        await scene.write(2)
        await recreated.wait()
    await check_no_input_is_skipped(scene)


@on_stage()
async def test_a_topic_from_after_the_restore_point_gets_no_offset_of_a_former_topic(
    scene: Scene,
) -> None:
    program = await with_offset(scene)
    with mock.patch.object(GroupShard, "expire", side_effect=CoordinatorNotAvailable("it lags")):
        await program.delete(TOPIC)
        await asyncio.sleep(2 * INTERVAL_S)
    scene.store.set_fault(
        StoreFault.DOWN, only=lambda method, key: method == "put" and key.startswith(RESTORE_POINTS)
    )
    await scene.create(**UNTIERED)
    await scene.write(3)
    await asyncio.sleep(2 * INTERVAL_S)
    restored, _ = await restore(scene.store, Selection())
    assert len(await numbers_in(restored, TOPIC)) == 3
    assert await Program(restored).committed("stage", TOPIC) == 0
