"""A start or a truncation that reads damaged batches keeps the true epochs and transactions."""

from __future__ import annotations

from itertools import product

import pytest
from storage_helpers import (
    TOPIC_ID,
    ManualClock,
    append,
    config_of,
    forget_seals,
    idempotent,
    new_log,
    open_log,
    run,
)

from raftlog.base.errors import RecordsDamaged
from raftlog.base.ids import NO_LEADER_EPOCH
from raftlog.base.protocol.batches import parse_header
from raftlog.node.storage.damage.inspection import ExpectedSegment, Pace
from raftlog.node.storage.damage.intact_batches import salvage
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment_reader import SegmentReader
from raftlog.node.storage.side_files import checkpoints
from raftlog.testing.simulation.memory_files import MemoryFiles

DIRECTORY = "/data/flights-3"
FIRST = f"{DIRECTORY}/00000000000000000000"
SIZE = len(idempotent(0))
OFFSET_END = 8  # The base offset ends at this byte of a batch.
LENGTH_END = 12
EPOCH_END = 16
EPOCHS = [(2, 0), (3, 3)]


def written(files: MemoryFiles, *, flushed_count: int = 7) -> Log:
    """Return a log with seven batches. Epoch 3 begins at offset 3, and the second segment at 5."""
    log = new_log(files)
    for offset, epoch in enumerate((2, 2, 2, 3, 3, 3, 3)):
        if offset == 5:
            log.roll()
        append(log, idempotent(offset), epoch=epoch)
        if offset + 1 == flushed_count:
            run(log.flush())
    return log


def flip(files: MemoryFiles, position: int, *, bit: int) -> None:
    content = bytearray(files.read(f"{FIRST}.log"))
    content[position] ^= 1 << bit
    files.replace(f"{FIRST}.log", bytes(content))


def flip_epoch(files: MemoryFiles, offset: int) -> None:
    flip(files, offset * SIZE + EPOCH_END - 1, bit=0)


def cut_after(files: MemoryFiles, batch_count: int) -> None:
    file = files.open(f"{FIRST}.log")
    file.truncate(batch_count * SIZE)
    file.close()


def remove_snapshots(files: MemoryFiles) -> None:
    for name in files.list(DIRECTORY):
        if name.endswith(".snapshot"):
            files.remove(f"{DIRECTORY}/{name}")


@pytest.mark.parametrize("high_watermark", [0, 7], ids="high_watermark={}".format)
def test_an_epoch_keeps_its_start_if_its_first_batch_is_cut_off(high_watermark: int) -> None:
    files = MemoryFiles()
    written(files).abandon()
    cut_after(files, 2)
    files.remove(f"{FIRST}.index")  # So the start reads this segment again.
    log = open_log(files, recovery_point=7, high_watermark=high_watermark)
    assert log.epochs.entries() == EPOCHS
    assert not log.unconfirmed_epoch_starts


@pytest.mark.parametrize("offset", [2, 3], ids="offset={}".format)
def test_the_checkpoint_overrules_one_flushed_batch(offset: int) -> None:
    files = MemoryFiles()
    written(files).abandon()
    flip_epoch(files, offset)
    log = open_log(files, recovery_point=5, high_watermark=5)
    assert log.epochs.entries() == EPOCHS
    found = run(log.inspect(log.segments.holding(0)))
    assert f"the batch at offset {offset} has the wrong leader epoch" in found.problem


def test_two_batches_overrule_an_outdated_checkpoint() -> None:
    files = MemoryFiles()
    written(files).abandon()
    outdated = checkpoints.format_epochs(EPOCHS[:1], TOPIC_ID)
    files.replace(f"{DIRECTORY}/{checkpoints.LEADER_EPOCHS}", outdated)
    assert open_log(files, recovery_point=5, high_watermark=5).epochs.entries() == EPOCHS


@pytest.mark.parametrize(
    ("offset", "false_start", "true_epoch"),
    [(2, 2, 2), (3, 4, 3)],
    ids=["starts-at-the-batch", "starts-after-the-batch"],
)
def test_an_epoch_that_was_not_flushed_can_be_corrected(
    offset: int, false_start: int, true_epoch: int
) -> None:
    files = MemoryFiles()
    written(files, flushed_count=1).abandon()
    flip_epoch(files, offset)
    log = open_log(files, recovery_point=1, high_watermark=1)
    assert log.unconfirmed_epoch_starts == {false_start}

    log.correct_epoch(parse_header(files.read(f"{FIRST}.log"), offset * SIZE), true_epoch)
    assert log.epochs.entries() == EPOCHS
    assert log.damage.covers(range(offset, offset + 1))


def test_a_log_does_not_end_in_an_epoch_that_the_next_batch_contradicts() -> None:
    files = MemoryFiles()
    written(files, flushed_count=1).abandon()
    flip_epoch(files, 1)
    log = open_log(files, recovery_point=1, high_watermark=1)
    assert log.epochs.entries() == EPOCHS[:1]
    assert log.log_end_offset == 1
    (kept_name,) = log.damage.kept_names
    assert len(files.read(f"{DIRECTORY}/{kept_name}")) == 4 * SIZE


def test_a_log_does_not_keep_a_first_epoch_that_the_next_batch_contradicts() -> None:
    files = MemoryFiles()
    written(files, flushed_count=0).abandon()
    flip_epoch(files, 0)
    log = open_log(files)
    assert log.epochs.entries() == []
    assert log.log_end_offset == 0
    (kept_name,) = log.damage.kept_names
    assert len(files.read(f"{DIRECTORY}/{kept_name}")) == 5 * SIZE


@pytest.mark.parametrize("is_index_missing", [False, True], ids="is_index_missing={}".format)
def test_a_start_that_reads_producers_from_a_cut_segment_asks_for_a_replay(
    is_index_missing: bool,
) -> None:
    files = MemoryFiles()
    run(written(files).close())
    cut_after(files, 2)
    remove_snapshots(files)
    if is_index_missing:
        files.remove(f"{FIRST}.index")
    log = open_log(files, recovery_point=7, clean_shutdown=True)
    assert log.damage.covers(range(2, 5))
    assert log.damage.replay_offset == 0


@pytest.mark.parametrize(("next_segment", "end_offset"), [("empty", 5), ("missing", 4)])
def test_a_false_offset_does_not_become_the_end_of_the_log(
    next_segment: str, end_offset: int
) -> None:
    files = MemoryFiles()
    written(files).abandon()
    flip(files, 4 * SIZE + OFFSET_END - 1, bit=7)
    second = f"{DIRECTORY}/00000000000000000005.log"
    files.remove(second)
    if next_segment == "empty":
        files.replace(second, b"")
    assert open_log(files, recovery_point=7).log_end_offset == end_offset


def test_a_placeholder_for_deleted_offsets_does_not_end_the_log() -> None:
    async def no_copies(offsets: range):
        if offsets:
            yield offsets

    files = MemoryFiles()
    log = written(files)
    log.advance_log_start(2)
    flip(files, 2 * SIZE - 1, bit=0)
    repairs = SegmentReplacer(log, files, ManualClock())
    run(repairs.replace(log.segments.holding(0), Replacement(copies=no_copies)))
    assert parse_header(files.read(f"{FIRST}.log"), SIZE).leader_epoch == NO_LEADER_EPOCH
    log.abandon()

    log = open_log(files, recovery_point=5, log_start_offset=2)
    assert log.log_end_offset == 7
    assert log.epochs.entries() == [(2, 2), (3, 3)]


@pytest.mark.parametrize("offset", [0, 1], ids="offset={}".format)
def test_a_flushed_batch_above_the_high_watermark_does_not_begin_an_epoch(offset: int) -> None:
    files = MemoryFiles()
    written(files).abandon()
    flip_epoch(files, offset)
    files.remove(f"{FIRST}.index")  # So the start reads this segment again.
    log = open_log(files, recovery_point=7, high_watermark=0)
    assert log.epochs.entries() == EPOCHS
    assert log.log_end_offset == 7
    with pytest.raises(RecordsDamaged):
        run(log.read_cold(offset, size_bytes_max=SIZE, end_offset=7))
    assert log.damage.covers(range(offset, 5))


def opened_with_unnoticed_flip(position: int, *, bit: int) -> Log:
    files = MemoryFiles()
    run(written(files).close())
    log = open_log(files, recovery_point=7, clean_shutdown=True)
    file = files.open(f"{FIRST}.log")
    file.write_at(position, [bytes([file.read_at(position, 1)[0] ^ 1 << bit])])
    return log


@pytest.mark.timeout(30)
@pytest.mark.parametrize(
    ("position", "bit"),
    [
        pytest.param(4 * SIZE + LENGTH_END - 2, 0, id="a length beyond the file"),
        pytest.param(4 * SIZE + OFFSET_END - 1, 2, id="an earlier offset in the last batch"),
        pytest.param(2 * SIZE + OFFSET_END - 1, 1, id="an earlier offset between two batches"),
    ],
)
def test_a_replay_stops_at_a_damaged_header(position: int, bit: int) -> None:
    log = opened_with_unnoticed_flip(position, bit=bit)
    with pytest.raises(RecordsDamaged):
        run(log.replay_from(0))
    assert log.damage


def test_a_read_that_passes_damage_gets_no_part_of_a_batch() -> None:
    log = opened_with_unnoticed_flip(4 * SIZE + LENGTH_END - 2, bit=0)
    with pytest.raises(RecordsDamaged, match="offset 4 has a wrong length"):
        run(log.read_cold(4, size_bytes_max=2**20, end_offset=7, passes_damage=True))


def opened_with_unnoticed_cut() -> Log:
    """Return a log whose only producer snapshot is at its end."""
    files = MemoryFiles()
    run(written(files).close())
    cut_after(files, 2)
    files.remove(f"{DIRECTORY}/00000000000000000005.snapshot")
    log = open_log(files, recovery_point=7, clean_shutdown=True)
    assert not log.damage
    return log


def test_a_truncation_is_not_prepared_from_a_cut_segment() -> None:
    with pytest.raises(RecordsDamaged, match="offsets 2 to 4 are missing"):
        run(opened_with_unnoticed_cut()._producers_at(6))


def test_a_truncation_that_reads_producers_from_a_cut_segment_asks_for_a_replay() -> None:
    log = opened_with_unnoticed_cut()
    for _, state in log.producers.all():
        del state.batches[:-1]  # Kafka's snapshots have only the last batch.
    log.truncate_to(6)
    assert log.damage.covers(range(2, 5))
    assert log.damage.replay_offset == 0


@pytest.mark.parametrize(
    ("bases", "pieces"),
    [
        # Either 11 or 10 is wrong.
        pytest.param((0, 11, 10, 30), [0, range(3, 30), 30], id="both-uncertain"),
        # The last batch vouches for 27.
        pytest.param((0, 28, 27, 30), [0, range(3, 27), 27, 30], id="confirmed-by-the-next"),
    ],
)
def test_neither_of_two_overlapping_batches_among_gaps_is_believed(bases, pieces) -> None:
    files = MemoryFiles()
    log = new_log(files)
    records = idempotent(0, count=3)
    content = b"".join(base.to_bytes(OFFSET_END, "big") + records[OFFSET_END:] for base in bases)
    files.replace(f"{FIRST}.log", content)
    expected = ExpectedSegment(
        base_offset=0, end_offset=33, size_bytes=len(content), epochs=log.epochs
    )

    async def salvaged():
        found = salvage(SegmentReader.open(files, f"{FIRST}.log"), expected, ends_early=False)
        return [
            each if isinstance(each, range) else each.header.base_offset async for each in found
        ]

    assert run(salvaged()) == pieces


@pytest.mark.parametrize(
    ("slice_bytes", "slice_batches", "counts"),
    [
        pytest.param(2**20, 2, [2, 2, 1], id="few batches"),
        pytest.param(3 * SIZE, 100, [3, 2], id="few bytes"),
        pytest.param(SIZE - 1, 100, [0, 1] * 5, id="less than a batch"),
    ],
)
def test_an_inspection_pauses_after_each_slice(slice_bytes, slice_batches, counts) -> None:
    log = written(MemoryFiles())
    pauses = []

    async def pause(size_bytes: int, batch_count: int) -> None:
        pauses.append((size_bytes, batch_count))

    found = run(log.inspect(log.segments.holding(0), pace=Pace(pause, slice_bytes, slice_batches)))
    assert found.problem is None
    assert pauses == [(count * SIZE, count) for count in counts]


def test_a_scan_ends_wherever_its_file_was_cut() -> None:
    content = bytes(idempotent(0)) * 3
    for size_bytes in range(len(content)):
        cut = content[:size_bytes]
        scan = Scan(0, len(content), crc=False)
        found = scan.feed(cut)
        assert len(found) == size_bytes // SIZE
        assert scan.wanted() is None
        assert scan.problem == "the file is shorter than it was"


@pytest.mark.parametrize("start_offset", [2, 4, 5, 7], ids="start_offset={}".format)
@pytest.mark.parametrize("is_start_saved", [True, False], ids=["start saved", "start outdated"])
def test_a_false_epoch_of_deleted_records_costs_no_others(start_offset, is_start_saved) -> None:
    for offset, bit in product(range(min(start_offset, 5)), (0, 1, 2, 31)):
        files = MemoryFiles()
        log = written(files)
        log.advance_log_start(start_offset)
        run(log.flush())
        true_epochs = log.epochs.entries()
        log.abandon()
        flip(files, offset * SIZE + EPOCH_END - 1 - bit // 8, bit=bit % 8)
        files.remove(f"{FIRST}.index")  # So the start reads this segment again.

        log = open_log(
            files,
            recovery_point=7,
            high_watermark=7,
            log_start_offset=start_offset if is_start_saved else 0,
        )
        assert log.log_end_offset == 7, (offset, bit)
        log.advance_log_start(start_offset)
        assert log.epochs.entries() == true_epochs, (offset, bit)


@pytest.mark.parametrize("bit", [0, 1], ids="bit={}".format)
def test_a_low_epoch_at_the_start_of_a_segment_does_not_remove_earlier_ones(bit: int) -> None:
    files = MemoryFiles()
    written(files, flushed_count=2).abandon()
    path = f"{DIRECTORY}/{5:020}.log"
    content = bytearray(files.read(path))
    content[EPOCH_END - 1] ^= 1 << bit
    files.replace(path, bytes(content))

    log = open_log(files, recovery_point=2, high_watermark=2)
    assert log.epochs.entries() == EPOCHS
    found = run(log.inspect(log.segments.holding(5)))
    assert "the batch at offset 5 has the wrong leader epoch" in found.problem


def test_a_high_epoch_at_the_end_of_a_segment_does_not_move_an_earlier_start() -> None:
    files = MemoryFiles()
    written(files, flushed_count=4).abandon()
    flip(files, 4 * SIZE + EPOCH_END - 1, bit=2)
    assert open_log(files, recovery_point=4, high_watermark=4).epochs.entries() == EPOCHS


def test_batches_with_different_epochs_do_not_overrule_the_checkpoint() -> None:
    files = MemoryFiles()
    written(files, flushed_count=3).abandon()
    flip(files, 2 * SIZE + EPOCH_END - 1, bit=1)
    assert open_log(files, recovery_point=3, high_watermark=3).epochs.entries() == EPOCHS


def test_a_log_without_a_stored_start_opens_although_its_first_block_is_bad() -> None:
    files = MemoryFiles()
    log = written(files)
    log.advance_log_start(2)
    run(log.close())
    files._names[f"{FIRST}.log"].unreadable = range(SIZE)
    log = open_log(files, recovery_point=7, clean_shutdown=True, is_start_unknown=True)
    assert log.log_end_offset == 7


def test_a_snapshot_is_not_used_without_the_batches_that_followed_it() -> None:
    files = MemoryFiles()
    log = written(files)
    log.roll()  # The crash comes before this snapshot is written.
    log.advance_log_start(7)
    log.delete_old_segments(0, 7)
    log.abandon()

    log = open_log(files, recovery_point=7, log_start_offset=7)
    append(log, idempotent(7), epoch=3)
    assert log.log_end_offset == 8


@pytest.mark.parametrize("policy", ["delete", "compact"])
@pytest.mark.parametrize("is_sealed", [True, False], ids=["sealed", "inherited"])
def test_a_false_last_offset_does_not_make_a_lost_segment_look_compacted(
    policy: str, is_sealed: bool
) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for offset in range(20):
        if offset in (2, 19):
            log.roll()
        append(log, idempotent(offset))
    run(log.close())
    files.remove(f"{DIRECTORY}/{2:020}.log")
    flip(files, SIZE + OFFSET_END - 1, bit=3)
    if not is_sealed:
        forget_seals(files)

    config = config_of(cleanup_policy=(policy,))
    log = open_log(files, config=config, recovery_point=20, clean_shutdown=True)
    found = run(log.inspect(log.segments.holding(0)))
    assert found.is_seal_wrong == (is_sealed or policy == "delete")


@pytest.mark.parametrize(
    ("count", "flushed_count"),
    [(4, 4), (5, 3), (6, 5)],
    ids=["all-flushed", "two-unflushed", "one-unflushed"],
)
def test_a_log_keeps_the_lower_epoch_of_its_new_topic(count: int, flushed_count: int) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for offset in range(count):
        if offset == 3:
            log.roll()
        append(log, idempotent(offset), epoch=7 if offset < 3 else 0)
        if offset + 1 == flushed_count:
            run(log.flush())
    log.abandon()
    files.remove(f"{FIRST}.index")  # So the start reads this segment again.

    log = open_log(files, recovery_point=flushed_count, high_watermark=flushed_count)
    assert log.log_end_offset == count
    assert log.epochs.entries() == [(0, 3)]


def test_two_false_epochs_of_deleted_records_do_not_replace_the_later_ones() -> None:
    files = MemoryFiles()
    log = written(files)
    log.advance_log_start(4)
    run(log.flush())
    log.abandon()
    flip(files, SIZE + EPOCH_END - 1, bit=3)
    flip(files, 2 * SIZE + EPOCH_END - 1, bit=4)
    files.remove(f"{FIRST}.index")  # So the start reads this segment again.

    log = open_log(files, recovery_point=7, high_watermark=7, log_start_offset=4)
    assert log.epochs.entries() == [(3, 4)]


@pytest.mark.parametrize("offset", [0, 1], ids="offset={}".format)
@pytest.mark.parametrize("high_watermark", [0, 2], ids="high_watermark={}".format)
def test_deleted_epochs_do_not_count_above_an_old_high_watermark(offset, high_watermark) -> None:
    files = MemoryFiles()
    log = written(files)
    log.advance_log_start(2)
    run(log.flush())
    log.abandon()
    flip(files, offset * SIZE + EPOCH_END - 1, bit=3)
    files.remove(f"{FIRST}.index")  # So the start reads this segment again.

    log = open_log(files, recovery_point=7, high_watermark=high_watermark, log_start_offset=2)
    assert log.log_end_offset == 7
    assert log.epochs.entries() == [(2, 2), (3, 3)]


@pytest.mark.parametrize("high_watermark", [None, 0, 5], ids="high_watermark={}".format)
@pytest.mark.parametrize("kept_bytes", [0, 3 * SIZE, 3 * SIZE + 20], ids="kept_bytes={}".format)
def test_a_compacted_segment_that_was_cut_does_not_pass_for_cleaned(high_watermark, kept_bytes):
    files = MemoryFiles()
    log = new_log(files, cleanup_policy=("compact",))
    for offset in range(5):
        append(log, idempotent(offset))
    log.roll()
    run(log.flush())
    log.abandon()
    files.replace(f"{FIRST}.log", files.read(f"{FIRST}.log")[:kept_bytes])

    config = config_of(cleanup_policy=("compact",))
    log = open_log(files, config=config, recovery_point=5, high_watermark=high_watermark)
    if log.log_end_offset == 5:  # Otherwise it fetches the rest again.
        assert log.damage.ranges
        found = run(log.inspect(log.segments.holding(0)))
        assert found.problem or found.missing


@pytest.mark.parametrize("is_flipped", [True, False], ids=["flipped", "compacted by Kafka"])
def test_the_time_index_tells_whether_the_only_batch_has_a_false_offset(is_flipped: bool) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for offset in range(20):
        if offset in (1, 19):
            log.roll()
        append(log, idempotent(offset))
    run(log.close())
    files.remove(f"{DIRECTORY}/{1:020}.log")
    flip(files, OFFSET_END - 1, bit=3)
    forget_seals(files)
    if not is_flipped:
        path = f"{DIRECTORY}/{0:020}.timeindex"
        files.replace(path, files.read(path)[:8] + (8).to_bytes(4, "big"))

    log = open_log(files, recovery_point=20, clean_shutdown=True)
    found = run(log.inspect(log.segments.holding(0)))
    assert found.is_seal_wrong == is_flipped


def test_a_log_that_was_cut_below_its_start_keeps_that_start() -> None:
    files = MemoryFiles()
    log = new_log(files, index_interval_bytes=0)
    for offset in range(6):
        append(log, idempotent(offset))
    log.advance_log_start(2)
    run(log.close())
    files.replace(f"{DIRECTORY}/{0:020}.log", b"")

    log = open_log(files, recovery_point=6, log_start_offset=2, clean_shutdown=True)
    assert log.local_start_offset == 2
