"""A limit that the manual lists: a read does not notice a batch that has moved inside a gap."""

from __future__ import annotations

import pytest
from storage_helpers import batch, new_log, run

from raftlog.base.errors import RecordsDamaged
from raftlog.base.protocol.batches import iterate_headers
from raftlog.node.storage.log.log import Log
from raftlog.testing.simulation.memory_files import MemoryFiles


def log_with_4_moved_to(offset: int) -> Log:
    """Return a log whose sealed segment had the offsets 0, 4 and 8."""
    log = new_log(MemoryFiles(), cleanup_policy=("compact",))
    for base_offset in (0, 4, 8):
        log.append_as_follower(batch(base_offset=base_offset, leader_epoch=0))
    log.roll()
    assert checked_offsets(log) == [0, 4, 8]
    log.segments.holding(0).file.write_at(len(batch()), (offset.to_bytes(8, "big"),))
    return log


def checked_offsets(log: Log) -> list[int]:
    batches = run(log.read_checked(0, size_bytes_max=1024, end_offset=log.log_end_offset))
    return [header.base_offset for _, header in iterate_headers(batches)]


def test_a_batch_that_keeps_its_order_is_served_until_an_inspection() -> None:
    log = log_with_4_moved_to(5)
    assert checked_offsets(log) == [0, 5, 8]

    with pytest.raises(RecordsDamaged, match="differ from their checksum"):
        run(log.require_intact(log.segments.holding(0)))
    with pytest.raises(RecordsDamaged):
        checked_offsets(log)


@pytest.mark.parametrize("offset", [0, 8, 12])
def test_a_batch_that_leaves_its_gap_is_not_served(offset: int) -> None:
    log = log_with_4_moved_to(offset)
    with pytest.raises(RecordsDamaged):
        checked_offsets(log)
