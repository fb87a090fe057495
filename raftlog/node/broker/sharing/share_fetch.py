"""Serves one fetch of a member: acquires the next records, or waits until there are some."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.base.environment import Buffer, in_memory
from raftlog.base.errors import ApiError, OffsetOutOfRange, error_for
from raftlog.base.ids import Offset
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.base.slices import paced
from raftlog.node.broker.replication.partitions.read_types import (
    Fetched,
    FetchLimits,
    Isolation,
    ResponseMemory,
)
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing.decoded_batches import DecodedBatches
from raftlog.node.broker.sharing.leader import SharePartitionLeader
from raftlog.node.core.sharing.records_in_flight import Acquired

LOADING_PAUSE_S: Final = 0.1
# A limit for one attempt, because a long aborted transaction has no records for members.
READS_WITHOUT_RECORDS_MAX: Final = 100


class ShareFetch(Struct, frozen=True, kw_only=True):
    """The parameters of a member's fetch.

    With `is_strict`, the member gets at most `count_max` records, even if a batch has more.
    """

    member: str
    wait_ms_max: int
    size_bytes_min: int
    size_bytes_max: int
    count_max: int
    is_strict: bool = False
    memory: ResponseMemory | None = None  # The records that are read are charged to it.
    is_ended: Callable[[], bool] = lambda: False  # True once the member wants no more records.


class Delivered(NamedTuple):
    """The result of one share partition."""

    acquired: Acquired | None
    error: ApiError | None = None


Results = Mapping[SharePartitionLeader, Delivered]


async def serve(
    fetch: ShareFetch,
    partitions: Sequence[SharePartitionLeader],
    replicas: ReplicaManager,
    decoded: DecodedBatches,
) -> Results:
    """Return the records that the member gets, and errors.

    Wait until there is a record or an error, for at most the fetch's `wait_ms_max`.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + fetch.wait_ms_max / 1000
    while True:
        if fetch.is_ended():
            for partition in partitions:
                partition.wake()  # This fetch may have been woken for a record.
            return {}
        is_last = loop.time() >= deadline_s
        missing_bytes = 0
        if not is_last and fetch.size_bytes_min > 1:
            missing_bytes = await _missing_bytes(fetch, partitions, replicas)
        if missing_bytes > 0:
            # The records of a share partition that is loading are not counted, so check again soon.
            is_loading = any(partition.records is None for partition in partitions)
            until_s = min(deadline_s, loop.time() + LOADING_PAUSE_S) if is_loading else deadline_s
            await _wait_for_bytes(partitions, missing_bytes, until_s)
            continue

        try:
            results = await _take(fetch, partitions, replicas, decoded)
        finally:
            for partition in partitions:
                partition.wake()  # The next waiting fetch may acquire what is left.
        if results or is_last:
            return results
        await _wait(fetch.member, partitions, deadline_s)


async def _wait(member: str, partitions: Sequence[SharePartitionLeader], deadline_s: float) -> None:
    """Return when one of the share partitions may have something, or at the deadline."""
    loop = asyncio.get_running_loop()
    woken: asyncio.Future[None] = loop.create_future()
    timer = loop.call_at(deadline_s, _end, woken)
    try:
        async for partition in paced(partitions):
            if woken.done():
                break
            partition.wait(woken, member)
        await woken
    except asyncio.CancelledError:
        for partition in partitions:
            partition.stop_waiting(woken)
            partition.wake()  # This fetch may have been woken already, so wake the next one.
        raise
    finally:
        timer.cancel()
        for partition in partitions:
            partition.stop_waiting(woken)


async def _wait_for_bytes(
    partitions: Sequence[SharePartitionLeader], size_bytes: int, deadline_s: float
) -> None:
    """Return when one of the partitions has `size_bytes` more bytes, or at the deadline."""
    woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    timer = asyncio.get_running_loop().call_at(deadline_s, _end, woken)
    parked: list[asyncio.Future[None]] = []
    try:
        async for partition in paced(partitions):
            watch = partition.watch(lambda: _end(woken), size_bytes=size_bytes)
            parked.append(watch)
        await woken
    finally:
        timer.cancel()
        for one in parked:
            one.cancel()


def _end(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


async def _take(
    fetch: ShareFetch,
    partitions: Sequence[SharePartitionLeader],
    replicas: ReplicaManager,
    decoded: DecodedBatches,
) -> dict[SharePartitionLeader, Delivered]:
    results: dict[SharePartitionLeader, Delivered] = {}
    held_bytes = _held_bytes(fetch)
    count_left = fetch.count_max
    bytes_left = fetch.size_bytes_max
    async for partition in paced(partitions):
        if count_left <= 0 or (bytes_left <= 0 and results):
            break
        try:
            acquired = await _take_from(
                partition,
                fetch,
                replicas,
                decoded,
                count_max=count_left,
                size_bytes_max=bytes_left,
                has_others=count_left < fetch.count_max,
            )
        except ApiError as error:
            results[partition] = Delivered(None, error)
            continue
        finally:
            _hold_only(fetch, held_bytes + fetch.size_bytes_max - bytes_left)
        if acquired is not None:
            results[partition] = Delivered(acquired)
            count_left -= acquired.record_count
            bytes_left -= len(acquired.batches)
            _hold_only(fetch, held_bytes + fetch.size_bytes_max - bytes_left)
            if _is_nearly_given_up(partition, acquired):
                break  # A member may fail a whole response because of one bad record.
    return results


def _held_bytes(fetch: ShareFetch) -> int:
    return 0 if fetch.memory is None else fetch.memory.response_bytes


def _hold_only(fetch: ShareFetch, size_bytes: int) -> None:
    """Set the memory that the response holds. Not all records that are read are delivered."""
    if fetch.memory is not None:
        fetch.memory.add_response(size_bytes - fetch.memory.response_bytes)


def _is_nearly_given_up(partition: SharePartitionLeader, acquired: Acquired) -> bool:
    """Return True if a record has come again, for one of its last two attempts.

    This decides whether other partitions may follow it in a response. Whether they may precede it
    depends on whether it is throttled: see `RecordsInFlight._take`.
    """
    attempt = max(count for _, _, count in acquired.ranges)
    return attempt > 1 and attempt >= partition.config().rules.deliveries_max - 1


async def _take_from(
    partition: SharePartitionLeader,
    fetch: ShareFetch,
    replicas: ReplicaManager,
    decoded: DecodedBatches,
    *,
    count_max: int,
    size_bytes_max: int,
    has_others: bool,
) -> Acquired | None:
    """Deliver the next records of one share partition, or return None. Raises ApiError."""
    held_bytes = _held_bytes(fetch)
    for _ in range(READS_WITHOUT_RECORDS_MAX):
        if not partition.is_current:
            raise partition.not_current()
        offset = partition.next_offset(fetch.member)
        if offset is None:
            return None
        log = partition.partition.log
        changes = log.segments.changes
        fetched = await decoded.read(partition, offset, count_max) if fetch.is_strict else None
        is_kept = fetched is not None
        if fetched is None:
            wanted_bytes = min(partition.bytes_for(count_max), size_bytes_max)
            is_checked_by_read = partition.config().isolation is Isolation.READ_COMMITTED
            _hold_only(fetch, held_bytes)  # Release the read of the last round.
            fetched = await read_log(
                partition, replicas, offset, size_bytes_max=wanted_bytes, memory=fetch.memory
            )
            if not len(fetched.records):
                return None
            if not is_checked_by_read:
                await _check(partition, in_memory(fetched.records), offset)
        # The leadership or the log may have changed during the read and the check.
        if not partition.is_current:
            raise partition.not_current()
        if partition.partition.log is not log or log.segments.changes != changes:
            continue  # The check proves nothing if segments have changed since the read began.
        if fetch.is_strict and not is_kept and decoded.keep(partition, fetched, offset, count_max):
            continue  # The next round cuts the records from that batch.
        acquired = partition.acquire(
            fetched,
            fetch.member,
            offset=offset,
            count_max=count_max,
            is_strict=fetch.is_strict,
            has_others=has_others,
        )
        if acquired.ranges:
            return acquired
        if has_others:
            return None  # A throttled record waits for a response in which it is the first.
        # There were only control records and aborted ones, or another fetch was faster.
        await asyncio.sleep(0)
    return None


async def _check(partition: SharePartitionLeader, batches: Buffer, offset: Offset) -> None:
    """Check the batches for damage before they are delivered. Raises ApiError.

    The group skips the offsets that these batches leave out, and never returns to them. So a gap
    must not be the result of damage.
    """
    log = partition.partition.log
    if offset >= log.local_start_offset:  # Records from the archive are checked when they are read.
        await log.check(batches, start_offset=offset, end_offset=partition.partition.high_watermark)


async def read_log(
    partition: SharePartitionLeader,
    replicas: ReplicaManager,
    offset: Offset,
    *,
    size_bytes_max: int,
    memory: ResponseMemory | None = None,
) -> Fetched:
    """Read the log from `offset` on, without waiting for new records. Raises ApiError."""
    limits = FetchLimits(
        wait_ms_max=0,
        size_bytes_min=0,
        size_bytes_max=size_bytes_max,
        isolation=partition.config().isolation,
        memory=memory,
    )
    results = replicas.read(
        limits,
        (FetchTarget(partition.key.topic_id, partition.key.partition, offset, size_bytes_max),),
    )
    fetched = (results if isinstance(results, list) else await results)[0]
    # An offset out of range is not an error here: the records may have been deleted meanwhile.
    if fetched.error_code and fetched.error_code is not OffsetOutOfRange.code:
        raise error_for(fetched.error_code)
    return fetched


async def _missing_bytes(
    fetch: ShareFetch, partitions: Sequence[SharePartitionLeader], replicas: ReplicaManager
) -> int:
    """Return how many bytes are missing to reach `size_bytes_min`.

    Return 0 if the response would have an error, so that it is sent at once.
    """
    missing_bytes = fetch.size_bytes_min
    async for partition in paced(partitions):
        if not partition.is_current:
            return 0
        offset = partition.next_offset(fetch.member)
        if offset is not None:
            try:
                fetched = await read_log(
                    partition,
                    replicas,
                    offset,
                    size_bytes_max=min(partition.bytes_for(fetch.count_max), fetch.size_bytes_max),
                )
            except ApiError:
                return 0
            missing_bytes -= len(fetched.records)
    return missing_bytes
