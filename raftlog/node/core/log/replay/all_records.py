"""Reads every record of a log, in order.

Use it to update a state that exists already, or if records add to earlier ones. Otherwise
`latest_per_key.py` is faster.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from raftlog.base.ids import Offset, ProducerId
from raftlog.base.protocol.batches import NO_PRODUCER_ID, BatchHeader, iterate_records
from raftlog.base.protocol.control_records import ControlType, control_type_of
from raftlog.node.core.log.replay.latest_per_key import KeyedRecord


class TransactionEnd(NamedTuple):
    """The marker of a producer's transaction."""

    producer_id: ProducerId
    committed: bool


def records_of(
    header: BatchHeader, batch: memoryview, *, content_bytes_max: int
) -> Iterator[KeyedRecord | TransactionEnd]:
    """Yield each record of a batch, or the end of a transaction. Raises as `iterate_records`."""
    producer_id = header.producer_id if header.is_transactional else NO_PRODUCER_ID
    records = iterate_records(batch, size_bytes_max=content_bytes_max)
    if header.is_control:
        for record in records:
            yield TransactionEnd(header.producer_id, control_type_of(record) == ControlType.COMMIT)
        return
    for offset, _, key, value, _ in records:
        yield KeyedRecord(offset, key or b"", value, producer_id)


def is_next(header: BatchHeader, offset: Offset) -> bool:
    """True if the batch begins at `offset` and has all its records.

    Compaction leaves a gap for each record that it removes.
    """
    return header.base_offset == offset and header.end_offset == offset + header.record_count
