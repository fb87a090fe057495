"""Serves fetches: reads their partitions, records the progress of followers, and waits for data.

The fast path for followers, in_sync_fetches.py, calls `note_progress` and `read_in_step` directly.
Any other fetch begins in `FetchService.serve`, and takes one of these paths:

- Nearly always the data is in the page cache, and the response is returned at once. Large ranges
  are sent with zero-copy: see `_read_zero_copy`.
- If there is too little data, the fetch is parked. This costs nothing until one of its partitions
  changes. `resume` then reads the changed partitions again.
- Data that is not in the page cache is "cold". `_read_cold` reads it in a thread. It also does
  other slow work, such as skipping many empty batches in a compacted log.
- Some fetches get only checked batches: those with `read_committed` (see `_is_checked`), and those
  of a follower that has not reached the leader's epoch (see `_may_change_epoch`). `_read_cold`
  checks the batches if they are too many for one turn of the event loop, or look wrong. A large
  range is still sent with zero-copy, after a copy of it was checked.
- A consumer's fetch that finds no memory or no time left in this turn of the event loop also takes
  the slow path, and waits in line there. If it has some records already, it is answered with those.
- A fetch of more than PARTITIONS_PER_FETCH_MAX partitions is read in slices: see `_read_in_slices`.
- Records that are only in the archive are read last, in `_read_archived`. A follower does not get
  them, but is told to continue after them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import RACK_AWARE_SELECTOR
from raftlog.base.environment import Buffer, Clock, FileRange, Records, head_of
from raftlog.base.errors import (
    ApiError,
    ErrorCode,
    KafkaStorageError,
    NotLeaderOrFollower,
    ObjectDamaged,
    OffsetOutOfRange,
    StorageError,
    TopicAuthorizationFailed,
    UnsupportedCompressionType,
)
from raftlog.base.ids import NO_LEADER_EPOCH, NO_NODE, NodeId, Offset, TopicId, TopicName
from raftlog.base.slices import at_once, in_slices, paced_chunks
from raftlog.node.broker.replication.leader.alter_partition import IsrChanges
from raftlog.node.broker.replication.leader.archive_fetches import ArchiveFetches
from raftlog.node.broker.replication.leader.joiners import Joiners
from raftlog.node.broker.replication.leader.read_turns import (
    RANGE_COST_BYTES,
    SMALL_READ_BYTES,
    TURN_BYTES_MAX,
    ReadTurns,
)
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import FetchPurgatory, Waiter
from raftlog.node.broker.replication.partitions.read_types import (
    ColdRead,
    Connection,
    Fetched,
    FetchLimits,
    FetchTarget,
    Isolation,
)
from raftlog.node.core.replication.fetch_sessions import PARTITIONS_PER_FETCH_MAX
from raftlog.node.core.replication.leader import LeaderState
from raftlog.node.core.replication.readers import nearest_replica
from raftlog.node.core.replication.throttle import Throttle
from raftlog.node.storage.log.log import Log
from raftlog.node.storage.reads import zero_copy
from raftlog.node.storage.reads.consumer_reads import (
    has_record,
    read_records,
    without_empty_batches,
)
from raftlog.node.storage.reads.undecided_transactions import decided_part

OK: Final = ErrorCode.none
READ_UNCOMMITTED: Final = Isolation.READ_UNCOMMITTED
# Responses with these errors name the new leader (KIP-951).
_ERRORS_WITH_LEADER: Final = frozenset(
    {ErrorCode.not_leader_or_follower, ErrorCode.fenced_leader_epoch}
)
TARGETS_PER_STEP: Final = 25  # In a large fetch. With records, they take a millisecond.
COLD_TARGETS_PER_SLICE: Final = 8  # Read in one turn of the event loop.
_NOT_READ: Final = Fetched(OK)
# A thread reads this much for a fetch of cold data, shared by its partitions. Near the end of what
# is cached, Linux reads ahead at the cost of the thread that asks. If that happened in every fetch,
# the event loop would need twice the time for a MiB.
READ_AHEAD_BYTES: Final = 8 * 1024 * 1024
# Empty batches are removed from larger reads in slices.
FILTERED_AT_ONCE_BYTES_MAX: Final = 16 * 1024
# The batches of one fetch that are checked on the event loop. They take about 3 ms.
CHECKED_AT_ONCE_MAX: Final = 2000
# A consumer gets at most this much of one partition as a copy, because that is read in one step.
COPIED_BYTES_MAX: Final = 16 * 2**20
# A range is checked in parts of this size, or of one batch. So many parts are in memory at most.
CHECKED_PART_BYTES: Final = 2**20
CHECKED_PARTS_MAX: Final = 4


class Fetch(Waiter):
    """One fetch.

    `results` has one entry for each target. Targets whose index is in `stale` are read again before
    the response.
    """

    __slots__ = (
        "_resume",
        "encode",
        "held_back",
        "is_cut_short",
        "limits",
        "partitions",
        "results",
        "targets",
    )

    def __init__(
        self, limits: FetchLimits, targets: Sequence[FetchTarget], resume: Callable[[Fetch], None]
    ) -> None:
        """`resume` is called when a parked fetch has waited long enough."""
        super().__init__(limits)
        self.limits = limits
        self.targets = targets
        self.partitions: list[Partition | None] = [None] * len(targets)
        self.results: list[Fetched] = [_NOT_READ] * len(targets)
        # Indexes of throttled targets. New data there does not end the wait.
        self.held_back: set[int] = set()
        self.is_cut_short = False  # There are more records, but no memory for them.
        self._resume = resume
        self.encode: Callable[[Any], Any] | None = None  # See `SessionRequest.encode`.

    def begun(self) -> None:
        """Called when every target was read once."""

    def response(self) -> Any:
        """Return the response, made of `results`. Called once."""
        return self.results

    def origin(self) -> Connection | None:
        """Return the connection on which the fetch came."""
        return cast("Connection | None", self.connection)

    def is_satisfied(self) -> bool:
        """True if the client does not want to wait for more records."""
        limits = self.limits
        return (
            limits.wait_ms_max <= 0 or self.size_bytes >= limits.size_bytes_min or self.is_cut_short
        )

    def has_missed(self, partition: Partition, index: int) -> bool:
        """True if the target's result is empty, although the partition has records for it now."""
        return (
            self.targets[index].fetch_offset < partition.readable_end(self.limits)
            and not len(self.results[index].records)
            and index not in self.held_back
            and index not in self.stale
        )

    def drop_records(self) -> None:
        """Drop ranges and large copies before a wait, and mark their targets to be read again.

        The wait may last for days. A range keeps a deleted segment on the disk, and a copy keeps
        memory from other clients.
        """
        drops_copies = self.limits.memory is not None and self.size_bytes > SMALL_READ_BYTES
        for index, result in enumerate(self.results):
            if isinstance(result.records, FileRange) or (drops_copies and len(result.records)):
                _release(self.limits, result.records)
                self.results[index] = _NOT_READ
                self.stale[index] = None

    def parked(self) -> None:
        self.size_bytes_awaited = self.limits.size_bytes_min
        for index, partition in enumerate(self.partitions):
            if partition is not None and index not in self.held_back:
                partition.fetch_waits(self)[self, index] = None

    def unparked(self) -> None:
        for index, partition in enumerate(self.partitions):
            if partition is not None:
                partition.fetch_waits(self).pop((self, index), None)

    def due(self) -> None:
        self._resume(self)


class FetchService:
    """The read side of a ReplicaManager."""

    def __init__(
        self,
        hosted: HostedPartitions,
        clock: Clock,
        isr_changes: IsrChanges,
        throttle: Throttle,
        on_storage_error: Callable[[Partition, Exception], object],
        *,
        selector: str | None = None,
    ) -> None:
        """`throttle` limits followers that are not in sync.

        `selector` is `replica.selector.class`.
        """
        self._hosted = hosted
        self._is_rack_aware = selector == RACK_AWARE_SELECTOR
        self._clock = clock
        self._isr_changes = isr_changes
        self._throttle = throttle
        self._on_storage_error = on_storage_error
        self._background = BackgroundTasks()
        self._joiners = Joiners(hosted, clock)
        self._archive_fetches: ArchiveFetches | None = None  # None without an archive.
        # How many more batches may be checked in the current pass over a fetch.
        self._checks_left = 0
        self._is_cut_short = False  # The current pass has left out records for lack of memory.
        self.turns = ReadTurns()
        self._checking = asyncio.Semaphore(CHECKED_PARTS_MAX)
        self.purgatory = FetchPurgatory(consumers_read_followers=self._is_rack_aware)
        # True if other brokers may lead its partitions by now.
        self.is_cut_off: Callable[[], bool] = lambda: False

    def use_archive(self, archive: ArchiveInterface) -> None:
        self._archive_fetches = ArchiveFetches(self._clock, archive)

    def abandon(self) -> None:
        self._joiners.abandon()

    async def close(self) -> None:
        """Answer all parked fetches and wait for open reads."""
        self.purgatory.close()
        await self._joiners.close()
        if self._archive_fetches is not None:
            await self._archive_fetches.close()
        await self._background.wait()

    # --- A whole fetch ---

    def serve(self, fetch: Fetch, *, waiter: Waiter | None = None) -> Any:
        """Return the response, or a future of it.

        If the fetch must wait, `waiter` is parked in its place, if given.
        """
        indexes = range(len(fetch.targets))
        # A session's fetch never has that many.
        if len(indexes) > PARTITIONS_PER_FETCH_MAX:
            fetch.future = asyncio.get_running_loop().create_future()
            self._background.spawn(self._read_in_slices(fetch, indexes, is_first_pass=True))
            return fetch.future

        must_respond, cold = self._read_all(fetch, indexes, now_ms=self._clock.monotonic_ms())
        fetch.begun()
        if cold:
            fetch.future = ColdRead()
            self._background.spawn(self._read_cold(fetch, cold))
        elif must_respond or fetch.is_satisfied() or not (fetch.targets or waiter):
            return fetch.response()
        else:
            fetch.future = asyncio.get_running_loop().create_future()
            self._park(fetch, waiter or fetch)
        return fetch.future

    def _park(self, fetch: Fetch, waiter: Waiter) -> None:
        if fetch.size_bytes:
            fetch.drop_records()
        wait_ms_max = fetch.limits.wait_ms_max
        if fetch.held_back:
            # New data does not wake a throttled partition, so answer when the throttle allows more.
            pause_ms = self._throttle.pause_ms(now_ms=self._clock.monotonic_ms())
            wait_ms_max = min(wait_ms_max, pause_ms)
        self.purgatory.park(waiter, fetch.future, wait_ms_max=wait_ms_max)

    async def _read_in_slices(
        self, fetch: Fetch, indexes: Sequence[int], *, is_first_pass: bool
    ) -> None:
        """Do the work of `serve` or `resume` for many targets. The fetch has its future already."""
        future = fetch.future
        assert future is not None
        must_respond = not is_first_pass
        cold: list[int] = []
        try:
            async for some in paced_chunks(indexes, TARGETS_PER_STEP):
                if future.done():
                    return
                is_due, some_cold = self._read_all(
                    fetch,
                    some,
                    size_bytes=fetch.size_bytes,
                    now_ms=self._clock.monotonic_ms() if is_first_pass else None,
                    has_reserved=bool(cold),
                )
                must_respond = must_respond or is_due
                cold += some_cold
        except Exception as error:
            future.set_exception(error)
            return

        if cold:
            await self._read_cold(fetch, cold)
        elif must_respond or fetch.is_satisfied():
            self._finish(fetch)
        else:
            self._park(fetch, fetch)
            await self._wake_if_changed(fetch)

    async def _wake_if_changed(self, fetch: Fetch) -> None:
        """Wake a parked fetch if a partition has changed between its read and the parking."""
        async for indexes in paced_chunks(range(len(fetch.targets)), PARTITIONS_PER_FETCH_MAX):
            for index in indexes:
                partition = fetch.partitions[index]
                if partition is not None and fetch.has_missed(partition, index):
                    fetch.stale[index] = None
                    self.purgatory.wake(fetch)

    def read_range(
        self, partition: Partition, limits: FetchLimits, target: FetchTarget
    ) -> Fetched | None:
        """Return a consumer's result if it is a large enough range of a local file.

        Otherwise return None. The caller then uses `serve`, which handles every case.
        """
        if target.fetch_offset < partition.log.segments.bases[0] or self.turns.is_used_up:
            return None
        self._checks_left = CHECKED_AT_ONCE_MAX
        try:
            result = self._read(partition, limits, target, 0, None)
        except (KafkaStorageError, StorageError) as error:
            self._failed(target, error)  # The disk may not report it a second time.
            return None
        except ApiError:
            return None
        if result is None:
            return None
        if not isinstance(result.records, FileRange) or len(result.records) < limits.size_bytes_min:
            _release(limits, result.records)
            return None
        asyncio.get_running_loop().call_soon(
            zero_copy.look_ahead, partition.log, target.fetch_offset, partition.high_watermark
        )
        return result

    def read_in_step(
        self, partition: Partition, target: FetchTarget, size_bytes_max: int
    ) -> Fetched | None:
        """Return the result for a follower that is in step: see `Partition.is_in_step`.

        Return None if records exist, but none can be read at once and within the size limit. The
        caller then uses `resume`, which handles every case.
        """
        log = partition.log
        if target.fetch_offset == log.log_end_offset:
            return partition.fetched(b"")
        if size_bytes_max <= 0:
            return None
        try:
            records = log.read(
                target.fetch_offset, size_bytes_max=size_bytes_max, end_offset=log.log_end_offset
            )
        except (ApiError, StorageError) as error:
            # Handle the error now. The caller reads again, but a disk may report it only once.
            self._failed(target, error)
            return None
        return partition.fetched(records) if records else None

    def resume(self, fetch: Fetch) -> None:
        """Read the partitions again that have changed while the fetch was parked, and answer it."""
        stale = sorted(fetch.stale)
        fetch.stale.clear()
        for index in stale:
            _release(fetch.limits, fetch.results[index].records)
            fetch.results[index] = _NOT_READ
        fetch.size_bytes = sum(len(result.records) for result in fetch.results)
        if len(stale) > PARTITIONS_PER_FETCH_MAX:
            self._background.spawn(self._read_in_slices(fetch, stale, is_first_pass=False))
            return
        _, cold = self._read_all(fetch, stale, size_bytes=fetch.size_bytes)
        if cold:
            self._background.spawn(self._read_cold(fetch, cold))
        else:
            self._finish(fetch)

    @staticmethod
    def _finish(fetch: Fetch) -> None:
        future = fetch.future
        if future is None or future.done():
            return
        response = fetch.response()
        try:
            future.set_result(response if fetch.encode is None else fetch.encode(response))
        except Exception as error:
            future.set_exception(error)

    def _read_all(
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
                result = self._failed(target, error)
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
                and self._is_held_back(partition, limits, target)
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

        Return None if the target needs the slow path, `_read_cold`. This is one function because it
        runs for each partition of each fetch.

        `has_reserved` is True if `size_bytes` includes room for cold targets.
        """
        leading = partition.leading
        # Fast path: most fetches reach the leader, and `_require` would add 0.15 µs.
        if (
            leading is None
            or target.leader_epoch not in (leading.leader_epoch, NO_LEADER_EPOCH)
            or partition.offline
            or not limits.reads_zstd
            or leading.is_suspended
        ):
            leading = self._require(partition, limits, target)
            if self._would_wait_in_vain(partition, limits, target):
                return Fetched(NotLeaderOrFollower.code)  # Without a hint, which may be stale.
        if self._is_rack_aware and leading is not None and limits.rack:
            nearest = self._nearest(leading, limits, target)
            if nearest != NO_NODE:
                return partition.fetched(b"")._replace(preferred_read_replica=nearest)

        # This comes before `note_progress`: the offset of a log that diverges must not move the
        # high watermark.
        diverging = partition.check_fetch(target)
        if diverging is not None:
            return partition.fetched(b"", diverging)
        # The offset is in range, but below the local log: its records are only in the archive.
        if target.fetch_offset < partition.log.local_start_offset:
            return _moved_to_archive(partition) if limits.replica_id >= 0 else None
        if limits.replica_id >= 0 and now_ms is not None:
            assert leading is not None
            self.note_progress(partition, leading, limits, target, now_ms)
        if partition.is_throttled_leader and self._is_held_back(partition, limits, target):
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
            and self.turns.is_used_up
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
            file_range = _read_zero_copy(partition, limits, target, size_bytes_max)
            if file_range is None:
                return None
            if len(file_range):
                if not self._is_range_ready(partition, limits, target, len(file_range)):
                    return None
                return self._fetched(partition, limits, file_range)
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
                self.turns.spend(copied_bytes)
        return result

    def _is_range_ready(
        self, partition: Partition, limits: FetchLimits, target: FetchTarget, size_bytes: int
    ) -> bool:
        """Return True if a range may be sent now. Otherwise `_load` has to check it."""
        if limits.replica_id >= 0:
            return True
        if not _is_checked(partition, limits):
            self.turns.spend(min(size_bytes, RANGE_COST_BYTES))
            return True
        if size_bytes > TURN_BYTES_MAX or not self._checks_left:
            return False
        self.turns.spend(size_bytes)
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
        needs_check = len(records) and _may_change_epoch(partition, target.fetch_offset)
        if needs_check and not self._is_intact(partition, target, records, checks_gaps=False):
            return None
        return self._fetched(partition, limits, records)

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
            is_checked = _is_checked(partition, limits)
            if is_checked and not self._is_intact(partition, target, records):
                return None
            if not has_record(records, target.fetch_offset):
                return None
            if _may_have_empty_batches(partition, target.fetch_offset):
                # Batches that were few enough to check at once are few enough to filter.
                if not is_checked and len(records) > FILTERED_AT_ONCE_BYTES_MAX:
                    return None
                return self._fetched(partition, limits, records)._replace(
                    records=at_once(without_empty_batches(records))
                )
        elif minimum_one_batch and _may_end_in_gap(partition, limits, target):
            return None
        return self._fetched(partition, limits, records)

    def _is_intact(
        self,
        partition: Partition,
        target: FetchTarget,
        records: Buffer,
        *,
        checks_gaps: bool = True,
    ) -> bool:
        """Return True if the batches were checked now. Otherwise `_load` has to decide."""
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

    async def _read_cold(self, fetch: Fetch, cold: Sequence[int]) -> None:
        """Read the cold targets, and then answer the fetch, even after an unexpected error."""
        try:
            archived = await self._read_local(fetch, cold)
            if archived:
                await self._read_archived(fetch, archived)
        except Exception:
            for index in cold:
                fetch.results[index] = Fetched(ErrorCode.unknown_server_error)
            self._finish(fetch)
            raise
        self._finish(fetch)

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
                is_full = self.turns.waiting_count > 0 and size_bytes >= TURN_BYTES_MAX
                if not is_full:
                    await self.turns.wait()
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
                self._require(partition, limits, target)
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
                    results[index] = self._failed(
                        target, self._error_if_gone(partition, log, target) or error
                    )
                    continue
            if limits.is_follower:
                results[index] = _moved_to_archive(partition)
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
            self._require(partition, limits, target)
        if limits.takes_ranges and not _needs_batches(partition, limits, target.fetch_offset):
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
            # Count it before the read, because other fetches go on while this one waits for a disk.
            self.turns.spend(reserved_bytes)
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
        leading = self._require(partition, limits, target)

        def require_unchanged() -> None:
            if (
                self._require(partition, limits, target) is not leading
                or partition.log is not log
                or log.segments.is_abandoned
            ):
                raise NotLeaderOrFollower(f"{partition.name} changed while it was read")

        file_range = _read_zero_copy(partition, limits, target, size_bytes_max)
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
                file_range = _read_zero_copy(partition, limits, target, size_bytes_max)
        if not file_range:
            return None

        if limits.replica_id < 0 and _is_checked(partition, limits):
            is_intact = await self._check_range(log, target.fetch_offset, len(file_range))
            require_unchanged()
            if not is_intact or _needs_batches(partition, limits, target.fetch_offset):
                return None
        elif limits.replica_id < 0:
            self.turns.spend(RANGE_COST_BYTES)
        return self._fetched(partition, limits, file_range)

    async def _check_range(self, log: Log, offset: Offset, size_bytes: int) -> bool:
        """Check the batches of a range in parts. Return False if the log has changed meanwhile.

        Raises RecordsDamaged, KafkaStorageError.
        """
        changes = log.segments.changes
        while size_bytes > 0:
            part_bytes = min(size_bytes, CHECKED_PART_BYTES)
            async with self._checking:
                checked_bytes, offset = await log.check_part(offset, size_bytes_max=part_bytes)
            self.turns.spend(max(checked_bytes, 1))
            if not checked_bytes or log.segments.changes != changes:
                return False
            size_bytes -= checked_bytes
            if size_bytes > 0:
                await self.turns.wait()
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
        leading = self._require(partition, limits, target)
        end_offset = partition.readable_end(limits)
        is_checked = _is_checked(partition, limits)
        read = log.read_checked if is_checked else log.read_cold
        if not limits.is_follower:
            read = partial(read_records, log, is_checked=is_checked)
        elif _may_change_epoch(partition, target.fetch_offset):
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
        if not limits.is_follower and _may_have_empty_batches(partition, target.fetch_offset):
            sent = await in_slices(without_empty_batches(records))
        if self._require(partition, limits, target) is not leading or (
            not limits.is_follower and end_offset > partition.high_watermark
        ):
            # What was read may have been truncated.
            raise NotLeaderOrFollower(f"{partition.name} changed while it was read")
        # Look up the aborted transactions with the unfiltered records: that uses their size in the
        # log.
        return self._fetched(partition, limits, records)._replace(records=sent)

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
                fetch.results[index] = self._failed(target, error)
            elif isinstance(error, ObjectDamaged):
                fetch.results[index] = Fetched(ErrorCode.corrupt_message)
            else:
                fetch.results[index] = Fetched(KafkaStorageError.code)

    # --- One target ---

    @staticmethod
    def _require(
        partition: Partition, limits: FetchLimits, target: FetchTarget
    ) -> LeaderState | None:
        """Return the leader's state, or None if a consumer reads from a follower.

        Raises what Partition.require_leader does; UnsupportedCompressionType if the client is too
        old for zstd.
        """
        if not limits.reads_zstd and partition.log.config.compression_type == "zstd":
            raise UnsupportedCompressionType(
                f"{partition.name} is compressed with zstd, "
                "which this version of Fetch does not know"
            )
        if limits.rack is None:
            return partition.require_leader(target.leader_epoch)
        return partition.require_reader(target.leader_epoch)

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

    def note_progress(
        self,
        partition: Partition,
        leading: LeaderState,
        limits: FetchLimits,
        target: FetchTarget,
        now_ms: int,
    ) -> None:
        """Record that a follower has all records below its fetch offset.

        This may move the high watermark, and the follower may join the ISR.
        """
        brokers = self._hosted.image.brokers
        if leading.record_fetch(
            limits.replica_id,
            fetch_offset=target.fetch_offset,
            log_start_offset=target.log_start_offset,
            broker_epoch=limits.replica_epoch,
            leader_end_offset=partition.log.log_end_offset,
            now_ms=now_ms,
            brokers=brokers,
        ):
            partition.advance_high_watermark(now_ms=now_ms, brokers=brokers)
        if len(leading.isr) < len(leading.replicas):
            self.expand_isr(partition)
            if limits.replica_id not in leading.isr:
                self._joiners.watch(partition)
        if partition.retained_replicas:
            self._isr_changes.confirm_flush(partition)
        if partition.delete_waits.heap:
            partition.low_watermark_moved(brokers)

    def expand_isr(self, partition: Partition) -> None:
        """Ask the controller to add the followers that have caught up."""
        leading = partition.leading
        if leading is None:
            return
        hosted = self._hosted
        change = leading.propose_expansion(
            hosted.image.brokers,
            log_start_offset=partition.log.log_start_offset,
            own_broker_epoch=hosted.own_broker_epoch,
            min_insync_replicas=partition.min_insync_replicas,
        )
        if change is not None:
            self._isr_changes.submit(partition, change)

    def _is_held_back(self, partition: Partition, limits: FetchLimits, target: FetchTarget) -> bool:
        """True if there is data, but this follower is out of sync and the throttle is exceeded."""
        if not _is_catching_up(partition, limits):
            return False
        return (
            target.fetch_offset < partition.log.log_end_offset
            and self._throttle.pause_ms(now_ms=self._clock.monotonic_ms()) > 0
        )

    def _fetched(self, partition: Partition, limits: FetchLimits, records: Records) -> Fetched:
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

    def _failed(self, target: FetchTarget, error: ApiError | StorageError) -> Fetched:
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


def _release(limits: FetchLimits, records: Records) -> None:
    """Return the memory of records that are not going to be sent."""
    if limits.memory is not None and len(records) and not isinstance(records, FileRange):
        limits.memory.add_response(-len(records))


def _is_checked(partition: Partition, limits: FetchLimits) -> bool:
    """True if a consumer must get only batches that this broker has checked."""
    return limits.isolation is not READ_UNCOMMITTED or partition.is_read_checked


def _is_copy_cheaper(partition: Partition, limits: FetchLimits, size_bytes_max: int) -> bool:
    """True if the first records of a response should be copied, although they could be a range.

    A checked or encrypted range is read anyway. While the copy is in the processor's cache, sending
    it saves a quarter of the CPU time. That is worth its memory if no other client needs any.
    """
    return (
        size_bytes_max <= CHECKED_PART_BYTES
        and (limits.is_encrypted or _is_checked(partition, limits))
        and limits.memory is not None
        and limits.memory.is_alone()
    )


def _may_change_epoch(partition: Partition, offset: Offset) -> bool:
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


def _needs_batches(partition: Partition, limits: FetchLimits, offset: Offset) -> bool:
    """True if the broker may have to change what it reads, so that it can't use zero-copy."""
    if limits.replica_id >= 0:
        return _may_change_epoch(partition, offset)
    if _is_checked(partition, limits) and partition.log.damage.replay_offset is not None:
        return True  # See `decided_part`.
    return _may_have_empty_batches(partition, offset)


def _read_zero_copy(
    partition: Partition, limits: FetchLimits, target: FetchTarget, size_bytes_max: int
) -> Records | None:
    """Return the records as a range of their file.

    Return b"" if they can't be sent with zero-copy, and None if they are cold.
    """
    offset = target.fetch_offset
    end_offset = partition.readable_end(limits)
    if _needs_batches(partition, limits, offset):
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


def _may_have_empty_batches(partition: Partition, offset: Offset) -> bool:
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


def _may_end_in_gap(partition: Partition, limits: FetchLimits, target: FetchTarget) -> bool:
    """True if an empty read may be due to a compaction gap that the consumer must skip."""
    return partition.log.config.compacts and target.fetch_offset < partition.readable_end(limits)


def _moved_to_archive(partition: Partition) -> Fetched:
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
