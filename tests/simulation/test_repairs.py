"""How replicas repair each other, and what happens when they can't."""

from __future__ import annotations

import asyncio
import random
import struct
import zlib
from collections.abc import Awaitable, Callable
from itertools import pairwise

import pytest

from raftlog.base.errors import RecordsLost, StorageError
from raftlog.base.ids import TopicPartition
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.batches import Record, encode_batch, iterate_headers
from raftlog.node.broker.repair import scrubber
from raftlog.node.broker.repair.other_copies import RepairSources
from raftlog.node.broker.repair.scrubber import Selection
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.core.log.placeholders import Placeholder, placeholders
from raftlog.node.core.log.producers import EndMarker
from raftlog.node.network.peers import PeerConnection
from raftlog.node.storage.damage.ranges import DAMAGE_FILE
from raftlog.node.storage.log.segment_replacement import RepairPostponed, SegmentReplacer
from raftlog.node.storage.side_files.checkpoints import FIRST_SEGMENTS, HIGH_WATERMARKS
from raftlog.testing.simulation import virtual_time
from tests.simulation.damage.cells import Cell, damage
from tests.simulation.damage.lived import COMPACTED, COMPACTING, PLAIN, SETTINGS, Cluster, lived
from tests.waiting import until

pytestmark = pytest.mark.failover


def with_cluster(
    scenario: Callable[[Cluster], Awaitable[None]],
    *,
    nodes: int = 3,
    settings: dict[str, str] = SETTINGS,
) -> None:
    before = lived(nodes)

    async def main() -> None:
        cluster = Cluster(nodes, settings)
        await asyncio.sleep(before.time_s)
        for node_id, disk in before.disks.items():
            cluster.put_disk(node_id, disk)
        await cluster.start_all()
        await until(cluster.is_settled)
        await scenario(cluster)

    virtual_time.run(main())


def harm(
    cluster: Cluster, node_id: int, name: TopicPartition, kind: str, *, segment: int = 1
) -> None:
    path = cluster.log(node_id, name).segments.from_offset(0)[segment].path()
    damage(cluster.disks[node_id], f"/node-{node_id}", Cell(path.split("/", 2)[2], kind), {})


async def write_transaction(cluster: Cluster, *, committed: bool) -> None:
    """Write one batch with one record, and its marker."""
    replicas = cluster.broker(1).replicas
    producer = {"producer_id": 7, "producer_epoch": 0}
    record = Record(0, cluster.clocks[1].wall_ms(), b"key", b"value")
    batch = encode_batch([record], **producer, transactional=True)
    verification = replicas.begin_verification(PLAIN, **producer, first_sequence=-1)
    await replicas.append_internal(PLAIN, batch, verification=verification)
    marker = EndMarker(committed=committed, coordinator_epoch=0)
    await replicas.append_marker(PLAIN, **producer, marker=marker)


def harm_newest_batch(cluster: Cluster, node_id: int, *, place: int) -> None:
    """Damage one batch of the active segment."""
    segment = cluster.log(node_id, PLAIN).segments.active
    content = cluster.disks[node_id].read(segment.path())
    positions = [position for position, _ in iterate_headers(content)]
    segment.file.write_at(positions[place] + 62, (b"damage",))


def inherit(cluster: Cluster, node_id: int, path: str, content: bytes) -> None:
    """Give a stopped node a segment of an earlier release, which has no seal."""
    cluster.disks[node_id].replace(path, content)
    cluster.disks[node_id].remove(path.replace(".log", ".raftlog-checksums"))


def open_damage(cluster: Cluster, node_id: int):
    return cluster.broker(node_id).repairs.report().damage


def kept_files(cluster: Cluster, node_id: int, name: TopicPartition) -> list[str]:
    return [
        file
        for file in cluster.disks[node_id].list(f"/node-{node_id}/{name}")
        if file.endswith(".damaged")
    ]


async def require_whole(cluster: Cluster, name: TopicPartition) -> None:
    await until(lambda: not any(open_damage(cluster, node_id) for node_id in cluster.running))
    right = lived(len(cluster.node_ids)).views[name]
    for node_id in cluster.running:
        view = await cluster.view(node_id, name)
        assert not view.closed
        assert view.table == right.table
        assert name == COMPACTED or view.records == right.records


async def stop_compacting(cluster: Cluster) -> None:
    config = {"name": "cleanup.policy", "value": "delete", "config_operation": 0}
    resources = [{"resource_type": 2, "resource_name": COMPACTED.topic, "configs": [config]}]
    await cluster.broker(1).channel.request(
        ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": resources}, timeout_ms=5000
    )
    await until(lambda: not cluster.log(3, COMPACTED).config.compacts)


def old_messages(offsets: range) -> bytes:
    """Return messages of the format v1, without keys."""
    body = struct.pack(">bbqii", 1, 0, 1_500_000_000_000, -1, 60) + bytes(60)
    return b"".join(
        struct.pack(">qiI", offset, len(body) + 4, zlib.crc32(body)) + body for offset in offsets
    )


def test_a_scrub_does_not_replace_messages_of_an_old_format() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        disk = cluster.disks[1]
        segment = log.segments.from_offset(0)[1]
        content = old_messages(log.offsets_of(segment))
        await cluster.stop_all()
        disk.replace(segment.path(), content)
        await cluster.start_all()
        (found,) = (await cluster.scrub(1)).damage
        assert "has the message format v0 or v1" in found.reason
        await asyncio.sleep(60)
        assert disk.read(segment.path()) == content

    with_cluster(scenario, nodes=1)


def test_a_start_does_not_replace_messages_of_an_old_format() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        disk = cluster.disks[1]
        segment = log.segments.active
        content = old_messages(log.offsets_of(segment))
        await cluster.stop_all()
        disk.replace(segment.path(), content)
        cluster.start(1)
        await until(
            lambda: any("has the message format v0 or v1" in event for _, event in cluster.events)
        )
        assert disk.read(segment.path()) == content

    with_cluster(scenario, nodes=1)


@pytest.mark.parametrize("is_killed", [False, True], ids=["stopped", "killed"])
@pytest.mark.parametrize("place", [1, -1], ids=["closed", "active"])
def test_an_empty_segment_inside_another_one_cuts_nothing(place: int, is_killed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        stray = f"{log.directory}/{log.segments.bases[place] + 1:020d}.log"
        await (cluster.kill(1) if is_killed else cluster.stop(1))
        cluster.disks[1].replace(stray, b"")
        await cluster.start_all()
        assert not (await cluster.scrub(1)).damage
        assert await cluster.view(1, PLAIN) == lived(1).views[PLAIN]
        assert not kept_files(cluster, 1, PLAIN)

    with_cluster(scenario, nodes=1)


def test_a_log_that_lost_both_of_its_topic_ids_in_a_crash_stays_in_use() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.kill(1)
        for file in ("partition.metadata", "leader-epoch-checkpoint"):
            cluster.disks[1].replace(f"/node-1/{PLAIN}/{file}", b"")
        await cluster.start_all()
        await asyncio.sleep(10)
        assert cluster.is_settled()
        await require_whole(cluster, PLAIN)

    with_cluster(scenario, nodes=1)


def test_a_damaged_leader_hands_over_and_keeps_the_damaged_file() -> None:
    async def scenario(cluster: Cluster) -> None:
        harm(cluster, 1, PLAIN, "records of the middle batch")
        damaged = cluster.disks[1].read(cluster.log(1, PLAIN).segments.from_offset(0)[1].path())
        report = await cluster.scrub(1)
        assert cluster.state(PLAIN).leader != 1
        assert set(cluster.state(PLAIN).isr) == {1, 2, 3}
        assert [repair.outcome for repair in report.disks[0].repairs] == ["repaired"]
        assert [
            cluster.disks[1].read(f"/node-1/{PLAIN}/{file}")
            for file in kept_files(cluster, 1, PLAIN)
        ] == [damaged]
        await require_whole(cluster, PLAIN)

    with_cluster(
        scenario,
        settings={
            **SETTINGS,
            "auto.leader.rebalance.enable": "true",
            "leader.imbalance.check.interval.seconds": "20",
        },
    )


def test_replicas_that_are_damaged_in_different_places_of_one_segment_repair_each_other() -> None:
    async def scenario(cluster: Cluster) -> None:
        harm(cluster, 1, PLAIN, "records of the middle batch")
        harm(cluster, 2, PLAIN, "records of the last batch")
        harm(cluster, 3, PLAIN, "emptied")
        await asyncio.gather(*map(cluster.scrub, cluster.node_ids))
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


def test_a_segment_with_two_false_offsets_is_fetched_whole() -> None:
    """Two batches between destroyed ones have moved together, so each confirms the other."""

    async def scenario(cluster: Cluster) -> None:
        segment = cluster.log(3, PLAIN).segments.from_offset(0)[1]
        content = cluster.disks[3].read(segment.path())
        batches = list(iterate_headers(content))
        for position, header in batches[2:4]:
            segment.file.write_at(position, ((header.base_offset - 1).to_bytes(8),))
        for position, _ in (*batches[:2], batches[4]):
            segment.file.write_at(position + 62, (b"damage",))
        assert not (await cluster.scrub(3)).damage
        assert cluster.disks[3].read(segment.path().removesuffix(segment.stage)) == content

    with_cluster(scenario)


def test_a_replica_that_is_asked_for_records_finds_its_own_damage() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        await cluster.scrub(1)
        await require_whole(cluster, PLAIN)
        assert kept_files(cluster, 2, PLAIN)

    with_cluster(scenario)


def test_records_are_not_lost_while_the_replica_with_their_last_copy_is_down() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(3)
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        (found,) = (await cluster.scrub(1)).damage
        assert not found.has_no_copy
        assert "broker 3" in found.obstacle
        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


def test_without_a_copy_only_the_damaged_batch_is_lost() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in cluster.node_ids:
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        await cluster.scrub(1)
        await until(
            lambda: all(
                found and found[0].has_no_copy
                for found in (open_damage(cluster, node_id) for node_id in cluster.node_ids)
            )
        )
        (found,) = open_damage(cluster, 1)
        assert found.end_offset - found.start_offset <= 3
        with pytest.raises(RecordsLost):
            await cluster.log(1, PLAIN).read_cold(
                found.start_offset, size_bytes_max=1000, end_offset=found.end_offset
            )

        await asyncio.gather(
            *(
                cluster.broker(node_id).repairs.accept_loss(Selection(PLAIN.topic))
                for node_id in cluster.node_ids
            )
        )
        left = {
            offset: record
            for offset, record in lived(3).views[PLAIN].records.items()
            if not found.start_offset <= offset < found.end_offset
        }
        for node_id in cluster.node_ids:
            assert (await cluster.view(node_id, PLAIN)).records == left

    with_cluster(scenario)


def test_an_accepted_loss_is_no_copy_for_another_replica() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in cluster.node_ids:
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        await cluster.scrub(1)
        await cluster.broker(1).repairs.accept_loss(Selection(PLAIN.topic))
        await asyncio.sleep(60)
        assert not open_damage(cluster, 1)
        assert open_damage(cluster, 2)

    with_cluster(scenario)


def test_a_follower_that_is_stuck_at_the_damage_has_no_copy() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.kill(3)
        for file in cluster.disks[3].list(f"/node-3/{PLAIN}"):
            if file != "partition.metadata":
                cluster.disks[3].remove(f"/node-3/{PLAIN}/{file}")
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        cluster.start(3)
        await cluster.wait_until_ready()
        await until(
            lambda: all(cluster.log(node_id, PLAIN).damage.has_no_copy for node_id in (1, 2))
        )
        await asyncio.sleep(40)
        (found,) = open_damage(cluster, 1)
        assert cluster.log(3, PLAIN).log_end_offset == found.start_offset
        assert found.has_no_copy

    with_cluster(scenario)


def test_a_follower_with_an_old_high_watermark_gives_its_copy() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(3)
        cluster.disks[3].remove(f"/node-3/{HIGH_WATERMARKS}")
        await cluster.write(PLAIN, 2)
        # They lose the last batch that node 3 has, and the one that it fetches next.
        for node_id in (1, 2):
            log = cluster.log(node_id, PLAIN)
            path = log.segments.holding(end_offset - 1).path()
            content = bytearray(cluster.disks[node_id].read(path))
            for position, header in list(iterate_headers(content)):
                if end_offset in (header.base_offset, header.end_offset):
                    content[position + 70] ^= 1
            cluster.disks[node_id].replace(path, content)
            log.segments.holding(end_offset - 1).close()
        await asyncio.gather(cluster.scrub(1), cluster.scrub(2))
        assert open_damage(cluster, 1)[0].start_offset < end_offset
        cluster.start(3)
        await until(
            lambda: all(cluster.log(node_id, PLAIN).damage.has_no_copy for node_id in (1, 2))
        )
        for node_id in (1, 2):
            assert [found.start_offset for found in open_damage(cluster, node_id)] == [end_offset]

    end_offset = lived(3).views[PLAIN].end_offset
    with_cluster(scenario)


def test_a_compacted_log_is_copied_from_a_replica_with_the_same_accepted_loss() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in cluster.node_ids:
            harm(cluster, node_id, COMPACTED, "records of the last batch", segment=-1)
        await asyncio.gather(*map(cluster.scrub, cluster.node_ids))
        for node_id in cluster.node_ids:
            await cluster.broker(node_id).repairs.accept_loss(Selection(COMPACTED.topic))
            assert not open_damage(cluster, node_id)
        right = await cluster.view(1, COMPACTED)

        harm(cluster, 3, COMPACTED, "records of the middle batch", segment=0)
        assert not (await cluster.scrub(3)).damage
        assert (await cluster.view(3, COMPACTED)).table == right.table

    with_cluster(scenario)


def test_a_commit_marker_that_is_repaired_late_keeps_its_transaction_committed() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in cluster.node_ids:
            cluster.log(node_id, PLAIN).roll()
        for committed in (True, False):
            await write_transaction(cluster, committed=committed)
        await until(cluster.is_in_sync)
        right = await cluster.view(1, PLAIN)

        await cluster.stop(3)
        for node_id in (1, 2):
            harm_newest_batch(cluster, node_id, place=1)
        await cluster.scrub(1)
        cluster.start(3)
        await cluster.wait_until_ready()
        await until(lambda: not open_damage(cluster, 1))
        assert (await cluster.view(1, PLAIN)).records == right.records

    with_cluster(scenario)


@pytest.mark.parametrize("place", [0, 1], ids=["first segment", "second segment"])
def test_a_segment_that_was_removed_with_its_indexes_gets_its_aborted_transactions_back(
    place: int,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        stem = cluster.log(3, PLAIN).segments.from_offset(0)[place].path("")
        await cluster.stop(3)
        for path in cluster.disk(3):
            if path.startswith(stem):
                cluster.disks[3].remove(path)
        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_the_removed_first_segment_of_a_compacted_log_comes_back(ending: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        path = cluster.log(3, COMPACTED).segments.from_offset(0)[0].path()
        await getattr(cluster, ending)(3)
        cluster.disks[3].remove(path)
        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, COMPACTED)
        assert cluster.log(3, COMPACTED).local_start_offset == 0

    with_cluster(scenario)


def test_a_log_that_is_copied_whole_empties_the_copy_of_its_move_on_disk() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(3, COMPACTED)
        directory = cluster.nodes[3].logs.directories[0]
        copy = await directory.open_future(COMPACTED, log.topic_id, log.config)
        copy.append_as_follower(cluster.disks[3].read(log.segments.from_offset(0)[0].path()))
        await copy.flush()
        assert copy.log_end_offset > 0

        log.damage.doubt(range(log.log_end_offset), "a test")  # This repair keeps no damaged file.
        log.on_damage(COMPACTED)
        await until(lambda: not log.damage)
        assert copy.log_end_offset == 0
        assert not copy.flusher.has_unsynced_cut

    with_cluster(scenario)


@pytest.mark.parametrize("policy", ["delete", "compact,delete"])
def test_the_stored_start_shows_a_first_segment_that_was_lost_in_a_crash(policy: str) -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(3, PLAIN)
        start_offset = log.local_start_offset
        stem = log.segments.holding(start_offset).path("")
        await cluster.kill(3)
        for path in cluster.disk(3):
            if path.startswith(stem) or path.endswith(FIRST_SEGMENTS):
                cluster.disks[3].remove(path)
        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, PLAIN)
        assert cluster.log(3, PLAIN).local_start_offset == start_offset

    with_cluster(scenario, settings=SETTINGS | {"log.cleanup.policy": policy})


@pytest.mark.parametrize("is_damage_known", [True, False], ids=["known", "new"])
def test_a_segment_that_lacks_a_batch_gets_its_aborted_transactions_back(
    is_damage_known: bool,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        stem = cluster.log(1, PLAIN).segments.from_offset(0)[0].path("")
        harm(cluster, 1, PLAIN, "records of the middle batch", segment=0)
        if is_damage_known:
            await cluster.scrub(1)
        await cluster.stop_all()
        for suffix in (".txnindex", ".raftlog-checksums"):
            cluster.disks[1].remove(stem + suffix)
        await cluster.start_all()
        await cluster.scrub(1)

        view = await cluster.view(1, PLAIN)
        (closed,) = view.closed
        assert len(closed) <= 3
        right = lived(1).views[PLAIN].records
        assert view.records == {offset: right[offset] for offset in right if offset not in closed}

    with_cluster(scenario, nodes=1)


def test_a_segment_that_is_repaired_gets_its_aborted_transactions_back() -> None:
    async def scenario(cluster: Cluster) -> None:
        stem = cluster.log(3, PLAIN).segments.from_offset(0)[0].path("")
        harm(cluster, 3, PLAIN, "records of the middle batch", segment=0)
        await cluster.stop(3)
        for suffix in (".txnindex", ".raftlog-checksums"):
            cluster.disks[3].remove(stem + suffix)
        cluster.start(3)
        await cluster.wait_until_ready()
        await cluster.scrub(3)
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


@pytest.mark.parametrize("kind", ["at a commit marker", "at a record", "after the end", "zeros"])
def test_a_scrub_removes_an_aborted_transaction_that_no_marker_ends(kind: str) -> None:
    """An earlier release may have kept the index of a lost segment, and has no checksum of it."""

    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        log.roll()
        segment = log.segments.active
        await write_transaction(cluster, committed=True)
        await write_transaction(cluster, committed=True)
        log.roll()
        await write_transaction(cluster, committed=True)
        right = await cluster.view(1, PLAIN)
        await cluster.stop_all()
        first = segment.base_offset
        fields = {
            "at a commit marker": (7, first, first + 1, first + 2),
            "at a record": (7, first, first + 2, first + 3),
            "after the end": (7, first, first + 5, first + 6),
            "zeros": (0, 0, 0, 0),
        }
        cluster.disks[1].remove(segment.path(".raftlog-checksums"))
        cluster.disks[1].replace(segment.path(".txnindex"), struct.pack(">hqqqq", 0, *fields[kind]))
        await cluster.start_all()
        await until(cluster.is_settled)
        await cluster.scrub(1)

        assert cluster.disks[1].read(segment.path(".txnindex")) == b""
        assert (await cluster.view(1, PLAIN)).records == right.records

    with_cluster(scenario, nodes=1)


@pytest.mark.parametrize("committed", [False, True], ids=["abort", "commit"])
def test_a_replay_keeps_the_outcome_of_a_missing_marker(committed: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        log.roll()
        await write_transaction(cluster, committed=committed)
        await write_transaction(cluster, committed=not committed)
        await until(cluster.is_in_sync)
        right = await cluster.view(1, PLAIN)
        harm_newest_batch(cluster, 1, place=1)
        await cluster.scrub(1)

        # The next start inspects and replays the whole log.
        await cluster.stop_all()
        cluster.disks[1].replace(f"{log.directory}/{DAMAGE_FILE}", b"damage")
        await cluster.start_all()
        await cluster.scrub(1)
        assert (await cluster.view(1, PLAIN)).records == right.records

    with_cluster(scenario, nodes=1)


def test_damage_that_is_found_while_offsets_are_given_up_is_not_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(3)  # It has the last copy of all that is damaged here.
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the middle batch", segment=0)
        await cluster.scrub(1)
        log = cluster.log(1, PLAIN)
        save_damage = log.save_damage

        async def harm_after_the_inspection() -> None:
            monkeypatch.undo()
            for node_id in (1, 2):
                harm(cluster, node_id, PLAIN, "records of the last batch", segment=0)
            await save_damage()

        monkeypatch.setattr(log, "save_damage", harm_after_the_inspection)
        await cluster.broker(1).repairs.accept_loss(Selection(PLAIN.topic))

        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


def test_damage_that_is_found_while_a_loss_is_accepted_is_repaired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id in cluster.node_ids:
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        await asyncio.gather(*map(cluster.scrub, cluster.node_ids))
        await asyncio.sleep(60)
        right = await cluster.view(1, PLAIN)
        log = cluster.log(1, PLAIN)

        async def meet_damage(sources: RepairSources, offsets: range) -> bool:
            monkeypatch.undo()
            harm(cluster, 1, PLAIN, "records of the last batch", segment=0)
            log.suspect(log.local_start_offset, "a reader has met damage")
            return False

        monkeypatch.setattr(RepairSources, "has_any", meet_damage)
        await cluster.broker(1).repairs.accept_loss(Selection(PLAIN.topic))
        assert (await cluster.view(1, PLAIN)).records == right.records

    with_cluster(scenario)


def test_only_the_damage_that_was_known_at_the_request_is_given_up() -> None:
    async def scenario(cluster: Cluster) -> None:
        await cluster.stop(3)  # It has the last copy of all that is damaged here.
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the middle batch")
        await cluster.scrub(1)

        accepting = asyncio.create_task(
            cluster.broker(1).repairs.accept_loss(Selection(PLAIN.topic))
        )
        await asyncio.sleep(0)  # The request has arrived, and its attempt has not begun.
        for node_id in (1, 2):
            harm(cluster, node_id, PLAIN, "records of the last batch", segment=0)
        log = cluster.log(1, PLAIN)
        log.suspect(log.local_start_offset, "a reader has met damage")
        await accepting

        cluster.start(3)
        await cluster.wait_until_ready()
        await require_whole(cluster, PLAIN)

    with_cluster(scenario)


def test_a_repair_does_not_bring_back_the_file_of_a_truncated_segment() -> None:
    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, PLAIN)
        segment = log.segments.active
        log.truncate_to(log.segments.bases[-2])
        with pytest.raises(RepairPostponed):
            await SegmentReplacer(log, cluster.disks[1], cluster.clocks[1]).close_segment(segment)
        assert not cluster.disks[1].exists(segment.path())

    with_cluster(scenario, nodes=1)


@pytest.mark.parametrize("is_damaged", [False, True], ids=["intact", "damaged"])
def test_a_removed_replica_is_set_aside_if_the_remaining_one_is_damaged(is_damaged: bool) -> None:
    async def scenario(cluster: Cluster) -> None:
        if is_damaged:
            for node_id, kind in zip(
                cluster.node_ids,
                ("records of the middle batch", "records of the last batch", "zeroed block"),
                strict=True,
            ):
                harm(cluster, node_id, COMPACTED, kind, segment=0)
            await asyncio.gather(*map(cluster.scrub, cluster.node_ids))
        peer = await PeerConnection.open(
            cluster.network.view("test"),
            "127.0.0.1",
            cluster.bootstrap_ports()[0],
            client_id="test",
            timeout_ms=5000,
        )
        topics = [
            {"name": COMPACTED.topic, "partitions": [{"partition_index": 0, "replicas": [1]}]}
        ]
        request = {"topics": topics, "timeout": 5000, "allow_replication_factor_change": True}
        await peer.request(ApiKey.ALTER_PARTITION_REASSIGNMENTS, request, timeout_ms=10_000)
        peer.close()
        replicas = cluster.broker(2).replicas
        await until(lambda: COMPACTED not in replicas.partitions.by_name)
        await replicas.aside.settled()
        assert len(replicas.aside.entries()) == is_damaged

    with_cluster(scenario)


def test_a_compacted_log_without_a_whole_copy_is_kept_on_all_replicas() -> None:
    async def scenario(cluster: Cluster) -> None:
        for node_id, kind in zip(
            cluster.node_ids,
            ("records of the middle batch", "records of the last batch", "zeroed block"),
            strict=True,
        ):
            harm(cluster, node_id, COMPACTED, kind, segment=0)
        await asyncio.gather(*map(cluster.scrub, cluster.node_ids))
        await asyncio.sleep(60)
        for node_id in cluster.node_ids:
            (found,) = open_damage(cluster, node_id)
            assert found.needs_whole_copy
            assert found.has_no_copy
            assert (
                len((await cluster.view(node_id, COMPACTED)).records)
                > len(lived(3).views[COMPACTED].records) // 2
            )

    with_cluster(scenario)


@pytest.mark.parametrize("name", [PLAIN, COMPACTED], ids=str)
@pytest.mark.parametrize(
    "kind",
    [
        "high base offset of the last batch",
        "high length of the middle batch",
        "leader epoch of the last batch",
        "cut between batches",
    ],
)
def test_a_new_replica_does_not_replicate_damage_that_no_scrub_has_found(
    name: TopicPartition, kind: str
) -> None:
    async def scenario(cluster: Cluster) -> None:
        # After a clean stop, it would repair the lost log instead of fetching it.
        await cluster.kill(3)
        for file in cluster.disks[3].list(f"/node-3/{name}"):
            if file != "partition.metadata":
                cluster.disks[3].remove(f"/node-3/{name}/{file}")
        harm(cluster, 1, name, kind, segment=0)
        cluster.start(3)
        await cluster.wait_until_ready()
        await until(cluster.is_in_sync)
        await require_whole(cluster, name)
        assert not kept_files(cluster, 3, name)

    with_cluster(scenario)


def test_the_cleaner_finds_damage_and_continues_after_the_repair() -> None:
    async def scenario(cluster: Cluster) -> None:
        harm(cluster, 3, COMPACTED, "low base offset of the middle batch", segment=0)
        await cluster.write(COMPACTED, 60)
        await until(
            lambda: (
                kept_files(cluster, 3, COMPACTED)
                or cluster.broker(3).repairs.report().disks[0].repairs
            )
        )
        await until(lambda: cluster.is_in_sync() and not open_damage(cluster, 3))
        await until(
            lambda: (
                cluster.nodes[3].broker.replicas._logs.cleaned_offsets.get(COMPACTED, 0)
                > lived(3).views[COMPACTED].end_offset
            )
        )
        assert (await cluster.view(3, COMPACTED)).table == (await cluster.view(1, COMPACTED)).table

    with_cluster(scenario, settings=COMPACTING)


@pytest.mark.parametrize("name", [PLAIN, COMPACTED], ids=str)
@pytest.mark.parametrize(
    "step",
    [pytest.param(step, marks=[] if step % 16 == 5 else pytest.mark.soak) for step in range(80)],
)
@pytest.mark.soak_except(
    "5-plain-0", "21-compacted-0", "37-plain-0", "53-compacted-0", "69-plain-0"
)
def test_a_power_loss_at_any_step_of_a_repair_loses_nothing(
    name: TopicPartition, step: int
) -> None:
    async def scenario(cluster: Cluster) -> None:
        harm(cluster, 3, name, "zeroed block", segment=0)
        steps = iter(range(step))
        is_lost = asyncio.Event()

        def on_operation(operation: str, path: str) -> None:
            if is_lost.is_set() or (
                str(name) in path
                and operation in ("rename", "remove", "sync", "sync_directory")
                and next(steps, None) is None
            ):
                is_lost.set()
                raise StorageError("the power is gone")

        cluster.disks[3].on_operation = on_operation
        cluster.broker(3).repairs.scrubber.request(Selection(name.topic))
        await asyncio.wait([asyncio.create_task(is_lost.wait())], timeout=3)
        await cluster.kill(3)
        cluster.disks[3].on_operation = None
        cluster.disks[3].crash(random.Random(step))
        cluster.start(3)
        await cluster.wait_until_ready()
        await until(cluster.is_in_sync)
        await cluster.scrub(3)
        await require_whole(cluster, name)

    with_cluster(scenario)


def test_a_regular_scrub_keeps_its_rate_and_continues_after_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scrubber, "LOG_COST_BYTES", 0)
    monkeypatch.setattr(scrubber, "BATCH_COST_BYTES", 64)
    monkeypatch.setattr(scrubber, "LOOK_INTERVAL_MS", 1000)
    monkeypatch.setattr(scrubber, "SAVE_INTERVAL_MS", 0)

    async def scenario(cluster: Cluster) -> None:
        cluster.disks[1].remove("/node-1/raftlog-scrub.json")
        await cluster.stop(1)
        await cluster.start_all()
        first = cluster.broker(1).repairs.scrubber
        began_s = cluster.loop.time()
        await until(lambda: first.read_bytes > first.total_bytes // 2 > 0)
        assert cluster.loop.time() - began_s >= (first.read_bytes - 2 * 4096) / 1024
        await cluster.kill(1)

        await cluster.start_all()
        repairs = cluster.broker(1).repairs
        await until(lambda: repairs.report().disks[0].checked_ms > 0)
        assert repairs.scrubber.read_bytes <= first.total_bytes - first.read_bytes + 2 * 4096
        read_bytes = repairs.scrubber.read_bytes
        await asyncio.sleep(30)
        assert repairs.scrubber.read_bytes == read_bytes

    with_cluster(
        scenario,
        nodes=1,
        settings={
            **SETTINGS,
            "log.scrub.interval.ms": "1000000",
            "log.scrub.bytes.per.second": "1024",
        },
    )


def test_damaged_files_are_deleted_some_time_after_their_repair(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(scrubber, "KEPT_MS", 20_000)
    monkeypatch.setattr(scrubber, "LOOK_INTERVAL_MS", 1000)

    async def scenario(cluster: Cluster) -> None:
        harm(cluster, 1, PLAIN, "records of the middle batch")
        await cluster.scrub(1)
        await asyncio.sleep(30)
        assert kept_files(cluster, 1, PLAIN), "they stay while the log is not whole"
        await cluster.broker(1).repairs.accept_loss(Selection(PLAIN.topic))
        await asyncio.sleep(10)
        assert kept_files(cluster, 1, PLAIN), "the time counts from the end of the damage"
        await until(lambda: not kept_files(cluster, 1, PLAIN))

    with_cluster(scenario, nodes=1)


def test_a_repair_does_not_copy_a_gap_while_another_replica_has_the_records() -> None:
    """A follower of an earlier release may have copied a gap from a damaged leader."""

    async def scenario(cluster: Cluster) -> None:
        path = cluster.log(2, PLAIN).segments.from_offset(0)[1].path()
        content = cluster.disks[2].read(path)
        batches = list(iterate_headers(content))[2:-1]
        position, header = next(each for each in batches if each[1].producer_id < 0)
        await cluster.stop(2)
        inherit(cluster, 2, path, content[:position] + content[position + header.size_bytes :])
        cluster.start(2)
        await cluster.wait_until_ready()
        await until(cluster.is_settled)
        await cluster.scrub(2)

        segment = cluster.log(1, PLAIN).segments.from_offset(0)[1]
        segment.file.write_at(position + 62, (b"damage",))
        assert not (await cluster.scrub(1)).damage
        view = await cluster.view(1, PLAIN)
        assert sorted(view.records) == sorted(lived(3).views[PLAIN].records)

    with_cluster(scenario)


def test_a_lost_first_segment_is_not_repaired_with_the_gap_of_another_replica() -> None:
    async def scenario(cluster: Cluster) -> None:
        paths = {n: cluster.log(n, PLAIN).segments.from_offset(0)[0].path() for n in (1, 2)}
        content = cluster.disks[2].read(paths[2])
        batches = list(iterate_headers(content))[8:-1]
        position, header = next(each for each in batches if each[1].producer_id < 0)
        await cluster.stop_all()
        with_gap = content[:position] + content[position + header.size_bytes :]
        inherit(cluster, 2, paths[2], with_gap)
        await cluster.start_all()
        await until(cluster.is_settled)
        await cluster.scrub(2)

        await cluster.stop(1)
        cluster.disks[1].remove(paths[1])
        cluster.start(1)
        await cluster.wait_until_ready()
        await until(cluster.is_settled)
        await asyncio.sleep(120)
        assert not open_damage(cluster, 1)
        view = await cluster.view(1, PLAIN)
        assert sorted(view.records) == sorted(lived(3).views[PLAIN].records)

    with_cluster(scenario)


def test_a_destroyed_batch_is_a_loss_even_if_all_other_replicas_have_a_gap_there() -> None:
    """Followers of an earlier release copy the gap of a damaged leader."""

    async def scenario(cluster: Cluster) -> None:
        paths = {n: cluster.log(n, PLAIN).segments.from_offset(0)[1].path() for n in (1, 2, 3)}
        content = cluster.disks[1].read(paths[1])
        batches = list(iterate_headers(content))[2:-1]
        position, header = next(each for each in batches if each[1].producer_id < 0)
        await cluster.stop_all()
        for node_id in (2, 3):
            with_gap = content[:position] + content[position + header.size_bytes :]
            inherit(cluster, node_id, paths[node_id], with_gap)
        await cluster.start_all()
        await until(cluster.is_settled)
        for node_id in (2, 3):
            await cluster.scrub(node_id)

        segment = cluster.log(1, PLAIN).segments.from_offset(0)[1]
        segment.file.write_at(position + 62, (b"damage",))
        await cluster.scrub(1)
        await asyncio.sleep(60)
        view = await cluster.view(1, PLAIN)
        assert view.closed == (range(header.base_offset, header.end_offset),)
        assert open_damage(cluster, 1)

    with_cluster(scenario)


@pytest.mark.parametrize("are_sources_late", [False, True])
def test_a_gap_that_all_replicas_have_is_no_loss(
    monkeypatch: pytest.MonkeyPatch, are_sources_late: bool
) -> None:
    """A new replica of a formerly compacted topic has gaps, but no checksum of them yet."""

    async def scenario(cluster: Cluster) -> None:
        await stop_compacting(cluster)
        await cluster.kill(3)
        cluster.disks[3].remove("/node-3/cleaner-offset-checkpoint")
        for file in cluster.disks[3].list(f"/node-3/{COMPACTED}"):
            if file != "partition.metadata":
                cluster.disks[3].remove(f"/node-3/{COMPACTED}/{file}")
        cluster.start(3)
        await cluster.wait_until_ready()
        await until(cluster.is_in_sync)

        segment = cluster.log(3, COMPACTED).segments.holding(0)
        batches = list(iterate_headers(cluster.disks[3].read(segment.path())))
        for (_, before), (position, header) in pairwise(batches):
            if before.end_offset < header.base_offset:
                segment.file.write_at(position + 30, (b"damage",))
        with monkeypatch.context() as patch:
            if are_sources_late:
                patch.setattr(ReplicaReads, "can_ask", lambda *_: False)
            await cluster.scrub(3)
        for _ in range(10):
            await asyncio.sleep(60)  # Twice the longest backoff of a repair.
            if not open_damage(cluster, 3):
                break
        assert not open_damage(cluster, 3)
        await require_whole(cluster, COMPACTED)

    with_cluster(scenario)


def test_a_batch_that_late_sources_have_compacted_away_is_no_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def write_segment(cluster: Cluster, *, compacted_on: tuple[int, ...]) -> None:
        for _ in range(5):  # Only the last of these batches survives a compaction.
            records = [Record(0, cluster.clocks[1].wall_ms(), b"key", b"value")]
            await cluster.broker(1).replicas.append_internal(COMPACTED, encode_batch(records))
        await until(cluster.is_in_sync)
        for node_id in cluster.node_ids:
            cluster.log(node_id, COMPACTED).roll()
        for node_id in compacted_on:
            assert await cluster.broker(node_id).replicas.cleaner.clean_dirtiest()

    async def scenario(cluster: Cluster) -> None:
        await write_segment(cluster, compacted_on=(1, 2, 3))
        await write_segment(cluster, compacted_on=(1, 2))
        await stop_compacting(cluster)

        harm(cluster, 3, COMPACTED, "records of the middle batch", segment=-2)
        with monkeypatch.context() as patch:
            patch.setattr(ReplicaReads, "can_ask", lambda *_: False)
            await cluster.scrub(3)
        await asyncio.sleep(60)
        assert not open_damage(cluster, 3)
        assert (await cluster.view(3, COMPACTED)).table == (await cluster.view(1, COMPACTED)).table

    with_cluster(scenario, settings={**COMPACTING, "log.cleaner.enable": "false"})


def test_a_gap_of_all_other_replicas_in_a_removed_first_segment_is_reported() -> None:
    async def scenario(cluster: Cluster) -> None:
        paths = {
            node_id: cluster.log(node_id, PLAIN).segments.holding(0).path()
            for node_id in cluster.node_ids
        }
        content = cluster.disks[2].read(paths[2])
        inner = list(iterate_headers(content))[8:-1]
        position, header = next(each for each in inner if each[1].producer_id < 0)
        with_gap = content[:position] + content[position + header.size_bytes :]
        await cluster.stop_all()
        for node_id in (2, 3):
            inherit(cluster, node_id, paths[node_id], with_gap)
        cluster.disks[1].remove(paths[1])
        await cluster.start_all()
        await asyncio.sleep(100)
        assert (await cluster.view(1, PLAIN)).closed

    with_cluster(scenario)


async def grow_to(cluster: Cluster, name: TopicPartition, far: int) -> None:
    """Write one batch across the end of an index, and one at offset `far`."""
    now_ms = cluster.clocks[1].wall_ms()
    records = [Record(place, now_ms, b"%d" % place, b"value") for place in range(100)]
    for end_offset in (cluster.log(1, name).log_end_offset + 2**31 - 20, far):
        for node_id in cluster.node_ids:
            log = cluster.log(node_id, name)
            log.roll()
            log.epochs.assign(cluster.state(name).leader_epoch, log.log_end_offset)
            offsets = range(log.log_end_offset, end_offset)
            kind = Placeholder.COMPACTED
            for empty in placeholders(kind, offsets, log.epochs, timestamp_ms=now_ms):
                log.append_as_follower(empty)
            log.roll()
        await cluster.broker(1).replicas.append_internal(name, encode_batch(records))
        await until(cluster.is_settled)


@pytest.mark.parametrize("name", [PLAIN, COMPACTED], ids=str)
def test_more_lost_offsets_than_an_index_reaches_are_repaired_by_late_sources(
    monkeypatch: pytest.MonkeyPatch, name: TopicPartition
) -> None:
    """A segment that began where the index ends would split a batch of the other replicas."""
    far = 3_000_000_000

    async def scenario(cluster: Cluster) -> None:
        await grow_to(cluster, name, far)
        right = await cluster.view(3, name)
        paths = [segment.path() for segment, _ in cluster.log(3, name).segments.rolled()]
        await cluster.stop_all()
        for path in paths:
            cluster.disks[3].remove(path)
        with monkeypatch.context() as patch:
            patch.setattr(ReplicaReads, "can_ask", lambda *_: False)
            await cluster.start_all()
            await asyncio.sleep(10)
            assert cluster.log(3, name).damage.covers(range(far - 1, far))
        await asyncio.sleep(120)
        assert not open_damage(cluster, 3)
        assert (await cluster.view(3, name)).table == right.table

    with_cluster(scenario)


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_a_crash_after_a_repair_has_filled_one_segment_does_not_open_the_rest(
    monkeypatch: pytest.MonkeyPatch, policy: str
) -> None:
    """The offsets after the new segment have no placeholder yet, and look like a gap of Kafka."""

    async def scenario(cluster: Cluster) -> None:
        await grow_to(cluster, PLAIN, 3_000_000_000)
        paths = [segment.path() for segment, _ in cluster.log(3, PLAIN).segments.rolled()]
        await cluster.stop(3)
        for path in paths:
            cluster.disks[3].remove(path)
        with monkeypatch.context() as patch:
            patch.setattr(SegmentReplacer, "_retire", lambda *_, **__: asyncio.Event().wait())
            cluster.start(3)
            await asyncio.sleep(30)
            cluster.disks[3].sync_directory(f"/node-3/{PLAIN}")
            await cluster.kill(3)
        config = {"name": "cleanup.policy", "value": policy, "config_operation": 0}
        resources = [{"resource_type": 2, "resource_name": PLAIN.topic, "configs": [config]}]
        await cluster.broker(1).channel.request(
            ApiKey.INCREMENTAL_ALTER_CONFIGS, {"resources": resources}, timeout_ms=5000
        )
        await until(lambda: cluster.log(1, PLAIN).config.cleanup_policy == (policy,))
        cluster.start(3)
        await asyncio.sleep(120)
        assert not open_damage(cluster, 3)
        right = await cluster.view(1, PLAIN)
        assert (await cluster.view(3, PLAIN)).records == right.records

    with_cluster(scenario)


def test_a_start_removes_the_stale_snapshots_of_a_topic_that_its_own_config_compacts() -> None:
    """A log is opened with the node's defaults, before its topic's config is known."""

    async def scenario(cluster: Cluster) -> None:
        log = cluster.log(1, COMPACTED)
        assert log.compacted_offset > 0
        await cluster.stop(1)
        disk = cluster.disks[1]
        newest = max(name for name in disk.list(log.directory) if name.endswith(".snapshot"))
        stale = f"{log.directory}/{log.segments.bases[0]:020d}.snapshot"
        disk.replace(stale, disk.read(f"{log.directory}/{newest}"))
        cluster.start(1)
        await cluster.wait_until_ready()
        assert not disk.exists(stale)

    with_cluster(scenario, nodes=1)
