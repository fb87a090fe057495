"""One fetch of a member: takes the next records of its share partitions, or waits until there are
some.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct

from raftlog.broker.replication.partitions.reads import Fetched, FetchLimits, FetchTarget
from raftlog.broker.replication.replicas import ReplicaManager
from raftlog.broker.sharing.leader import SharePartitionLeader
from raftlog.core.sharing.records_in_flight import Acquired
from raftlog.environment import Buffer, in_memory
from raftlog.errors import ApiError, OffsetOutOfRange, error_for
from raftlog.ids import Offset

LOADING_PAUSE_S: Final = 0.1
# In one go. Long aborted transactions have nothing for members.
READS_WITHOUT_RECORDS_MAX: Final = 100


class ShareFetch(Struct, frozen=True, kw_only=True):
    """What a member wants.

    `is_strict`: not more than `count_max` records, even if a batch has more.
    """

    member: str
    wait_ms_max: int
    size_bytes_min: int
    size_bytes_max: int
    count_max: int
    is_strict: bool = False


class Delivered(NamedTuple):
    """The result of one share partition."""

    acquired: Acquired | None
    error: ApiError | None = None


Results = Mapping[SharePartitionLeader, Delivered]


async def serve(
    fetch: ShareFetch, partitions: Sequence[SharePartitionLeader], replicas: ReplicaManager
) -> Results:
    """Return the records that the member gets, and errors.

    Wait for one of them as long as the fetch allows.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + fetch.wait_ms_max / 1000
    while True:
        is_last = loop.time() >= deadline_s
        if (
            not is_last
            and fetch.size_bytes_min > 1
            and (missing_bytes := await _missing_bytes(fetch, partitions, replicas)) > 0
        ):
            # What it has already is not counted yet.
            is_loading = any(partition.records is None for partition in partitions)
            await _wait_for_bytes(
                partitions,
                missing_bytes,
                min(deadline_s, loop.time() + LOADING_PAUSE_S) if is_loading else deadline_s,
            )
            continue
        try:
            results = await _take(fetch, partitions, replicas)
        finally:
            for partition in partitions:
                partition.wake()  # Others may take what is left.
        if results or is_last:
            return results
        await _wait(partitions, deadline_s)


async def _wait(partitions: Sequence[SharePartitionLeader], deadline_s: float) -> None:
    """Return when one of the share partitions may have something, or at the deadline."""
    loop = asyncio.get_running_loop()
    woken: asyncio.Future[None] = loop.create_future()
    timer = loop.call_at(deadline_s, _end, woken)
    try:
        for partition in partitions:
            partition.wait(woken)
        await woken
    except asyncio.CancelledError:
        for partition in partitions:
            partition.stop_waiting(woken)
            partition.wake()  # It may have been this one's turn.
        raise
    finally:
        timer.cancel()
        for partition in partitions:
            partition.stop_waiting(woken)


async def _wait_for_bytes(
    partitions: Sequence[SharePartitionLeader], size_bytes: int, deadline_s: float
) -> None:
    """Return when one of the partitions has got so many bytes, or at the deadline."""
    woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    timer = asyncio.get_running_loop().call_at(deadline_s, _end, woken)
    parked = [
        partition.watch(lambda: _end(woken), size_bytes=size_bytes) for partition in partitions
    ]
    try:
        await woken
    finally:
        timer.cancel()
        for one in parked:
            one.cancel()


def _end(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


async def _take(
    fetch: ShareFetch, partitions: Sequence[SharePartitionLeader], replicas: ReplicaManager
) -> dict[SharePartitionLeader, Delivered]:
    results: dict[SharePartitionLeader, Delivered] = {}
    count_left = fetch.count_max
    bytes_left = fetch.size_bytes_max
    for partition in partitions:
        if count_left <= 0 or (bytes_left <= 0 and results):
            break
        try:
            acquired = await _take_from(
                partition, fetch, replicas, count_max=count_left, size_bytes_max=bytes_left
            )
        except ApiError as error:
            results[partition] = Delivered(None, error)
            continue
        if acquired is not None:
            results[partition] = Delivered(acquired)
            count_left -= acquired.record_count
            bytes_left -= len(acquired.batches)
    return results


async def _take_from(
    partition: SharePartitionLeader,
    fetch: ShareFetch,
    replicas: ReplicaManager,
    *,
    count_max: int,
    size_bytes_max: int,
) -> Acquired | None:
    """Deliver the next records of one share partition, or return None. Raises ApiError."""
    for _ in range(READS_WITHOUT_RECORDS_MAX):
        if not partition.is_current:
            raise partition.not_current()
        offset = partition.next_offset()
        if offset is None:
            return None
        log = partition.partition.log
        changes = log.segments.changes
        fetched = await read_log(
            partition,
            replicas,
            offset,
            size_bytes_max=min(partition.bytes_for(count_max), size_bytes_max),
        )
        if not len(fetched.records):
            return None
        await _check(partition, in_memory(fetched.records), offset)
        if not partition.is_current:
            raise partition.not_current()
        if partition.partition.log is not log or log.segments.changes != changes:
            continue  # The check proves nothing if segments have changed since the read began.
        acquired = partition.acquire(
            fetched, fetch.member, offset=offset, count_max=count_max, is_strict=fetch.is_strict
        )
        if acquired.ranges:
            return acquired
        # There were only control records and aborted ones, or another fetch was faster.
        await asyncio.sleep(0)
    return None


async def _check(partition: SharePartitionLeader, batches: Buffer, offset: Offset) -> None:
    """The group passes the offsets that these batches leave out, and never comes back to them.

    Raises ApiError.
    """
    log = partition.partition.log
    if offset >= log.log_start_offset:  # The archive checks its own.
        await log.check(batches, start_offset=offset, end_offset=partition.partition.high_watermark)


async def read_log(
    partition: SharePartitionLeader,
    replicas: ReplicaManager,
    offset: Offset,
    *,
    size_bytes_max: int,
) -> Fetched:
    """Read the log. Raises ApiError."""
    limits = FetchLimits(
        wait_ms_max=0,
        size_bytes_min=0,
        size_bytes_max=size_bytes_max,
        isolation=partition.config().isolation,
    )
    results = replicas.read(
        limits,
        (FetchTarget(partition.key.topic_id, partition.key.partition, offset, size_bytes_max),),
    )
    fetched = (results if isinstance(results, list) else await results)[0]
    # Records may have been deleted meanwhile.
    if fetched.error_code and fetched.error_code is not OffsetOutOfRange.code:
        raise error_for(fetched.error_code)
    return fetched


async def _missing_bytes(
    fetch: ShareFetch, partitions: Sequence[SharePartitionLeader], replicas: ReplicaManager
) -> int:
    """Return how much is missing to `size_bytes_min`.

    Nothing is if the response would have an error.
    """
    missing_bytes = fetch.size_bytes_min
    for partition in partitions:
        if not partition.is_current:
            return 0
        offset = partition.next_offset()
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
