"""Checks each partition of a fetch, and reads it from the page cache. Nothing here waits.

Nearly all fetches need no more than this. A partition that can't be read at once, within the
memory and the time of this turn of the event loop, is left to cold_reads.py. But a consumer's fetch
that already has some records does not wait for memory: it is answered with those records.

`read_all` handles every case. `read_in_step` is a shortcut for a follower that is in sync.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from raftlog.base.environment import Buffer, Clock
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    NotLeaderOrFollower,
    StorageError,
    TopicAuthorizationFailed,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, NodeId, TopicId, TopicName
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.slices import at_once
from raftlog.node.broker.replication.leader.follower_progress import FollowerProgress
from raftlog.node.broker.replication.leader.open_fetch import Fetch
from raftlog.node.broker.replication.leader.read_results import (
    ReadResults,
    moved_to_archive,
)
from raftlog.node.broker.replication.leader.read_rules import (
    CHECKED_PART_BYTES,
    COPIED_BYTES_MAX,
    is_checked_read,
    may_change_epoch,
    may_have_empty_batches,
    read_zero_copy,
    require_readable,
)
from raftlog.node.broker.replication.leader.read_turns import (
    RANGE_COST_BYTES,
    SMALL_READ_BYTES,
    TURN_BYTES_MAX,
    ReadTurns,
)
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.core.replication.readers import nearest_replica
from raftlog.node.storage.log.log_state import LogState
from raftlog.node.storage.reads import zero_copy
from raftlog.node.storage.reads.consumer_reads import (
    has_record,
    without_empty_batches,
)

OK: Final = ErrorCode.none
# Empty batches are removed from larger reads in slices.
FILTERED_AT_ONCE_BYTES_MAX: Final = 16 * 1024
# At most this many batches of one fetch are checked on the event loop. That takes about 3 ms.
CHECKED_AT_ONCE_MAX: Final = 2000


class CachedReads:
    """Reads the targets of fetches on the event loop."""

    def __init__(
        self,
        hosted: HostedPartitions,
        clock: Clock,
        progress: FollowerProgress,
        results: ReadResults,
        turns: ReadTurns,
        *,
        is_rack_aware: bool,
    ) -> None:
        self._hosted = hosted
        self._clock = clock
        self._progress = progress
        self._results = results
        self._turns = turns
        self._is_rack_aware = is_rack_aware
        # How many more batches may be checked in the current pass over a fetch.
        self._checks_left = 0
        self._is_cut_short = False  # The current pass has left out records for lack of memory.

    def read_in_step(
        self, partition: Partition, target: FetchTarget, size_bytes_max: int
    ) -> Fetched | None:
        """Return the result for a follower that is in step: see `Partition.is_in_step`.

        Return None if records exist, but none can be read at once and within the size limit. The
        caller then uses `FetchService.resume`, which handles every case.
        """
        log: LogState = partition.log
        if target.fetch_offset == log.log_end_offset:
            return partition.fetched(b"")
        if size_bytes_max <= 0:
            return None
        try:
            records = partition.log.read(
                target.fetch_offset, size_bytes_max=size_bytes_max, end_offset=log.log_end_offset
            )
        except (ApiError, StorageError) as error:
            # Handle the error now. The caller reads again, but a disk may report it only once.
            self._results.failed(target, error)
            return None
        return partition.fetched(records) if records else None

    def read_all(
        self,
        fetch: Fetch,
        indexes: Sequence[int],
        *,
        size_bytes: int = 0,
        now_ms: int | None = None,
        has_reserved: bool = False,
    ) -> tuple[bool, list[int]]:
        """Read the targets with these indexes, as far as that is possible without waiting.

        Return whether the fetch must be answered at once, and the indexes of the cold targets.

        `size_bytes` is what the response already has from other targets. `now_ms` is given only for
        the first pass, when the fetch has just arrived. For `has_reserved`, see `_read`.
        """
        limits = fetch.limits
        targets = fetch.targets
        partitions = fetch.partitions
        results = fetch.results
        cold: list[int] = []
        must_respond = False
        topic: TopicName | TopicId | None = None
        siblings: Mapping[int, Partition] = {}
        is_denied = False
        self._checks_left = CHECKED_AT_ONCE_MAX
        self._is_cut_short = False
        for index in indexes:
            target = targets[index]
            # Looked up once per topic: hashing its id costs as much as all the rest of a look-up.
            if target.topic is not topic:
                topic = target.topic
                siblings = self._hosted.by_topic(topic)
                is_denied = limits.may_read is not None and not limits.may_read(topic)
            partition = siblings.get(target.partition)
            if now_ms is not None:
                partitions[index] = partition
            try:
                if is_denied:
                    raise TopicAuthorizationFailed
                if partition is None:
                    raise self._hosted.missing(topic, target.partition)
                if partition is not partitions[index]:
                    raise NotLeaderOrFollower(
                        f"{partition.name} was moved away and back while a fetch waited"
                    )
                result = self._read(partition, limits, target, size_bytes, now_ms, has_reserved)
            except (ApiError, StorageError) as error:
                result = self._results.failed(target, error)
            if result is None:
                assert partition is not None
                cold.append(index)
                result = partition.fetched(b"")
                # Reserve room for cold local data, or the other partitions could fill every
                # response. `ArchiveFetches` makes room for archived records when they are ready.
                if target.fetch_offset >= partition.log.local_start_offset:
                    has_reserved = True
                    size_bytes += max(
                        min(target.size_bytes_max, limits.size_bytes_max - size_bytes), 0
                    )
            elif (
                result.error_code is not OK
                or result.diverging is not None
                or result.preferred_read_replica != NO_NODE
            ):
                must_respond = True
            elif (
                partition is not None
                and partition.is_throttled_leader
                and not len(result.records)
                and self._results.is_held_back(partition, limits, target)
            ):
                fetch.held_back.add(index)
            size_bytes += len(result.records)
            results[index] = result
        fetch.size_bytes = size_bytes
        if self._is_cut_short:
            fetch.is_cut_short = True
        return must_respond, cold

    def _read(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes: int,
        now_ms: int | None,
        has_reserved: bool = False,
    ) -> Fetched | None:
        """Check one target, record a follower's progress in the first pass, and read.

        Return None if the target needs the slow path, `ColdReads`. This is one function because it
        runs for each partition of each fetch.

        `has_reserved` is True if `size_bytes` includes room for cold targets.
        """
        leading = partition.leading
        log: LogState = partition.log
        # Fast path: most fetches reach the leader, and `require_readable` would add 0.15 µs.
        if (
            leading is None
            or target.leader_epoch not in (leading.leader_epoch, NO_LEADER_EPOCH)
            or partition.offline
            or not limits.reads_zstd
            or leading.is_suspended
        ):
            leading = require_readable(partition, limits, target)
            if self._would_wait_in_vain(partition, limits, target):
                return Fetched(NotLeaderOrFollower.code)  # Without a hint, which may be stale.
        elif (
            target.fetch_offset == leading.high_watermark
            and limits.replica_id < 0
            and target.last_fetched_epoch == NO_LEADER_EPOCH
            and not self._is_rack_aware
            and target.fetch_offset >= log.local_start_offset
        ):
            # A consumer has all records. Without a session, most of its partitions are like this.
            return partition.fetched(b"")
        if self._is_rack_aware and leading is not None and limits.rack:
            nearest = self._nearest(leading, limits, target)
            if nearest != NO_NODE:
                return partition.fetched(b"")._replace(preferred_read_replica=nearest)

        # This comes before `note_fetch`: the offset of a log that diverges must not move the
        # high watermark.
        diverging = partition.check_fetch(target)
        if diverging is not None:
            return partition.fetched(b"", diverging)
        # The offset is in range, but below the local log: its records are only in the archive.
        if target.fetch_offset < log.local_start_offset:
            return moved_to_archive(partition) if limits.replica_id >= 0 else None
        if limits.replica_id >= 0 and now_ms is not None:
            assert leading is not None
            self._progress.note_fetch(partition, leading, limits, target, now_ms)
        if partition.is_throttled_leader and self._results.is_held_back(partition, limits, target):
            return partition.fetched(b"")

        size_bytes_max = min(target.size_bytes_max, limits.size_bytes_max - size_bytes)
        if (
            has_reserved
            and size_bytes_max < target.size_bytes_max
            and target.fetch_offset < partition.readable_end(limits)
        ):
            return None  # The room that is really left is known after the cold targets are read.
        memory = limits.memory
        if (
            memory is not None
            and self._turns.is_used_up
            and size_bytes_max > 0
            and target.fetch_offset < partition.readable_end(limits)
            and zero_copy.bytes_ahead(partition.log, target.fetch_offset) > SMALL_READ_BYTES
        ):
            return None
        if (
            limits.takes_ranges
            and target.fetch_offset < partition.high_watermark
            and not (size_bytes == 0 and _is_copy_cheaper(partition, limits, size_bytes_max))
        ):
            file_range = read_zero_copy(partition, limits, target, size_bytes_max)
            if file_range is None:
                return None
            if len(file_range):
                if not self._is_range_ready(partition, limits, target, len(file_range)):
                    return None
                return self._results.fetched(partition, limits, file_range)
        if limits.replica_id >= 0:
            return self._copy_for_follower(partition, limits, target, size_bytes_max, size_bytes)
        if target.fetch_offset >= partition.readable_end(limits):
            return partition.fetched(b"")

        # Otherwise a batch that is larger than the limits could never be read (KIP-74).
        minimum_one_batch = size_bytes == 0
        if memory is None:
            return self._copy(partition, limits, target, size_bytes_max, minimum_one_batch)
        room_bytes = min(memory.response_room(), COPIED_BYTES_MAX)
        batch_bytes_max = partition.log.config.max_message_bytes if minimum_one_batch else 0
        if room_bytes < max(size_bytes_max, batch_bytes_max):
            result = self._copy_within(partition, limits, target, size_bytes_max, room_bytes)
            if result is not None and minimum_one_batch and not len(result.records):
                return None  # Wait for the memory for its first batch.
        else:
            result = self._copy(partition, limits, target, size_bytes_max, minimum_one_batch)
        if result is not None:
            copied_bytes = len(result.records)
            memory.add_response(copied_bytes)
            if copied_bytes > SMALL_READ_BYTES:
                self._turns.spend(copied_bytes)
        return result

    def _is_range_ready(
        self, partition: Partition, limits: FetchLimits, target: FetchTarget, size_bytes: int
    ) -> bool:
        """Return True if a range may be sent now. Otherwise `ColdReads` has to check it."""
        if limits.replica_id >= 0:
            return True
        if not is_checked_read(partition, limits):
            self._turns.spend(min(size_bytes, RANGE_COST_BYTES))
            return True
        if size_bytes > TURN_BYTES_MAX or not self._checks_left:
            return False
        self._turns.spend(size_bytes)
        copy = partition.read(target, limits, size_bytes_max=size_bytes, minimum_one_batch=False)
        return (
            copy is not None
            and len(copy) == size_bytes
            and self._is_intact(partition, target, copy)
        )

    def _copy_for_follower(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        size_bytes: int,
    ) -> Fetched | None:
        """Copy records from the page cache. Return None if they need the slow path."""
        leading = partition.leading
        # The batches of earlier epochs may be too many to check here. Do not read them twice.
        if leading is not None and (
            leading.epoch_start_offset - target.fetch_offset > CHECKED_AT_ONCE_MAX
        ):
            return None
        records = partition.read(
            target, limits, size_bytes_max=size_bytes_max, minimum_one_batch=size_bytes == 0
        )
        if records is None:
            return None
        needs_check = len(records) and may_change_epoch(partition, target.fetch_offset)
        if needs_check and not self._is_intact(partition, target, records, checks_gaps=False):
            return None
        return self._results.fetched(partition, limits, records)

    def _copy_within(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        room_bytes: int,
    ) -> Fetched | None:
        """As `_copy`, if the memory that is left may be too little for what the consumer asks."""
        if self._is_cut_short:
            return partition.fetched(b"")  # Do not search all partitions for a batch that fits.
        ahead_bytes = zero_copy.bytes_ahead(partition.log, target.fetch_offset)
        self._is_cut_short = room_bytes < min(size_bytes_max, ahead_bytes)
        return self._copy(partition, limits, target, min(size_bytes_max, room_bytes), False)

    def _copy(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        minimum_one_batch: bool,
    ) -> Fetched | None:
        """Copy a consumer's records from the page cache. Return None if they need the slow path."""
        records = partition.read(
            target, limits, size_bytes_max=size_bytes_max, minimum_one_batch=minimum_one_batch
        )
        if records is None:
            return None
        if len(records):
            is_checked = is_checked_read(partition, limits)
            if is_checked and not self._is_intact(partition, target, records):
                return None
            if not has_record(records, target.fetch_offset):
                return None
            if may_have_empty_batches(partition, target.fetch_offset):
                # Batches that were few enough to check at once are few enough to filter.
                if not is_checked and len(records) > FILTERED_AT_ONCE_BYTES_MAX:
                    return None
                return self._results.fetched(partition, limits, records)._replace(
                    records=at_once(without_empty_batches(records))
                )
        elif minimum_one_batch and _may_end_in_gap(partition, limits, target):
            return None
        return self._results.fetched(partition, limits, records)

    def _is_intact(
        self,
        partition: Partition,
        target: FetchTarget,
        records: Buffer,
        *,
        checks_gaps: bool = True,
    ) -> bool:
        """Return True if the batches were checked now. Otherwise `ColdReads` has to decide."""
        if partition.log.damage.replay_offset is not None:
            return False  # The outcome of their transactions may be unknown.
        count = partition.log.check_at_once(
            records,
            target.fetch_offset,
            count_max=self._checks_left,
            checks_gaps=checks_gaps,
        )
        if count is None:
            self._checks_left = 0  # The attempt may have taken all the time.
            return False
        self._checks_left -= count
        return True

    def _would_wait_in_vain(
        self, partition: Partition, limits: FetchLimits, target: FetchTarget
    ) -> bool:
        """True if a consumer is at the end of a replica that may get no more records."""
        if limits.replica_id != NO_NODE or target.fetch_offset < partition.readable_end(limits):
            return False
        if partition.leading is not None:
            return partition.leading.is_suspended
        return self._hosted.is_isolated or not partition.is_in_isr

    def _nearest(self, leading: LeaderState, limits: FetchLimits, target: FetchTarget) -> NodeId:
        """Return the replica in the consumer's rack, or NO_NODE if this one should serve it."""
        assert limits.rack is not None
        return nearest_replica(
            leading,
            fetch_offset=target.fetch_offset,
            client_rack=limits.rack,
            listener=limits.listener,
            brokers=self._hosted.image.brokers,
            now_ms=self._clock.monotonic_ms(),
        )


def _is_copy_cheaper(partition: Partition, limits: FetchLimits, size_bytes_max: int) -> bool:
    """True if the first records of a response should be copied, although they could be a range.

    A checked or encrypted range is read anyway. While the copy is in the processor's cache, sending
    it saves a quarter of the CPU time. That is worth its memory if no other client needs any.
    """
    return (
        size_bytes_max <= CHECKED_PART_BYTES
        and (limits.is_encrypted or is_checked_read(partition, limits))
        and limits.memory is not None
        and limits.memory.is_alone()
    )


def _may_end_in_gap(partition: Partition, limits: FetchLimits, target: FetchTarget) -> bool:
    """True if an empty read may be due to a compaction gap that the consumer must skip."""
    return partition.log.config.compacts and target.fetch_offset < partition.readable_end(limits)
