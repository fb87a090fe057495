"""Decides how the records of one partition may be read for a fetch.

Reads from the page cache and cold reads follow the same rules:

- Large ranges are sent with zero-copy, unless the broker may have to change their batches.
- Some fetches get only checked batches: those with `read_committed` (see `is_checked_read`), and
  those of a follower that has not reached the leader's epoch (see `may_change_epoch`). A consumer's
  large range is still sent with zero-copy, after a copy of it was checked.
"""

from __future__ import annotations

from typing import Final

from raftlog.base.environment import Records, head_of
from raftlog.base.errors import (
    UnsupportedCompressionType,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import FetchLimits, Isolation
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.storage.reads import zero_copy
from raftlog.node.storage.reads.consumer_reads import (
    has_record,
)

READ_UNCOMMITTED: Final = Isolation.READ_UNCOMMITTED
# A consumer gets at most this much of one partition as a copy, because that is read in one step.
COPIED_BYTES_MAX: Final = 16 * 2**20
CHECKED_PART_BYTES: Final = 2**20  # A range is checked in parts of this size, or of one batch.


def require_readable(
    partition: Partition, limits: FetchLimits, target: FetchTarget
) -> LeaderState | None:
    """Return the leader's state, or None if a consumer reads from a follower.

    Raises what Partition.require_leader does; UnsupportedCompressionType if the client is too
    old for zstd.
    """
    if not limits.reads_zstd and partition.log.config.compression_type == "zstd":
        raise UnsupportedCompressionType(
            f"{partition.name} is compressed with zstd, which this version of Fetch does not know"
        )
    if limits.rack is None:
        return partition.require_leader(target.leader_epoch)
    return partition.require_reader(target.leader_epoch)


def is_checked_read(partition: Partition, limits: FetchLimits) -> bool:
    """True if a consumer must get only batches that this broker has checked."""
    return limits.isolation is not READ_UNCOMMITTED or partition.is_read_checked


def may_change_epoch(partition: Partition, offset: Offset) -> bool:
    """True if a follower's read from `offset` has earlier leader epochs, or begins the current one.

    The leader checks such a read. No CRC covers the epoch of a batch, and only the leader knows
    where its own epoch begins. The follower could not detect a flipped bit that moves this
    boundary.

    Gaps in the offsets are not checked here. The follower sees them, and asks for a check in a
    separate request. That check reads a whole segment, and would delay all partitions of the fetch.
    """
    leading = partition.leading
    if leading is None or offset > leading.epoch_start_offset:
        return False
    return leading.epoch_start_offset > 0  # Otherwise the log has no earlier epoch.


def needs_batches(partition: Partition, limits: FetchLimits, offset: Offset) -> bool:
    """True if the broker may have to change what it reads, so that it can't use zero-copy."""
    if limits.replica_id >= 0:
        return may_change_epoch(partition, offset)
    if is_checked_read(partition, limits) and partition.log.damage.replay_offset is not None:
        return True  # See `decided_part`.
    return may_have_empty_batches(partition, offset)


def read_zero_copy(
    partition: Partition, limits: FetchLimits, target: FetchTarget, size_bytes_max: int
) -> Records | None:
    """Return the records as a range of their file.

    Return b"" if they can't be sent with zero-copy, and None if they are cold.
    """
    offset = target.fetch_offset
    end_offset = partition.readable_end(limits)
    if needs_batches(partition, limits, offset):
        return b""
    file_range = zero_copy.read_range(
        partition.log,
        offset,
        size_bytes_max=size_bytes_max,
        end_offset=end_offset,
        high_watermark=partition.high_watermark,
    )
    if file_range and limits.replica_id < 0 and not has_record(head_of(file_range), offset):
        return b""
    return file_range


def may_have_empty_batches(partition: Partition, offset: Offset) -> bool:
    """True if a read from `offset` may have empty batches.

    Apache Kafka and earlier releases do not record which segments have them. So this is also True
    for any part of the log that may have been compacted.
    """
    log = partition.log
    leading = partition.leading
    segment = log.segments.active
    if offset < segment.base_offset:
        segment = log.segments.holding(offset)
    if segment.has_empty_batches:
        return True
    if "compact" not in log.config.cleanup_policy:
        return False
    return leading is None or offset < max(
        leading.epoch_start_offset, log.segments.active.base_offset
    )
