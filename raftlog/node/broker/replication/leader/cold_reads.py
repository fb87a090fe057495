"""The slow path of a fetch: the reads that must wait, and so run in a task.

Data that is not in the page cache is "cold", and is read in a thread. The other slow work is done
here too:

- A consumer's fetch waits in line if it finds no memory, or no time left in this turn of the event
  loop.
- Batches are checked if they are too many for one turn, or look wrong.
- The many empty batches of a compacted log are skipped.
- Records that are only in the archive are read last. A follower does not get them, but is told to
  continue after them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    KafkaStorageError,
    NotLeaderOrFollower,
    ObjectDamaged,
    OffsetOutOfRange,
    StorageError,
)
from raftlog.base.ids import Offset
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.slices import in_slices
from raftlog.node.broker.replication.leader.archive_fetches import ArchiveFetches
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
    needs_batches,
    read_zero_copy,
    require_readable,
)
from raftlog.node.broker.replication.leader.read_turns import (
    RANGE_COST_BYTES,
    TURN_BYTES_MAX,
    ReadTurns,
)
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits, Isolation
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads import zero_copy
from raftlog.node.storage.reads.consumer_reads import (
    read_records,
    without_empty_batches,
)
from raftlog.node.storage.reads.undecided_transactions import decided_part

READ_UNCOMMITTED: Final = Isolation.READ_UNCOMMITTED
COLD_TARGETS_PER_SLICE: Final = 8  # Read in one turn of the event loop.
# A thread reads this much for a fetch of cold data, shared by its partitions. Near the end of what
# is cached, Linux reads ahead at the cost of the thread that asks. If that happened in every fetch,
# the event loop would need twice the time for a MiB.
READ_AHEAD_BYTES: Final = 8 * 1024 * 1024
CHECKED_PARTS_MAX: Final = 4  # At most this many parts of ranges are in memory for a check.


class ColdReads:
    """Reads the targets that `CachedReads` could not read at once."""

    def __init__(
        self, hosted: HostedPartitions, clock: Clock, results: ReadResults, turns: ReadTurns
    ) -> None:
        self._hosted = hosted
        self._clock = clock
        self._results = results
        self._turns = turns
        self._archive_fetches: ArchiveFetches | None = None  # None without an archive.
        self._checking = asyncio.Semaphore(CHECKED_PARTS_MAX)

    def use_archive(self, archive: ArchiveInterface) -> None:
        self._archive_fetches = ArchiveFetches(self._clock, archive)

    async def close(self) -> None:
        if self._archive_fetches is not None:
            await self._archive_fetches.close()

    async def serve(self, fetch: Fetch, cold: Sequence[int]) -> None:
        """Read the cold targets, and then answer the fetch, even after an unexpected error."""
        try:
            archived = await self._read_local(fetch, cold)
            if archived:
                await self._read_archived(fetch, archived)
        except Exception:
            for index in cold:
                fetch.results[index] = Fetched(ErrorCode.unknown_server_error)
            fetch.finish()
            raise
        fetch.finish()

    async def _read_local(
        self, fetch: Fetch, cold: Sequence[int]
    ) -> dict[int, tuple[Partition, FetchTarget]]:
        """Read the cold targets from the local logs, one after the other.

        Return the targets whose records are only in the archive. That includes those whose local
        segment was deleted during the read.
        """
        limits = fetch.limits
        results = fetch.results
        archived: dict[int, tuple[Partition, FetchTarget]] = {}
        size_bytes = sum(len(result.records) for result in results)
        first_index = next(
            (index for index, result in enumerate(results) if len(result.records)), len(results)
        )
        is_full = False
        for number, index in enumerate(cold, 1):
            if number % COLD_TARGETS_PER_SLICE == 0:
                await asyncio.sleep(0)  # A read from the page cache does not yield.
            if limits.memory is not None and not is_full:
                # If others are waiting, a shorter response lets each of them get records sooner.
                is_full = self._turns.waiting_count > 0 and size_bytes >= TURN_BYTES_MAX
                if not is_full:
                    await self._turns.wait()
            target = fetch.targets[index]
            partition = fetch.partitions[index]
            assert partition is not None
            if fetch.future is None or fetch.future.done():
                return {}
            log = partition.log
            size_bytes_max = min(target.size_bytes_max, limits.size_bytes_max - size_bytes)
            is_local = target.fetch_offset >= log.local_start_offset
            if is_local and (is_full or size_bytes_max <= 0) and size_bytes > 0:
                continue
            try:
                require_readable(partition, limits, target)
                partition.check_fetch(target)
                if is_local:
                    results[index] = await self._load(
                        partition,
                        limits,
                        target,
                        size_bytes_max,
                        ahead_bytes=READ_AHEAD_BYTES // len(cold),
                        is_first=index < first_index,
                    )
                    if len(results[index].records):
                        size_bytes += len(results[index].records)
                        first_index = min(first_index, index)
                    elif size_bytes_max < min(target.size_bytes_max, size_bytes):
                        is_full = True  # Do not search the disk for a batch that fits the rest.
                    continue
            except (ApiError, StorageError) as error:
                # Do not store the error in another variable. It would form a reference cycle with
                # this frame, and keep the response in memory.
                is_archived = (
                    isinstance(error, OffsetOutOfRange)
                    and log.log_start_offset <= target.fetch_offset < log.local_start_offset
                )
                if not is_archived:
                    results[index] = self._results.failed(
                        target, self._error_if_gone(partition, log, target) or error
                    )
                    continue
            if limits.is_follower:
                results[index] = moved_to_archive(partition)
            else:
                archived[index] = (partition, target)
        return archived

    async def _load(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        *,
        ahead_bytes: int,
        is_first: bool,
    ) -> Fetched:
        """Read the cold data of one target in a thread.

        If it `is_first` in the response, it gets at least one batch. If necessary, it waits for the
        memory for that.
        """
        memory = limits.memory
        needed_bytes = 0
        if memory is not None and is_first:
            # The first batch may exceed the limits of the fetch. It, too, can be sent as a range.
            needed_bytes = await zero_copy.first_batch_bytes(partition.log, target.fetch_offset)
            size_bytes_max = max(size_bytes_max, needed_bytes)
            require_readable(partition, limits, target)
        if limits.takes_ranges and not needs_batches(partition, limits, target.fetch_offset):
            fetched = await self._load_range(
                partition, limits, target, size_bytes_max, ahead_bytes=ahead_bytes
            )
            if fetched is not None:
                return fetched

        if memory is None:
            return await self._load_copy(partition, limits, target, size_bytes_max, is_first)
        reserved_bytes = await memory.reserve_response(
            min(size_bytes_max, COPIED_BYTES_MAX), needed_bytes=needed_bytes
        )
        copied_bytes = 0
        try:
            minimum_one_batch = is_first and reserved_bytes >= needed_bytes
            if not reserved_bytes and not minimum_one_batch:
                return partition.fetched(b"")
            # Count it before the read, because other fetches run while this one waits for a disk.
            self._turns.spend(reserved_bytes)
            fetched = await self._load_copy(
                partition,
                limits,
                target,
                reserved_bytes,
                minimum_one_batch,
            )
            copied_bytes = len(fetched.records)
            return fetched
        finally:
            memory.add_response(copied_bytes - reserved_bytes)

    async def _load_range(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        *,
        ahead_bytes: int,
    ) -> Fetched | None:
        """Return the records as a range of their file, or None if they must be copied."""
        log = partition.log
        leading = require_readable(partition, limits, target)

        def require_unchanged() -> None:
            if (
                require_readable(partition, limits, target) is not leading
                or partition.log is not log
                or log.segments.is_abandoned
            ):
                raise NotLeaderOrFollower(f"{partition.name} changed while it was read")

        file_range = read_zero_copy(partition, limits, target, size_bytes_max)
        if file_range is None:
            await zero_copy.load(
                log,
                target.fetch_offset,
                size_bytes_max=size_bytes_max,
                ahead_bytes=ahead_bytes,
                end_offset=min(partition.high_watermark, partition.readable_end(limits)),
            )
            require_unchanged()
            if partition.check_fetch(target) is None:
                file_range = read_zero_copy(partition, limits, target, size_bytes_max)
        if not file_range:
            return None

        if limits.replica_id < 0 and is_checked_read(partition, limits):
            is_intact = await self._check_range(log, target.fetch_offset, len(file_range))
            require_unchanged()
            if not is_intact or needs_batches(partition, limits, target.fetch_offset):
                return None
        elif limits.replica_id < 0:
            self._turns.spend(RANGE_COST_BYTES)
        return self._results.fetched(partition, limits, file_range)

    async def _check_range(self, log: Log, offset: Offset, size_bytes: int) -> bool:
        """Check the batches of a range in parts. Return False if the log has changed meanwhile.

        Raises RecordsDamaged, KafkaStorageError.
        """
        changes = log.segments.changes
        while size_bytes > 0:
            part_bytes = min(size_bytes, CHECKED_PART_BYTES)
            async with self._checking:
                checked_bytes, offset = await log.check_part(offset, size_bytes_max=part_bytes)
            self._turns.spend(max(checked_bytes, 1))
            if not checked_bytes or log.segments.changes != changes:
                return False
            size_bytes -= checked_bytes
            if size_bytes > 0:
                await self._turns.wait()
        return size_bytes == 0 and not log.damage.ranges

    async def _load_copy(
        self,
        partition: Partition,
        limits: FetchLimits,
        target: FetchTarget,
        size_bytes_max: int,
        minimum_one_batch: bool,
    ) -> Fetched:
        log = partition.log
        leading = require_readable(partition, limits, target)
        end_offset = partition.readable_end(limits)
        is_checked = is_checked_read(partition, limits)
        read = log.read_checked if is_checked else log.read_cold
        if not limits.is_follower:
            read = partial(read_records, log, is_checked=is_checked)
        elif may_change_epoch(partition, target.fetch_offset):
            read = partial(log.read_checked, checks_gaps=False)
        records = await read(
            target.fetch_offset,
            size_bytes_max=size_bytes_max,
            end_offset=end_offset,
            minimum_one_batch=minimum_one_batch,
        )
        if limits.isolation is not READ_UNCOMMITTED:
            records = await decided_part(log, records)
        sent = records
        if not limits.is_follower and may_have_empty_batches(partition, target.fetch_offset):
            sent = await in_slices(without_empty_batches(records))
        if require_readable(partition, limits, target) is not leading or (
            not limits.is_follower and end_offset > partition.high_watermark
        ):
            # What was read may have been truncated.
            raise NotLeaderOrFollower(f"{partition.name} changed while it was read")
        # Look up the aborted transactions with the unfiltered records: that uses their size in the
        # log.
        return self._results.fetched(partition, limits, records)._replace(records=sent)

    def _error_if_gone(
        self, partition: Partition, log: Log, target: FetchTarget
    ) -> ApiError | None:
        """Return an error for the client if the replica was removed or moved during a read.

        Its files were deleted in that case, so the failed read is not a failure of the disk.
        """
        if self._hosted.by_name.get(partition.name) is not partition:
            return self._hosted.missing(target.topic, target.partition)
        if partition.log is not log:
            return NotLeaderOrFollower(f"{partition.name} has moved to another log directory")
        return None

    async def _read_archived(
        self, fetch: Fetch, wanted: Mapping[int, tuple[Partition, FetchTarget]]
    ) -> None:
        """Read the targets whose records are only in the archive.

        An error of the archive is retriable for the client, unless an object is damaged. It never
        takes a log directory offline.
        """
        if self._archive_fetches is None:
            for index in wanted:
                fetch.results[index] = Fetched(KafkaStorageError.code)
            return
        errors = await self._archive_fetches.fill(
            fetch.results, fetch.limits, wanted, fetch.origin()
        )
        for index, error in errors.items():
            if isinstance(error, ApiError):
                _, target = wanted[index]
                fetch.results[index] = self._results.failed(target, error)
            elif isinstance(error, ObjectDamaged):
                fetch.results[index] = Fetched(ErrorCode.corrupt_message)
            else:
                fetch.results[index] = Fetched(KafkaStorageError.code)
