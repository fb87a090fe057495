"""Reads the partitions of consumers' fetches whose records are only in the archive.

A read outlives its fetch, and the next fetch from the same offset takes its result. So a consumer
that keeps fetching makes progress however slow the archive is, and however short the time that its
fetches wait. Reads begin in the order in which they were asked for, when there is memory for their
results.

A fetch that also has local records hardly waits for the archive. The exception is a consumer that
has paused, because results that it leaves behind may be dropped before its next fetch.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from raftlog.background import BackgroundTasks, OccasionalWork
from raftlog.broker.replication.partitions.archive_interface import (
    READ_BYTES_MAX,
    ArchivedRecords,
    ArchiveInterface,
)
from raftlog.broker.replication.partitions.partition import Partition
from raftlog.broker.replication.partitions.reads import (
    Connection,
    Fetched,
    FetchLimits,
    FetchTarget,
    Isolation,
)
from raftlog.environment import Clock
from raftlog.errors import ApiError, NotLeaderOrFollower, StoreError
from raftlog.ids import Offset, TopicPartition
from raftlog.slices import Turns
from raftlog.storage.log.log import Log

READS_PER_FETCH_MAX: Final = 16
# So many reads hold memory at the same time: each takes at least this share of it.
READS_MAX: Final = 32
# One turn of the event loop sends one such response. Many become ready at once.
LARGE_RESPONSE_BYTES: Final = 512 * 1024
# A fetch that has local records waits no longer for the archive, unless its consumer has paused.
WAIT_WITH_LOCAL_MS: Final = 10
PAUSE_SHARE: Final = 0.25  # Then it may wait for this share of the pause.
# Before a response that has only errors of the archive. Some clients ask again at once.
ERROR_PAUSE_MS: Final = 250
KEEP_MS: Final = 60_000  # A read is dropped if no fetch has asked for it for this time.
# The same while other reads wait for memory, and for an error, whose cause may have ended.
KEEP_CROWDED_MS: Final = 2000


class _Key(NamedTuple):
    """What a fetch asks of one partition, and the state of the log for which the result is right."""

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
    # New reads begin at this target: after those that have just failed, which would otherwise hide
    # the others.
    first_index: int = 0
    # These come first, before the cache drops the rest of their blocks.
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
        """Put the records that are ready in time into the results of a fetch, and return the
        errors.

        Both are by the index of the target.

        Results that an earlier fetch has left are answered at once, and come before local records.
        Otherwise the order of the targets decides what fits. So local and remote partitions take
        turns.
        """
        is_committed, now_ms = (
            limits.isolation is Isolation.READ_COMMITTED,
            self._clock.monotonic_ms(),
        )
        keys = {
            index: _Key(
                each,
                each.log,
                each.rewind_count,
                target.fetch_offset,
                min(target.size_bytes_max, limits.size_bytes_max),
                is_committed,
            )
            for index, (each, target) in wanted.items()
        }
        reads = {
            index: read for index, key in keys.items() if (read := self._reads.get(key)) is not None
        }
        for read in reads.values():
            read.asked_ms = now_ms
        consumer = self._consumer_of(connection, now_ms)
        local = [index for index, result in enumerate(results) if len(result.records)]
        if any(read.result is not None for read in reads.values()):
            order = [*reads, *local]
        else:
            self._add_reads(reads, keys, limits, consumer)
            pause_ms = now_ms - consumer.asked_ms
            # After another such pause, what this fetch leaves behind may be gone.
            has_paused = pause_ms >= KEEP_CROWDED_MS
            wait_with_local_ms = int(pause_ms * PAUSE_SHARE) if has_paused else WAIT_WITH_LOCAL_MS
            await self._wait(
                reads.values(),
                min(self._archive.fetch_wait_ms, wait_with_local_ms)
                if local
                else self._archive.fetch_wait_ms,
            )
            if has_paused:
                self._give_way(reads.values())
            order = sorted([*reads, *local])
        if (
            sum(
                len(read.result.batches)
                for read in reads.values()
                if isinstance(read.result, ArchivedRecords)
            )
            >= LARGE_RESPONSE_BYTES
        ):
            await self._large_responses.wait()
        errors = self._take(results, reads, order, limits.size_bytes_max)
        consumer.asked_ms, consumer.first_index = (
            self._clock.monotonic_ms(),
            max(errors, default=-1) + 1,
        )
        for read in reads.values():
            if isinstance(read.result, ArchivedRecords) and read.result.is_next_cached:
                consumer.cached.add(read.key.partition.name)
            else:
                consumer.cached.discard(read.key.partition.name)
        if any(isinstance(error, StoreError) for error in errors.values()) and not any(
            len(results[index].records) for index in order
        ):
            await asyncio.sleep(ERROR_PAUSE_MS / 1000)
        return errors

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
        for index, key in sorted(
            keys.items(),
            key=lambda item: (
                item[1].partition.name not in consumer.cached,
                item[0] < consumer.first_index,
            ),
        ):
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
        """Wait for a result, and for the reads that are running.

        The others may need the memory of these results.
        """
        changed = asyncio.Event()
        for read in reads:
            read.fetches.append(changed)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1000):
                    while not self._is_closed and (
                        any(read.is_running for read in reads)
                        or all(read.result is None for read in reads)
                    ):
                        await changed.wait()
                        changed.clear()
        finally:
            for read in reads:
                read.fetches.remove(changed)
                read.asked_ms = self._clock.monotonic_ms()

    def _give_way(self, reads: Collection[_Read]) -> None:
        """Let the reads of a consumer that pauses expire at once in a crowd.

        Otherwise such reads keep all memory from the fetches that wait.
        """
        for read in reads:
            read.asked_ms -= KEEP_CROWDED_MS
            if read in self._queue and not read.fetches:
                self._drop(read)

    def _take(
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
                partition, log, rewind_count = read.key[:3]
                if (
                    partition.log is not log
                    or partition.rewind_count != rewind_count
                    or log.segments.is_abandoned
                ):
                    errors[index] = NotLeaderOrFollower(
                        f"{partition.name} changed while it was read"
                    )
                elif not isinstance(read.result, ArchivedRecords):
                    errors[index] = read.result
                elif size_bytes and len(read.result.batches) > min(
                    read.key.size_bytes_max, size_bytes_max - size_bytes
                ):
                    continue
                else:
                    results[index] = partition.fetched(read.result.batches)._replace(
                        aborted=read.result.aborted
                    )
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
                self._held_bytes -= read.room_bytes
                read.room_bytes, self._queue[read] = found.needed_bytes, None
            else:
                read.result = found
        except (ApiError, StoreError) as error:
            # Their frames have `read`, which would be a cycle, and blocks.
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
            await asyncio.sleep(KEEP_CROWDED_MS / 4000)
            now_ms, keep_ms = (
                self._clock.monotonic_ms(),
                KEEP_CROWDED_MS if self._queue else KEEP_MS,
            )
            for read in [
                read for read in self._reads.values() if not read.fetches and not read.is_running
            ]:
                if now_ms - read.asked_ms > (
                    KEEP_CROWDED_MS if isinstance(read.result, Exception) else keep_ms
                ):
                    self._drop(read)
            self._begin_queued()


def _wake(read: _Read) -> None:
    for changed in read.fetches:
        changed.set()
