"""When a log begins a new segment, deletes old ones, and saves its producers."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from storage_helpers import (
    NAME,
    T0,
    ManualClock,
    append,
    batch,
    config_of,
    idempotent,
    new_log,
    open_log,
    read_all,
    run,
)

from raftlog.base.errors import (
    OffsetOutOfRange,
    OutOfOrderSequenceNumber,
)
from raftlog.base.protocol.batches import decode_records
from raftlog.node.core.log.producers import PRODUCERS_PER_SLICE
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.disk.handles import OpenFiles, PartitionDirectory
from raftlog.node.storage.log.loading import SEGMENTS_PER_SLICE
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.recovery_bounds import RecoveryBounds
from raftlog.node.storage.segments.segment import Segment
from raftlog.testing.simulation.memory_files import MemoryFiles

EVER = 1 << 30


# --- rolling and retention ------------------------------------------------------------------------


def test_rolls_by_size_time_and_full_index() -> None:
    log = new_log(MemoryFiles(), segment_bytes=1024)
    for _ in range(20):
        append(log, batch(b"x" * 100))
    assert len(log.segments) > 1
    by_time = new_log(MemoryFiles(), segment_ms=1000)
    for step in (0, 1000, 1001, 1002):
        append(by_time, batch(timestamp_ms=T0 + step))
    assert len(by_time.segments) == 2
    by_index = new_log(MemoryFiles(), index_interval_bytes=0, segment_index_bytes=96)
    for step in range(30):
        append(by_index, batch(timestamp_ms=T0 + step))
    assert len(by_index.segments) > 2


def test_many_segments_are_opened_in_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    files = MemoryFiles()
    log = new_log(files, segment_bytes=200)
    for _ in range(3 * SEGMENTS_PER_SLICE):
        append(log, batch(b"x" * 100))
    run(log.close())
    turns: dict[int, int] = {}
    turn = 0

    async def count_turns() -> None:
        nonlocal turn
        while True:
            turn += 1
            await asyncio.sleep(0)

    def stat(segment: Segment) -> None:
        turns[turn] = turns.get(turn, 0) + 1
        right(segment)

    async def reopen() -> Log:
        counting = asyncio.create_task(count_turns())
        await asyncio.sleep(0)
        where = PartitionDirectory(OpenFiles(files), log.directory)
        opened = await Log.open(
            where,
            topic_partition=NAME,
            config=config_of(),
            clock=ManualClock(),
            bounds=RecoveryBounds(clean_shutdown=True),
        )
        counting.cancel()
        return opened

    right = Segment.stat
    monkeypatch.setattr(Segment, "stat", stat)
    assert run(reopen()).log_end_offset == sum(turns.values()) == 3 * SEGMENTS_PER_SLICE
    assert max(turns.values()) <= SEGMENTS_PER_SLICE


def test_jitter_rolls_segments_at_different_times() -> None:
    rolled_after = set()
    for base_offset in range(20):
        log = new_log(MemoryFiles(), segment_ms=1000, segment_jitter_ms=500)
        log.truncate_fully_and_start_at(base_offset)
        step = 0
        while len(log.segments) == 1:
            append(log, batch(timestamp_ms=T0 + step))
            step += 25
        rolled_after.add(step)
    assert min(rolled_after) >= 500
    assert max(rolled_after) <= 1050
    assert len(rolled_after) > 5


def test_a_flush_is_due_when_records_have_waited() -> None:
    clock = ManualClock()
    log = new_log(MemoryFiles(), clock=clock, flush_ms=100)
    clock.now_ms += 200
    assert not log.is_flush_due(clock.monotonic_ms())  # Nothing waits.
    append(log, batch())
    assert log.is_flush_due(clock.monotonic_ms())
    run(log.flush())
    append(log, batch())
    assert not log.is_flush_due(clock.monotonic_ms())
    clock.now_ms += 100
    assert log.is_flush_due(clock.monotonic_ms())


def test_an_offset_beyond_the_range_of_the_index_begins_a_segment() -> None:
    log = new_log(MemoryFiles())
    log.append_as_follower(batch(base_offset=0, leader_epoch=0))
    log.append_as_follower(batch(base_offset=2**31, leader_epoch=0))
    assert len(log.segments) == 2
    assert [record.offset for record in decode_records(read_all(log))] == [0, 2**31]


def test_retention_by_time_stops_at_the_high_watermark() -> None:
    log = new_log(MemoryFiles(), segment_bytes=1024, retention_ms=1000)
    for count in range(30):
        append(log, batch(b"x" * 100, timestamp_ms=T0 + count))
    assert log.delete_old_segments(T0 + 500, 30) == 0
    assert log.delete_old_segments(T0 + 5000, 13) == 2
    assert log.local_start_offset == log.segments.bases[0] == 12
    with pytest.raises(OffsetOutOfRange):
        log.read(11, size_bytes_max=EVER, end_offset=30)
    log.delete_old_segments(T0 + 5000, 30)
    assert (log.local_start_offset, log.log_end_offset, log.segments.size_bytes) == (30, 30, 0)
    assert append(log, batch()).first_offset == 30


def test_retention_by_size_and_log_start() -> None:
    log = new_log(MemoryFiles(), segment_bytes=1024, retention_bytes=2000, retention_ms=-1)
    for _ in range(30):
        append(log, batch(b"x" * 100))
    log.delete_old_segments(T0, 30)
    assert 2000 <= log.segments.size_bytes < 3024
    start = log.local_start_offset
    log.advance_log_start(start + 7)
    assert log.delete_old_segments(T0, 30) == 1
    assert log.local_start_offset == start + 7


def test_records_without_timestamps_are_as_old_as_their_file(tmp_path: Path) -> None:
    """This must hold after restarts and after compaction."""
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory))
    append(log, batch(timestamp_ms=-1))
    log.roll()
    run(log.close())
    os.utime(directory / "00000000000000000000.log", (T0 / 1000, T0 / 1000))
    clock = ManualClock()
    clock.now_ms = T0 + 5000
    log = open_log(
        OsFiles(),
        str(directory),
        config=config_of(retention_ms=1000),
        clock=clock,
        clean_shutdown=True,
    )
    assert log.delete_old_segments(T0 + 1000, 1) == 0
    assert log.delete_old_segments(T0 + 1001, 1) == 1


# --- producer snapshots ---------------------------------------------------------------------------


def snapshots_in(directory: Path) -> list[int]:
    return sorted(int(path.stem) for path in directory.glob("*.snapshot"))


def test_clean_restarts_leave_one_snapshot_beside_those_of_the_segments(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    log = new_log(OsFiles(), str(directory))
    append(log, idempotent(0))
    log.roll()
    run(log.flush())
    for sequence in range(1, 6):
        append(log, idempotent(sequence))
        run(log.close())
        log = open_log(OsFiles(), str(directory), clean_shutdown=True)
    assert snapshots_in(directory) == [1, 6]
    log.truncate_to(5)
    assert snapshots_in(directory) == [1]
    assert append(log, idempotent(5)).first_offset == 5


@pytest.mark.parametrize(
    "high_watermark", [None, 1, 6], ids=["unknown", "uncommitted", "committed"]
)
def test_a_restart_does_not_forget_the_batches_that_are_in_flight(
    tmp_path: Path, high_watermark: int | None
) -> None:
    """The response to a committed batch can be lost, too."""
    directory = str(tmp_path / "flights-3")
    log = new_log(OsFiles(), directory)
    for sequence in range(6):
        append(log, idempotent(sequence))
        if sequence == 2:
            log.roll()
    run(log.close())
    log = open_log(OsFiles(), directory, clean_shutdown=True, high_watermark=high_watermark)
    offsets = [append(log, idempotent(sequence)).first_offset for sequence in range(1, 7)]
    assert offsets == [1, 2, 3, 4, 5, 6]


def test_a_restart_does_not_bring_back_later_sequences_of_a_forgotten_producer(
    tmp_path: Path,
) -> None:
    log = new_log(OsFiles(), str(tmp_path / "flights-3"))
    for sequence in range(4):
        append(log, idempotent(sequence))
    list(log.producers.expire(2**62, expiration_ms=0))
    append(log, idempotent(0))
    run(log.close())
    log = open_log(OsFiles(), str(tmp_path / "flights-3"), clean_shutdown=True, high_watermark=0)
    assert [one.first_offset for _, state in log.producers.all() for one in state.batches] == [4]


def test_a_roll_leaves_a_large_snapshot_to_the_next_flush(tmp_path: Path) -> None:
    """The flush writes it in slices: 100,000 producers take 40 ms or more."""
    directory = tmp_path / "flights-3"

    async def main() -> None:
        log = new_log(OsFiles(), str(directory))
        for producer_id in range(3 * PRODUCERS_PER_SLICE):
            append(log, batch(producer_id=producer_id, producer_epoch=0, base_sequence=0))
        end_offset = log.log_end_offset
        log.roll()
        assert snapshots_in(directory) == []
        flushing = asyncio.create_task(log.flush())
        turns = 0
        while not snapshots_in(directory):
            await asyncio.sleep(0)
            turns += 1
            append(log, batch(producer_id=turns, producer_epoch=0, base_sequence=1))
        assert turns >= 3
        await flushing
        assert snapshots_in(directory) == [end_offset]
        log.truncate_to(end_offset)
        with pytest.raises(OutOfOrderSequenceNumber):
            append(log, batch(producer_id=1, producer_epoch=0, base_sequence=2))
        append(log, batch(producer_id=1, producer_epoch=0, base_sequence=1))

    run(main())


def test_damage_below_the_start_is_forgotten_when_its_segment_is_deleted() -> None:
    log = new_log(MemoryFiles())
    append(log, batch())
    log.advance_log_start(1)
    log.suspect(0, "a scrub has found it")
    assert log.damage.ranges

    assert log.delete_old_segments(0, 1) == 1
    assert not log.damage.ranges
