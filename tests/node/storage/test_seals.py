"""Each writer seals what it has written, and the guards cost a healthy log little."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest
from storage_helpers import (
    T0,
    ManualClock,
    batch,
    config_of,
    forget_seals,
    last_end_offset,
    new_log,
    open_log,
    read_all,
    run,
)
from test_compaction_rounds import DIRECTORY, NoPace, clean, filled

from raftlog.base.errors import ErrorCode, RecordsDamaged
from raftlog.base.protocol.batches import parse_header
from raftlog.node.broker.repair import own_copy
from raftlog.node.storage.damage.intact_batches import Salvaged
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer
from raftlog.node.storage.segments.segment_checksums import Seal, with_gap
from raftlog.testing.simulation.memory_files import MemoryFile, MemoryFiles

VALUE = bytes(4000)
SIZE = len(batch(VALUE))
FETCH_BYTES = 64 * 1024


def copy(log: Log, *offsets: int) -> Log:
    log.append_as_follower(b"".join(batch(VALUE, base_offset=n, leader_epoch=0) for n in offsets))
    return log


def restarted(files: MemoryFiles, log: Log, *, is_clean: bool = True, **options) -> Log:
    run(log.close() if is_clean else log.flush())
    log.abandon()
    return open_log(files, recovery_point=log.log_end_offset, clean_shutdown=is_clean, **options)


@pytest.fixture
def read(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Count the bytes that are read from files."""
    counts = Counter[str]()
    read_at = MemoryFile.read_at

    def counting(file: MemoryFile, position: int, size_bytes: int) -> bytes:
        data = read_at(file, position, size_bytes)
        counts["bytes"] += len(data)
        return data

    monkeypatch.setattr(MemoryFile, "read_at", counting)
    return counts


# --- what a seal records ---


def test_a_follower_seals_the_gaps_of_each_segment_that_one_fetch_fills() -> None:
    log = copy(new_log(MemoryFiles(), segment_bytes=2 * SIZE), 0, 1, 4, 5, 9)
    assert [segment.seal for segment in log.segments.from_offset(0)] == [
        Seal(size_bytes=2 * SIZE, end_offset=2, gaps_crc=0),
        Seal(size_bytes=2 * SIZE, end_offset=6, gaps_crc=with_gap(0, start_offset=2, end_offset=4)),
        None,
    ]


@pytest.mark.parametrize("is_clean", [True, False], ids=["clean stop", "crash"])
def test_a_restart_keeps_the_gaps_of_the_active_segment(is_clean: bool) -> None:
    files = MemoryFiles()
    log = copy(restarted(files, copy(new_log(files), 0, 4, 5), is_clean=is_clean), 6)
    log.roll()
    assert log.segments.holding(0).seal.gaps_crc == with_gap(0, start_offset=1, end_offset=4)


@pytest.mark.parametrize("last_offset", [4, 2**32], ids=["in a segment", "between segments"])
def test_a_sealed_gap_is_not_cut_if_the_recovery_point_is_lost(last_offset: int) -> None:
    files = MemoryFiles()
    run(copy(new_log(files), 0, last_offset).flush())
    assert open_log(files).log_end_offset == last_offset + 1


def test_a_torn_write_after_an_unflushed_gap_is_no_damage() -> None:
    files = MemoryFiles()
    log = copy(new_log(files), 0, 4, 5)
    log.roll()
    log.segments.holding(0).file.truncate(3 * SIZE - 1)
    log = open_log(files, recovery_point=1)
    assert not log.damage
    assert log.log_end_offset == 1


@pytest.mark.parametrize("next_offset", [None, 9, 12], ids=["active", "closed", "ends with a gap"])
@pytest.mark.parametrize(("claimed_offset", "is_doubtful"), [(1, True), (99, False)])
def test_a_start_compares_corrected_offsets_with_the_seal(next_offset, claimed_offset, is_doubtful):
    """If 5 reads as 1, the intact batch before it seems to belong at 0."""
    files = MemoryFiles()
    log = copy(new_log(files), 4, 5, 6, 8)
    if next_offset is not None:
        log.roll(next_offset)
    run(log.flush())
    log.segments.holding(0).file.write_at(SIZE, (claimed_offset.to_bytes(8),))
    for _ in range(2):
        assert open_log(files, recovery_point=9).damage.is_doubtful == is_doubtful


def test_a_truncation_leaves_no_false_seal() -> None:
    log = copy(new_log(MemoryFiles()), 0, 2, 4)
    log.roll()
    log.truncate_to(3)
    copy(log, 3).roll()
    assert run(log.inspect(log.segments.holding(0))).problem is None
    assert log.segments.holding(0).seal.gaps_crc == with_gap(0, start_offset=1, end_offset=2)


@pytest.mark.parametrize("policy", ["delete", "compact"])
def test_a_lost_file_can_be_put_back_unless_it_may_be_outdated(policy: str) -> None:
    files = MemoryFiles()
    log = copy(new_log(files, segment_bytes=2 * SIZE), *range(5))
    path = log.segments.holding(2).path()
    run(log.close())
    files.rename(path, f"{path}.saved")
    log = open_log(files, recovery_point=5, clean_shutdown=True)
    run(SegmentReplacer(log, files, ManualClock()).insert_missing(range(2, 4)))
    run(log.close())

    files.rename(f"{path}.saved", path)
    config = config_of(cleanup_policy=(policy,))
    log = open_log(files, config=config, recovery_point=5, clean_shutdown=True)
    found = run(log.inspect(log.segments.holding(2)))
    assert (found.problem is None) == (policy == "delete")
    assert bool(restarted(files, log).check_chain(0).resized) == (policy == "compact")


def test_a_segment_is_adopted_once() -> None:
    """Its gap stays valid when the policy that has explained it changes."""
    files = MemoryFiles()
    log = copy(new_log(files), 0, 1)
    log.roll(5)
    run(copy(log, 5).close())
    forget_seals(files)
    compacted = config_of(cleanup_policy=("compact",))
    log = open_log(files, config=compacted, recovery_point=6, clean_shutdown=True)
    content = read_all(log)
    assert read_all(restarted(files, log)) == content


@pytest.mark.parametrize("is_clean", [True, False], ids=["clean stop", "crash"])
def test_a_lost_segment_does_not_pass_for_compaction_that_was_switched_on(is_clean: bool) -> None:
    files = MemoryFiles()
    run(copy(new_log(files, segment_bytes=SIZE), 0, 1, 2).close())
    for name in files.list(DIRECTORY):
        if name.startswith(f"{1:020}"):
            files.remove(f"{DIRECTORY}/{name}")
    compacted = config_of(cleanup_policy=("compact",))
    log = open_log(files, config=compacted, recovery_point=3, clean_shutdown=is_clean)
    assert log.check_chain(0).holes == [range(1, 2)]
    with pytest.raises(RecordsDamaged):
        read_all(log)


@pytest.mark.parametrize(
    ("offsets", "admits"),
    [((0, 1, 2, 3), False), ((0, 1, 3, 4), True), ((0, 1, 2, 4), True)],
    ids=["no gaps", "in a later segment", "in the active segment"],
)
@pytest.mark.parametrize("is_inherited", [False, True], ids=["sealed", "inherited"])
def test_a_later_gap_shows_that_a_first_segment_was_compacted(offsets, admits, is_inherited):
    files = MemoryFiles()
    run(copy(new_log(files, segment_bytes=SIZE), *offsets).close())
    if is_inherited:
        forget_seals(files)
    log = open_log(files, recovery_point=offsets[-1] + 1, clean_shutdown=True)
    assert run(log.admits_gaps(0)) == admits


# --- leftovers ---


@pytest.mark.parametrize("remover", ["compaction", "retention"])
def test_the_leftovers_of_a_copy_in_two_passes_are_set_aside(remover: str) -> None:
    files = MemoryFiles()
    log = filled(files)
    # The second segment was still growing during the first pass.
    paths = [segment.path() for segment in log.segments.from_offset(0)[:2]]
    first_pass = {paths[0]: files.read(paths[0]), paths[1]: files.read(paths[1])[:200]}
    if remover == "compaction":
        clean(log, files)
    else:
        log.advance_log_start(log.segments.bases[4])
        log.delete_old_segments(T0, log.log_end_offset)
    content = read_all(log)
    leftovers = [path for path in first_pass if not files.exists(path)]
    assert leftovers
    for path in leftovers:
        files.replace(path, first_pass[path])

    log = restarted(files, log, log_start_offset=log.local_start_offset)
    assert not log.damage
    assert read_all(log) == content
    kept = [files.read(f"{DIRECTORY}/{name}") for name in log.damage.kept_names]
    assert kept == [first_pass[path] for path in leftovers]


@pytest.mark.parametrize(
    ("position", "content", "is_doubtful"),
    [
        pytest.param(SIZE + 100, b"x", False, id="a larger copy passes the sealed size"),
        pytest.param(SIZE, (5).to_bytes(8), True, id="an own batch has moved"),
    ],
)
def test_what_contradicts_a_seal(position: int, content: bytes, is_doubtful: bool) -> None:
    async def uncompacted(offsets: range):
        for offset in offsets:
            copied = batch(VALUE, base_offset=offset, leader_epoch=0)
            yield Salvaged(parse_header(copied), memoryview(copied), False)

    files = MemoryFiles()
    log = copy(new_log(files), 0, 4, 8)
    segment = log.segments.active
    log.roll()
    segment.file.write_at(position, (content,))
    replacer = SegmentReplacer(log, files, ManualClock())
    assert run(replacer.replace(segment, Replacement(copies=uncompacted))) == []
    assert log.damage.is_doubtful == is_doubtful


# --- reads ---


@pytest.mark.parametrize("size_bytes", [1, 2 * SIZE, FETCH_BYTES])
@pytest.mark.parametrize("claimed_offset", [0, 4, 12, 14, 99])
def test_a_read_notices_a_batch_that_has_left_its_gap(size_bytes: int, claimed_offset: int) -> None:
    log = copy(new_log(MemoryFiles()), 0, 4, 8, 12, 16)
    log.segments.active.file.write_at(2 * SIZE, (claimed_offset.to_bytes(8),))
    log.roll()
    log.segments.holding(0).forget_indexes()
    with pytest.raises(RecordsDamaged):
        run(log.read_checked(5, size_bytes_max=size_bytes, end_offset=17, minimum_one_batch=True))


def with_gaps(state: str, clock: ManualClock) -> Log:
    """Return a log whose first segment has 2 MB, with a gap after each batch."""
    files = MemoryFiles()
    log = copy(new_log(files), *range(0, 1000, 2))
    if state != "active":
        log.roll()
    run(log.close())
    if state == "inherited":
        forget_seals(files)
    return open_log(files, clock=clock, recovery_point=999, clean_shutdown=True)


@pytest.mark.parametrize("state", ["sealed", "active", "inherited"])
def test_a_checked_read_costs_about_what_it_returns(state: str, read: Counter[str]) -> None:
    clock = ManualClock()
    log = with_gaps(state, clock)
    for offset in (0, 501, 501):
        read.clear()
        batches = run(log.read_checked(offset, size_bytes_max=FETCH_BYTES, end_offset=999))
        assert last_end_offset(batches) > offset
        assert len(batches) <= read["bytes"] < 1.5 * len(batches)
        clock.now_ms += 3_600_000


@pytest.mark.parametrize("state", ["sealed", "active", "inherited"])
def test_one_pass_verifies_the_gaps_for_a_follower(state: str, read: Counter[str]) -> None:
    partition = SimpleNamespace(log=with_gaps(state, ManualClock()))
    read.clear()
    offsets = range(1, 2**63 - 1)
    found = run(own_copy.answer(partition, offsets, high_watermark=0, is_check_only=True))
    assert (found.error_code, found.next_offset) == (ErrorCode.none, 999)
    assert 0 < read["bytes"] < 1.5 * partition.log.segments.size_bytes


def test_a_follower_past_the_last_gap_causes_no_inspection(read: Counter[str]) -> None:
    """It also asks for a check if it has missed a leader epoch."""
    partition = SimpleNamespace(log=copy(with_gaps("active", ManualClock()), *range(999, 1020)))
    read.clear()
    offsets = range(1000, 2**63 - 1)
    found = run(own_copy.answer(partition, offsets, high_watermark=0, is_check_only=True))
    assert (found.error_code, found.next_offset) == (ErrorCode.none, 1020)
    assert read["bytes"] < 1.5 * 20 * SIZE


@pytest.mark.parametrize("start_offset", [0, 1, 100])
def test_a_batch_that_has_moved_inside_a_gap_is_not_verified(start_offset: int) -> None:
    log = copy(new_log(MemoryFiles()), *range(100), 104, 108)
    log.segments.active.file.write_at(100 * SIZE, ((105).to_bytes(8),))
    offsets = range(start_offset, 2**63 - 1)
    partition = SimpleNamespace(log=log)
    found = run(own_copy.answer(partition, offsets, high_watermark=0, is_check_only=True))
    assert log.damage
    assert found.error_code or found.next_offset <= 100


@pytest.mark.parametrize("verified_bytes", [1, own_copy.VERIFIED_BYTES])
@pytest.mark.parametrize("count", [1, 3], ids="{} in a read".format)
@pytest.mark.parametrize("is_moved", [False, True], ids=["intact", "moved"])
def test_the_next_read_confirms_the_last_batch_of_a_read(
    monkeypatch: pytest.MonkeyPatch, verified_bytes: int, count: int, is_moved: bool
) -> None:
    monkeypatch.setattr(own_copy, "READ_BYTES", count * SIZE)
    monkeypatch.setattr(own_copy, "VERIFIED_BYTES", verified_bytes)
    log = copy(new_log(MemoryFiles()), *range(count), 6 if is_moved else count, 9)
    log.segments.active.file.write_at(count * SIZE, (count.to_bytes(8),))
    partition = SimpleNamespace(log=log)
    found = run(own_copy.answer(partition, range(1, 10), high_watermark=0, is_check_only=True))
    if is_moved:
        assert found.error_code or found.next_offset <= count
    else:
        assert found.error_code == ErrorCode.none


def test_the_cleaner_counts_its_inspections_for_its_limit(monkeypatch, read: Counter[str]) -> None:
    async def spend(_: NoPace, size_bytes: int) -> None:
        read["spent"] += size_bytes

    monkeypatch.setattr(NoPace, "spend", spend)
    monkeypatch.setattr("raftlog.node.storage.segments.segment.Segment.read_index", no_index)
    files = MemoryFiles()
    clean(filled(files), files)
    assert read["spent"] >= read["bytes"] > 0


async def no_index(*_: object) -> None:
    """Leave the indexes out of a count of bytes. With tiny batches, they are a large part."""
