"""After damage to neighbouring batches, each offset is salvaged with its own batch or lost."""

from __future__ import annotations

import pytest
from storage_helpers import append, batch, new_log, open_log, run

from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.core.log.epochs import EpochCache
from raftlog.node.storage.damage.inspection import ExpectedSegment
from raftlog.node.storage.damage.intact_batches import salvage
from raftlog.node.storage.segments.segment_reader import SegmentReader
from raftlog.testing.simulation.memory_files import MemoryFiles

RECORD_COUNTS = (17, 1, 290, 1, 3)
SIZE = len(batch(b"x"))


class Damaged:
    """A closed segment. The test changes its `content`."""

    def __init__(self) -> None:
        self._files = MemoryFiles()
        self._log = new_log(self._files)
        self.positions = []
        for number, count in enumerate(RECORD_COUNTS):
            self.positions.append(self._log.segments.active.size_bytes)
            append(self._log, batch(*[b"%d" % number] * count))
        self._log.roll()
        self._segment = self._log.segments.holding(0)
        self._intact = {header.base_offset: header for header, _ in self._segment.batches_from(0)}
        self.content = bytearray(self._files.read(self._segment.path()))

    async def check_salvage(self, *, is_dense: bool) -> None:
        self._files.replace(self._segment.path(), bytes(self.content))
        reader = SegmentReader.open(self._files, self._segment.path())
        expected = self._log.expected(self._segment)
        offsets = []
        async for found in salvage(reader, expected, ends_early=False, is_dense=is_dense):
            if isinstance(found, range):
                offsets += found
            else:
                assert found.header == self._intact.get(found.header.base_offset)
                offsets += range(found.header.base_offset, found.header.end_offset)
        assert offsets == list(range(sum(RECORD_COUNTS)))


@pytest.mark.parametrize("first_batch", [0, 1, 2], ids="first_batch={}".format)
@pytest.mark.parametrize("zeroed_count", [1, 2], ids="zeroed_count={}".format)
def test_zeros_that_end_in_a_header_move_no_batch(first_batch, zeroed_count) -> None:
    for header_bytes in range(18):
        segment = Damaged()
        start = segment.positions[first_batch]
        end = segment.positions[first_batch + zeroed_count] + header_bytes
        segment.content[start:end] = bytes(end - start)
        run(segment.check_salvage(is_dense=False))


@pytest.mark.parametrize("flipped", range(len(RECORD_COUNTS)))
@pytest.mark.parametrize("destroyed", range(len(RECORD_COUNTS)))
def test_a_flipped_offset_moves_no_batch_into_a_destroyed_one(flipped, destroyed) -> None:
    for bit in range(12):
        segment = Damaged()
        segment.content[segment.positions[destroyed] + 62] ^= 1
        segment.content[segment.positions[flipped] + 7 - bit // 8] ^= 1 << bit % 8
        run(segment.check_salvage(is_dense=True))


def test_a_compacted_segment_that_counts_as_dense_keeps_the_batches_away_from_damage() -> None:
    files = MemoryFiles()
    batches = [offset.to_bytes(8, "big") + batch(b"x")[8:] for offset in range(0, 80, 10)]
    batches[3] = bytes(len(batches[3]))
    files.make_directory("/data")
    files.replace("/data/segment", b"".join(batches))
    reader = SegmentReader.open(files, "/data/segment")
    expected = ExpectedSegment(
        base_offset=0, end_offset=71, size_bytes=reader.size_bytes, epochs=EpochCache()
    )

    async def kept_offsets() -> list[int]:
        pieces = salvage(reader, expected, ends_early=False, is_dense=True)
        return [each.header.base_offset async for each in pieces if not isinstance(each, range)]

    assert run(kept_offsets()) == [0, 10, 50, 60, 70]


def kept_by_a_start(offsets: range, flipped_bytes: list[int], **known) -> list[int]:
    """Return the offsets that keep their records when a closed segment with these is repaired."""
    files = MemoryFiles()
    log = new_log(files)
    for _ in range(offsets[-1] + 1):
        append(log, batch(b"x"))
    log.roll()
    append(log, batch(b"x"))
    run(log.close())
    segment = log.segments.holding(0)
    whole = files.read(segment.path())
    content = bytearray(b"".join(whole[each * SIZE : (each + 1) * SIZE] for each in offsets))
    for position in flipped_bytes:
        content[position] ^= 1
    files.replace(segment.path(), bytes(content))
    files.remove(segment.path(".index"))

    end_offset = log.log_end_offset
    open_log(files, recovery_point=end_offset, clean_shutdown=True, **known)
    headers = iterate_headers(files.read(segment.path()))
    return [header.base_offset for _, header in headers if header.record_count]


def test_a_start_keeps_the_neighbours_of_damage_below_the_cleaned_offset() -> None:
    kept = kept_by_a_start(range(0, 50, 10), [2 * SIZE + 62], cleaned_offset=41)
    assert kept == [0, 10, 30, 40]


def test_an_impossible_offset_costs_its_neighbour_nothing() -> None:
    kept = kept_by_a_start(range(6), [2 * SIZE + 62, 4 * SIZE + 5], cleaned_offset=0)
    assert kept == [0, 1, 3, 4, 5]


def test_a_log_from_kafka_that_was_never_compacted_moves_no_record() -> None:
    kept = kept_by_a_start(range(6), [2 * SIZE + 62, 3 * SIZE + 7], is_taken_over=True)
    assert kept == [0, 1, 4, 5]


def test_a_batch_may_end_with_the_last_offset_of_an_index() -> None:
    offsets = [0, 2**31 - 1]
    files = MemoryFiles()
    files.make_directory("/data")
    files.replace("/data/segment", b"".join(batch(b"x", base_offset=each) for each in offsets))
    reader = SegmentReader.open(files, "/data/segment")
    expected = ExpectedSegment(
        base_offset=0,
        end_offset=2**31,
        size_bytes=reader.size_bytes,
        epochs=EpochCache(),
        is_end_known=False,
    )

    async def kept_offsets() -> list[int]:
        pieces = salvage(reader, expected, ends_early=False, is_dense=False)
        return [each.header.base_offset async for each in pieces if not isinstance(each, range)]

    assert run(kept_offsets()) == offsets
