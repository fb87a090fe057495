"""Reads the partitions of consumers' fetches whose records are only in the archive.

A read outlives its fetch, and the next fetch from the same offset takes its result. So a consumer
that keeps fetching makes progress however slow the archive is, and however short the time that its
fetches wait. Reads begin in the order in which they were asked for, when there is memory for their
results.

A fetch that also has local records waits only briefly for the archive. The exception is a consumer
that has paused, because results that it leaves behind may be dropped before its next fetch.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftlog.base.background import BackgroundTasks, OccasionalWork
from raftlog.base.environment import Clock, FileRange
from raftlog.base.errors import ApiError, NotLeaderOrFollower, StoreError
from raftlog.base.ids import Offset, TopicPartition
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.slices import Turns
from raftlog.node.broker.replication.partitions.archive_interface import (
    READ_BYTES_MAX,
    ArchivedRecords,
    ArchiveInterface,
)
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import (
    Connection,
    Fetched,
    FetchLimits,
    Isolation,
    ResponseMemory,
)
from raftlog.node.storage.log.log import Log

READS_PER_FETCH_MAX: Final = 16
# At most this many reads hold memory at the same time: each reserves at least this share of it.
READS_MAX: Final = 32
# Only one response of this size is sent in each turn of the event loop, because many become ready
# at once.
LARGE_RESPONSE_BYTES: Final = 512 * 1024
# How long a fetch that has local records waits for the archive, unless its consumer has paused.
WAIT_WITH_LOCAL_MS: Final = 10
# If its consumer has paused, the fetch may wait for this share of the pause.
PAUSE_SHARE: Final = 0.25
# The delay of a response with an error of the archive and no records. Some clients retry at once.
ERROR_PAUSE_MS: Final = 250
KEEP_MS: Final = 60_000  # A read is dropped if no fetch has asked for it for this time.
# Replaces KEEP_MS while other reads wait for memory, and for an error, whose cause may have ended.
KEEP_UNDER_PRESSURE_MS: Final = 2000


class _Key(NamedTuple):
    """What a fetch asks of one partition, and the state of the log that the result is valid for."""

    partition: Partition
    log: Log
    rewind_count: int
    offset: Offset
    size_bytes_max: int
    is_committed: bool


@dataclass(eq=False)
class _Read:
    """A read is queued, then running, and then it has a result.

    It holds `room_bytes` of memory from when it leaves the queue.
    """

    key: _Key
    end_offset: Offset
    room_bytes: int
    asked_ms: int
    is_running: bool = False
    result: ArchivedRecords | ApiError | StoreError | None = None
    fetches: list[asyncio.Event] = field(default_factory=list)  # One for each fetch that waits.


@dataclass
class _Consumer:
    """What the earlier fetches of a connection mean for its next one."""

    asked_ms: int
    # New reads begin at this target, which follows those that have just failed. The failing
    # partitions would otherwise starve the others.
    first_index: int = 0
    # Partitions whose next read is in the block cache. They are read first, before it is evicted.
    cached: set[TopicPartition] = field(default_factory=set)


class ArchiveFetches:
    """The reads of all consumers of a broker.

    Together they hold `ArchiveInterface.results_bytes_max`, or one batch that is larger.
    """

    def __init__(self, clock: Clock, archive: ArchiveInterface) -> None:
        self._clock = clock
        self._archive = archive
        self._reads: dict[_Key, _Read] = {}
        self._queue: OrderedDict[_Read, None] = OrderedDict()
        self._consumers: dict[Connection, _Consumer] = {}
        self._held_bytes = 0
        self._large_responses = Turns()
        self._tasks = BackgroundTasks()
        self._expiry = OccasionalWork(self._expire, "dropping unused reads from the archive")
        self._is_closed = False

    async def close(self) -> None:
        """End all reads, and the waits of their fetches."""
        self._is_closed = True
        self._queue.clear()
        self._tasks.cancel()
        for read in self._reads.values():
            _wake(read)
        await self._expiry.close()
        await self._tasks.wait()

    # --- One fetch ---

    async def fill(
        self,
        results: list[Fetched],
        limits: FetchLimits,
        wanted: Mapping[int, tuple[Partition, FetchTarget]],
        connection: Connection | None,
    ) -> dict[int, ApiError | StoreError]:
        """Put the records that are ready in time into `results`, and return the errors.

        `results`, `wanted` and the errors are all indexed by the position of the target in the
        fetch.

        Results that an earlier fetch has left are answered at once, and come before local records.
        Otherwise the order of the targets decides what fits. So local and archived partitions take
        turns.
        """
        now_ms = self._clock.monotonic_ms()
        keys = {
            index: _key_of(partition, target, limits)
            for index, (partition, target) in wanted.items()
        }
        reads = {index: self._reads[key] for index, key in keys.items() if key in self._reads}
        for read in reads.values():
            read.asked_ms = now_ms
        consumer = self._consumer_of(connection, now_ms)
        local = [index for index, result in enumerate(results) if len(result.records)]

        if any(read.result is not None for read in reads.values()):
            order = [*reads, *local]
        else:
            self._add_reads(reads, keys, limits, consumer)
            pause_ms = now_ms - consumer.asked_ms
            await self._wait_for_archive(reads.values(), pause_ms, has_local=bool(local))
            order = sorted([*reads, *local])

        if _ready_bytes(reads.values()) >= LARGE_RESPONSE_BYTES:
            await self._large_responses.wait()
        if limits.memory is None or not _ready_bytes(reads.values()):
            errors = self._fill_response(results, reads, order, limits.size_bytes_max)
        else:
            errors = await self._fill_within(limits.memory, results, reads, order, limits)
        self._remember_fetch(consumer, reads.values(), errors)

        has_store_error = any(isinstance(error, StoreError) for error in errors.values())
        if has_store_error and not any(len(results[index].records) for index in order):
            await asyncio.sleep(ERROR_PAUSE_MS / 1000)
        return errors

    async def _fill_within(
        self,
        memory: ResponseMemory,
        results: list[Fetched],
        reads: Mapping[int, _Read],
        order: list[int],
        limits: FetchLimits,
    ) -> dict[int, ApiError | StoreError]:
        """As `_fill_response`, but only with as many records as the connection gets memory for."""
        local_bytes = sum(len(result.records) for result in results)
        copied_bytes = _copied_bytes(results)
        # The first records of a response must get their turn, however short memory is.
        ready = [index for index in order if index not in reads or reads[index].result is not None]
        needed_bytes = _ready_bytes([reads[index] for index in ready[:1] if index in reads])
        # Their results stay counted here until the response has them.
        with _awaited(reads.values()):
            room_bytes = await memory.reserve_response(
                _ready_bytes(reads.values()), needed_bytes=needed_bytes
            )
        size_bytes_max = min(limits.size_bytes_max, local_bytes + room_bytes)
        errors = self._fill_response(results, reads, order, size_bytes_max)
        memory.add_response(_copied_bytes(results) - copied_bytes - room_bytes)
        return errors

    async def _wait_for_archive(
        self, reads: Collection[_Read], pause_ms: int, *, has_local: bool
    ) -> None:
        """Wait as long as this fetch may. `pause_ms` is the time since the previous fetch."""
        # After another pause of this length, the results that this fetch leaves may be gone.
        has_paused = pause_ms >= KEEP_UNDER_PRESSURE_MS
        wait_ms = self._archive.fetch_wait_ms
        if has_local:
            wait_with_local_ms = int(pause_ms * PAUSE_SHARE) if has_paused else WAIT_WITH_LOCAL_MS
            wait_ms = min(wait_ms, wait_with_local_ms)
        await self._wait(reads, wait_ms)
        if has_paused:
            self._expire_early(reads)

    def _remember_fetch(
        self, consumer: _Consumer, reads: Collection[_Read], failed_indexes: Collection[int]
    ) -> None:
        """Note which partitions the consumer's next fetch should read first."""
        consumer.asked_ms = self._clock.monotonic_ms()
        consumer.first_index = max(failed_indexes, default=-1) + 1
        for read in reads:
            if isinstance(read.result, ArchivedRecords) and read.result.is_next_cached:
                consumer.cached.add(read.key.partition.name)
            else:
                consumer.cached.discard(read.key.partition.name)

    def _consumer_of(self, connection: Connection | None, now_ms: int) -> _Consumer:
        if connection is None:
            return _Consumer(now_ms)
        if connection not in self._consumers:
            self._consumers[connection] = _Consumer(now_ms)
            connection.on_close(partial(self._forget, connection))
        return self._consumers[connection]

    def _forget(self, connection: Connection) -> None:
        del self._consumers[connection]

    def _add_reads(
        self,
        reads: dict[int, _Read],
        keys: Mapping[int, _Key],
        limits: FetchLimits,
        consumer: _Consumer,
    ) -> None:
        """Ask for further partitions, until their records could fill a response."""
        left_bytes = limits.size_bytes_max - sum(read.key.size_bytes_max for read in reads.values())

        def priority(index: int) -> tuple[bool, bool]:
            return keys[index].partition.name not in consumer.cached, index < consumer.first_index

        for index in sorted(keys, key=priority):
            key = keys[index]
            if len(reads) >= READS_PER_FETCH_MAX or (reads and left_bytes <= 0) or self._is_closed:
                break
            if key not in self._reads:  # A fetch may also name a partition twice.
                room_bytes = max(
                    min(key.size_bytes_max, READ_BYTES_MAX),
                    self._archive.results_bytes_max // READS_MAX,
                )
                read = reads[index] = self._reads[key] = _Read(
                    key, key.partition.readable_end(limits), room_bytes, self._clock.monotonic_ms()
                )
                self._queue[read] = None
                left_bytes -= key.size_bytes_max
        self._expiry.wake()
        self._begin_queued()

    async def _wait(self, reads: Collection[_Read], wait_ms: int) -> None:
        """Wait until one read has a result, and none is running.

        Queued reads are not awaited, because they may need the memory that these results hold.
        """
        try:
            with _awaited(reads) as changed, suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    while not self._is_closed and (
                        any(read.is_running for read in reads)
                        or all(read.result is None for read in reads)
                    ):
                        await changed.wait()
                        changed.clear()
        finally:
            for read in reads:
                read.asked_ms = self._clock.monotonic_ms()

    def _expire_early(self, reads: Collection[_Read]) -> None:
        """Let the reads of a pausing consumer expire as soon as other reads wait for memory.

        Otherwise such reads could hold all the memory while other fetches wait.
        """
        for read in reads:
            read.asked_ms -= KEEP_UNDER_PRESSURE_MS
            if read in self._queue and not read.fetches:
                self._drop(read)

    def _fill_response(
        self,
        results: list[Fetched],
        reads: Mapping[int, _Read],
        order: list[int],
        size_bytes_max: int,
    ) -> dict[int, ApiError | StoreError]:
        """Fill the response in this order.

        Only the first records may exceed the limits (KIP-74). A result that does not fit stays.
        """
        errors: dict[int, ApiError | StoreError] = {}
        size_bytes = 0
        for index in order:
            if (read := reads.get(index)) is None:
                if size_bytes and size_bytes + len(results[index].records) > size_bytes_max:
                    results[index] = results[index]._replace(records=b"", aborted=())
            elif read.result is not None:
                partition = read.key.partition
                room_bytes = min(read.key.size_bytes_max, size_bytes_max - size_bytes)
                if _is_outdated(read.key):
                    errors[index] = NotLeaderOrFollower(
                        f"{partition.name} changed while it was read"
                    )
                elif not isinstance(read.result, ArchivedRecords):
                    errors[index] = read.result
                elif size_bytes and len(read.result.batches) > room_bytes:
                    continue
                else:
                    fetched = partition.fetched(read.result.batches)
                    results[index] = fetched._replace(aborted=read.result.aborted)
                self._drop(read)
            size_bytes += len(results[index].records)
        self._begin_queued()
        return errors

    # --- The reads ---

    def _begin_queued(self) -> None:
        while self._queue:
            read = next(iter(self._queue))
            if (
                self._held_bytes
                and self._held_bytes + read.room_bytes > self._archive.results_bytes_max
            ):
                return
            del self._queue[read]
            self._held_bytes += read.room_bytes
            read.is_running = True
            self._tasks.spawn(
                self._run(read), name=f"reading {read.key.partition.name} from the archive"
            )

    async def _run(self, read: _Read) -> None:
        key = read.key
        try:
            found = await self._archive.read(
                key.partition,
                key.offset,
                size_bytes_max=key.size_bytes_max,
                batch_bytes_max=read.room_bytes,
                end_offset=read.end_offset,
                is_committed=key.is_committed,
            )
            if found.needed_bytes:
                # The first batch is larger than the reserved memory. Queue the read for more.
                self._held_bytes -= read.room_bytes
                read.room_bytes = found.needed_bytes
                self._queue[read] = None
            else:
                read.result = found
        except (ApiError, StoreError) as error:
            # The frames of the tracebacks refer to `read` and to blocks of the archive. Keeping
            # them would make a reference cycle that holds this memory.
            error.__traceback__ = error.__context__ = error.__cause__ = None
            read.result = error
        read.is_running = False
        _wake(read)
        self._begin_queued()

    def _drop(self, read: _Read) -> None:
        """Forget a read that is not running.

        Another fetch that has shared it may have done so already.
        """
        if self._reads.get(read.key) is read:
            del self._reads[read.key]
            self._queue.pop(read, None)
            if read.result is not None:
                self._held_bytes -= read.room_bytes

    async def _expire(self) -> None:
        """Drop the reads of consumers that have left, or that continue at another offset."""
        while self._reads:
            await asyncio.sleep(KEEP_UNDER_PRESSURE_MS / 4000)
            now_ms = self._clock.monotonic_ms()
            keep_ms = KEEP_UNDER_PRESSURE_MS if self._queue else KEEP_MS
            unused = [
                read for read in self._reads.values() if not read.fetches and not read.is_running
            ]
            for read in unused:
                age_ms_max = (
                    KEEP_UNDER_PRESSURE_MS if isinstance(read.result, Exception) else keep_ms
                )
                if now_ms - read.asked_ms > age_ms_max:
                    self._drop(read)
            self._begin_queued()


def _key_of(partition: Partition, target: FetchTarget, limits: FetchLimits) -> _Key:
    return _Key(
        partition=partition,
        log=partition.log,
        rewind_count=partition.rewind_count,
        offset=target.fetch_offset,
        size_bytes_max=min(target.size_bytes_max, limits.size_bytes_max),
        is_committed=limits.isolation is Isolation.READ_COMMITTED,
    )


def _is_outdated(key: _Key) -> bool:
    """True if the log was moved, rewound or removed since the read was requested."""
    return (
        key.partition.log is not key.log
        or key.partition.rewind_count != key.rewind_count
        or key.log.segments.is_abandoned
    )


@contextmanager
def _awaited(reads: Collection[_Read]) -> Iterator[asyncio.Event]:
    """Keep reads from expiring. The event is set whenever one of them ends."""
    changed = asyncio.Event()
    for read in reads:
        read.fetches.append(changed)
    try:
        yield changed
    finally:
        for read in reads:
            read.fetches.remove(changed)


def _copied_bytes(results: Collection[Fetched]) -> int:
    return sum(
        len(result.records) for result in results if not isinstance(result.records, FileRange)
    )


def _ready_bytes(reads: Collection[_Read]) -> int:
    return sum(
        len(read.result.batches) for read in reads if isinstance(read.result, ArchivedRecords)
    )


def _wake(read: _Read) -> None:
    for changed in read.fetches:
        changed.set()
