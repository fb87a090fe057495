"""Which segments of an archive make up a restored log, and where its replicas go."""

from __future__ import annotations

import asyncio
import json
import os
from collections import Counter
from itertools import pairwise
from pathlib import Path
from uuid import UUID

import pytest

from raftlog.core.log.checkpoint_text import format_checkpoint
from raftlog.core.log.producers import ProducerStates
from raftlog.core.tiering.objects import INDEXES, LOG, MANIFEST, Indexes, encode_objects, key_of
from raftlog.core.tiering.progress import Position
from raftlog.core.tiering.segments import RemoteName, RemoteSegment
from raftlog.errors import StoreError
from raftlog.restore.downloads import Downloads
from raftlog.restore.metadata import NewTopic, numbers_after, place
from raftlog.restore.partitions import Kind, RestoredPartition, choose
from raftlog.restore.segments import Retention, SegmentReader, Segments
from raftlog.slices import at_once
from raftlog.storage.stores.directory import DirectoryStore

NAME = RemoteName("orders", UUID(int=1000), 0)
NO_RETENTION = Retention()


def put(root: Path, start: int, end: int, history: dict[int, int] = {0: 0}) -> Path:  # noqa: B006
    """Write a segment of a log whose leader epochs begin as in `history`. Return the path of its objects without their suffix."""
    entries = list(history.items())
    first = max(epoch for epoch, offset in entries if offset <= start)
    segment = RemoteSegment(os.urandom(16), start, end, 3, 0, 0, ((first, start), *(each for each in entries if each[1] > start)))
    indexes = Indexes(b"", b"", at_once(ProducerStates().to_snapshot()), format_checkpoint(entries).encode(), b"")
    path = root / key_of(NAME, segment)
    path.parent.mkdir(parents=True, exist_ok=True)
    for suffix, content in zip((LOG, INDEXES, MANIFEST), (b"log", *encode_objects(NAME, segment, indexes, (0,), broker_id=1)), strict=True):
        path.with_suffix(suffix).write_bytes(content)
    return path


def read(root: Path, start_offset: int = 0, retention: Retention = NO_RETENTION) -> tuple[tuple[int, int] | None, Segments]:
    async def work() -> Segments:
        reader = SegmentReader(store := DirectoryStore(str(root)))
        async for stored in store.list(""):
            reader.note(stored)
        for item in reader.unread([NAME]):
            await reader.read_manifest(*item)
        found = await reader.segments_of(NAME, start_offset=start_offset, retention=retention)
        await store.close()
        return found

    found = asyncio.run(work())
    return found.lineage and (found.lineage.start_offset, found.lineage.last.end_offset), found


def test_segments_may_overlap_and_an_unfinished_one_is_ignored(tmp_path: Path) -> None:
    for start, end in ((0, 10), (5, 12), (10, 20), (12, 30)):
        put(tmp_path, start, end)
    unfinished = put(tmp_path, 30, 40)
    unfinished.with_suffix(MANIFEST).unlink()
    offsets, found = read(tmp_path, 3)
    assert (offsets, found.losses, found.notices, len(found.whole)) == ((3, 30), [], [], 4)
    assert [tmp_path / key for key in RestoredPartition(NAME, found, None, lineage=found.lineage).unused_keys] == [unfinished]


@pytest.mark.parametrize("epoch", [1, 2_000_001])
def test_the_highest_epoch_wins_over_a_longer_log(tmp_path: Path, epoch: int) -> None:
    """As after an unclean election, or if the former cluster has added a segment after a restore."""
    put(tmp_path, 0, 20)
    put(tmp_path, 20, 50)
    put(tmp_path, 15, 25, {0: 0, epoch: 15})
    offsets, found = read(tmp_path)
    assert (offsets, found.losses, found.epoch_max) == ((0, 25), [], epoch)
    assert "other records at the offsets 15 to 49" in found.notices[0]


def test_a_wiped_replica_shadows_all(tmp_path: Path) -> None:
    put(tmp_path, 0, 100)
    put(tmp_path, 0, 5, {3: 0})
    offsets, found = read(tmp_path)
    assert offsets == (0, 5) and "offsets 0 to 99" in found.notices[0]


def test_a_segment_of_another_history_fills_no_gap(tmp_path: Path) -> None:
    put(tmp_path, 0, 30)
    put(tmp_path, 20, 30, {0: 0, 1: 10})
    offsets, found = read(tmp_path)
    assert offsets == (20, 30) and "the offsets 10 to 19" in found.losses[0]


def test_what_lies_below_the_start_is_not_missed(tmp_path: Path) -> None:
    put(tmp_path, 0, 10).with_suffix(LOG).unlink()
    put(tmp_path, 20, 30)
    put(tmp_path, 40, 50, {0: 40})
    offsets, found = read(tmp_path)
    assert (offsets, found.losses) == ((40, 50), [])


@pytest.mark.parametrize(
    ("retention", "is_loss"), [(NO_RETENTION, True), (Retention(1000, 100, 400), True), (Retention(1000, -1, 900), False), (Retention(-1, 4), False)]
)
def test_missing_first_segments_are_a_loss_unless_the_retention_explains_it(tmp_path: Path, retention: Retention, is_loss: bool) -> None:
    put(tmp_path, 20, 30)
    offsets, found = read(tmp_path, 5, retention)
    assert offsets == (20, 30) and bool(found.losses) is is_loss and "begin at offset 20, not 5" in (found.losses + found.notices)[0]


@pytest.mark.parametrize(
    ("number", "suffix", "expected"), [(0, MANIFEST, (10, 30)), (1, LOG, (20, 30)), (2, MANIFEST, (0, 20)), (2, INDEXES, (0, 20))]
)
def test_a_damaged_object_is_a_loss(tmp_path: Path, number: int, suffix: str, expected: tuple[int, int]) -> None:
    path = [put(tmp_path, start, start + 10) for start in (0, 10, 20)][number].with_suffix(suffix)
    path.write_bytes(b"" if suffix == LOG else bytes(path.stat().st_size))
    offsets, found = read(tmp_path)
    assert offsets == expected and path.name in found.losses[-1]


def test_a_damaged_object_is_no_loss_if_others_have_its_records(tmp_path: Path) -> None:
    put(tmp_path, 0, 20)
    put(tmp_path, 20, 30)
    put(tmp_path, 10, 25).with_suffix(INDEXES).unlink()
    offsets, found = read(tmp_path)
    assert (offsets, found.losses) == ((0, 30), []) and "is missing" in found.notices[0]


def losses(root: Path, *, epoch: int, archived_end: int, is_compacted: bool = False) -> list[str]:
    """Return the losses of a partition without a copy, whose leader has reported."""
    store, position = DirectoryStore(str(root)), Position(0, epoch, 0, archived_end, archived_end, 0)
    kind = Kind(is_tiered=not is_compacted, is_compacted=is_compacted, is_excluded=False, is_kept=True)
    return asyncio.run(choose(store, Downloads(store, root), read(root)[1], {}, position, kind, None)).losses


@pytest.mark.parametrize("suffix", [LOG, INDEXES])
@pytest.mark.parametrize("end", [0, 10])
def test_a_loss_that_a_restore_has_accepted_is_none_for_the_next(tmp_path: Path, suffix: str, end: int) -> None:
    if end:
        put(tmp_path, 0, end)
    put(tmp_path, end, 20).with_suffix(suffix).write_bytes(b"")
    assert losses(tmp_path, epoch=1, archived_end=end)
    assert losses(tmp_path, epoch=4_000_001, archived_end=20)
    assert not losses(tmp_path, epoch=4_000_001, archived_end=end)
    history = {0: 0, 4_000_001: end} if end else {4_000_001: 0}
    put(tmp_path, end, 15, history)
    assert not losses(tmp_path, epoch=4_000_001, archived_end=15)
    put(tmp_path, 15, 18, history).with_suffix(LOG).unlink()
    assert losses(tmp_path, epoch=4_000_001, archived_end=15)


@pytest.mark.parametrize(("ends", "start"), [((), 10), ((15,), 15), ((12,), 10), ((12, 14), 1000)], ids=str)
def test_an_unreadable_last_manifest_is_a_loss_until_it_is_deleted(tmp_path: Path, ends: tuple[int, ...], start: int) -> None:
    """It may be from before the restore, or the restored cluster may have written it after its last report."""
    put(tmp_path, 0, 10)
    for first, end in pairwise((10, *ends)):
        put(tmp_path, first, end, {0: 0, 4_000_001: 10})
    (manifest := put(tmp_path, start, 2000).with_suffix(MANIFEST)).write_bytes(b"")
    problem, advice = losses(tmp_path, epoch=4_000_001, archived_end=max((10, *ends)))
    assert manifest.name in problem and "delete that manifest" in advice
    manifest.unlink()
    assert not losses(tmp_path, epoch=4_000_001, archived_end=max((10, *ends)))


def test_the_segments_of_a_compacted_topic_are_given_up_once(tmp_path: Path) -> None:
    put(tmp_path, 0, 10)
    assert losses(tmp_path, epoch=0, archived_end=0, is_compacted=True)
    assert not losses(tmp_path, epoch=4_000_001, archived_end=0, is_compacted=True)


@pytest.mark.parametrize("node_count", [1, 2, 3, 5])
def test_replicas_are_spread(node_count: int) -> None:
    placed = place([NewTopic(name, UUID(int=0), (3,) * 30, {}) for name in "ab"], range(1, node_count + 1))
    partitions = [*placed["a"], *placed["b"]]
    assert {len(set(replicas)) for replicas in partitions} == {min(3, node_count)}
    assert set(Counter(replicas[0] for replicas in partitions).values()) == {60 // node_count}
    assert len(set(Counter(node for replicas in partitions for node in replicas).values())) == 1


def test_each_owner_since_the_state_gets_a_gap() -> None:
    assert numbers_after(17, 3000, generations=1) == (2_000_000, 2_000_003_000)
    assert numbers_after(2_000_017, 3000, generations=2) == (6_000_000, 4_000_003_000)
    with pytest.raises(StoreError, match="run out of epochs"):
        numbers_after(2**31 - 10, 0, generations=1)


@pytest.mark.parametrize("field", ["maxTimestampMs", "eventTimestampMs", "endOffset", "segmentLeaderEpochs"])
def test_a_manifest_of_kafka_with_a_number_out_of_range_is_damaged(tmp_path: Path, field: str) -> None:
    path = put(tmp_path, 0, 10).with_suffix(MANIFEST)
    manifest = json.loads(path.read_bytes())
    own = {name: value for name, value in manifest["remoteLogSegmentMetadata"].items() if not name.startswith("raftlog")}
    own[field] = {"0": 10**19} if field == "segmentLeaderEpochs" else 10**19
    path.write_text(json.dumps(manifest | {"remoteLogSegmentMetadata": own}))
    offsets, found = read(tmp_path)
    assert offsets is None and field in found.losses[0]


def test_a_producer_id_near_the_limit_is_refused() -> None:
    with pytest.raises(StoreError, match="run out of ids"):
        numbers_after(0, 2**63 - 1, generations=1)
