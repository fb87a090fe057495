"""The rule for mirror topics, whose records keep the offsets that they have in another cluster.

A mirror topic accepts only a mirror's requests. Their first batch begins exactly at the end of the
log, and each other batch where the previous one ends. So the end of the log is the mirror's
position: a repeated request, or that of a second mirror, is refused and changes nothing.

Empty batches fill the offsets between the committed batches. The log therefore has no gaps, and is
replicated, checked and repaired like any other. Its batches have no producer, so it has no
transactions either.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftlog.base.environment import Buffer
from raftlog.base.errors import InvalidRecord, OffsetOutOfRange
from raftlog.base.ids import MIRROR_BATCHES_MAX, LeaderEpoch, Offset
from raftlog.base.protocol.batches import (
    COMPRESSION_MAX,
    CONTROL,
    EPOCH_END,
    HEADER_BYTES,
    NO_PRODUCER_ID,
    TRANSACTIONAL,
    BatchHeader,
    patch,
    verify,
)
from raftlog.node.core.log.placeholders import stands_for_damage

_OFFSET_END: Final = 2**63 - 1
_BATCH_OFFSETS_MAX: Final = 2**31 - 1


class MirroredBatches(NamedTuple):
    """Checked batches, with the leader epoch of this cluster."""

    content: bytearray
    record_count: int


def place_mirrored(
    records: Buffer, *, log_end_offset: Offset, leader_epoch: LeaderEpoch
) -> MirroredBatches:
    """Check a mirror's batches for one partition, and return them as they are to be appended.

    Raises:
        OffsetOutOfRange: The first batch does not begin at the end of the log.
        InvalidRecord, CorruptMessage, UnsupportedForMessageFormat: A batch is not allowed.
    """
    content = bytearray(records)
    view = memoryview(records)
    next_offset = log_end_offset
    position = record_count = 0
    for _ in range(MIRROR_BATCHES_MAX):
        header = verify(view, position)
        if header.base_offset != next_offset:
            refusal = InvalidRecord if position else OffsetOutOfRange
            raise refusal(f"a batch begins at offset {header.base_offset}, not at {next_offset}")
        _check_header(header)
        content[position : position + EPOCH_END] = patch(
            header.length, base_offset=next_offset, leader_epoch=leader_epoch
        )
        next_offset = header.end_offset
        record_count += header.record_count
        position += header.size_bytes
        if position == len(view):
            return MirroredBatches(content, record_count)
    raise InvalidRecord(f"a mirror may send at most {MIRROR_BATCHES_MAX} batches at once")


def _check_header(header: BatchHeader) -> None:
    about = f"the batch at offset {header.base_offset}"
    if header.producer_id != NO_PRODUCER_ID or header.attributes & (CONTROL | TRANSACTIONAL):
        raise InvalidRecord(f"{about} belongs to a producer or a transaction")
    offset_count = header.last_offset_delta + 1
    if offset_count > _BATCH_OFFSETS_MAX or header.end_offset >= _OFFSET_END:
        raise InvalidRecord(f"{about} has too many offsets")
    is_empty = header.size_bytes == HEADER_BYTES
    if header.record_count > offset_count or is_empty != (header.record_count == 0):
        raise InvalidRecord(f"{about} can't have {header.record_count} records")
    if header.compression > COMPRESSION_MAX or stands_for_damage(header):
        raise InvalidRecord(f"{about} has an unknown compression or a reserved timestamp")
