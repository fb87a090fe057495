"""A start compares each log with its seals, and with its stored first segment."""

import logging
from asyncio import ensure_future, run, sleep
from itertools import combinations
from pathlib import Path
from shutil import copytree
from types import SimpleNamespace

import pytest
from storage_helpers import TOPIC_ID
from test_manager import CLUSTER, NAME, fill, manager_in, opened

from raftlog.base.errors import StorageError
from raftlog.base.ids import NO_BROKER_EPOCH, TopicPartition
from raftlog.node.storage.directories.directory import LogDirectory
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.segments.chain import check_chain, deletion_marker
from raftlog.node.storage.segments.segment_checksums import Seal
from raftlog.node.storage.side_files.checkpoints import (
    CLEAN_SHUTDOWN,
    CLEANED_OFFSETS,
    FIRST_SEGMENTS,
    LOG_STARTS,
    LOGS_WITHOUT_PAUSE_MAX,
    RECOVERY_POINTS,
    OffsetCheckpoints,
    TaggedOffsets,
    format_offsets,
    tag_of,
)
from raftlog.node.storage.side_files.inventory import INVENTORY


def link(base_offset, end_offset=None, *, size_bytes=100):
    seal = None if end_offset is None else Seal(size_bytes=100, end_offset=end_offset)
    return SimpleNamespace(base_offset=base_offset, size_bytes=size_bytes, seal=seal)


@pytest.mark.parametrize(
    ("links", "start_offset", "holes", "resized", "leftovers"),
    [
        pytest.param([link(10, 20), link(20, 30), link(30)], 10, [], [], [], id="whole"),
        pytest.param([link(20, 30), link(30)], 15, [range(10, 20)], [], [], id="first lost"),
        pytest.param([link(10, 20), link(30)], 10, [range(20, 30)], [], [], id="middle lost"),
        pytest.param([link(20, 30), link(30)], 25, [], [], [], id="only deleted records lost"),
        pytest.param([link(10), link(30)], 10, [], [], [], id="no seal"),
        pytest.param([link(10, 20, size_bytes=9), link(30)], 10, [], [10], [], id="cut"),
        pytest.param([link(10, 30), link(20, 25), link(30)], 10, [], [], [20], id="leftover"),
        pytest.param([link(10, 30, size_bytes=9), link(20)], 10, [], [10], [], id="false seal"),
    ],
)
def test_where_a_chain_is_broken(links, start_offset, holes, resized, leftovers):
    chain = check_chain(links, first_offset=10, start_offset=start_offset)
    assert chain.holes == holes
    assert [each.base_offset for each in chain.resized] == resized
    assert [each.base_offset for each in chain.leftovers] == leftovers


@pytest.mark.parametrize(
    ("files", "first_offset"),
    [
        pytest.param(["00.log.deleted", "09.log.last.deleted"], None, id="before the checkpoint"),
        pytest.param(["10.log.deleted", "19.log.last.deleted"], 20, id="the next one is lost"),
        pytest.param(["10.log.deleted", "10.log.last.deleted"], 11, id="a single offset"),
        pytest.param(["19.log.last.deleted", "29.log.last.deleted"], 30, id="two deletions"),
        pytest.param(["10.log.deleted", "39.log.last.deleted"], 30, id="interrupted"),
        pytest.param(["10.log.replaced.deleted"], None, id="a compaction"),
        pytest.param(["10.log.deleted"], 30, id="an earlier release"),
        pytest.param(["10.log.deleted", "10.log.swap"], None, id="an earlier release's swap"),
        pytest.param(["19.log.last.deleted", "20.log.deleted"], 30, id="no room for a marker"),
    ],
)
def test_a_deletion_explains_only_its_own_offsets(files, first_offset):
    expected = first_offset and (first_offset, files[-1])
    assert deletion_marker([*files, "30.log"], 10) == expected


@pytest.mark.parametrize(
    "damage", [Path.unlink, lambda path: path.write_bytes(b"")], ids=["removed", "emptied"]
)
def test_a_start_without_a_registration_does_not_forget_a_hole(tmp_path, damage):
    async def start_and_stop(broker_epoch):
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        broken_chains = set(manager.directories[0].broken_chains)
        if broker_epoch != NO_BROKER_EPOCH:
            await fill(manager)
            manager.log_trust.broker_epoch = broker_epoch
            await manager.log_trust.save()
        await manager.close(broker_epoch=broker_epoch)
        return broken_chains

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
            segments[0].with_suffix(".raftlog-checksums").unlink()
            (tmp_path / CLEANED_OFFSETS).write_text(
                f"0\n1\n{NAME.topic} {NAME.partition} {int(segments[2].stem)}\n"
            )
        if not is_clean:
            (tmp_path / CLEAN_SHUTDOWN).unlink()
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        assert manager.directories[0].findings.shortened == [NAME]
        assert bool(manager.directories[0].broken_chains) == (gap == "removed")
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
        has_hole = bool(directory.broken_chains or damage)
        manager.abandon()
        return has_hole, bool(directory.findings.shortened)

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


@pytest.mark.parametrize("lost_file", [None, LOG_STARTS, FIRST_SEGMENTS])
@pytest.mark.parametrize("cause", ["lost", "deleted", "deleted and removed", "started again"])
def test_only_a_start_that_no_deletion_explains_is_a_hole(tmp_path, monkeypatch, cause, lost_file):
    async def fail(_directory):
        raise StorageError("the power is gone")

    async def main():
        manager = manager_in(tmp_path)
        await manager.open(CLUSTER, 1)
        await fill(manager)
        log = manager.logs[NAME]
        directory = manager.directories[0]
        await log.flush()
        await manager.checkpoint_recovery_points()
        directory._background.cancel()  # The next checkpoint is late.
        await directory._background.wait()
        log.segments.on_deleted = lambda segment, _: directory._deleted(segment, 0)
        if cause.startswith("deleted"):
            log._delete_oldest(1, "of a test", logging.INFO)
        if cause == "deleted and removed":
            await directory._remove_due()
        if cause == "started again":
            log.truncate_fully_and_start_at(30)
        manager.abandon()
        if cause == "lost":
            for path in (tmp_path / str(NAME)).glob(f"{0:020}.*"):
                path.unlink()
        if lost_file:
            (tmp_path / lost_file).unlink(missing_ok=True)

        with monkeypatch.context() as patch:
            patch.setattr(LogDirectory, "_checkpoint_logs", fail)
            with pytest.raises(StorageError):
                await manager_in(tmp_path).open(CLUSTER, 1)
        for _ in range(2):
            manager = manager_in(tmp_path)
            await manager.open(CLUSTER, 1)
            assert (NAME in manager.directories[0].broken_chains) == (cause == "lost")
            assert not list(tmp_path.glob("*/*.deleted"))
            manager.abandon()

    run(main())


def test_the_seals_are_discarded_after_kafka_has_run(tmp_path):
    async def main():
        async with opened(tmp_path) as manager:
            await fill(manager)
        first, second, third, *_ = sorted((tmp_path / str(NAME)).glob("*.log"))
        second.write_bytes(second.read_bytes() + third.read_bytes())
        first.unlink()
        third.unlink()
        (tmp_path / RECOVERY_POINTS).write_text(f"0\n1\n{NAME.topic} {NAME.partition} 30\n")
        for _ in range(2):
            async with opened(tmp_path) as manager:
                assert not manager.directories[0].broken_chains
                assert not manager.logs[NAME].damage

    run(main())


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
