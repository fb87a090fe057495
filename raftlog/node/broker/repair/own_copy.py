"""Answers RaftlogReadReplica, with which another replica reads or checks batches of this one.

The error code tells the other replica whether the records may still exist here:

offset_out_of_range     This replica does not have the offsets.
kafka_storage_error     They are closed here, and this replica is still trying to repair them.
corrupt_message         No source has them. If this log is whole, the operator has given them up.
offset_not_available    They are not known to be committed, or the log has changed. Ask again.

With an error, `next_offset` is the first offset that this replica may have again.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftlog.base.errors import ErrorCode, OffsetOutOfRange, RecordsDamaged, RecordsLost
from raftlog.base.ids import Offset
from raftlog.base.protocol.batches import iterate_headers
from raftlog.base.slices import others_run
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaRead
from raftlog.node.core.log.placeholders import stands_for_damage
from raftlog.node.storage.log.log import Log

READ_BYTES: Final = 256 * 1024  # With the smallest batches, parsing the headers takes 3 ms.
# A follower discards a fetch at each gap that is not verified. So one check covers many fetches.
VERIFIED_BYTES: Final = 16 * 1024 * 1024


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
            next_offset = await _check(log, offsets)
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
        next_offset = (
            log.local_start_offset if offsets.start < log.local_start_offset else offsets.stop
        )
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


async def _check(log: Log, offsets: range) -> Offset:
    """Check the first batches of these offsets, and return how far they are intact."""
    end_offset = min(offsets.stop, log.log_end_offset)
    verified_offset, offset, checked_bytes = await _check_next(log, offsets)
    with suppress(RecordsDamaged):  # The other replica gets the batches before the damage first.
        while (
            offset < end_offset
            and (checked_bytes < VERIFIED_BYTES or verified_offset <= offsets.start)
            and log.segments.holding(offset).known_gaps_crc != 0
        ):
            verified_offset, offset, size_bytes = await _check_next(
                log, range(offset, offsets.stop)
            )
            checked_bytes += size_bytes or READ_BYTES
            await others_run()
    return verified_offset


async def _check_next(log: Log, offsets: range) -> tuple[Offset, Offset, int]:
    """Check a segment or one read. Return how far it is verified, its end, and its bytes."""
    offset = offsets.start
    segment = log.segments.holding(offset)
    whole = log.offsets_of(segment)
    may_inspect = segment.known_gaps_crc and whole.stop <= offsets.stop and not log.damage
    if not may_inspect or offset > whole.start:
        batches = await log.read_checked(
            offset, size_bytes_max=READ_BYTES, end_offset=log.log_end_offset, minimum_one_batch=True
        )
        headers = [header for _, header in iterate_headers(batches)]
        end_offset = headers[-1].end_offset if headers else offset
        # A follower that has only missed a leader epoch may be past all gaps of a large segment.
        is_dense = 0 < sum(each.last_offset_delta + 1 for each in headers) == end_offset - offset
        if is_dense or not may_inspect:
            # If a gap follows, the last batch may have moved to its start. The next step tells.
            is_open = may_inspect and end_offset < whole.stop
            return headers[-1].base_offset if is_open else end_offset, end_offset, len(batches)
    # Only an inspection compares the gaps with the seal, and the copy will get a new seal.
    await log.require_intact(segment)
    return whole.stop, whole.stop, segment.size_bytes


async def _read(
    partition: Partition, offsets: range, high_watermark: Offset
) -> tuple[Offset, bytes]:
    """Return the offset after the first committed batches of a range, and these batches."""
    log = partition.log
    rewind_count = partition.rewind_count
    await log.check_before_copy(offsets.start)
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
