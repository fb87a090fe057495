"""The work for one request or one periodic task does not grow with the number of segments."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest
from storage_helpers import T0, append, batch, config_of, forget_seals, new_log, open_log, run

from raftlog.base.ids import Offset
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.node.storage.segments.segment_files import base_of
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds

FIRST = "/data/flights-3/00000000000000000000"


def closed_log(times_ms: list[int], *, batches_per_segment: int = 1) -> MemoryFiles:
    """Return the files of a log that has one record for each of these times."""
    files = MemoryFiles()
    log = new_log(files)
    for offset, time_ms in enumerate(times_ms):
        if offset % batches_per_segment == 0:
            log.roll()
        append(log, batch(timestamp_ms=time_ms))
    run(log.close())
    return files


def ascending(count: int) -> list[int]:
    return list(range(T0, T0 + count))


def touched_segments(files: MemoryFiles, work: Callable[[], object]) -> set[Offset]:
    """Return the segments of which `work` uses any file."""
    paths = []
    files.on_operation = lambda _, path: paths.append(path)
    work()
    files.on_operation = None
    return {base_of(path.rpartition("/")[2]) for path in paths}


def scrub(log: Log) -> None:
    async def main() -> None:
        for segment, _ in log.segments.rolled():
            found = await log.inspect(segment)
            assert not [file async for file in log.rebuild_segment_files(segment, found)]

    run(main())


@pytest.mark.parametrize("clean_shutdown", [True, False], ids=["stop", "crash"])
@pytest.mark.parametrize("count", [5, 50])
def test_the_first_search_after_a_start_opens_one_segment(count: int, clean_shutdown: bool) -> None:
    files = closed_log(ascending(count))
    log = open_log(files, clean_shutdown=clean_shutdown, recovery_point=count)
    wanted = count - 3

    def search() -> None:
        assert run(offset_for_timestamp(log, T0 + wanted)).offset == wanted

    def search_newest() -> None:
        assert run(offset_of_max_timestamp(log)).offset == count - 1

    assert touched_segments(files, search) == {wanted}
    assert touched_segments(files, search_newest) == {count - 1}


def test_a_deleted_record_with_the_largest_timestamp_costs_only_its_own_segment() -> None:
    files = closed_log([T0 + 1000, *ascending(49)], batches_per_segment=2)
    log = open_log(files, clean_shutdown=True)
    log.advance_log_start(1)

    def search() -> None:
        assert run(offset_for_timestamp(log, T0 + 100)) is None
        assert run(offset_of_max_timestamp(log)).offset == 49

    assert touched_segments(files, search) == {0, 48}


def test_retention_learns_the_ages_without_opening_the_segments() -> None:
    files = closed_log(ascending(50))
    log = open_log(files, config=config_of(retention_ms=1000), clean_shutdown=True)
    now_ms = T0 + 1040

    def check() -> None:
        run(log.segments.check_expired(now_ms, log.check_newest))

    assert not touched_segments(files, check)
    assert log.delete_old_segments(now_ms, 50) == 40


def test_a_scrub_stores_the_largest_timestamps_of_older_segments() -> None:
    files = closed_log(ascending(20))
    forget_seals(files)
    log = open_log(files, clean_shutdown=True)
    scrub(log)
    run(log.close())

    log = open_log(files, clean_shutdown=True)
    assert touched_segments(files, lambda: run(offset_for_timestamp(log, T0 + 17))) == {17}


def test_an_unchecked_time_index_is_never_stored_as_proven() -> None:
    files = closed_log([T0 + 9, T0], batches_per_segment=2)
    files.replace(f"{FIRST}.timeindex", b"")
    log = open_log(files, clean_shutdown=True)
    append(log, batch(timestamp_ms=T0))
    log.roll()
    run(log.close())

    assert run(offset_for_timestamp(open_log(files, clean_shutdown=True), T0 + 9)).offset == 0


def test_a_stored_timestamp_does_not_count_after_kafka_has_run() -> None:
    files = closed_log([T0, T0 + 5])
    rewritten = closed_log([T0 + 9, T0 + 5])
    for suffix in (".log", ".timeindex"):
        files.replace(FIRST + suffix, rewritten.read(FIRST + suffix))

    log = open_log(files, clean_shutdown=True, is_taken_over=True)
    assert run(offset_of_max_timestamp(log)).offset == 0


@pytest.mark.parametrize("seed", seeds(50, short=5))
def test_searches_and_sizes_follow_rolls_cuts_deletions_and_starts(seed: int) -> None:
    rng = random.Random(seed)
    files = MemoryFiles()
    log = new_log(files)
    times_ms: list[int] = []
    for _ in range(60):
        match rng.choice(["append"] * 5 + ["roll", "roll", "cut", "delete", "stop", "crash"]):
            case "append":
                times_ms.append(T0 + rng.randrange(20))
                append(log, batch(timestamp_ms=times_ms[-1]))
            case "roll":
                log.roll()
                if rng.random() < 0.3:
                    scrub(log)
            case "cut":
                log.truncate_to(max(log.local_start_offset, len(times_ms) - rng.randrange(4)))
                del times_ms[log.log_end_offset :]
            case "delete":
                log.advance_log_start(log.local_start_offset + 1)
                log.delete_old_segments(T0, log.log_end_offset)
            case how:
                run(log.close() if how == "stop" else log.flush())
                log = open_log(
                    files,
                    clean_shutdown=how == "stop",
                    recovery_point=log.log_end_offset,
                    log_start_offset=log.log_start_offset,
                )

        kept = dict(list(enumerate(times_ms))[log.local_start_offset :])
        wanted_ms = T0 + rng.randrange(21)
        if rng.random() < 0.5:  # A search checks the segments, so not each step has one.
            found = run(offset_for_timestamp(log, wanted_ms))
            later = [offset for offset, time_ms in kept.items() if time_ms >= wanted_ms]
            assert (found and found.offset) == min(later, default=None)
            newest = run(offset_of_max_timestamp(log))
            assert (newest and newest.offset) == max(kept, key=kept.get, default=None)
        assert log.segments.size_bytes == sum(
            segment.size_bytes for segment in log.segments.from_offset(0)
        )


def test_an_abort_does_not_list_the_segments_with_aborts_again() -> None:
    log = new_log(MemoryFiles())
    listed = log.segments.with_aborted()
    for offset in range(6):
        if offset % 2 == 0:
            log.roll()
        append(log, batch())
        log.segments.add_aborted(AbortedTransaction(1, offset, offset, offset + 1))
    assert log.segments.with_aborted() is listed
    assert [segment.base_offset for segment in listed] == [0, 2, 4]


def test_the_snapshots_are_compared_with_the_segments_in_linear_time() -> None:
    class CountedOffset(int):
        comparisons = 0
        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            CountedOffset.comparisons += 1
            return int.__eq__(self, other)

    log = new_log(MemoryFiles())
    for _ in range(50):
        append(log, batch())
        log.roll()
        run(log.flush())
    log._snapshots.keep([CountedOffset(base) for base in log.segments.bases], is_marked=False)
    assert all(map(log._snapshots.has, range(1, 51)))
    assert CountedOffset.comparisons <= 100
