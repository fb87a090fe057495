"""Batches with a correct CRC whose records are fewer or larger than they seem."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator

import pytest
from storage_helpers import T0, ManualClock, append, batch, new_log, open_log, read_all, run

from raftlog.base.errors import InvalidRecord
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    Record,
    build_batch,
    decode_records,
    encode_batch,
    parse_header,
    sole_batch,
)
from raftlog.base.protocol.compression import Compression
from raftlog.base.slices import at_once
from raftlog.node.core.log.compaction import CompactionFilter
from raftlog.node.core.log.key_map import KeyMap
from raftlog.node.core.log.placeholders import Placeholder
from raftlog.node.storage.damage.segment_writer import SegmentWriter
from raftlog.node.storage.log.segment_replacement import Replacement, SegmentReplacer
from raftlog.node.storage.reads.timestamps import offset_for_timestamp, offset_of_max_timestamp
from raftlog.testing.simulation.memory_files import MemoryFiles

MIB = 1024 * 1024


def claiming(
    count: int, *, compression: Compression = Compression.NONE, base_offset: int = 0
) -> bytes:
    good = batch(compression=compression, base_offset=base_offset, leader_epoch=0)
    return build_batch(
        parse_header(good)._replace(record_count=count, last_offset_delta=count - 1),
        good[HEADER_BYTES:],
        compression=compression,
    )


@pytest.mark.parametrize("compression", Compression)
def test_more_records_than_a_batch_can_have_are_refused(compression: Compression) -> None:
    log = new_log(MemoryFiles())
    false = claiming(2**31 - 1, compression=compression)
    assert sole_batch(bytes(false), 0, len(false)) is None
    with pytest.raises(InvalidRecord, match="can't have 2147483647 records"):
        append(log, false)
    densest = encode_batch([Record(0, T0, None, None)] * 20_000, compression=compression)
    assert append(log, densest).last_offset == 19_999


@pytest.mark.parametrize("step", [2**31 - 1, 2**40], ids=["false counts", "gaps"])
def test_a_follower_begins_new_segments_for_offsets_that_are_far_apart(step: int) -> None:
    files = MemoryFiles()
    log = new_log(files, index_interval_bytes=1)
    records = b"".join(
        claiming(2**31 - 1, base_offset=number * step) for number in range(3)
    ) + batch(base_offset=3 * step, leader_epoch=0)
    log.append_as_follower(records)
    run(log.close())
    opened = open_log(files, clean_shutdown=True, recovery_point=log.log_end_offset)
    assert (opened.log_end_offset, read_all(opened)) == (3 * step + 1, records)


def test_a_search_by_time_does_not_unpack_a_huge_batch() -> None:
    log = new_log(MemoryFiles())
    append(log, batch(timestamp_ms=T0 - 5))
    append(
        log,
        encode_batch(
            [Record(0, T0, None, b""), Record(0, T0 + 9, None, bytes(100 * MIB))],
            compression=Compression.ZSTD,
        ),
    )
    tracemalloc.start()
    try:
        found = [run(offset_for_timestamp(log, T0 + 1)), run(offset_of_max_timestamp(log))]
        assert tracemalloc.get_traced_memory()[1] < 64 * MIB
    finally:
        tracemalloc.stop()
    assert found == [(T0 + 9, 1, 0)] * 2


def test_a_search_by_time_in_a_large_batch_is_exact() -> None:
    log = new_log(MemoryFiles())
    append(
        log,
        encode_batch(
            [Record(0, T0 + number, None, bytes(1000)) for number in range(100)],
            compression=Compression.ZSTD,
        ),
    )
    assert run(offset_for_timestamp(log, T0 + 70)) == (T0 + 70, 70, 0)


def test_compaction_keeps_the_tombstones_after_a_batch_that_is_too_large() -> None:
    large = encode_batch([Record(0, T0, b"k", bytes(2000))], compression=Compression.ZSTD)
    batches = [large, encode_batch([Record(0, T0, b"k", None)], base_offset=1)]
    for now_ms in (T0, T0 + 100):
        keys = KeyMap(start_offset=0, size_bytes_max=MIB, content_bytes_max=1000)
        for one in batches:
            at_once(keys.learn(parse_header(one), one))
        compaction_filter = CompactionFilter(
            keys, is_last_of_producer=lambda _: False, now_ms=now_ms, delete_retention_ms=1
        )
        batches = [
            bytes(at_once(compaction_filter.filter(parse_header(one), one, is_last=False)) or b"")
            for one in batches
        ]
    assert batches[0] == large
    assert [record.value for record in decode_records(batches[1])] == [None]


def test_a_placeholder_reaches_as_far_as_a_batch() -> None:
    files = MemoryFiles()
    log = new_log(files)
    writer = SegmentWriter(log.segments.begin_cleaned(0), files, log.epochs, timestamp_ms=0)
    writer.append_placeholder(Placeholder.COMPACTED, range(2**31 - 4))
    writer.append_placeholder(Placeholder.MISSING, range(2**31 - 4, 2**31 + 9))
    assert writer.segment.end_offset == 2**31
    assert writer.missing == [range(2**31 - 4, 2**31 + 9)]


@pytest.mark.parametrize("end_offset", [2**31, 2**31 + 9])
def test_no_missing_offset_counts_as_compacted_at_the_end_of_an_index(end_offset: int) -> None:
    async def no_copies(offsets: range) -> AsyncIterator[range]:
        yield offsets

    files = MemoryFiles()
    log = new_log(files)
    log.append_as_follower(batch(base_offset=0, leader_epoch=0))
    log.roll(end_offset)
    how = Replacement(copies=no_copies, is_copied_whole=True)
    missing = run(SegmentReplacer(log, files, ManualClock()).replace(log.segments.holding(0), how))
    assert sum(map(len, missing)) == end_offset, missing


def test_the_last_offset_of_an_index_stays_missing_after_another_repair() -> None:
    async def no_copies(offsets: range) -> AsyncIterator[range]:
        yield offsets[:-1]
        yield offsets[-1:]

    files = MemoryFiles()
    log = new_log(files)
    log.append_as_follower(batch(base_offset=0, leader_epoch=0))
    log.roll(2**31)
    repairs = SegmentReplacer(log, files, ManualClock())
    for is_copied_whole in (True, False):
        how = Replacement(copies=no_copies, is_copied_whole=is_copied_whole)
        missing = run(repairs.replace(log.segments.holding(0), how))
        assert sum(map(len, missing)) == 2**31, missing
