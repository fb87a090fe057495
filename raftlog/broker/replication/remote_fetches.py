"""Reads the partitions of a consumer's fetch whose records are only in the archive."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

from raftlog.broker.replication.partition import Partition
from raftlog.broker.replication.reads import FetchLimits, FetchTarget, Isolation
from raftlog.broker.replication.remote import RemoteLogs, RemoteRecords
from raftlog.errors import ApiError, NotLeaderOrFollower, StoreError

BESIDE_LOCAL_MS: Final = 10  # Enough to read from the cache.


async def read_remote(
    remote: RemoteLogs, limits: FetchLimits, wanted: Mapping[int, tuple[Partition, FetchTarget]], *, sizes: Sequence[int]
) -> dict[int, RemoteRecords | ApiError | StoreError]:
    """Read several partitions at the same time, and return the results of those that are ready in time.

    `sizes` are the bytes that the response has of each partition. If it has any, it does not wait for an archive that is slow: the client
    gets those records with a later fetch, from the cache.
    """
    tasks: dict[int, asyncio.Task[RemoteRecords | ApiError | StoreError]] = {}
    size_bytes, first_local = sum(sizes), next((index for index, size in enumerate(sizes) if size), len(sizes))
    left_bytes = limits.size_bytes_max - size_bytes
    for index, (partition, target) in wanted.items():
        is_first = not tasks and not size_bytes
        if len(tasks) == remote.partitions_per_fetch_max or (left_bytes <= 0 and not is_first):
            break
        size_bytes_max = min(target.size_bytes_max, left_bytes)
        left_bytes -= size_bytes_max
        tasks[index] = asyncio.ensure_future(_read(remote, limits, partition, target, size_bytes_max, index < first_local))
    try:
        if tasks:
            await asyncio.wait(tasks.values(), timeout=(min(remote.fetch_wait_ms, BESIDE_LOCAL_MS) if size_bytes else remote.fetch_wait_ms) / 1000)
    finally:
        results = {index: task.result() for index, task in tasks.items() if not task.cancel()}
    if not size_bytes and results and all(isinstance(result, StoreError) for result in results.values()):
        await asyncio.sleep(remote.fetch_wait_ms / 1000)  # Some clients ask again at once.
    return _within(results, wanted, limits.size_bytes_max - size_bytes, is_empty=not size_bytes)


def _within(
    results: dict[int, RemoteRecords | ApiError | StoreError], wanted: Mapping[int, tuple[Partition, FetchTarget]], left_bytes: int, *, is_empty: bool
) -> dict[int, RemoteRecords | ApiError | StoreError]:
    """Leave out batches that exceed the limits, except for the first one (KIP-74). Beside local records, that must fit the response."""
    is_first = True
    for index, result in list(results.items()):
        if isinstance(result, RemoteRecords) and len(result.batches):
            size_bytes_max = left_bytes if is_first else min(left_bytes, wanted[index][1].size_bytes_max)
            if (is_first and is_empty) or len(result.batches) <= size_bytes_max:
                left_bytes -= len(result.batches)
            else:
                del results[index]
            is_first = False
    return results


async def _read(
    remote: RemoteLogs, limits: FetchLimits, partition: Partition, target: FetchTarget, size_bytes_max: int, minimum_one_batch: bool
) -> RemoteRecords | ApiError | StoreError:
    log, rewind_count = partition.log, partition.rewind_count
    try:
        records = await remote.read(
            partition,
            target.fetch_offset,
            size_bytes_max=size_bytes_max,
            end_offset=partition.readable_end(limits),
            minimum_one_batch=minimum_one_batch,
            is_committed=limits.isolation is Isolation.READ_COMMITTED,
        )
    except (ApiError, StoreError) as error:
        return error
    is_same = partition.log is log and partition.rewind_count == rewind_count and not log.segments.is_abandoned
    return records if is_same else NotLeaderOrFollower(f"{partition.name} changed while it was read")
