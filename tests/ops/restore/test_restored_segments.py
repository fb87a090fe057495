"""Which segments of an archive make up a restored log, and where its replicas go."""

from __future__ import annotations

import asyncio
import json
import os
import tempfile
from collections import Counter
from itertools import product
from pathlib import Path
from uuid import UUID

import pytest

from raftlog.base.errors import StoreError
from raftlog.base.protocol.batches import (
    EPOCH_END,
    Record,
    encode_batch,
    iterate_batches,
    iterate_headers,
    parse_header,
    patch,
)
from raftlog.base.protocol.checksum import crc32c
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.base.slices import at_once
from raftlog.node.core.archive.objects import (
    BLOCK_BYTES,
    INDEXES,
    LOG,
    MANIFEST,
    Indexes,
    Manifest,
    encode_objects,
    key_of,
)
from raftlog.node.core.archive.progress import PartitionPosition
from raftlog.node.core.archive.restore_points import Cut, RestorePointId
from raftlog.node.core.archive.segments import ArchiveName, RemoteSegment
from raftlog.node.core.log.checkpoint_text import format_checkpoint
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.core.log.producers import ProducerStates
from raftlog.node.storage.segments.markers import end_marker
from raftlog.node.storage.stores.directory import DirectoryStore
from raftlog.ops.restore.downloads import Download, Downloads, Wanted
from raftlog.ops.restore.metadata import NewTopic, numbers_after, place
from raftlog.ops.restore.partitions import Goal, Kind, RestoredPartition, choose
from raftlog.ops.restore.segments import SegmentReader
from raftlog.ops.restore.sources import Source, salvage, salvage_changed

NAME = ArchiveName("orders", UUID(int=1000), 0)


def numbered(batch: bytes, offset: int, epoch: int = 0) -> bytes:
    return (
        patch(parse_header(batch).length, base_offset=offset, leader_epoch=epoch)
        + batch[EPOCH_END:]
    )


def put(
    root: Path,
    start: int,
    end: int,
    history: dict[int, int] = {0: 0},  # noqa: B006
    *,
    generation: int = 1,
    batches: list[bytes] | None = None,
) -> Path:
    """Write a segment of a log whose leader epochs begin as in `history`.

    Return the path of its objects without their suffix.
    """
    entries = list(history.items())
    epochs = [
        max(epoch for epoch, first in entries if first <= offset) for offset in range(start, end)
    ]
    batches = batches or [bytes(encode_batch([Record(0, 0, None, b"value")]))] * (end - start)
    content = b"".join(map(numbered, batches, range(start, end), epochs, strict=False))
    segment = RemoteSegment(
        os.urandom(16),
        start,
        end,
        len(content),
        0,
        0,
        ((epochs[0], start), *(each for each in entries if each[1] > start)),
    )
    indexes = Indexes(
        b"", b"", at_once(ProducerStates().to_snapshot()), format_checkpoint(entries).encode(), b""
    )
    path = root / key_of(NAME, segment)
    path.parent.mkdir(parents=True, exist_ok=True)
    described = encode_objects(
        NAME, segment, indexes, (crc32c(content),), broker_id=1, generation=generation
    )
    for suffix, each in zip((LOG, INDEXES, MANIFEST), (content, *described), strict=True):
        path.with_suffix(suffix).write_bytes(each)
    return path


def read(
    root: Path,
    start_offset: int = 0,
    *,
    archived_end: int = 0,
    goal: Goal | None = None,
    verifies: bool = False,
) -> RestoredPartition:
    """Without a `goal`, the archive has no restore point."""

    async def work() -> RestoredPartition:
        reader = SegmentReader(store := DirectoryStore(str(root)), verifies=verifies)
        async for stored in store.list(""):
            reader.note(stored)
        for item in reader.unread([NAME]):
            await reader.read_manifest(*item)
        downloads = Downloads(store, Path(tempfile.mkdtemp(dir=root)))
        kind = Kind(is_tiered=True, is_excluded=False, is_kept=True)
        position = PartitionPosition(0, 0, start_offset, archived_end, archived_end, 0)
        found = await choose(
            store,
            downloads,
            await reader.segments_of(NAME),
            {},
            kind,
            goal or Goal(position=position),
        )
        await store.close()
        return found

    return asyncio.run(work())


def at_restore_point(
    start: int, end: int, *, generation: int = 1, keeps_later: bool = True
) -> Goal:
    return Goal(
        RestorePointId(generation, 1, 5),
        Cut(NAME.topic_id, 0, start, end, ((0, start),), None, False, True),
        keeps_later,
    )


def ends(found: RestoredPartition) -> tuple[int, int]:
    return found.start_offset, found.end_offset


def downloaded(found: RestoredPartition) -> list[int]:
    return [header.base_offset for part in found.batches for _, header in iterate_headers(part)]


def test_segments_may_overlap_and_an_unfinished_one_is_ignored(tmp_path: Path) -> None:
    for start, end in ((0, 10), (5, 12), (10, 20), (12, 30)):
        put(tmp_path, start, end)
    unfinished = put(tmp_path, 30, 40)
    unfinished.with_suffix(MANIFEST).unlink()
    found = read(tmp_path, 3)
    assert (ends(found), found.losses, found.notices, downloaded(found)) == ((3, 30), [], [], [])
    assert [tmp_path / key for key in found.unused_keys] == [unfinished]


@pytest.mark.parametrize("epoch", [1, 2_000_001], ids="epoch={}".format)
def test_the_highest_epoch_wins_over_a_longer_log(tmp_path: Path, epoch: int) -> None:
    """As after an unclean election, or if the original cluster added a segment after a restore."""
    put(tmp_path, 0, 20)
    put(tmp_path, 20, 50)
    put(tmp_path, 15, 25, {0: 0, epoch: 15})
    found = read(tmp_path)
    assert (ends(found), found.losses, found.epoch_max) == ((0, 25), [], epoch)
    assert "other records at the offsets 15 to 49" in found.notices[0]


def test_the_restore_point_wins_over_a_later_leader_that_has_lost_its_records(
    tmp_path: Path,
) -> None:
    put(tmp_path, 0, 20)
    put(tmp_path, 15, 25, {0: 0, 1: 15})
    found = read(tmp_path, goal=at_restore_point(0, 20))
    assert (ends(found), found.losses, found.epoch_max) == (
        (0, 20),
        [],
        1,
    )
    assert "a leader has lost records" in found.notices[0]


def test_a_cut_within_a_segment_downloads_only_that_one(tmp_path: Path) -> None:
    for start in (0, 10, 20):
        put(tmp_path, start, start + 10)
    found = read(tmp_path, goal=at_restore_point(2, 13, keeps_later=False))
    assert (ends(found), downloaded(found), len(found.handed_over)) == ((2, 13), [10, 11, 12], 1)
    assert ends(read(tmp_path, goal=at_restore_point(2, 13))) == (2, 30)


def test_records_that_an_earlier_restore_has_cut_off_do_not_come_back(tmp_path: Path) -> None:
    put(tmp_path, 0, 10)
    put(tmp_path, 10, 20).with_suffix(LOG).unlink()
    put(tmp_path, 20, 30)
    found = read(tmp_path, goal=at_restore_point(0, 10, generation=2))
    assert (ends(found), found.losses) == ((0, 10), [])


def test_records_that_were_deleted_after_the_restore_point_and_before_their_upload_are_no_loss(
    tmp_path: Path,
) -> None:
    put(tmp_path, 0, 10)
    put(tmp_path, 20, 22, {0: 20})
    found = read(tmp_path, goal=at_restore_point(0, 10))
    assert (ends(found), downloaded(found), found.losses) == ((0, 22), [20, 21], [])
    assert read(tmp_path, goal=at_restore_point(0, 12)).losses == [
        "the archive lacks the offsets 10 to 19"
    ]


def test_a_wiped_replica_shadows_all(tmp_path: Path) -> None:
    put(tmp_path, 0, 100)
    put(tmp_path, 0, 5, {3: 0})
    found = read(tmp_path)
    assert ends(found) == (0, 5)
    assert "offsets 0 to 99" in found.notices[0]


def test_a_segment_of_another_history_fills_no_gap(tmp_path: Path) -> None:
    put(tmp_path, 0, 30)
    put(tmp_path, 20, 30, {0: 0, 1: 10})
    found = read(tmp_path)
    assert downloaded(found) == [*range(10), *range(20, 30)]
    assert "the offsets 10 to 19" in found.losses[0]


def test_what_lies_below_the_start_is_not_missed(tmp_path: Path) -> None:
    put(tmp_path, 0, 10).with_suffix(LOG).unlink()
    put(tmp_path, 20, 30)
    put(tmp_path, 40, 50, {0: 40})
    found = read(tmp_path)
    assert (ends(found), found.losses) == ((40, 50), [])


@pytest.mark.parametrize(
    "goal", [None, at_restore_point(5, 30)], ids=["latest", "at-a-restore-point"]
)
def test_missing_first_segments_are_always_a_loss(tmp_path: Path, goal: Goal | None) -> None:
    put(tmp_path, 20, 30)
    found = read(tmp_path, 5, goal=goal)
    assert (ends(found), downloaded(found), found.losses) == (
        (20, 30),
        [],
        ["the archive lacks the offsets 5 to 19"],
    )


def test_a_damaged_object_is_no_loss_if_others_have_its_records(tmp_path: Path) -> None:
    put(tmp_path, 0, 20)
    put(tmp_path, 20, 30)
    put(tmp_path, 10, 25).with_suffix(LOG).unlink()
    found = read(tmp_path)
    assert (ends(found), found.losses) == ((0, 30), [])
    assert "is missing" in found.notices[0]


def test_an_unreadable_manifest_after_the_end_is_a_loss_until_it_is_deleted(tmp_path: Path) -> None:
    put(tmp_path, 0, 10)
    (manifest := put(tmp_path, 10, 20).with_suffix(MANIFEST)).write_bytes(b"")
    advice, problem = read(tmp_path).losses
    assert manifest.name in problem
    assert "delete its manifest" in advice
    manifest.unlink()
    assert not read(tmp_path).losses


def test_a_transaction_that_reaches_into_a_hole_is_aborted(tmp_path: Path) -> None:
    """Otherwise the producer's next commit would make its records visible."""
    record = bytes(
        encode_batch(
            [Record(0, 0, None, b"value")],
            producer_id=7,
            producer_epoch=0,
            base_sequence=0,
            transactional=True,
        )
    )
    abort, commit = (
        encode_end_marker(7, 0, committed=committed, coordinator_epoch=0, timestamp_ms=0)
        for committed in (False, True)
    )
    log = put(tmp_path, 0, 4, batches=[record, abort, record, commit]).with_suffix(LOG)
    content = bytearray(log.read_bytes())
    content[len(record) + len(abort) - 1] ^= 1
    log.write_bytes(content)
    found = read(tmp_path, verifies=True)
    assert (downloaded(found), found.download.aborted_count) == (
        [0, 1, 2, 3],
        1,
    )
    assert "the offsets 1 to 1" in found.losses[0]


@pytest.mark.parametrize(
    ("log", "outcomes"),
    [
        pytest.param("0 lost 1 commit 2 commit", [False, False, True], id="open on both sides"),
        pytest.param("0 commit lost 2 commit 3 commit", [True, False, True], id="begun in it"),
        pytest.param("lost 1 commit", [False], id="unknown producer"),
        pytest.param("0 commit lost 1 commit", [True, True], id="nothing of it is lost"),
        pytest.param("lost 0 commit", [True], id="first of its epoch"),
    ],
)
def test_no_transaction_is_committed_in_part_beside_a_hole(tmp_path, log, outcomes):
    """A number in `log` is the sequence of a transactional batch."""

    def batch(word):
        records = [Record(0, 0, None, b"value")]
        if word == "commit":
            return encode_end_marker(7, 0, committed=True, coordinator_epoch=0, timestamp_ms=0)
        if word == "lost":
            return bytes(encode_batch(records))
        producer = {"producer_id": 7, "producer_epoch": 0, "base_sequence": int(word)}
        return bytes(encode_batch(records, transactional=True, **producer))

    words = log.split()
    batches = [batch(word) for word in words]
    path = put(tmp_path, 0, len(batches), batches=batches).with_suffix(LOG)
    content = bytearray(path.read_bytes())
    content[sum(map(len, batches[: words.index("lost") + 1])) - 1] ^= 1
    path.write_bytes(content)

    found = read(tmp_path, verifies=True)
    assert outcomes == [
        marker.committed
        for part in found.batches
        for header, stored in iterate_batches(part)
        if (marker := end_marker(header, stored)) is not None
    ]


def test_a_transaction_is_aborted_although_the_hole_has_no_room_for_it(tmp_path: Path) -> None:
    def record(producer_id: int) -> bytes:
        records = [Record(0, 0, None, b"value")]
        return bytes(
            encode_batch(
                records,
                producer_id=producer_id,
                producer_epoch=0,
                base_sequence=0,
                transactional=True,
            )
        )

    abort, commit = (
        encode_end_marker(8, 0, committed=committed, coordinator_epoch=0, timestamp_ms=0)
        for committed in (False, True)
    )
    batches = [record(7), record(8), abort, record(8), commit, record(8), commit]
    log = put(tmp_path, 0, 7, batches=batches).with_suffix(LOG)
    content = bytearray(log.read_bytes())
    content[sum(map(len, batches[:3])) - 1] ^= 1  # Damages the abort marker.
    log.write_bytes(content)

    found = read(tmp_path, verifies=True)
    markers = [
        (header.base_offset, header.producer_id, marker.committed)
        for part in found.batches
        for header, batch in iterate_batches(part)
        if (marker := end_marker(header, batch)) is not None
    ]
    assert markers == [(2, 7, False), (4, 8, False), (6, 8, True)]
    assert found.download.aborted_count == 2


def test_a_transaction_is_aborted_at_a_hole_before_a_compacted_range(tmp_path: Path) -> None:
    record = bytes(
        encode_batch(
            [Record(0, 0, None, b"value")],
            producer_id=7,
            producer_epoch=0,
            base_sequence=0,
            transactional=True,
        )
    )
    commit = encode_end_marker(7, 0, committed=True, coordinator_epoch=0, timestamp_ms=0)

    def source(start: int, batches: list[bytes]) -> Source:
        end = start + len(batches)
        key = put(tmp_path, start, end, batches=batches).relative_to(tmp_path).as_posix()
        return Source(key, start, end, sum(map(len, batches)), is_piece=False)

    async def no_spares() -> list[Source]:
        return []

    async def work() -> Download:
        compacted = Source(None, 2, 4, size_bytes=0, is_piece=True)
        sources = [source(0, [record]), compacted, source(4, [record, commit])]
        store = DirectoryStore(str(tmp_path))
        wanted = Wanted(0, 6, EpochCache(), sources, no_spares, None)
        download = await Downloads(store, tmp_path).get(NAME, wanted, is_kept=True)
        await store.close()
        return download

    download = asyncio.run(work())
    markers = [
        (header.base_offset, marker.committed)
        for part in download
        for header, batch in iterate_batches(part)
        if (marker := end_marker(header, batch)) is not None
    ]
    assert (download.holes, markers) == ([range(1, 2)], [(1, False), (5, True)])


@pytest.mark.parametrize("offset", [10, 11, 12, 13], ids="offset={}".format)
@pytest.mark.parametrize("wrong_offset", [0, 9, 10, 12, 14, 2**40], ids="wrong_offset={}".format)
def test_a_wrong_offset_is_corrected_or_its_batch_is_named_as_lost(
    tmp_path: Path, offset: int, wrong_offset: int
) -> None:
    put(tmp_path, 0, 10)
    path = put(tmp_path, 10, 14).with_suffix(LOG)
    put(tmp_path, 14, 20)
    content = bytearray(path.read_bytes())
    position = (offset - 10) * len(content) // 4
    content[position : position + 8] = wrong_offset.to_bytes(8)
    path.write_bytes(content)
    found = read(tmp_path, goal=at_restore_point(0, 20), verifies=True)
    if wrong_offset == offset:
        assert (found.losses, downloaded(found)) == ([], [])
    elif wrong_offset < 2**32:
        assert (found.losses, downloaded(found)) == ([], list(range(10, 20)))
    else:  # Both halves of the offset are wrong.
        assert found.losses[0] == f"the archive lacks the offsets {offset} to {offset}"
        assert downloaded(found) == [each for each in range(10, 20) if each != offset]


def compacted(offsets: list[int], value_bytes: int = 5) -> bytes:
    batch = bytes(encode_batch([Record(0, 0, b"key", bytes(value_bytes))]))
    return b"".join(numbered(batch, offset) for offset in offsets)


def manifest_of(content: bytes, start: int, end: int) -> Manifest:
    segment = RemoteSegment(bytes(16), start, end, len(content), 0, 0, ((0, start),))
    starts = range(0, len(content), BLOCK_BYTES)
    blocks = tuple(crc32c(content[each : each + BLOCK_BYTES]) for each in starts)
    _, manifest = encode_objects(NAME, segment, Indexes(*[b""] * 5), blocks, broker_id=1)
    return Manifest.parse(manifest)


def salvaged(content: bytes, manifest: Manifest) -> bytes:
    return b"".join(each.content for each in salvage_changed(content, manifest) if each)


@pytest.mark.parametrize(
    ("offsets", "kept"),
    [
        # Only the first read was wrong.
        pytest.param([12, 13, 14, 18, 21], [12, 13, 14, 18, 21], id="intact"),
        pytest.param([12, 13, 14, 16, 21], [12, 13, 14, 18, 21], id="fourth-too-low"),
        pytest.param([12, 13, 14, 15, 21], [12, 13, 14, 18, 21], id="fourth-at-start-of-gap"),
        pytest.param([12, 13, 14, 18, 24], [12, 13, 14, 18, 21], id="last-too-high"),
        pytest.param([10, 13, 14, 18, 21], [12, 13, 14, 18, 21], id="first-too-low"),
        pytest.param([12, 13, 14, 22, 21], [12, 13, 14, 18, 21], id="fourth-too-high"),
        pytest.param([12, 13, 14, 2**40, 21], [12, 13, 14, 21], id="fourth-far-too-high"),
        # Nothing tells which of the others have moved.
        pytest.param([12, 13, 14, 16, 23], [13], id="two-moved"),
        pytest.param([12, 13, 2, 18, 99], [12, 13, 18], id="two-out-of-range"),
        pytest.param([99, 97, 95, 93, 91], [], id="all-wrong"),
    ],
)
def test_no_batch_moves_within_a_gap_of_compaction(offsets: list[int], kept: list[int]) -> None:
    manifest = manifest_of(compacted([12, 13, 14, 18, 21]), 10, 25)
    assert salvaged(compacted(offsets), manifest) == compacted(kept)


def test_each_wrong_bit_of_an_offset_or_a_leader_epoch_is_corrected() -> None:
    whole = compacted([1000, 2000, 3000])
    manifest = manifest_of(whole, 0, 5000)
    for start in range(0, len(whole), len(whole) // 3):
        for position, bit in product((*range(8), *range(12, 16)), range(8)):
            content = bytearray(whole)
            content[start + position] ^= 1 << bit
            assert salvaged(bytes(content), manifest) == whole, (start, position, bit)


@pytest.mark.parametrize(
    "position", [BLOCK_BYTES - 1, BLOCK_BYTES], ids=["across-the-border", "at-the-border"]
)
def test_an_offset_that_lies_in_two_blocks_is_corrected(position: int) -> None:
    value_bytes = BLOCK_BYTES - 1000
    value_bytes += BLOCK_BYTES - 7 - len(compacted([0], value_bytes))
    whole = compacted([0], value_bytes) + compacted([1000, 2000])
    content = bytearray(whole)
    content[position] ^= 1
    assert salvaged(bytes(content), manifest_of(whole, 0, 2001)) == whole


def test_each_wrong_byte_costs_one_batch_at_most() -> None:
    batches = [
        numbered(bytes(encode_batch([Record(0, 0, None, b"\2" * 20)])), offset)
        for offset in range(3)
    ]
    for position in range(len(batches[0]) * 3):
        for bit in (1, 128):
            content = bytearray(b"".join(batches))
            content[position] ^= bit
            found = [
                bytes(batch.content)
                for batch in salvage(bytes(content), len(content))
                if batch is not None
            ]
            assert {
                batch
                for number, batch in enumerate(batches)
                if number != position // len(batches[0])
            } <= set(found), (position, bit)


@pytest.mark.parametrize("node_count", [1, 2, 3, 5], ids="node_count={}".format)
def test_replicas_are_spread(node_count: int) -> None:
    placed = place(
        [NewTopic(name, UUID(int=0), (3,) * 30, {}) for name in "ab"], range(1, node_count + 1)
    )
    partitions = [*placed["a"], *placed["b"]]
    assert {len(set(replicas)) for replicas in partitions} == {min(3, node_count)}
    assert set(Counter(replicas[0] for replicas in partitions).values()) == {60 // node_count}
    assert len(set(Counter(node for replicas in partitions for node in replicas).values())) == 1


def test_each_owner_since_the_state_gets_a_gap() -> None:
    assert numbers_after(17, 3000, generations=1) == (2_000_000, 2_000_003_000)
    assert numbers_after(2_000_017, 3000, generations=2) == (6_000_000, 4_000_003_000)
    with pytest.raises(StoreError, match="run out of epochs"):
        numbers_after(2**31 - 10, 0, generations=1)


@pytest.mark.parametrize(
    "field", ["maxTimestampMs", "eventTimestampMs", "endOffset", "segmentLeaderEpochs"]
)
def test_a_manifest_of_kafka_with_a_number_out_of_range_is_damaged(
    tmp_path: Path, field: str
) -> None:
    path = put(tmp_path, 0, 10).with_suffix(MANIFEST)
    manifest = json.loads(path.read_bytes())
    own = {
        name: value
        for name, value in manifest["remoteLogSegmentMetadata"].items()
        if not name.startswith("raftlog")
    }
    own[field] = {"0": 10**19} if field == "segmentLeaderEpochs" else 10**19
    path.write_text(json.dumps(manifest | {"remoteLogSegmentMetadata": own}))
    found = read(tmp_path, archived_end=10)
    assert (found.end_offset, found.lineage, found.losses) == (
        10,
        None,
        [],
    )
    assert field in found.notices[0]


def test_a_producer_id_near_the_limit_is_refused() -> None:
    with pytest.raises(StoreError, match="run out of ids"):
        numbers_after(0, 2**63 - 1, generations=1)
