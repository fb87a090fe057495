"""Serves fetches: chooses the path of each one, and lets it wait for data.

A fetch begins in `FetchService.serve`, unless it takes the fast path of in_sync_fetches.py.

- Nearly always `CachedReads` finds the data in the page cache, and the fetch is answered at once.
- If there is too little data, the fetch is parked. This costs nothing until one of its partitions
  changes. `resume` then reads the changed partitions again.
- If a read must wait, for example for the disk, `ColdReads` completes the fetch in a task.
- A fetch of more than PARTITIONS_PER_FETCH_MAX partitions is read in slices: see `_read_in_slices`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from raftlog.base.background import BackgroundTasks
from raftlog.base.config.node import RACK_AWARE_SELECTOR
from raftlog.base.environment import Clock
from raftlog.base.slices import paced_chunks
from raftlog.node.broker.replication.leader.alter_partition import IsrChanges
from raftlog.node.broker.replication.leader.cached_reads import CachedReads
from raftlog.node.broker.replication.leader.cold_reads import ColdReads
from raftlog.node.broker.replication.leader.follower_progress import FollowerProgress
from raftlog.node.broker.replication.leader.open_fetch import NOT_READ, Fetch, release
from raftlog.node.broker.replication.leader.read_results import (
    ReadResults,
)
from raftlog.node.broker.replication.leader.read_turns import (
    ReadTurns,
)
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import FetchPurgatory, Waiter
from raftlog.node.broker.replication.partitions.read_types import (
    ColdRead,
)
from raftlog.node.core.replication.fetch_sessions import PARTITIONS_PER_FETCH_MAX
from raftlog.node.core.replication.throttle import Throttle

TARGETS_PER_STEP: Final = 25  # Of a large fetch. Reading this many takes about a millisecond.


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
        is_rack_aware = selector == RACK_AWARE_SELECTOR
        self._clock = clock
        self._throttle = throttle
        self._background = BackgroundTasks()
        self.purgatory = FetchPurgatory(consumers_read_followers=is_rack_aware)
        self.turns = ReadTurns()
        self.progress = FollowerProgress(hosted, clock, isr_changes)
        self.results = ReadResults(hosted, clock, throttle, on_storage_error)
        self.cached_reads = CachedReads(
            hosted, clock, self.progress, self.results, self.turns, is_rack_aware=is_rack_aware
        )
        self._cold_reads = ColdReads(hosted, clock, self.results, self.turns)

    def use_archive(self, archive: ArchiveInterface) -> None:
        self._cold_reads.use_archive(archive)

    def abandon(self) -> None:
        self.progress.abandon()

    async def close(self) -> None:
        """Answer all parked fetches and wait for open reads."""
        self.purgatory.close()
        await self.progress.close()
        await self._cold_reads.close()
        await self._background.wait()

    def serve(self, fetch: Fetch, *, waiter: Waiter | None = None) -> Any:
        """Return the response, or a future of it.

        If the fetch must wait, `waiter` is parked in its place, if given.
        """
        indexes = range(len(fetch.targets))
        # A fetch within a session never has so many targets.
        if len(indexes) > PARTITIONS_PER_FETCH_MAX:
            fetch.future = asyncio.get_running_loop().create_future()
            self._background.spawn(self._read_in_slices(fetch, indexes, is_first_pass=True))
            return fetch.future

        must_respond, cold = self.cached_reads.read_all(
            fetch, indexes, now_ms=self._clock.monotonic_ms()
        )
        fetch.begun()
        if cold:
            fetch.future = ColdRead()
            self._background.spawn(self._cold_reads.serve(fetch, cold))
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
                is_due, some_cold = self.cached_reads.read_all(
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
            await self._cold_reads.serve(fetch, cold)
        elif must_respond or fetch.is_satisfied():
            fetch.finish()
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

    def resume(self, fetch: Fetch) -> None:
        """Read the partitions again that have changed while the fetch was parked, and answer it."""
        stale = sorted(fetch.stale)
        fetch.stale.clear()
        for index in stale:
            release(fetch.limits, fetch.results[index].records)
            fetch.results[index] = NOT_READ
        fetch.size_bytes = sum(len(result.records) for result in fetch.results)
        if len(stale) > PARTITIONS_PER_FETCH_MAX:
            self._background.spawn(self._read_in_slices(fetch, stale, is_first_pass=False))
            return
        _, cold = self.cached_reads.read_all(fetch, stale, size_bytes=fetch.size_bytes)
        if cold:
            self._background.spawn(self._cold_reads.serve(fetch, cold))
        else:
            fetch.finish()
