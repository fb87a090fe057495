"""A mirror topic refuses everybody but a mirror, and is otherwise a topic like any other.

Under the virtual clock.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftlog.base.errors import ErrorCode, PolicyViolation
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.acls import Operation, PatternType, Permission, ResourceType
from raftlog.base.protocol.batches import Record, encode_batch, iterate_headers
from raftlog.base.protocol.messages import ApiKey, Fields
from raftlog.node.broker.repair import scrubber
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.network.connection import RequestContext
from raftlog.node.network.peers import PeerUnreachable
from raftlog.ops.restore.expiry import expired_topics
from raftlog.ops.restore.topics import Selection
from tests.seeds import seeds
from tests.simulation.cluster import mirror_runs, permissions
from tests.simulation.cluster.archive.restored import restore
from tests.simulation.cluster.archive.scenes import T0, TOPIC, Scene, on_stage
from tests.simulation.cluster.mirror_runs import (
    MIRROR_ID,
    batch_of,
    empty,
    marker_fields,
    produce_fields,
)
from tests.simulation.cluster.planting import around
from tests.simulation.cluster.records import Seen
from tests.simulation.test_archived_backups import INTERVAL_S, PLAIN
from tests.simulation.test_restore_plans import surveyed
from tests.simulation.test_simulated_share_consumers import ACCEPT, SETTINGS, Member

pytestmark = pytest.mark.failover

FAR = 5_000_000_000
DAY_MS = 86_400_000
MIRROR = PLAIN | {"mirror_source": "elsewhere"}
TIERED = {"mirror_source": "elsewhere", "retention_ms": -1}
COMPACTED = MIRROR | {"cleanup_policy": "compact", "min_cleanable_dirty_ratio": 0}
ORDINARY = encode_batch([Record(0, T0, b"key", b"ordinary")])


async def send(scene: Scene, *batches: bytes, transactional_id: str | None = MIRROR_ID) -> Fields:
    fields = produce_fields(TOPIC, b"".join(batches), transactional_id)
    return (await scene.ask_leader(ApiKey.PRODUCE, fields)).responses[0].partition_responses[0]


async def mirror(scene: Scene, *offsets: int, end_offset: int = 0, time_ms: int = T0) -> None:
    """Send one request with a record at each offset. Its time is `time_ms` plus its number."""
    position = scene.log().log_end_offset
    batches = list[bytes]()
    for offset in offsets:
        value = str(offset).encode().ljust(200)
        record = Seen(offset, time_ms + len(scene.written), b"%d" % (offset % 2), value)
        batches += (*empty(position, offset), batch_of([record]))
        scene.written.append((offset, value))
        position = offset + 1
    result = await send(scene, *batches, *empty(position, end_offset))
    assert not result.error_code, result


async def fill(scene: Scene) -> None:
    """Mirror a log that has huge gaps at its start, in its middle and at its end."""
    await mirror(scene, FAR, FAR + 1, FAR + 5)
    await mirror(scene, *range(2 * FAR, 2 * FAR + 16, 2))
    await mirror(scene, 2 * FAR + 20, end_offset=3 * FAR)


async def is_whole(scene: Scene, *, start_offset: int = 0) -> bool:
    """True if the log of `fill` is there, and a mirror can continue it."""
    assert await scene.read(start_offset) == scene.written
    assert await scene.offset(-1) == 3 * FAR
    assert (await send(scene, ORDINARY, transactional_id=None)).error_code
    await mirror(scene, 3 * FAR)
    return await scene.read(start_offset) == scene.written


async def promote(scene: Scene) -> None:
    removal = {"name": "mirror.source", "value": None, "config_operation": 1}
    resource = {"resource_type": 2, "resource_name": TOPIC, "configs": [removal]}
    answer = await scene.ask_anyone(ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": [resource]})
    assert not answer.responses[0].error_code
    await asyncio.sleep(1)


# --- refusals -------------------------------------------------------------------------------------


@on_stage()
async def test_only_a_request_that_begins_at_the_end_is_appended(scene: Scene) -> None:
    await scene.create(**MIRROR, max_message_bytes=100, message_timestamp_before_max_ms=1)
    large = batch_of([Seen(0, 1, None, bytes(5000))], spare=2, is_stamped=True)
    assert (await send(scene, large)).base_offset == 0
    for batch in (large, *empty(2, 9), *empty(4, 9)):
        assert (await send(scene, batch)).error_code == ErrorCode.offset_out_of_range
    assert (await send(scene, *empty(3, 5), *empty(6, 7))).error_code == ErrorCode.invalid_record
    assert (await send(scene)).error_code == ErrorCode.corrupt_message
    hasty = produce_fields(TOPIC, next(empty(3, 4)), MIRROR_ID) | {"acks": 1}
    with pytest.raises(PeerUnreachable):
        await scene.ask(await scene.leader_port(TOPIC, 0), ApiKey.PRODUCE, hasty)
    assert (await scene.read(), await scene.offset(-1)) == ([(0, bytes(5000))], 3)


@on_stage()
async def test_producers_are_refused_until_the_promotion(scene: Scene) -> None:
    await scene.create(**MIRROR, mirror_caught_up_ms=5)
    record = [Record(0, T0, None, b"")]
    producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": 0}
    attempts = (
        (ORDINARY, None),
        (encode_batch(record, **producer), None),
        (encode_batch(record, **producer, transactional=True), "payments"),
    )
    for batch, transactional_id in attempts:
        for _ in range(3):  # The fast path takes a request that resembles the previous one.
            result = await send(scene, batch, transactional_id=transactional_id)
            assert result.error_code == ErrorCode.policy_violation
            assert "raftlog mirror promote" in result.error_message
    answer = await scene.ask_leader(ApiKey.WRITE_TXN_MARKERS, marker_fields(TOPIC), version=1)
    assert not answer.markers[0].topics[0].partitions[0].error_code
    replicas = scene.cluster.nodes[1].broker.replicas
    with pytest.raises(PolicyViolation):  # As the broker writes dead letters.
        await replicas.append_internal(TopicPartition(TOPIC, 0), ORDINARY)
    await mirror(scene, 0, end_offset=FAR)

    await promote(scene)
    assert (await send(scene, *empty(FAR, FAR + 1))).error_code == ErrorCode.policy_violation
    for number in range(3):
        assert (await send(scene, ORDINARY, transactional_id=None)).base_offset == FAR + number
    # It looks like an ordinary batch, and follows some on their connection.
    assert (await send(scene, ORDINARY)).error_code == ErrorCode.policy_violation
    assert [offset for offset, _ in await scene.read()] == [0, FAR, FAR + 1, FAR + 2]


@pytest.mark.parametrize(
    "rights", [(Operation.WRITE,), (Operation.ALTER,), (Operation.WRITE, Operation.ALTER)]
)
@on_stage(**permissions.SETTINGS)
async def test_a_mirror_needs_two_rights(scene: Scene, rights: tuple[Operation, ...]) -> None:
    await scene.create(**MIRROR)
    acl = {
        "resource_type": ResourceType.TOPIC,
        "resource_name": TOPIC,
        "resource_pattern_type": PatternType.LITERAL,
        "principal": f"User:{permissions.GUEST}",
        "host": "*",
        "permission_type": Permission.ALLOW,
    }
    creations = [acl | {"operation": right} for right in rights]
    await scene.ask_anyone(ApiKey.CREATE_ACLS, {"creations": creations})
    await asyncio.sleep(1)
    guest = Scene(scene.cluster)
    guest.process = permissions.GUEST
    with around(RequestContext, "__init__", permissions.as_guest):
        code = (await send(guest, *empty(0, 5))).error_code
    assert code == (ErrorCode.none if len(rights) == 2 else ErrorCode.topic_authorization_failed)


# --- like any other topic -------------------------------------------------------------------------


@pytest.mark.parametrize("configs", [MIRROR, TIERED], ids=["local", "tiered"])
@on_stage(3)
async def test_it_is_searched_by_time_and_moved(scene: Scene, configs: dict[str, object]) -> None:
    await scene.create(2, **configs)
    await fill(scene)
    if configs is TIERED:
        await scene.until_remote()
    await scene.move_to(3)
    for number, (offset, _) in enumerate(scene.written):
        assert await scene.offset(T0 + number) == offset
    assert await scene.offset(0) == FAR
    assert await scene.offset(-3) == 2 * FAR + 20
    assert await scene.offset(T0 + DAY_MS) == -1
    assert await is_whole(scene)


@pytest.mark.parametrize(("end", "is_marked"), [("stop", False), ("kill", False), ("kill", True)])
@on_stage(2)
async def test_it_is_reopened(scene: Scene, end: str, is_marked: bool) -> None:
    await scene.create(2, **MIRROR | {"segment_bytes": 1 << 20, "flush_messages": 1})
    await fill(scene)
    await mirror(scene, *range(3 * FAR, 3 * FAR + 80, 2))
    await mirror(scene, *range(3 * FAR + 79, 3 * FAR + 120))
    if is_marked:
        await scene.log().flush_and_mark()
        await asyncio.sleep(6)  # The checkpoint gets the recovery point.
    await getattr(scene.cluster, end)(2)
    await scene.start(2)
    await scene.until(lambda: scene.leader() == 2)
    assert await scene.read() == scene.written
    for offset in (FAR, 2 * FAR, 3 * FAR):  # Some clients fail at empty batches.
        (found,) = await scene.fetch({0: offset})
        assert all(header.record_count for _, header in iterate_headers(found.records))
    assert not scene.log().damage.ranges


@on_stage(3, log_cleaner_backoff_ms=500)
async def test_it_is_compacted(scene: Scene) -> None:
    await scene.create(2, **COMPACTED)
    await fill(scene)
    await asyncio.sleep(10)
    last = {offset % 2: (offset, value) for offset, value in scene.written}
    scene.written = sorted(last.values())
    await scene.move_to(3)
    await scene.cluster.kill(3)
    await scene.start(3)
    await scene.until(lambda: scene.leader() == 3)
    assert await is_whole(scene)


@pytest.mark.parametrize("lost", [slice(1, 2), slice(1, -2)], ids=["one", "many"])
@pytest.mark.parametrize("configs", [MIRROR, COMPACTED], ids=["dense", "compacted"])
@on_stage(3, log_cleaner_backoff_ms=500)
@pytest.mark.soak_except("dense-one", "compacted-many")
async def test_lost_segments_are_repaired(
    scene: Scene, configs: dict[str, object], lost: slice
) -> None:
    """They have more offsets than fit into one segment, as a valid gap of Apache Kafka has."""
    await scene.create(2, 3, **configs)
    await fill(scene)
    await asyncio.sleep(6)
    scene.written = await scene.read()
    paths = [segment.path() for segment in scene.log(3).segments.from_offset(0)]
    await scene.cluster.stop(3)
    for path in paths[lost]:
        scene.cluster.disks[3].remove(path)
    await scene.start(3)
    scene.cluster.nodes[3].broker.repairs.scrubber.request(scrubber.Selection())
    await asyncio.sleep(10)
    await scene.until(lambda: not scene.log(3).damage and scene.isr() == {2, 3})
    scene.cluster.failures[:] = [
        failure for failure in scene.cluster.failures if "events-0" not in failure
    ]
    await scene.cluster.stop(2)
    assert await is_whole(scene)


@on_stage()
async def test_segments_are_rolled_by_time_if_requests_end_with_a_gap(scene: Scene) -> None:
    """Those of a transactional source do. Otherwise retention and compaction would never begin."""
    await scene.create(**MIRROR | {"segment_bytes": 1 << 20, "segment_ms": DAY_MS})
    for day in range(0, 6, 2):
        await mirror(scene, day, end_offset=day + 2, time_ms=T0 - (10 - day) * DAY_MS)
    assert list(scene.log().segments.bases) == [0, 2, 4]


@pytest.mark.parametrize("configs", [MIRROR, TIERED], ids=["local", "tiered"])
@on_stage()
async def test_records_expire_by_their_own_time(scene: Scene, configs: dict[str, object]) -> None:
    await scene.create(**configs | {"retention_ms": DAY_MS})
    await mirror(scene, end_offset=FAR)
    await scene.delete_records(FAR)
    await mirror(scene, FAR, FAR + 3, end_offset=FAR + 9, time_ms=T0 - 2 * DAY_MS)
    await scene.until(lambda: scene.log().log_start_offset == FAR + 9)
    scene.written.clear()
    await mirror(scene, FAR + 9)
    await asyncio.sleep(3 * INTERVAL_S)
    assert await scene.read(FAR + 9) == scene.written


@pytest.mark.parametrize("downloads_all", [False, True])
@pytest.mark.parametrize("configs", [MIRROR, TIERED, COMPACTED], ids=["copy", "tier", "compact"])
@on_stage(log_cleaner_backoff_ms=500)
@pytest.mark.soak_except("copy-False", "tier-True", "compact-False")
async def test_it_is_restored_as_a_mirror_with_the_same_end(
    scene: Scene, configs: dict[str, object], downloads_all: bool
) -> None:
    await scene.create(**configs)
    await fill(scene)
    await asyncio.sleep(10 * INTERVAL_S)
    restored, findings = await restore(scene.store, Selection(downloads_all=downloads_all))
    assert not findings.losses
    await restored.cluster.kill(1)
    await restored.start(1)
    await asyncio.sleep(10)
    restored.written = await scene.read()
    assert await is_whole(restored)


@on_stage()
async def test_a_restore_does_not_take_gaps_for_expired_records(
    scene: Scene, tmp_path: Path
) -> None:
    await scene.create(**MIRROR | {"retention_ms": DAY_MS})
    await fill(scene)
    await asyncio.sleep(3 * INTERVAL_S)
    survey = await surveyed(scene, tmp_path)
    assert not expired_topics(survey, now_ms=T0 + DAY_MS // 2)
    (expired,) = expired_topics(survey, now_ms=T0 + 2 * DAY_MS)
    assert expired.needs_choice


@on_stage(**SETTINGS, share_coordinator_state_topic_replication_factor=1)
async def test_a_share_group_reads_it(scene: Scene) -> None:
    await scene.create(**MIRROR | {"segment_bytes": 1 << 20})
    await mirror(scene, 0, 2)
    await fill(scene)
    scene.topic_id = scene.cluster.newest.topics[TOPIC].topic_id
    states = scene.cluster.nodes[1].broker.share_states
    key = SharePartition("g", scene.topic_id, 0)
    await states.initialize(key, state_epoch=1, start_offset=0)
    member = Member(scene, "a", await scene.connection(scene.cluster.bootstrap_ports()[0]))
    offsets = list[int]()
    while taken := [each for _ in range(10) for each in await member.got()]:
        offsets += (offset for first, last, _ in taken for offset in range(first, last + 1))
        # The first record is finished last, so the group stores the gaps after it.
        for first, last, _ in reversed(taken):
            answer = await member.acknowledge(first, last, ACCEPT)
            assert answer == ErrorCode.none
    assert offsets == [offset for offset, _ in scene.written]
    await mirror(scene, 3 * FAR)
    assert await member.got() == [(3 * FAR, 3 * FAR, 1)]


# --- random faults --------------------------------------------------------------------------------


@pytest.mark.long
def test_a_repair_passes_a_segment_that_only_a_whole_copy_can_repair() -> None:
    """In this run, a segment's only batch has a wrong offset, and the next segment is lost."""
    assert not mirror_runs.simulate(1, damage=True).problems


@pytest.mark.parametrize("seed", seeds(1, 41, short=1, long=1))
def test_competing_mirrors_copy_each_record_once(seed: int) -> None:
    outcome = mirror_runs.simulate(seed, faults_until_s=20, damage=seed % 2 == 0)
    assert not outcome.problems
