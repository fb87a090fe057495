"""An index is only a cache of its segment. A damaged one deletes, skips and blocks no records."""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable

import pytest
from storage_helpers import (
    T0,
    ManualClock,
    append,
    batch,
    config_of,
    forget_seals,
    new_log,
    open_log,
    run,
)

from raftlog.base.errors import RecordsDamaged
from raftlog.base.protocol.batches import iterate_headers, parse_header
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.damage.intact_batches import Salvaged
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.log.segment_replacement import (
    RepairPostponed,
    Replacement,
    SegmentReplacer,
)
from raftlog.node.storage.reads import zero_copy
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.node.storage.segments import segment, segment_checks
from raftlog.testing.simulation.memory_files import MemoryFiles

FIRST = "/data/flights-3/00000000000000000000"
COUNT = 40  # The batches in the first segment. Each has one record, with the timestamp T0 + offset.
SIZE = len(batch(b"x" * 100))
Damage = Callable[[bytes], bytes]


def entries(change: Callable[[int, int], tuple[int, int]], form: str = ">II") -> Damage:
    return lambda content: b"".join(
        struct.pack(form, *change(*entry)) for entry in struct.iter_unpack(form, content)
    )


ANY: dict[str, Damage] = {
    "intact": lambda content: content,
    "empty": lambda content: b"",
    "zeros": lambda content: bytes(len(content)),
    "cut": lambda content: content[: len(content) // 2],
}
OFFSETS = ANY | {
    "later batches": entries(lambda offset, position: (offset, position + 3 * SIZE)),
    "earlier batches": entries(lambda offset, position: (offset + 5, position)),
    "inside batches": entries(lambda offset, position: (offset, position + 8)),
    "one bit": entries(lambda offset, position: (offset, position ^ 16 * (offset == 20))),
    "beyond the end": entries(lambda offset, position: (offset, position + 2**30 * (offset >= 20))),
    "stretched": entries(lambda offset, position: (offset, position * 3)),
    "Kafka's follower": lambda _: b"".join(
        struct.pack(">II", first + 9, first * SIZE) for first in (10, 20, 30)
    ),
}
TIMES = ANY | {
    "earlier times": entries(lambda time_ms, offset: (time_ms - 15, offset), ">qi"),
    "later offsets": entries(lambda time_ms, offset: (time_ms, offset + 7), ">qi"),
}

STATES = {"sealed": {}, "unsealed": {"is_sealed": False}, "active": {"is_rolled": False}}


def damaged(suffix: str, damage: Damage, *, is_rolled: bool = True, is_sealed: bool = True) -> Log:
    files = MemoryFiles()
    config = {"index_interval_bytes": 0, "retention_ms": 1000}
    log = new_log(files, **config)
    for offset in range(COUNT):
        append(log, batch(b"x" * 100, timestamp_ms=T0 + offset))
    if is_rolled:
        log.roll()
        append(log, batch(b"x" * 100, timestamp_ms=T0 + COUNT))
    run(log.close())
    files.replace(FIRST + suffix, damage(files.read(FIRST + suffix)))
    if not is_sealed:  # Then the largest timestamp is not stored either.
        forget_seals(files)
    return open_log(files, config=config_of(**config), clean_shutdown=True)


@pytest.mark.parametrize("is_rolled", [True, False], ids="is_rolled={}".format)
@pytest.mark.parametrize("name", OFFSETS)
def test_reads_find_their_batches(
    name: str, is_rolled: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(zero_copy, "ZERO_COPY_BYTES_MIN", 1)
    log = damaged(".index", OFFSETS[name], is_rolled=is_rolled)
    assert log.log_end_offset == COUNT + is_rolled

    async def main() -> None:
        for offset in reversed(range(35)):
            data = await log.read_cold(offset, size_bytes_max=4 * SIZE + 20, end_offset=35)
            assert [header.base_offset for _, header in iterate_headers(data)] == list(
                range(offset, min(offset + 4, 35))
            )
            assert len(data) % SIZE == 0
            assert zero_copy.read_range(
                log, offset, size_bytes_max=4 * SIZE + 20, end_offset=35, high_watermark=35
            ) in (data, b"")

    run(main())
    if is_rolled:
        assert len(caplog.records) == (name not in (*ANY, "Kafka's follower"))


@pytest.mark.parametrize("name", OFFSETS)
def test_a_truncation_keeps_the_batches_before_it(name: str) -> None:
    for offset in (5, 20, 21, 39):
        log = damaged(".index", OFFSETS[name])
        log.truncate_to(offset)
        assert (log.log_end_offset, log.segments.size_bytes) == (offset, offset * SIZE)


@pytest.mark.parametrize("name", OFFSETS)
def test_no_aborted_transaction_of_a_read_is_left_out(name: str) -> None:
    log = damaged(".index", OFFSETS[name])
    if name == "Kafka's follower":
        log = damaged(
            ".index",
            lambda _: b"".join(
                struct.pack(">II", last, first * SIZE)
                for first, last in ((1, 19), (20, 20), (21, 39))
            ),
        )
    for offset in range(COUNT):
        log.segments.holding(0).aborted.append(
            AbortedTransaction(offset, offset, offset, offset + 1)
        )
    for offset in range(30):
        data = run(log.read_cold(offset, size_bytes_max=10 * SIZE, end_offset=COUNT))
        assert {first for _, first in log.aborted_in(data)} >= set(range(offset, offset + 10))


@pytest.mark.parametrize("is_prepared", [True, False], ids="is_prepared={}".format)
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("name", TIMES)
def test_retention_deletes_no_young_records(name: str, state: str, is_prepared: bool) -> None:
    log = damaged(".timeindex", TIMES[name], **STATES[state])
    for now_ms, count in ((T0 + 1000 + COUNT - 1, 0), (T0 + 1000 + COUNT, 1)):
        if is_prepared:
            run(log.segments.check_expired(now_ms))
        # Then the time of the file counts.
        assert log.delete_old_segments(now_ms, COUNT) == count or (name == "empty" and count)


@pytest.mark.parametrize("name", ["zeros", "cut", "earlier times"])
@pytest.mark.parametrize("offset", [0, COUNT - 1], ids="offset={}".format)
def test_a_segment_whose_age_is_not_proven_expires_by_its_last_write(name, offset) -> None:
    log = damaged(".timeindex", TIMES[name], is_sealed=False)
    files = log._directory.files
    files._names[f"{FIRST}.log"].content[(offset + 1) * SIZE - 1] ^= 1
    files.set_modified_ms(f"{FIRST}.log", T0 + COUNT - 1)
    for now_ms, count in ((T0 + 1000 + COUNT - 1, 0), (T0 + 1000 + COUNT, 1)):
        run(log.segments.check_expired(now_ms))
        assert log.delete_old_segments(now_ms, COUNT) == count


@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("name", TIMES)
def test_a_search_by_time_skips_no_records(
    name: str, state: str, caplog: pytest.LogCaptureFixture
) -> None:
    log = damaged(".timeindex", TIMES[name], **STATES[state])
    for offset in range(COUNT):
        assert run(offset_for_timestamp(log, T0 + offset)) == (T0 + offset, offset, 0)
    # With a stored largest timestamp, only a scrub notices that entries are missing.
    is_unnoticed = name == "intact" or (state == "sealed" and name in ANY)
    assert len(caplog.records) == (not is_unnoticed)
    log = damaged(".timeindex", TIMES[name], **STATES[state])
    last = COUNT - (state == "active")
    assert run(offset_of_max_timestamp(log)) == (T0 + last, last, 0)


def test_an_inspection_finds_a_last_entry_behind_the_segment() -> None:
    flip_last = entries(lambda offset, position: (offset + 2**31 * (offset == COUNT - 1), position))
    for damage, is_wrong in ((flip_last, True), (OFFSETS["Kafka's follower"], False)):
        log = damaged(".index", damage)
        assert run(log.inspect(log.segments.holding(0))).are_indexes_wrong == is_wrong


def test_a_long_search_is_left_to_a_cold_read() -> None:
    files = MemoryFiles()
    one = batch(b"x" * 20_000)
    log = new_log(files)
    for _ in range(100):
        append(log, one)
    run(log.close())
    files.replace(f"{FIRST}.index", b"")
    log = open_log(files, clean_shutdown=True)
    log.roll()
    log.segments.holding(0).forget_indexes()  # It also forgets where its last batches are.
    run(log.segments.load_indexes(log.segments.holding(0)))
    assert log.read(90, size_bytes_max=len(one), end_offset=100) is None
    assert (
        run(log.read_cold(90, size_bytes_max=len(one), end_offset=100))
        == files.read(f"{FIRST}.log")[90 * len(one) : 91 * len(one)]
    )


def test_entries_that_name_an_offset_inside_their_batch_are_no_damage(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Kafka's cleaner writes such entries."""
    files = MemoryFiles()
    config = {"index_interval_bytes": 0}
    log = new_log(files, **config)
    for _ in range(10):
        append(log, batch(b"a", b"b", b"c"))
    log.roll()
    run(log.close())
    files.replace(
        FIRST + ".index",
        entries(lambda offset, position: (offset - 1, position))(files.read(FIRST + ".index")),
    )
    log = open_log(files, config=config_of(**config), clean_shutdown=True)
    for offset in reversed(range(30)):
        data = run(log.read_cold(offset, size_bytes_max=1000, end_offset=30))
        assert next(iterate_headers(data))[1].base_offset == offset - offset % 3
    assert not caplog.records


def test_retention_reads_no_segment_that_was_not_checked_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = MemoryFiles()
    log = new_log(files, retention_ms=1000)
    for timestamp_ms in (T0, T0 - 5000, T0 - 5000):
        append(log, batch(timestamp_ms=timestamp_ms))
        log.roll()
    run(log.close())
    forget_seals(files)
    log = open_log(files, config=config_of(retention_ms=1000), clean_shutdown=True)
    log.advance_log_start(1)
    for module in (segment, segment_checks):
        monkeypatch.setattr(
            module, "run_blocking", lambda *_: pytest.fail("a segment was read on the event loop")
        )
    for count in (1, 2):
        run(log.segments.check_expired(T0))
        assert log.delete_old_segments(T0, 3) == count


@pytest.mark.parametrize("time_index", ["intact", "zeros", "cut"])
@pytest.mark.parametrize("kept_count", [1, COUNT // 2, COUNT - 1], ids="kept_count={}".format)
def test_a_segment_that_was_cut_between_batches_has_no_known_age(time_index, kept_count) -> None:
    log = damaged(".log", lambda content: content[: kept_count * SIZE])
    files = log._directory.files
    files.replace(f"{FIRST}.timeindex", TIMES[time_index](files.read(f"{FIRST}.timeindex")))

    log.segments.active.set_modified_ms(T0 + COUNT - 1)
    with pytest.raises(RecordsDamaged):
        run(offset_for_timestamp(log, T0 + COUNT - 1))
    files.set_modified_ms(f"{FIRST}.log", T0 + COUNT - 1)
    assert expire(log, T0 + 1000 + COUNT - 1) == 0
    assert expire(log, T0 + 1000 + COUNT) == 1


def expire(log: Log, now_ms: int) -> int:
    log.segments.active.set_modified_ms(T0 + COUNT - 1)
    run(log.segments.check_expired(now_ms, log.check_newest))
    return log.delete_old_segments(now_ms, COUNT)


def cut_after_crash(**options) -> Log:
    """Return a log whose first segment has lost its second half."""
    files = MemoryFiles()
    config = {"retention_ms": 1000, "cleanup_policy": options.pop("cleanup_policy")}
    log = new_log(files, **config)
    for offset in range(COUNT + 1):
        if offset == COUNT:
            log.roll()
        append(log, batch(b"x" * 100, timestamp_ms=T0 + offset))
    run(log.flush())
    log.abandon()
    files.replace(f"{FIRST}.log", files.read(f"{FIRST}.log")[: COUNT // 2 * SIZE])
    return open_log(files, config=config_of(**config), high_watermark=COUNT, **options)


def test_a_segment_that_a_recovery_finds_cut_has_no_known_age() -> None:
    log = cut_after_crash(cleanup_policy=("delete",), recovery_point=COUNT)
    log._directory.files.set_modified_ms(f"{FIRST}.log", T0 + COUNT - 1)
    assert expire(log, T0 + 1000 + COUNT - 1) == 0
    with pytest.raises(RecordsDamaged):
        run(offset_for_timestamp(log, T0 + COUNT - 1))


def test_a_cut_below_the_cleaned_offset_does_not_pass_for_compaction() -> None:
    log = cut_after_crash(cleanup_policy=("compact",), recovery_point=3, cleaned_offset=COUNT)
    assert run(log.inspect(log.segments.holding(0))).problem is not None


def test_a_segment_in_an_old_format_does_not_stop_a_search_for_later_records() -> None:
    body = struct.pack(">bbqii", 1, 0, T0, -1, 100) + b"x" * 100
    message = struct.pack(">qiI", COUNT - 1, 4 + len(body), zlib.crc32(body)) + body
    log = damaged(".log", lambda _: message)
    assert run(offset_for_timestamp(log, T0 + COUNT)).offset == COUNT


def test_retention_passes_a_closed_segment_without_batches() -> None:
    log = damaged(".log", lambda _: b"")
    log._directory.files.set_modified_ms(f"{FIRST}.log", T0 + COUNT - 1)
    assert expire(log, T0 + 1000 + COUNT - 1) == 0
    assert expire(log, T0 + 1000 + COUNT) == 1


@pytest.mark.parametrize("claimed_offset", [0, 5, 67])
def test_a_truncation_does_not_cut_at_a_damaged_base_offset(claimed_offset: int) -> None:
    """It would remove committed records from a replica that is in sync."""
    log = new_log(MemoryFiles())
    for _ in range(7):
        append(log, batch(timestamp_ms=T0))
    file = log.segments.active.file
    positions = [at for at, _ in iterate_headers(file.read_at(0, log.segments.size_bytes))]
    log.check_cut(6)
    file.write_at(positions[3], (claimed_offset.to_bytes(8),))
    with pytest.raises(RecordsDamaged):
        log.check_cut(6)


@pytest.mark.parametrize("index_interval_bytes", [0, 4096])
@pytest.mark.parametrize("damaged_offset", [5, 6])
def test_a_truncation_checks_the_base_offsets_on_both_sides_of_the_cut(
    index_interval_bytes: int, damaged_offset: int
) -> None:
    """The log would end at the damaged offset, below committed records."""
    log = new_log(MemoryFiles(), index_interval_bytes=index_interval_bytes)
    for _ in range(9):
        append(log, batch(timestamp_ms=T0))
    file = log.segments.active.file
    positions = [at for at, _ in iterate_headers(file.read_at(0, log.segments.size_bytes))]
    file.write_at(positions[damaged_offset], ((damaged_offset ^ 4).to_bytes(8),))
    with pytest.raises(RecordsDamaged):
        log.end_after_cut(6)


def test_a_segment_that_must_be_complete_stays_although_the_next_one_is_far_away() -> None:
    async def no_copies(offsets: range):
        yield offsets

    files = MemoryFiles()
    log = new_log(files, cleanup_policy=("compact",))
    for offset in (0, 1, 3_000_000_000):
        log.append_as_follower(offset.to_bytes(8) + bytes(batch(timestamp_ms=T0))[8:])
    first = log.segments.holding(0)
    first.file.write_at(first.size_bytes - 5, (b"wrong",))
    how = Replacement(copies=no_copies, must_be_complete=True)
    with pytest.raises(RepairPostponed, match="have no other copy"):
        run(SegmentReplacer(log, files, ManualClock()).replace(first, how))


def test_a_batch_beyond_the_end_is_damage_although_gaps_were_accepted_before() -> None:
    """A coordinator would replay it, find its position out of range, and begin again for ever."""
    log = new_log(MemoryFiles(), cleanup_policy=("compact",))
    for offset in (0, 2):
        log.append_as_follower(offset.to_bytes(8) + bytes(batch(timestamp_ms=T0))[8:])
    log.roll()
    whole = {"size_bytes_max": 1000, "end_offset": log.log_end_offset}
    _, (position, _) = iterate_headers(run(log.read_checked(0, **whole)))

    log.segments.holding(0).file.write_at(position, ((34).to_bytes(8),))
    with pytest.raises(RecordsDamaged):
        run(log.read_checked(0, **whole))


@pytest.mark.parametrize("damaged_byte", [6, 30], ids=["base offset", "under the CRC"])
def test_a_read_from_a_gap_between_segments_closes_the_damaged_one(damaged_byte: int) -> None:
    """Apache Kafka's cleaner leaves such gaps. The repair inspects only what is closed."""
    files = MemoryFiles()
    log = new_log(files, cleanup_policy=("compact",))
    for offset in (0, 5, 6):
        log.append_as_follower(offset.to_bytes(8) + bytes(batch(timestamp_ms=T0))[8:])
        log.segments.roll(5 if offset == 0 else offset + 1)
    limits = {"size_bytes_max": 1000, "end_offset": log.log_end_offset}
    assert parse_header(run(log.read_checked(1, **limits))).base_offset == 5

    log.segments.holding(5).file.write_at(damaged_byte, (b"\x01",))
    with pytest.raises(RecordsDamaged):
        run(log.read_checked(1, **limits))
    assert log.damage.covers(range(5, 6))


def test_lost_first_offsets_beyond_the_reach_of_an_index_are_no_valid_gap() -> None:
    files = MemoryFiles()
    log = new_log(files)
    far = 3_000_000_000
    log.append_as_follower(far.to_bytes(8) + bytes(batch(timestamp_ms=T0))[8:])
    run(log.flush())
    for name in files.list(log.directory):
        if name.startswith("0" * 20):
            files.remove(f"{log.directory}/{name}")
    log = open_log(files)
    assert log.segments.bases[0] == far
    run(SegmentReplacer(log, files, ManualClock()).insert_missing(range(far)))
    assert run(log.inspect(log.segments.holding(0))).missing == [range(far)]


def with_a_lost_young_segment(*, has_timestamps: bool = True) -> MemoryFiles:
    """Return the files of an old segment and the active one. The segment between them is gone."""
    files = MemoryFiles()
    log = new_log(files, retention_ms=1000)
    times_ms = (T0, T0 + 900, T0 + 1000)
    for time_ms in times_ms:
        log.roll()
        append(log, batch(timestamp_ms=time_ms if has_timestamps else -1))
    run(log.close())
    for each, time_ms in zip(log.segments.from_offset(0), times_ms, strict=True):
        each.set_modified_ms(time_ms)
    files.remove(log.segments.holding(1).path())
    return files


def test_lost_records_without_timestamps_do_not_take_the_age_of_the_segment_before() -> None:
    files = with_a_lost_young_segment(has_timestamps=False)
    log = open_log(files, config=config_of(retention_ms=1000), clean_shutdown=True)
    intact = new_log(MemoryFiles())
    for _ in range(2):
        append(intact, batch(timestamp_ms=-1))

    async def intact_replica(offsets):
        content = await intact.read_cold(offsets.start, size_bytes_max=1000, end_offset=2)
        yield Salvaged(parse_header(content), content)

    repairs = SegmentReplacer(log, files, ManualClock())
    assert not run(repairs.replace(log.segments.holding(0), Replacement(copies=intact_replica)))
    log.damage.replace(range(2), ())

    for now_ms, count in ((T0 + 1100, 0), (T0 + 2001, 2)):
        run(log.segments.check_expired(now_ms, log.check_newest))
        assert log.delete_old_segments(now_ms, 3) == count


@pytest.mark.parametrize("clean_shutdown", [True, False], ids="clean_shutdown={}".format)
@pytest.mark.parametrize("old_segment", ["intact", "flipped", "repaired in vain"])
def test_an_old_segment_does_not_expire_with_a_lost_young_one(clean_shutdown, old_segment) -> None:
    files = with_a_lost_young_segment()
    if old_segment == "flipped":
        content = bytearray(files.read(f"{FIRST}.log"))
        content[-2] ^= 1
        files.replace(f"{FIRST}.log", bytes(content))
        files.set_modified_ms(f"{FIRST}.log", T0)
    config = config_of(retention_ms=1000)
    log = open_log(files, config=config, recovery_point=3, clean_shutdown=clean_shutdown)

    async def no_replica(offsets):
        yield offsets

    if old_segment == "repaired in vain":
        with pytest.raises(RecordsDamaged):
            run(log.require_intact(log.segments.holding(0)))
        repairs = SegmentReplacer(log, files, ManualClock())
        run(repairs.replace(log.segments.holding(0), Replacement(copies=no_replica)))

    run(log.segments.check_expired(T0 + 1100, log.check_newest))
    assert log.delete_old_segments(T0 + 1100, 3) == 0


def test_a_segment_that_is_replaced_during_its_check_does_not_expire_unchecked() -> None:
    files = with_a_lost_young_segment()
    log = open_log(files, config=config_of(retention_ms=1000), clean_shutdown=True)
    damaged_segment = log.segments.holding(0)
    with pytest.raises(RecordsDamaged):
        run(log.require_intact(damaged_segment))

    async def no_replica(offsets):
        yield offsets

    async def check_beside_a_repair(checked: segment.Segment) -> None:
        if checked is damaged_segment:
            repairs = SegmentReplacer(log, files, ManualClock())
            await repairs.replace(checked, Replacement(copies=no_replica))
        await log.check_newest(checked)

    run(log.segments.check_expired(T0 + 1100, check_beside_a_repair))
    assert log.delete_old_segments(T0 + 1100, 3) == 0
