"""Recovery after a crash finds the same log with a flush mark as without one.

This also holds if the mark is stale or torn.
"""

from __future__ import annotations

import asyncio
import random
import tracemalloc
import uuid
from pathlib import Path

import pytest
from storage_helpers import (
    NAME,
    TOPIC_ID,
    ManualClock,
    append,
    batch,
    config_of,
    idempotent,
    new_log,
    open_log,
    run,
    settings_for,
)

from raftlog.base.environment import Environment
from raftlog.base.errors import StorageError
from raftlog.base.ids import TopicPartition
from raftlog.node.storage.disk.file_systems import LOGS_SYNCED_EACH_MAX
from raftlog.node.storage.disk.files import OsFiles
from raftlog.node.storage.manager import LogManager
from raftlog.node.storage.segments.scanning import Scan
from raftlog.node.storage.segments.segment import Segment
from raftlog.node.storage.side_files import flush_marks
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.simulation.cluster.flush_mark_runs import (
    DIRECTORY,
    INTERVAL_BYTES,
    MARK,
    compared,
    marked,
    reopened,
    run_marks,
)


@pytest.mark.parametrize(
    "seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(5, 20))]
)
def test_power_losses_between_appends_cuts_and_marks(seed: int) -> None:
    assert run_marks(seed)


def test_a_mark_above_the_recovery_point_is_ignored() -> None:
    files = MemoryFiles()
    end_offset = marked(files).log_end_offset
    assert reopened(files, end_offset).segments.active.marked_bytes > 0
    assert reopened(files, end_offset - 1).segments.active.marked_bytes == 0


@pytest.mark.parametrize(
    "fields",
    [{"size_bytes": 1}, {"end_offset": -(2**63)}, {"last_position": 2**31, "last_header_crc": 0}],
    ids=["wrong-size", "wrong-end-offset", "wrong-position"],
)
def test_a_mark_that_does_not_end_with_its_last_batch_is_ignored(fields: dict[str, int]) -> None:
    files = MemoryFiles()
    end_offset = marked(files).log_end_offset
    files.replace(MARK, flush_marks.parse(files.read(MARK))._replace(**fields).format())
    assert compared(files, end_offset).segments.active.marked_bytes == 0


def test_a_large_file_in_the_place_of_the_mark_is_not_read(tmp_path: Path) -> None:
    directory = tmp_path / "flights-3"
    new_log(OsFiles(), str(directory)).abandon()
    (directory / flush_marks.FLUSH_MARK).write_bytes(bytes(2**23))
    tracemalloc.start()
    try:
        open_log(OsFiles(), str(directory)).abandon()
        assert tracemalloc.get_traced_memory()[1] < 2**23
    finally:
        tracemalloc.stop()


def test_a_start_after_a_clean_stop_marks_a_large_segment() -> None:
    files = MemoryFiles()
    log = new_log(files)
    append(log, batch(b"v" * flush_marks.AT_START_BYTES_MIN))
    run(log.close())
    append(open_log(files, clean_shutdown=True, recovery_point=1), batch())
    log = compared(files, 1)
    assert 0 < log.segments.active.marked_bytes < log.segments.active.size_bytes


def test_a_log_works_although_its_mark_can_be_neither_written_nor_read() -> None:
    def refuse(_operation: str, path: str) -> None:
        if flush_marks.FLUSH_MARK in path:
            raise StorageError("No space left on device")

    files = MemoryFiles()
    log = marked(files)
    files.on_operation = refuse
    append(log, batch(b"v" * flush_marks.AT_START_BYTES_MIN))
    run(log.flush_and_mark())
    assert not log.failed
    assert log.flusher.recovery_point == log.log_end_offset
    run(log.close())
    for is_clean in (True, False):
        assert open_log(files, clean_shutdown=is_clean, recovery_point=5).log_end_offset == 5


@pytest.mark.parametrize("high_watermark", [None, 0, 500], ids="high_watermark={}".format)
def test_a_repeated_batch_below_the_mark_is_recognized(high_watermark: int | None) -> None:
    files = MemoryFiles()
    log = new_log(files, index_interval_bytes=INTERVAL_BYTES)
    for sequence in range(500):
        append(log, idempotent(sequence))
    run(log.flush_and_mark())
    log.abandon()
    log = open_log(files, recovery_point=500, high_watermark=high_watermark)
    append(log, idempotent(495))
    assert log.log_end_offset == 500


@pytest.mark.parametrize("seed", range(8))
def test_a_clean_stop_after_a_power_loss_leaves_a_whole_snapshot(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    files = MemoryFiles()
    log = new_log(files)
    log.append_as_follower(idempotent(0, count=2, leader_epoch=0))
    run(log.flush_and_mark())
    log.abandon()
    files.crash(random.Random(seed))
    run(reopened(files, 2).close())
    caplog.clear()
    assert (
        open_log(files, recovery_point=2, clean_shutdown=True).producers.get(5).last_sequence == 1
    )
    assert not caplog.messages


def test_a_clean_stop_replaces_a_damaged_snapshot_at_which_the_log_was_cut(
    caplog: pytest.LogCaptureFixture,
) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for records in (idempotent(0), batch()):
        append(log, records)
        run(log.flush_and_mark())
    log.abandon()
    files.replace(f"{DIRECTORY}/{1:020d}.snapshot", b"")
    log = reopened(files, 2)
    log.truncate_to(1)
    run(log.close())
    assert (
        open_log(files, recovery_point=1, clean_shutdown=True).producers.get(5).last_sequence == 0
    )
    assert not caplog.messages


def test_repeated_batches_are_recognized_without_reading_below_the_mark(monkeypatch) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for sequence in range(10):
        append(log, idempotent(sequence))
    append(log, batch(bytes(2**19)))
    run(log.flush_and_mark())
    log.abandon()
    read = []
    feed = Scan.feed
    monkeypatch.setattr(
        Scan, "feed", lambda scan, data: read.extend(found := feed(scan, data)) or found
    )
    log = open_log(files, recovery_point=11, high_watermark=11)
    assert not read
    assert append(log, idempotent(5)).first_offset == 5


def test_a_mark_does_not_replace_the_producer_snapshot_of_a_roll() -> None:
    files = MemoryFiles()
    log = new_log(files)
    append(log, idempotent(0))
    log.roll()
    append(log, batch())
    run(log.flush_and_mark())
    assert files.exists(f"{DIRECTORY}/{1:020d}.snapshot")
    assert files.exists(MARK)


@pytest.mark.parametrize(
    ("cut", "read_from"), [(298, []), (250, [200])], ids=["near-the-end", "further-back"]
)
def test_a_cut_below_the_mark_does_not_read_the_whole_segment(
    cut: int, read_from: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    files = MemoryFiles()
    batches_from = Segment.batches_from
    starts = []
    log = new_log(files)
    for sequence in range(300):
        append(log, idempotent(sequence))
        if sequence % 100 == 99:
            run(log.flush_and_mark())
    log.abandon()
    log = reopened(files, 300)
    monkeypatch.setattr(
        Segment,
        "batches_from",
        lambda segment, offset: starts.append(offset) or batches_from(segment, offset),
    )
    log.truncate_to(cut)
    assert starts == read_from
    assert log.producers.get(5).last_sequence == cut - 1
    assert sum(name.endswith(".snapshot") for name in files.list(DIRECTORY)) == 1


@pytest.mark.parametrize("meanwhile", ["nothing", "a cut", "a deletion"])
def test_a_cut_below_the_mark_is_prepared_in_slices(
    meanwhile: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = MemoryFiles()
    log = new_log(files)
    for sequence in range(0, 200, 2):
        append(
            log, batch(bytes(5000), b"v", producer_id=5, producer_epoch=0, base_sequence=sequence)
        )
        if sequence == 10:
            log.roll()
    run(log.flush_and_mark())
    log.abandon()
    log = reopened(files, 200)
    assert log.needs_preparation(121)
    assert not log.needs_preparation(198)

    async def prepare() -> None:
        preparing = asyncio.ensure_future(log.prepare_cut(121))
        for _ in range(3):
            await asyncio.sleep(0)
        assert not preparing.done()
        if meanwhile == "a cut":
            log.truncate_to(2)
            append(log, idempotent(0, count=118, epoch=1))
            append(log, idempotent(0, count=2, epoch=2))
        elif meanwhile == "a deletion":
            log.abandon()
        else:
            monkeypatch.delattr(Segment, "batches_from")
        await preparing

    run(prepare())
    if meanwhile != "a deletion":
        log.truncate_to(121)
        state = log.producers.get(5)
        assert (log.log_end_offset, state.epoch, state.last_sequence) == (
            (120, 1, 117) if meanwhile == "a cut" else (120, 0, 119)
        )


@pytest.mark.parametrize("fails", [False, True], ids="fails={}".format)
def test_many_recovered_logs_are_synced_together_or_else_one_by_one(fails: bool) -> None:
    files = MemoryFiles()
    synced = []
    count = LOGS_SYNCED_EACH_MAX + 1

    def note(operation: str, path: str) -> None:
        if operation == "sync":
            synced.append(path)
            if fails and path == "/data":
                raise StorageError("another program's write has failed")

    async def crash_and_open() -> None:
        for is_first in (True, False):
            logs = LogManager(
                Environment(ManualClock(), random.Random(1), files, None), settings_for("/data")
            )
            files.on_operation = None if is_first else note
            await logs.open(str(uuid.UUID(int=1)), 1)
            for partition in range(count if is_first else 0):
                append(
                    logs.create(TopicPartition(NAME.topic, partition), TOPIC_ID, config_of()),
                    batch(),
                )
            logs.abandon()

    asyncio.run(crash_and_open())
    assert "/data" in synced
    assert sum(path.endswith(".log") for path in synced) == (count if fails else 0)
