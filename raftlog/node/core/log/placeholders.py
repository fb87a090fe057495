"""Placeholders: empty batches that take the place of records which damage has destroyed.

A placeholder keeps the offsets of a log contiguous, so the log stays valid for Apache Kafka. An
empty batch does not use its base timestamp, so that field holds the kind of the placeholder.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum

from raftlog.base.ids import NO_TIMESTAMP, Offset
from raftlog.base.protocol.batches import (
    MAGIC,
    NO_PRODUCER_EPOCH,
    NO_PRODUCER_ID,
    NO_SEQUENCE,
    BatchHeader,
    Compression,
    build_batch,
)
from raftlog.node.core.log.epochs import EpochCache


class Placeholder(IntEnum):
    """What a batch without records stands for. The value is its base timestamp."""

    COMPACTED = NO_TIMESTAMP  # Nothing is missing: compaction has removed the records.
    MISSING = -2  # The broker still tries to get the records from elsewhere. Readers stop here.
    LOST = -3  # The operator has accepted the loss. Readers pass it.


def is_missing(header: BatchHeader) -> bool:
    return header.record_count == 0 and header.base_timestamp_ms == Placeholder.MISSING


def stands_for_damage(header: BatchHeader) -> bool:
    """True if the batch is a placeholder for missing or lost records."""
    kinds = (Placeholder.MISSING, Placeholder.LOST)
    return header.record_count == 0 and header.base_timestamp_ms in kinds


def placeholders(
    kind: Placeholder, offsets: range, epochs: EpochCache, *, timestamp_ms: int
) -> Iterator[bytes]:
    """Yield batches that cover `offsets`, one for each leader epoch.

    Retention treats them like records with `timestamp_ms`.
    """
    start_offset: Offset = offsets.start
    for end_offset in (*epochs.starts_between(offsets.start, offsets.stop), offsets.stop):
        header = BatchHeader(
            base_offset=start_offset,
            length=0,
            leader_epoch=epochs.epoch_at(start_offset),
            magic=MAGIC,
            crc=0,
            attributes=0,
            last_offset_delta=end_offset - start_offset - 1,
            base_timestamp_ms=int(kind),
            max_timestamp_ms=timestamp_ms,
            producer_id=NO_PRODUCER_ID,
            producer_epoch=NO_PRODUCER_EPOCH,
            base_sequence=NO_SEQUENCE,
            record_count=0,
        )
        yield build_batch(header, b"", compression=Compression.NONE)
        start_offset = end_offset
