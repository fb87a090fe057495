"""Answers RaftlogReadReplica, with which another replica reads or checks batches of this one.

The error code tells the other replica whether the records may still exist here:

offset_out_of_range     This replica does not have the offsets.
kafka_storage_error     They are closed here, and this replica is still trying to repair them.
corrupt_message         No source has them. If this log is whole, the operator has given them up.
offset_not_available    They are not known to be committed, or the log has changed. Ask again.

With an error, `next_offset` is the first offset that this replica may have again.
"""

from __future__ import annotations

from typing import Final

from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.replica_reads import ReplicaRead
from raftlog.core.log.placeholders import stands_for_damage
from raftlog.errors import ErrorCode, OffsetOutOfRange, RecordsDamaged, RecordsLost
from raftlog.ids import Offset
from raftlog.protocol.batches import iterate_headers
from raftlog.storage.log.log import Log

READ_BYTES: Final = 256 * 1024  # With the smallest batches, parsing the headers takes 3 ms.


async def answer(
    partition: Partition, offsets: range, *, high_watermark: Offset, is_check_only: bool
) -> ReplicaRead:
    """Return the first batches of these offsets, or an error and the next offset to ask for.

    Raises KafkaStorageError.

    `high_watermark` is that of the other replica, which accepts batches only if their leader epoch
    matches its own log. Such batches are committed, even if this replica has not learned that yet.
    """
    log = partition.log
    purge_count = log.purge_count
    # This log can be shorter, for example on a follower that is stuck at the leader's damage.
    if offsets.start >= log.log_end_offset:
        return _refusal(log, ErrorCode.offset_out_of_range, offsets.stop)
    try:
        if is_check_only:
            next_offset = await _check(log, offsets.start)
            records = b""
        else:
            next_offset, records = await _read(
                partition, offsets, max(high_watermark, partition.high_watermark)
            )
    except _Lost as lost:
        return _refusal(log, RecordsLost.code, lost.end_offset)
    except RecordsDamaged as error:
        return _refusal(log, error.code, _end_of_damage(log, offsets.start))
    except OffsetOutOfRange as error:
        next_offset = log.log_start_offset if offsets.start < log.log_start_offset else offsets.stop
        return _refusal(log, error.code, next_offset)

    has_log_changed = partition.log is not log or log.purge_count != purge_count
    if next_offset <= offsets.start or has_log_changed:
        return _refusal(log, ErrorCode.offset_not_available, offsets.stop)
    return ReplicaRead(
        error_code=ErrorCode.none,
        next_offset=next_offset,
        last_epoch=log.epochs.epoch_at(next_offset - 1),
        purge_count=purge_count,
        is_whole=not log.damage,
        records=records,
    )


def _refusal(log: Log, code: ErrorCode, next_offset: Offset) -> ReplicaRead:
    return ReplicaRead(error_code=code, next_offset=next_offset, is_whole=not log.damage)


def _end_of_damage(log: Log, offset: Offset) -> Offset:
    ends = (
        found.end_offset
        for found in log.damage.ranges
        if found.start_offset <= offset < found.end_offset
    )
    return max(ends, default=log.offsets_of(log.segments.holding(offset)).stop)


async def _check(log: Log, offset: Offset) -> Offset:
    """Check the batches from `offset` on, and return how far they are intact."""
    segment = log.segments.holding(offset)
    # The other replica has just found a gap, so an earlier inspection must not be trusted.
    segment.gaps_checked_ms = None
    batches = await log.read_checked(
        offset, size_bytes_max=READ_BYTES, end_offset=log.log_end_offset, minimum_one_batch=True
    )
    next_offset = max((header.end_offset for _, header in iterate_headers(batches)), default=offset)
    is_inspected = segment.gaps_checked_ms is not None
    if is_inspected and segment is not log.segments.active and not segment.is_removed:
        # The read has inspected the whole segment, so all its offsets are intact.
        return max(next_offset, log.offsets_of(segment).stop)
    return next_offset


async def _read(
    partition: Partition, offsets: range, high_watermark: Offset
) -> tuple[Offset, bytes]:
    """Return the offset after the first committed batches of a range, and these batches."""
    log = partition.log
    rewind_count = partition.rewind_count
    end_offset = min(high_watermark, log.log_end_offset)
    batches = await log.read_checked(
        offsets.start, size_bytes_max=READ_BYTES, end_offset=end_offset, minimum_one_batch=True
    )
    if partition.rewind_count != rewind_count:  # The log was truncated during the read.
        return offsets.start, b""
    next_offset = offsets.start
    size_bytes = 0
    for position, header in iterate_headers(batches):
        if header.base_offset >= offsets.stop:
            next_offset = offsets.stop  # Compaction has removed the rest.
            break
        if stands_for_damage(header):
            if header.base_offset <= offsets.start:
                raise _Lost(header.end_offset)
            next_offset = header.base_offset  # A gap before the placeholder is not a loss.
            break
        next_offset = header.end_offset
        size_bytes = position + header.size_bytes
    return min(next_offset, offsets.stop), bytes(batches[:size_bytes])


class _Lost(Exception):
    """The operator has accepted the loss of the records up to `end_offset`."""

    def __init__(self, end_offset: Offset) -> None:
        self.end_offset = end_offset
