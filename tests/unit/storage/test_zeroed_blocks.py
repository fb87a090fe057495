"""Wherever a block of zeros ends, each offset is salvaged with its own batch, or is missing."""

from __future__ import annotations

import pytest
from storage_helpers import append, batch, new_log, run

from raftlog.storage.damage.salvage import salvage
from raftlog.storage.damage.segment_reader import SegmentReader
from raftlog.testing.simulation.memory_files import MemoryFiles

RECORD_COUNTS = (17, 1, 290, 1, 3)


@pytest.mark.parametrize("first_batch", [0, 1, 2])
@pytest.mark.parametrize("zeroed_count", [1, 2])
@pytest.mark.parametrize("header_bytes", range(18))
def test_zeros_that_end_in_a_header_move_no_batch(first_batch, zeroed_count, header_bytes) -> None:
    files = MemoryFiles()
    log = new_log(files)
    positions = []
    for number, count in enumerate(RECORD_COUNTS):
        positions.append(log.segments.active.size_bytes)
        append(log, batch(*[b"%d" % number] * count))
    log.roll()
    segment = log.segments.holding(0)
    intact = {header.base_offset: header for header, _ in segment.batches_from(0)}
    start = positions[first_batch]
    end = positions[first_batch + zeroed_count] + header_bytes
    segment.file.write_at(start, (bytes(end - start),))

    async def salvaged_offsets() -> list[int]:
        reader = SegmentReader.open(files, segment.path())
        offsets = []
        async for found in salvage(reader, log.expected(segment), ends_early=False):
            if isinstance(found, range):
                offsets += found
            else:
                assert found.header == intact.get(found.header.base_offset)
                offsets += range(found.header.base_offset, found.header.end_offset)
        return offsets

    assert run(salvaged_offsets()) == list(range(sum(RECORD_COUNTS)))
