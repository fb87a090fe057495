"""Compaction of a log on disk: remaining records, reads in gaps, and crashes at every step."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from storage_helpers import (
    T0,
    ManualClock,
    config_of,
    last_end_offset,
    new_log,
    open_log,
    read_all,
    run,
)

from raftlog.base.errors import RecordsDamaged, StorageError
from raftlog.base.protocol.batches import (
    Record,
    decode_records,
    encode_batch,
    iterate_batches,
    iterate_headers,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.protocol.control_records import encode_end_marker
from raftlog.node.storage.compaction.compaction_round import (
    Abandoned,
    CompactionRound,
    LogToClean,
    assess,
)
from raftlog.node.storage.damage.intact_batches import Salvaged
from raftlog.node.storage.log.appending import AppendOrigin
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.node.storage.segments import segment_reader
from raftlog.testing.simulation.memory_files import MemoryFiles
from tests.seeds import seeds

pytestmark = pytest.mark.failover

SEGMENT_BYTES = 600
DIRECTORY = "/data/flights-3"


class NoPace:
    async def spend(self, size_bytes: int) -> None: ...


def keyed(*pairs: tuple[str, str | None], timestamp_ms: int = T0, **arguments: Any) -> bytes:
    return encode_batch(
        [
            Record(0, timestamp_ms, key.encode(), None if value is None else value.encode())
            for key, value in pairs
        ],
        **arguments,
    )


def filled(
    files: MemoryFiles,
    *,
    count: int = 60,
    keys: int = 7,
    clock: ManualClock | None = None,
    **config: Any,
) -> Log:
    """Return a log with small segments and `count` batches of one or two records.

    It has few keys and some tombstones.
    """
    log = new_log(
        files,
        clock=clock,
        segment_bytes=SEGMENT_BYTES,
        cleanup_policy=("compact",),
        index_interval_bytes=0,
        **config,
    )
    rng = random.Random(count)
    sequences = [0, 0]
    for number in range(count):
        pairs = [
            (f"k{rng.randrange(keys)}", None if rng.random() < 0.2 else f"v{number}")
            for _ in range(rng.choice((1, 1, 2)))
        ]
        producer = rng.randrange(3)
        arguments: dict[str, Any] = {
            "compression": rng.choice(list(Compression)),
            "timestamp_ms": T0 + number * 10,
        }
        if producer < 2:
            arguments |= {
                "producer_id": producer,
                "producer_epoch": 0,
                "base_sequence": sequences[producer],
            }
            sequences[producer] += len(pairs)
        log.append_as_leader(keyed(*pairs, **arguments), leader_epoch=number // 20, now_ms=T0)
    return log


def dirt_of(
    log: Log, *, cleaned_offset: int = 0, stable_offset: int | None = None, now_ms: int = T0
) -> LogToClean:
    return run(
        assess(
            log,
            cleaned_offset=cleaned_offset,
            stable_offset=log.log_end_offset if stable_offset is None else stable_offset,
            now_ms=now_ms,
        )
    )


def cleaning_of(
    log: Log,
    files: MemoryFiles,
    *,
    dirt: LogToClean | None = None,
    clock: ManualClock | None = None,
    map_bytes_max: int = 1 << 20,
) -> CompactionRound:
    return CompactionRound(
        log,
        dirt or dirt_of(log),
        files=files,
        clock=clock or ManualClock(),
        throttle=NoPace(),
        map_bytes_max=map_bytes_max,
    )


def clean(log: Log, files: MemoryFiles, **arguments: Any) -> int:
    return run(cleaning_of(log, files, **arguments).run())


def records(log: Log) -> list[Record]:
    return decode_records(read_all(log))


def table(log: Log) -> dict[bytes | None, bytes]:
    found: dict[bytes | None, bytes] = {}
    for record in records(log):
        found.pop(record.key, None)
        if record.value is not None:
            found[record.key] = record.value
    return found


def names(files: MemoryFiles) -> list[str]:
    return files.list(DIRECTORY)


def test_the_last_record_of_each_key_stays() -> None:
    files = MemoryFiles()
    log = filled(files)
    before = records(log)
    whole = table(log)
    dirt = dirt_of(log)
    assert (dirt.first_dirty_offset, dirt.end_offset, dirt.clean_bytes) == (
        0,
        log.segments.active.base_offset,
        0,
    )
    assert dirt.ratio == 1.0
    assert dirt.dirty_bytes > 3 * SEGMENT_BYTES
    assert clean(log, files, dirt=dirt) == dirt.end_offset
    after = records(log)
    assert table(log) == whole
    assert set(after) < set(before)
    last = {record.key: record.offset for record in before if record.offset < dirt.end_offset}
    assert [record for record in after if record.offset < dirt.end_offset] == [
        record for record in before if last.get(record.key) == record.offset
    ]
    assert [record for record in after if record.offset >= dirt.end_offset] == [
        record for record in before if record.offset >= dirt.end_offset
    ]
    assert not [name for name in names(files) if name.endswith((".cleaned", ".swap", ".deleted"))]
    assert sum(name.endswith(".log") for name in names(files)) == len(log.segments)
    assert {
        name.partition(".")[0]
        for name in names(files)
        if name[0] == "0" and not name.endswith(".snapshot")
    } == {f"{base:020d}" for base in log.segments.bases}
    again = dirt_of(log, cleaned_offset=dirt.end_offset)
    assert (again.dirty_bytes, again.ratio) == (0, 0.0)


def test_a_delay_of_deletion_does_not_shorten_the_life_of_tombstones() -> None:
    class DelayedClock(ManualClock):
        def trusted_wall_ms(self, age_ms: int = 0) -> int:
            return self.wall_ms() - 10**9

    files = MemoryFiles()
    log = filled(files, keys=1000)  # So that tombstones are the last records of their keys.
    clean(log, files, clock=DelayedClock())
    horizons_ms = {header.delete_horizon_ms for header, _ in iterate_batches(read_all(log))}
    assert horizons_ms - {None} == {T0 + log.config.delete_retention_ms}


def test_every_offset_can_be_read_from() -> None:
    files = MemoryFiles()
    log = filled(files)
    clean(log, files)
    present = [record.offset for record in records(log)]
    for reopened in (log, None):
        if reopened is None:
            run(log.close())
            log = open_log(files, clean_shutdown=True, recovery_point=log.log_end_offset)
        for offset in range(log.log_end_offset):
            for cold in (False, True):
                arguments: dict[str, Any] = {
                    "size_bytes_max": 100,
                    "end_offset": log.log_end_offset,
                    "minimum_one_batch": True,
                }
                data = None if cold else log.read(offset, **arguments)
                if data is None:
                    data = run(log.read_cold(offset, **arguments))
                headers = [header for _, header in iterate_headers(data)]
                assert headers
                assert headers[0].end_offset > offset
                following = [
                    record.offset for record in decode_records(data) if record.offset >= offset
                ]
                assert (
                    following == [found for found in present if found >= offset][: len(following)]
                )


def test_timestamps_epochs_and_producers_are_still_found() -> None:
    files = MemoryFiles()
    log = filled(files)
    epochs = log.epochs.entries()
    producers = {producer: state.batches[-1].last_offset for producer, state in log.producers.all()}
    sequences = {producer: log.producers.get(producer).last_sequence for producer in (0, 1)}  # type: ignore[union-attr]
    clean(log, files)
    assert log.epochs.entries() == epochs
    left = records(log)
    for time_ms in range(T0 - 10, T0 + 610, 7):
        found = run(offset_for_timestamp(log, time_ms))
        assert (None if found is None else found.offset) == next(
            (record.offset for record in left if record.timestamp_ms >= time_ms), None
        )
    largest = run(offset_of_max_timestamp(log))
    assert largest is not None
    assert largest.timestamp_ms == max(record.timestamp_ms for record in left)
    # Read everything again from the batches, without snapshots, epochs and indexes.
    run(log.flush())
    log.abandon()
    for name in names(files):
        if name.endswith((".snapshot", "index")) or name == "leader-epoch-checkpoint":
            files.remove(f"{DIRECTORY}/{name}")
    log = open_log(files, recovery_point=0)
    assert records(log) == left
    assert log.epochs.entries() == epochs
    assert {
        producer: state.batches[-1].last_offset for producer, state in log.producers.all()
    } == producers
    assert {producer: log.producers.get(producer).last_sequence for producer in (0, 1)} == sequences  # type: ignore[union-attr]


def test_a_follower_replicates_a_compacted_log() -> None:
    files = MemoryFiles()
    other = MemoryFiles()
    log = filled(files)
    clean(log, files)
    follower = new_log(other, segment_bytes=SEGMENT_BYTES)
    while follower.log_end_offset < log.log_end_offset:
        data = log.read(
            follower.log_end_offset,
            size_bytes_max=200,
            end_offset=log.log_end_offset,
            minimum_one_batch=True,
        )
        if data is None:
            data = run(
                log.read_cold(
                    follower.log_end_offset,
                    size_bytes_max=200,
                    end_offset=log.log_end_offset,
                    minimum_one_batch=True,
                )
            )
        assert len(data), f"stuck at {follower.log_end_offset}"
        follower.append_as_follower(data)
    assert records(follower) == records(log)
    assert follower.epochs.entries() == log.epochs.entries()
    # Killed before anything was flushed: all of it is there again, gaps and all.
    follower.abandon()
    again = open_log(other)
    assert records(again) == records(log)
    assert again.log_end_offset == log.log_end_offset


@pytest.mark.parametrize("seed", seeds(12, short=1, long=1))
def test_a_crash_at_any_operation_loses_nothing(seed: int) -> None:
    """Crash or cut the power at each step of a round that replaces several segments, then restart
    and clean again.
    """
    rng = random.Random(seed)
    struck = operations = 0
    while True:
        operations += 1 + rng.randrange(3)
        files = MemoryFiles()
        log = filled(files, count=40)
        run(log.flush())
        whole = table(log)
        before = records(log)
        end_offset = log.log_end_offset
        countdown = operations

        def strike(operation: str, path: str) -> None:
            nonlocal countdown
            countdown -= 1
            if countdown <= 0:
                raise StorageError("the machine is off")

        files.on_operation = strike
        completed = True
        try:
            clean(log, files)
        except StorageError, Exception:
            completed = False
        files.on_operation = None
        if rng.random() < 0.5:
            files.crash(rng)
        else:
            log.abandon()  # After kill -9 the written data is still in the page cache.
        log = open_log(files, recovery_point=end_offset)
        assert table(log) == whole, f"seed {seed}, operation {operations}"
        assert log.log_end_offset == end_offset
        left = records(log)
        assert [record for record in before if record in set(left)] == left
        assert not [
            name for name in names(files) if name.endswith((".cleaned", ".swap", ".deleted"))
        ]
        clean(log, files)
        assert table(log) == whole
        if completed and countdown > 0:
            break
        struck += 1
    assert struck > 20


def test_a_power_loss_after_a_round_leaves_a_record_of_each_key() -> None:
    """The old value was on disk, the new one in a rolled segment that was not flushed."""
    for seed in range(50):
        files = MemoryFiles()
        log = new_log(files, segment_bytes=200, cleanup_policy=("compact",))
        for value in ("old", "new"):
            for key in ("a", "b", "c", "d"):
                log.append_as_leader(keyed((key, value)), leader_epoch=0, now_ms=T0)
            if value == "old":
                run(log.flush())
        log.roll()
        clean(log, files)
        files.crash(random.Random(seed))
        log = open_log(files, config=log.config, recovery_point=log.flusher.recovery_point)
        assert table(log).keys() == {b"a", b"b", b"c", b"d"}, f"seed {seed}"


def test_a_truncation_ends_the_round() -> None:
    for cut in ("truncate", "delete", "restart", "roll"):
        files = MemoryFiles()
        log = filled(files)
        cleaning = cleaning_of(log, files)
        end_offset = log.log_end_offset

        async def main(cleaning: CompactionRound, log: Log, files: MemoryFiles, cut: str) -> None:
            swapped = asyncio.Event()

            def watch(operation: str, path: str) -> None:
                if operation == "rename" and path.endswith(".log.swap"):
                    swapped.set()

            real = files.sync_directory_later

            async def slow(path: str) -> None:
                await asyncio.sleep(0)
                await real(path)

            files.on_operation = watch
            files.sync_directory_later = slow  # type: ignore[method-assign]
            work = asyncio.ensure_future(cleaning.run())
            await swapped.wait()
            if cut == "truncate":
                log.truncate_to(5)
            elif cut == "delete":
                log.abandon()
            elif cut == "restart":
                log.truncate_fully_and_start_at(1000)
            else:
                log.append_as_leader(keyed(("k0", "new")), leader_epoch=9, now_ms=T0)
                log.roll()  # Appending and rolling do not cancel the compaction.
                await work
                return
            with pytest.raises(Abandoned):
                await work

        run(main(cleaning, log, files, cut))
        assert not [name for name in names(files) if name.endswith((".cleaned", ".swap"))], cut
        assert (
            log.log_end_offset
            == {
                "truncate": log.log_end_offset,
                "delete": end_offset,
                "restart": 1000,
                "roll": end_offset + 1,
            }[cut]
        )
        if cut == "truncate":
            assert log.log_end_offset <= 5


def test_the_next_start_completes_an_interrupted_round() -> None:
    files = MemoryFiles()
    log = filled(files)
    run(log.flush())
    whole = table(log)

    async def main() -> None:
        swapped = asyncio.Event()

        async def never(path: str) -> None:
            swapped.set()
            await asyncio.Event().wait()

        real = files.sync_directory_later
        files.sync_directory_later = never  # type: ignore[method-assign]
        work = asyncio.ensure_future(
            cleaning_of(
                log, files, dirt=await assess(log, cleaned_offset=0, stable_offset=10**6, now_ms=T0)
            ).run()
        )
        await swapped.wait()
        work.cancel()
        await asyncio.wait([work])
        files.sync_directory_later = real  # type: ignore[method-assign]
        await log.close()

    run(main())
    assert [name for name in names(files) if name.endswith(".log.swap")]
    log = open_log(files, clean_shutdown=True, recovery_point=log.log_end_offset)
    assert not [name for name in names(files) if name.endswith(".swap")]
    assert table(log) == whole


def with_a_transaction_across_segments(files: MemoryFiles) -> tuple[Log, int]:
    """Return a log, and the offset of the marker with which its second segment begins."""
    log = filled(files, count=0, delete_retention_ms=0)
    log.append_as_leader(keyed(("c", "begins the leader epoch")), leader_epoch=0, now_ms=T0)
    verification = log.producers.begin_verification(
        7, epoch=0, sequence=0, transaction_version=0, now_ms=0
    )
    first = keyed(
        ("a", "old"), producer_id=7, producer_epoch=0, base_sequence=0, transactional=True
    )
    log.append_as_leader(first, leader_epoch=0, now_ms=T0, verification=verification)
    log.append_as_leader(keyed(("b", "x" * 300)), leader_epoch=0, now_ms=T0)
    log.roll()
    run(log.flush())
    second_offset = log.log_end_offset
    marker = encode_end_marker(7, 0, committed=True, coordinator_epoch=0, timestamp_ms=T0)
    log.append_as_leader(marker, leader_epoch=0, now_ms=T0, origin=AppendOrigin.COORDINATOR)
    log.append_as_leader(keyed(("a", "x" * 400)), leader_epoch=0, now_ms=T0)
    log.roll()
    log.producers.committed(log.log_end_offset)
    list(log.producers.forget(lambda *_: True))
    return log, second_offset


def with_a_purged_marker() -> tuple[Log, int]:
    files = MemoryFiles()
    log, second_offset = with_a_transaction_across_segments(files)
    for _ in range(3):
        clean(log, files)
    assert not any(header.is_control for _, header in iterate_headers(read_all(log)))
    return log, second_offset


def test_a_replay_does_not_reopen_a_transaction_whose_marker_was_purged() -> None:
    log, second_offset = with_a_purged_marker()

    assert run(log.replay_from(second_offset))

    assert not log.producers.transactions.starts


def test_a_start_ignores_a_snapshot_that_an_earlier_release_kept_before_a_purged_marker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = MemoryFiles()
    log, second_offset = with_a_transaction_across_segments(files)
    monkeypatch.setattr(Log, "prepare_purge", lambda *_: True)
    for _ in range(3):
        clean(log, files)
    end_offset = log.log_end_offset
    run(log.close())

    stopped = {"clean_shutdown": True, "recovery_point": end_offset, "cleaned_offset": end_offset}
    log = open_log(files, config=log.config, **stopped)
    assert run(log.replay_from(second_offset))

    assert not log.producers.transactions.starts


def test_a_whole_copy_does_not_reopen_a_transaction_whose_marker_the_source_has_purged() -> None:
    source, _ = with_a_purged_marker()
    purged = read_all(source)
    files = MemoryFiles()
    log, second_offset = with_a_transaction_across_segments(files)
    log.advance_log_start(second_offset)
    assert log.delete_old_segments(T0, log.log_end_offset) == 1

    async def copies(offsets):
        for header, content in iterate_batches(purged):
            if header.base_offset in offsets:
                yield Salvaged(header, content)

    how = Replacement(copies=copies, is_copied_whole=True)
    run(
        SegmentReplacer(log, files, ManualClock()).replace(log.segments.holding(second_offset), how)
    )
    assert run(log.replay_from(second_offset))

    assert not log.producers.transactions.starts


def test_swap_files_are_completed_or_removed() -> None:
    """A `.swap` file without its log, or at or above a `.cleaned` file, is removed."""
    files = MemoryFiles()
    log = filled(files)
    whole = table(log)
    before = names(files)
    run(log.close())
    base = log.segments.bases[2]
    for name in (
        f"{base:020d}.log.swap",
        f"{log.segments.bases[1]:020d}.log.cleaned",
        f"{log.segments.bases[0]:020d}.index.swap",
    ):
        files.open(f"{DIRECTORY}/{name}", create=True)
    log = open_log(files, clean_shutdown=True, recovery_point=log.log_end_offset)
    assert table(log) == whole
    assert [name for name in names(files) if name in before] == before


def test_a_damaged_segment_is_not_changed() -> None:
    files = MemoryFiles()
    log = filled(files)
    file = files.open(f"{DIRECTORY}/{0:020d}.log")
    file.write_at(70, (bytes((file.read_at(70, 1)[0] ^ 1,)),))
    content = files.read(f"{DIRECTORY}/{0:020d}.log")
    with pytest.raises(RecordsDamaged, match="at byte 0"):
        clean(log, files)
    assert files.read(f"{DIRECTORY}/{0:020d}.log") == content
    assert not [name for name in names(files) if name.endswith((".cleaned", ".swap"))]


def test_an_unreadable_block_of_zeros_is_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segment_reader, "BLOCK_BYTES", 1)
    files = MemoryFiles()
    log = filled(files)
    segment = log.segments.holding(0)
    # The last byte is a record's count of headers.
    assert files.read(segment.path())[-1] == 0
    files._names[segment.path()].unreadable = range(segment.size_bytes - 1, segment.size_bytes)
    with pytest.raises(RecordsDamaged, match="input/output error"):
        run(log.require_intact(segment))


def test_a_block_that_fails_during_a_round_is_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    files = MemoryFiles()
    log = filled(files)
    require_intact = Log.require_intact

    async def fail_after_inspection(log: Log, segment: Any, **options: Any) -> None:
        await require_intact(log, segment, **options)
        files._names[segment.path()].unreadable = range(1)

    monkeypatch.setattr(Log, "require_intact", fail_after_inspection)
    with pytest.raises(RecordsDamaged, match="input/output error"):
        clean(log, files)


def test_a_block_that_fails_while_a_round_is_planned_is_damage() -> None:
    files = MemoryFiles()
    log = filled(files, max_compaction_lag_ms=1000)
    segment = log.segments.holding(0)
    segment.first_timestamp_ms = None  # As after a restart.
    files._names[segment.path()].unreadable = range(1)
    run(assess(log, cleaned_offset=0, stable_offset=log.log_end_offset, now_ms=T0))
    assert log.damage.covers(log.offsets_of(segment))


def test_which_segments_a_round_takes() -> None:
    files = MemoryFiles()
    clock = ManualClock()
    log = filled(files, clock=clock)
    bases = log.segments.bases.copy()
    # The segment that holds it is not stable yet.
    assert dirt_of(log, stable_offset=bases[3] + 1).end_offset == bases[3]
    assert dirt_of(log, cleaned_offset=bases[2]).first_dirty_offset == bases[2]
    # Of a log that was there before.
    assert dirt_of(log, cleaned_offset=10**6).first_dirty_offset == 0

    newest = [segment.newest()[0] for segment in log.segments._segments]
    log.reconfigure(
        config_of(
            cleanup_policy=("compact",), min_compaction_lag_ms=1000, segment_bytes=SEGMENT_BYTES
        )
    )
    assert dirt_of(log, now_ms=newest[2] + 1000).end_offset == bases[3]
    log.reconfigure(
        config_of(
            cleanup_policy=("compact",), max_compaction_lag_ms=1000, segment_bytes=SEGMENT_BYTES
        )
    )
    assert dirt_of(log, now_ms=T0 + 1000).is_overdue is False
    assert dirt_of(log, now_ms=T0 + 1001).is_overdue is True
    assert dirt_of(log, cleaned_offset=bases[1], now_ms=T0 + 1001).is_overdue is False


def test_a_map_that_is_too_small_cleans_in_several_rounds() -> None:
    files = MemoryFiles()
    log = filled(files)
    whole = table(log)
    offset = 0
    rounds = 0
    while (dirt := dirt_of(log, cleaned_offset=offset)).dirty_bytes:
        reached = clean(log, files, dirt=dirt, map_bytes_max=3 * 216)
        assert reached > offset
        offset = reached
        rounds = rounds + 1
        assert table(log) == whole
    assert rounds > 2


def test_compact_and_delete_together() -> None:
    files = MemoryFiles()
    log = filled(files)
    clean(log, files)
    # With "compact" alone nothing is deleted by age.
    assert log.delete_old_segments(T0 + 10**12, log.log_end_offset) == 0
    log.advance_log_start(log.segments.bases[1])
    assert log.delete_old_segments(T0, log.log_end_offset) == 1
    log.reconfigure(
        config_of(
            cleanup_policy=("compact", "delete"), retention_ms=1000, segment_bytes=SEGMENT_BYTES
        )
    )
    assert log.delete_old_segments(T0 + 10**12, log.log_end_offset) > 0
    assert log.local_start_offset == log.log_end_offset


def test_small_segments_are_merged() -> None:
    files = MemoryFiles()
    log = filled(files, count=300, keys=3)
    assert len(log.segments) > 10
    counts = [len(log.segments)]
    for _ in range(3):  # Each round merges the small segments that the previous one has left.
        clean(log, files)
        counts.append(len(log.segments))
    assert counts[0] > counts[-1] <= 12
    assert last_end_offset(read_all(log)) == log.log_end_offset


def test_the_round_that_empties_segments_merges_them() -> None:
    for index_bytes, merges in ((1 << 20, True), (24, False)):
        files = MemoryFiles()
        log = new_log(
            files,
            segment_bytes=SEGMENT_BYTES,
            cleanup_policy=("compact",),
            segment_index_bytes=index_bytes,
            index_interval_bytes=0,
        )
        for number in range(400):
            log.append_as_leader(keyed(("k", f"v{number}")), leader_epoch=0, now_ms=T0)
        assert len(log.segments) > 40
        last = records(log)[-1]
        clean(log, files)
        assert (len(log.segments) < 10) is merges
        assert all(
            len(segment.time_index) * 12 <= index_bytes and segment.size_bytes <= SEGMENT_BYTES
            for segment in log.segments._segments
        )
        assert (records(log)[-1], last_end_offset(read_all(log))) == (last, log.log_end_offset)


def test_max_compaction_lag_rolls_segments() -> None:
    files = MemoryFiles()
    log = new_log(files, cleanup_policy=("compact",), max_compaction_lag_ms=100)
    for step in (0, 50, 100, 101):
        log.append_as_leader(
            keyed(("k", "v"), timestamp_ms=T0 + step), leader_epoch=0, now_ms=T0 + step
        )
    assert log.segments.bases == [0, 3]
