"""Turns what was read from one partition, or an error, into its result in a fetch response."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raftlog.base.environment import Clock, Records
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    KafkaStorageError,
    NotLeaderOrFollower,
    OffsetOutOfRange,
    StorageError,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits, Isolation
from raftlog.node.core.replication.throttle import Throttle

READ_UNCOMMITTED: Final = Isolation.READ_UNCOMMITTED
# Responses with these errors name the new leader (KIP-951).
_ERRORS_WITH_LEADER: Final = frozenset(
    {ErrorCode.not_leader_or_follower, ErrorCode.fenced_leader_epoch}
)


class ReadResults:
    """Builds results, and counts their records against the replication throttle."""

    def __init__(
        self,
        hosted: HostedPartitions,
        clock: Clock,
        throttle: Throttle,
        on_storage_error: Callable[[Partition, Exception], object],
    ) -> None:
        """`throttle` limits followers that are not in sync."""
        self._hosted = hosted
        self._clock = clock
        self._throttle = throttle
        self._on_storage_error = on_storage_error
        # True if this broker has lost the controller, so others may lead its partitions by now.
        self.is_cut_off: Callable[[], bool] = lambda: False

    def is_held_back(self, partition: Partition, limits: FetchLimits, target: FetchTarget) -> bool:
        """True if there is data, but this follower is out of sync and the throttle is exceeded."""
        if not _is_catching_up(partition, limits):
            return False
        return (
            target.fetch_offset < partition.log.log_end_offset
            and self._throttle.pause_ms(now_ms=self._clock.monotonic_ms()) > 0
        )

    def fetched(self, partition: Partition, limits: FetchLimits, records: Records) -> Fetched:
        """Return the result for `records`.

        With `read_committed` it names the aborted transactions among them.
        """
        if partition.is_throttled_leader and _is_catching_up(partition, limits):
            self._throttle.record(len(records), now_ms=self._clock.monotonic_ms())
        fetched = partition.fetched(records)
        if limits.isolation is READ_UNCOMMITTED or not len(records):
            return fetched
        aborted = partition.log.aborted_in(records)
        return fetched._replace(aborted=aborted) if aborted else fetched

    def failed(self, target: FetchTarget, error: ApiError | StorageError) -> Fetched:
        """Return the result for an error. A disk error also takes the log directory offline."""
        if isinstance(error, StorageError | KafkaStorageError):
            partition = self._hosted.by_topic(target.topic).get(target.partition)
            if partition is not None:
                self._on_storage_error(partition, error)
            return Fetched(KafkaStorageError.code)
        leader_id = NO_NODE
        leader_epoch = NO_LEADER_EPOCH
        if error.code == OffsetOutOfRange.code and self._may_exist_elsewhere(target):
            # After OFFSET_OUT_OF_RANGE a client would jump to the start or the end of the log.
            return Fetched(NotLeaderOrFollower.code)
        if error.code in _ERRORS_WITH_LEADER:
            leader_id, leader_epoch = self._hosted.leader_of_topic(target.topic, target.partition)
        return Fetched(error.code, leader_id=leader_id, leader_epoch=leader_epoch)

    def _may_exist_elsewhere(self, target: FetchTarget) -> bool:
        """True if this broker is cut off, and a new leader may have the offset."""
        partition = self._hosted.by_topic(target.topic).get(target.partition)
        return (
            partition is not None
            and target.fetch_offset > partition.log.log_end_offset
            and self.is_cut_off()
        )


def moved_to_archive(partition: Partition) -> Fetched:
    """Return the result for a follower whose next records are only in the archive.

    Unlike other errors it includes the log's offsets, which the follower needs to continue.
    """
    return partition.fetched(b"")._replace(error_code=ErrorCode.offset_moved_to_tiered_storage)


def _is_catching_up(partition: Partition, limits: FetchLimits) -> bool:
    """True if the fetch comes from a follower that is not in sync."""
    return (
        limits.is_follower
        and partition.leading is not None
        and limits.replica_id not in partition.leading.isr
    )
