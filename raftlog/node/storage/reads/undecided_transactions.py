"""Holds back the batches of transactions whose marker may be in a damaged range.

Until the log is repaired and replayed, its index of aborted transactions may lack such a marker.
The transaction then seems to end with the producer's next marker, so a reader could get aborted
records.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from raftlog.base.environment import Buffer
from raftlog.base.protocol.batches import BatchHeader, iterate_headers, parse_header
from raftlog.base.slices import in_slices
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads.consumer_reads import BATCHES_PER_SLICE


async def decided_part(log: Log, batches: Buffer) -> Buffer:
    """Return checked batches up to the first one whose transaction has an unknown outcome.

    Raises RecordsDamaged if that is the first batch, and KafkaStorageError.
    """
    if log.damage.replay_offset is None or not len(batches):
        return batches
    base_offset = parse_header(batches).base_offset
    later = [found for found in log.damage.ranges if found.end_offset > base_offset]
    if not later:
        return batches
    damaged = later[0]
    size_bytes = await in_slices(_size_before(batches, lambda header: header.is_transactional))
    if size_bytes == len(batches):
        return batches

    starts = await log.open_transactions_at(damaged.start_offset)

    def is_undecided(header: BatchHeader) -> bool:
        # The open transactions are unknown, so every transactional batch is held back.
        if starts is None:
            return header.is_transactional
        start_offset = starts.get(header.producer_id)
        return start_offset is not None and start_offset <= header.base_offset

    size_bytes = await in_slices(_size_before(batches, is_undecided))
    if not size_bytes:
        raise log.damage.error_for(damaged.offsets, damaged.reason, log.topic_partition)
    return memoryview(batches)[:size_bytes]


def _size_before(
    batches: Buffer, is_wanted: Callable[[BatchHeader], bool]
) -> Generator[None, None, int]:
    """Return the size of the batches before the first wanted one. Works in slices."""
    for count, (position, header) in enumerate(iterate_headers(batches), 1):
        if is_wanted(header):
            return position
        if count % BATCHES_PER_SLICE == 0:
            yield
    return len(batches)
