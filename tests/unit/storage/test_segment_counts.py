from asyncio import ensure_future, run, sleep
from bisect import bisect_left
from itertools import combinations
from pathlib import Path
from shutil import copytree
from types import SimpleNamespace

import pytest
from storage_helpers import TOPIC_ID
from test_manager import CLUSTER, NAME, fill, manager_in

from raftlog.ids import NO_BROKER_EPOCH, TopicPartition
from raftlog.storage.directories.directory import _DeletedSegment
from raftlog.storage.directories.segment_counts import first_offset_in, lacks_segments, mark_of
from raftlog.storage.disk.files import OsFiles
from raftlog.storage.side_files.checkpoints import (
    CLEAN_SHUTDOWN,
    CLEANED_OFFSETS,
    LOG_STARTS,
    LOGS_WITHOUT_PAUSE_MAX,
    RECOVERY_POINTS,
    OffsetCheckpoints,
    TaggedOffsets,
    format_offsets,
    tag_of,
)
from raftlog.storage.side_files.inventory import INVENTORY


def log_with(*bases, start=0, end=50):
    return SimpleNamespace(
        log_start_offset=start,
        log_end_offset=end,
        segments=SimpleNamespace(
            bases=bases,
            size_bytes=1,
            count_below=lambda offset: bisect_left(bases, offset),
            rolled=list,
        ),
    )


@pytest.mark.parametrize(
    ("log", "deleted", "lacks"),
    [
        pytest.param(log_with(10, 20, 30, 40), (), False, id="complete"),
        pytest.param(log_with(20, 30, 40), (), True, id="first-removed"),
        pytest.param(log_with(10, 30, 40), (), True, id="middle-removed"),
        # The node has deleted it just before a crash.
        pytest.param(log_with(20, 30, 40), (10,), False, id="deleted-before-a-crash"),
        # The mark already allows for this one.
        pytest.param(log_with(20, 30, 40), (0,), True, id="deleted-before-the-mark"),
        pytest.param(log_with(10, 20, end=30), (), False, id="shortened"),  # Only shortened.
        pytest.param(log_with(20, end=30), (), True, id="shortened-and-first-removed"),
    ],
)
def test_removed_segments_are_noticed(log, deleted, lacks):
    mark = mark_of(log_with(10, 20, 30, 40), 50)
    names = [f"{base:020}.log.deleted" for base in deleted] + [
        f"{base:020}.log" for base in log.segments.bases
    ]
    assert lacks_segments(log, mark, recovery_point=50, names=names) == lacks


@pytest.mark.parametrize(
    ("log", "lacks"),
    [(log_with(10, 20, 30, end=40), False), (log_with(10, 30, end=40), True)],
    ids=["one-missing", "two-missing"],
)
def test_after_a_clean_stop_a_lost_end_explains_only_one_segment(log, lacks):
    assert (
        lacks_segments(log, mark_of(log_with(10, 20, 30, 40), 50), recovery_point=50, names=None)
        == lacks
    )


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["removed", "emptied"]
)
def test_a_start_without_a_registration_does_not_forget_a_hole(tmp_path, damage):
    async def start_and_stop(broker_epoch):
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        logs_missing_segments = set(manager.directories[0].logs_missing_segments)
        if broker_epoch != NO_BROKER_EPOCH:
            await fill(manager)
            manager.log_trust.broker_epoch = broker_epoch
            await manager.log_trust.save()
        await manager.close(broker_epoch=broker_epoch)
        return logs_missing_segments

    assert run(start_and_stop(7)) == set()
    damage(sorted((tmp_path / str(NAME)).glob("*.log"))[1])
    assert [run(start_and_stop(NO_BROKER_EPOCH)) for _ in range(2)] == [{NAME}, {NAME}]


@pytest.mark.parametrize("is_clean", [False, True], ids="is_clean={}".format)
@pytest.mark.parametrize("gap", [None, "removed", "compacted"], ids="gap={}".format)
def test_a_lost_end_does_not_hide_a_hole(tmp_path, is_clean, gap):
    async def main():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        await manager.close(broker_epoch=NO_BROKER_EPOCH)
        segments = sorted((tmp_path / str(NAME)).glob("*.log"))
        segments[-1].write_bytes(segments[-1].read_bytes()[:-1])
        if gap:
            segments[1].unlink()
        if gap == "compacted":
            (tmp_path / CLEANED_OFFSETS).write_text(
                f"0\n1\n{NAME.topic} {NAME.partition} {int(segments[2].stem)}\n"
            )
        if not is_clean:
            (tmp_path / CLEAN_SHUTDOWN).unlink()
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        assert manager.directories[0].shortened == [NAME]
        assert bool(manager.directories[0].logs_missing_segments) == (gap == "removed")
        await manager.close(broker_epoch=NO_BROKER_EPOCH)

    run(main())


@pytest.mark.parametrize("is_clean", [False, True], ids=["crash", "clean stop"])
@pytest.mark.parametrize("is_rolled", [False, True], ids=["filled end", "empty end"])
@pytest.mark.parametrize("lost_files", ["log", "*"])
def test_every_choice_of_lost_segments_is_noticed(tmp_path, is_clean, is_rolled, lost_files):
    original = tmp_path / "original"

    async def write():
        manager = manager_in(original)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        log = manager.logs[NAME]
        if is_rolled:
            log.roll()
        bases = list(log.segments.bases)
        await manager.close(broker_epoch=NO_BROKER_EPOCH)
        if not is_clean:
            (original / CLEAN_SHUTDOWN).unlink()
        return bases

    async def open_without(lost):
        """Return whether the start has noticed a hole, and whether a lost end."""
        path = copytree(original, tmp_path / "-".join(map(str, lost)))
        for base in lost:
            for file in (path / str(NAME)).glob(f"{base:020}.{lost_files}"):
                file.unlink()
        manager = manager_in(path)
        await manager.open(CLUSTER, 1)
        directory = manager.directories[0]
        damage = manager.logs[NAME].damage
        has_hole = bool(directory.logs_missing_segments or damage or damage.is_start_unexplained)
        manager.abandon()
        return has_hole, bool(directory.shortened)

    bases = run(write())
    assert len(bases) >= 3
    unnoticed = []
    for count in range(1, len(bases) + 1):
        for lost in combinations(bases, count):
            last_kept = max(set(bases) - set(lost), default=-1)
            has_hole, is_shortened = run(open_without(lost))
            has_lost_records = not is_rolled or lost != (bases[-1],)
            if has_lost_records and not (has_hole if lost[0] < last_kept else is_shortened):
                unnoticed.append(lost)
    assert unnoticed == []


@pytest.mark.parametrize(
    ("writer", "is_kept"),
    [
        ("raftlog", False),
        ("raftlog, before its first checkpoint", False),
        ("raftlog, after a clean stop of Kafka", False),
        ("raftlog, after a compaction", True),
        ("Kafka", True),
        ("Kafka, before its first checkpoint", True),
    ],
)
def test_a_crash_does_not_cut_a_log_at_the_gaps_of_kafkas_cleaner(tmp_path, writer, is_kept):
    """The recovery point is below the gaps. `writer` has used the directory last."""

    async def start_and_crash():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        end_offset = manager.logs[NAME].log_end_offset
        manager.abandon()
        return end_offset

    async def main():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        bases = list(manager.logs[NAME].segments.bases)
        await manager.close(broker_epoch=NO_BROKER_EPOCH)
        points = tmp_path / RECOVERY_POINTS
        tags = {NAME: tag_of(TOPIC_ID)}
        if writer == "raftlog, after a clean stop of Kafka":
            points.write_text(f"0\n1\n{NAME.topic} {NAME.partition} 30\n")
            await start_and_crash()
            tags = TaggedOffsets.parse(points.read_text()).tags
        (tmp_path / CLEAN_SHUTDOWN).unlink(missing_ok=True)
        points.write_bytes(format_offsets({NAME: 0}, tags))
        if writer.startswith("Kafka"):
            points.write_text(f"0\n1\n{NAME.topic} {NAME.partition} 0\n")
            (tmp_path / INVENTORY).unlink()
        if writer.endswith("first checkpoint"):
            points.write_text("")
        if writer.endswith("compaction"):
            (tmp_path / CLEANED_OFFSETS).write_bytes(format_offsets({NAME: bases[-1]}))
        first = tmp_path / str(NAME) / f"{0:020}.log"
        content = first.read_bytes()
        size = len(content) // bases[1]
        first.write_bytes(content[:size] + content[2 * size : 3 * size])  # Offsets 0 and 2 stay.
        for _ in range(2):
            assert await start_and_crash() == (30 if is_kept else 1)
            assert (first.stat().st_size == 2 * size) == is_kept

    run(main())


@pytest.mark.parametrize("is_lost", [False, True], ids=["deleted", "lost"])
def test_indexes_show_a_lost_start_that_no_checkpoint_counts(tmp_path, is_lost):
    async def start_and_crash():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        marks = dict(manager.directories[0].logs_missing_segments)
        manager.abandon()
        return {name: first_offset_in(mark) for name, mark in marks.items()}

    async def fill_and_crash():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        if not is_lost:
            manager.logs[NAME].segments.delete_oldest(1)
        manager.abandon()

    run(fill_and_crash())
    first = tmp_path / str(NAME) / f"{0:020}.log"
    if is_lost:
        first.unlink()
    expected = {NAME: 0} if is_lost else {}
    assert run(start_and_crash()) == expected
    assert not list(first.parent.glob(f"{first.stem}.*index"))
    assert run(start_and_crash()) == expected


@pytest.mark.parametrize("cause", ["lost", "deleted", "deleted and removed", "no checkpoint"])
def test_only_a_start_that_no_deletion_explains_is_suspicious(tmp_path, cause):
    async def main():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        log = manager.logs[NAME]
        directory = manager.directories[0]
        await log.flush()
        (tmp_path / LOG_STARTS).write_text("0\n0\n")
        if cause.startswith("deleted"):
            log.on_start_moved = None  # The checkpoint in the background is late.
            log.segments.on_deleted = lambda segment, _: directory._to_remove.append(
                _DeletedSegment(0, 0, segment)
            )
            log._delete_oldest(1)
        if cause == "deleted and removed":
            await directory._remove_due()
        manager.abandon()
        if not cause.startswith("deleted"):
            for path in (tmp_path / str(NAME)).glob(f"{0:020}.*"):
                path.unlink()
        if cause == "no checkpoint":
            (tmp_path / LOG_STARTS).unlink()

        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        assert manager.logs[NAME].damage.is_start_unexplained == (cause == "lost")
        manager.abandon()

    run(main())


@pytest.mark.parametrize(
    ("log", "lacks"),
    [(log_with(30, 40), False), (log_with(10, 20, 40), True)],
    ids=["only-deleted-records", "live-records"],
)
def test_segments_with_only_deleted_records_may_be_removed(log, lacks):
    assert (
        lacks_segments(
            log, mark_of(log_with(10, 20, 30, 40, start=35), 50), recovery_point=50, names=None
        )
        == lacks
    )


def test_a_log_that_is_forgotten_during_the_pause_of_a_large_checkpoint_stays_forgotten(tmp_path):
    async def scenario():
        files = OffsetCheckpoints(OsFiles(), str(tmp_path))
        offsets = {TopicPartition("t", number): 7 for number in range(LOGS_WITHOUT_PAUSE_MAX + 1)}
        writing = ensure_future(files.write(RECOVERY_POINTS, dict(offsets)))
        await sleep(0)
        assert not list(tmp_path.iterdir())
        files.forget(offsets.popitem()[0], known=offsets)
        await writing
        assert files.read(RECOVERY_POINTS) == offsets

    run(scenario())
