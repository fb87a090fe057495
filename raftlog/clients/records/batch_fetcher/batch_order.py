"""Checks the fields of fetched batches that no CRC covers: base offset, length and leader epoch.

Compaction leaves gaps between batches, but batches never overlap. A damaged base offset either
overlaps the batch before it, or leaves a gap and overlaps the batch after it. So a batch after a
gap is trusted only when the next one fits. If it is the last one of a response, the fetcher asks
the broker for the offset that the batch claims, and must get the same batch again.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from raftlog.base.errors import CorruptMessage, RaftlogError
from raftlog.base.ids import NO_LEADER_EPOCH
from raftlog.base.protocol.batches import (
    HEADER_BYTES,
    MAGIC,
    MAGIC_POSITION,
    BatchHeader,
    parse_header,
    size_at,
)

from .old_formats import message_size_at

_FIELDS: Final = struct.Struct(">q4xi7xi")  # Base offset, leader epoch, last offset delta.


class Order(NamedTuple):
    """The complete batches at the start of a response whose offsets fit together.

    `epoch` is the leader epoch of the last one, unless it contradicts that of the one before.
    `problem` says what is wrong with the next batch.
    """

    size_bytes: int
    end_offset: int
    epoch: int = NO_LEADER_EPOCH
    problem: str | None = None


class Checked(NamedTuple):
    """The result of `check_order`.

    `complete` covers all complete batches. If the last of them follows a gap, `after_gap` is its
    header, and `trusted` ends before it. Otherwise `trusted` is the same as `complete`.

    `first_gap` is the first range of offsets that no complete batch covers.
    """

    complete: Order
    trusted: Order
    after_gap: BatchHeader | None = None
    first_gap: range | None = None


def check_order(data: bytes, offset: int, *, epoch_before: int | None = None) -> Checked:
    """Check the batches that were fetched for `offset`.

    If a batch is known to end at `offset`, `epoch_before` is its leader epoch.
    """
    position = 0
    next_offset = offset
    epoch = last_epoch = NO_LEADER_EPOCH if epoch_before is None else epoch_before
    before_gap: Order | None = None  # Set while the last batch follows a gap.
    first_gap: range | None = None
    try:
        while size_bytes := _complete_size(data, position):
            if data[position + MAGIC_POSITION] < MAGIC:
                # The header of an old message has only its last offset, so no gap can be seen.
                next_offset = int.from_bytes(data[position : position + 8]) + 1
                position += size_bytes
                epoch = NO_LEADER_EPOCH
                before_gap = None
                continue

            base_offset, batch_epoch, last_delta = _FIELDS.unpack_from(data, position)
            # After an unclean election, a batch of a later epoch may reach across the offset.
            has_neighbour = position > 0 or (
                epoch_before is not None and batch_epoch <= epoch_before
            )
            if base_offset < next_offset and has_neighbour:
                raise CorruptMessage(
                    f"a damaged header makes offset {base_offset} follow offset {next_offset - 1}"
                )

            is_after_gap = base_offset > next_offset and base_offset > offset
            before_gap = Order(position, next_offset, epoch) if is_after_gap else None
            if is_after_gap and first_gap is None:
                first_gap = range(max(next_offset, offset), base_offset)
            position += size_bytes
            next_offset = base_offset + last_delta + 1
            epoch = batch_epoch if batch_epoch >= last_epoch else NO_LEADER_EPOCH
            last_epoch = batch_epoch
    except RaftlogError as error:
        # A batch after a gap may be the damaged one, so it is not trusted either.
        intact = before_gap or Order(position, next_offset, epoch)
        damaged = intact._replace(problem=str(error))
        return Checked(damaged, damaged)

    complete = Order(position, next_offset, epoch)
    if before_gap is None:
        return Checked(complete, complete, None, first_gap)
    return Checked(complete, before_gap, parse_header(data, before_gap.size_bytes), first_gap)


def _complete_size(data: bytes, position: int) -> int:
    """Return the size of the batch at `position`, or 0 if the response ends before it does.

    Raises RaftlogError.
    """
    if len(data) - position <= MAGIC_POSITION:
        return 0
    magic = data[position + MAGIC_POSITION]
    if magic > MAGIC:
        raise CorruptMessage(f"unknown message format v{magic}")
    size_bytes = size_at(data, position) if magic == MAGIC else message_size_at(data, position)
    return size_bytes if position + size_bytes <= len(data) else 0


def offset_to_confirm(header: BatchHeader) -> int:
    """Return an offset for which a broker must send this batch first.

    It is the last offset of the batch that is sure to have a record.
    """
    has_all_records = header.record_count > header.last_offset_delta
    return header.last_offset if has_all_records else header.base_offset


def begins_with(data: bytes, header: BatchHeader) -> bool:
    return len(data) >= HEADER_BYTES and parse_header(data) == header
