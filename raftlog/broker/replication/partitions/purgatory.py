"""Requests that wait for a partition: producers for the high watermark, fetches for data.

Each waiting request is registered with its partitions. A change of a partition concerns only the
requests registered there. Fetches that are ready are answered in the next turn of the event loop,
so several appends lead to one response.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Generic, TypeAlias, TypeVar

from raftlog.broker.replication.partitions.reads import FetchLimits
from raftlog.compiled import mypyc_attr
from raftlog.errors import ApiError, NotEnoughReplicasAfterAppend, RequestTimedOut
from raftlog.ids import Offset

if TYPE_CHECKING:
    from raftlog.core.replication.leader import LeaderState
    from raftlog.storage.log.appending import Appended

# A size in bytes that no fetch reaches.
NEVER: Final = 2**62
UNCOMMITTED_SIZES_MAX: Final = 1024  # The sizes of further appends are added to the last one.

# Indexes into the entries of `MarkWaits` and `CommittedBytes`. They are plain tuples for speed.
_OFFSET: Final = 0  # In both.
_SIZE: Final = 1  # In `CommittedBytes`.
_FUTURE: Final = 2  # In `MarkWaits`.

Result = TypeVar("Result")


class MarkWaits(Generic[Result]):
    """Requests that wait until the high or low watermark of a partition reaches an offset."""

    __slots__ = ("_heap", "_serial")

    def __init__(self) -> None:
        # The serial number after the offset keeps requests for the same offset in their order.
        self._heap: list[
            tuple[Offset, int, asyncio.Future[Result], Result, asyncio.TimerHandle]
        ] = []
        self._serial = 0

    def __len__(self) -> int:
        return len(self._heap)

    def _wait(
        self,
        result: Result,
        offset: Offset,
        timeout_ms: int,
        on_timeout: Callable[[asyncio.Future[Result]], None],
    ) -> asyncio.Future[Result]:
        """Return a future that gets `result` when the watermark reaches `offset`.

        `on_timeout` is called after `timeout_ms`.
        """
        heap = self._heap
        # Drop requests that have timed out. If the watermark never moves, nothing else does.
        while heap and heap[0][_FUTURE].done():
            heapq.heappop(heap)
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Result] = loop.create_future()
        timer = loop.call_later(timeout_ms / 1000, on_timeout, future)
        self._serial += 1
        heapq.heappush(heap, (offset, self._serial, future, result, timer))
        return future

    def release(self, mark: Offset) -> None:
        """Answer the requests whose offset the watermark has reached."""
        heap = self._heap
        while heap and heap[0][_OFFSET] <= mark:
            _, _, future, result, timer = heapq.heappop(heap)
            timer.cancel()
            if not future.done():  # Otherwise it timed out, or the connection was closed.
                future.set_result(result)

    def fail(self, error: ApiError) -> None:
        """Answer all requests with an error."""
        waiting = self._heap
        self._heap = []
        for _, _, future, _, timer in waiting:
            timer.cancel()
            if not future.done():
                future.set_exception(error)


class AckWaits(MarkWaits["Appended"]):
    """Produce requests that wait for the high watermark."""

    __slots__ = ()

    def add(
        self,
        appended: Appended,
        *,
        end_offset: Offset,
        timeout_ms: int,
        has_enough_replicas: Callable[[], bool],
    ) -> asyncio.Future[Appended]:
        """Return a future that gets `appended` when the high watermark reaches `end_offset`.

        After `timeout_ms` it fails with RequestTimedOut, or with NotEnoughReplicasAfterAppend if
        the ISR has become too small. The records stay in the log and may still be committed.
        """
        return self._wait(
            appended, end_offset, timeout_ms, partial(_time_out, timeout_ms, has_enough_replicas)
        )


class DeleteWaits(MarkWaits[Offset]):
    """DeleteRecords requests that wait until all live replicas have deleted the records."""

    __slots__ = ()

    def add(self, offset: Offset, *, timeout_ms: int) -> asyncio.Future[Offset]:
        """Return a future that gets `offset` when the low watermark reaches it.

        It fails with RequestTimedOut after `timeout_ms`.
        """
        return self._wait(offset, offset, timeout_ms, partial(_time_out, timeout_ms, lambda: True))


def _time_out(
    timeout_ms: int, has_enough_replicas: Callable[[], bool], future: asyncio.Future[Any]
) -> None:
    if future.done():
        return
    if has_enough_replicas():
        future.set_exception(RequestTimedOut(f"not replicated within {timeout_ms} ms"))
    else:
        future.set_exception(
            NotEnoughReplicasAfterAppend(
                "the ISR shrank below min.insync.replicas after the append"
            )
        )


class CommittedBytes:
    """Counts the bytes that the high watermark passes.

    With this count, a fetch can wait for its minimum size without reading the log.
    """

    __slots__ = ("_sizes", "total")

    def __init__(self) -> None:
        self.total = 0
        # (end offset, bytes) of appends above the high watermark.
        self._sizes: deque[tuple[Offset, int]] = deque()

    def appended(self, end_offset: Offset, size_bytes: int) -> None:
        if len(self._sizes) >= UNCOMMITTED_SIZES_MAX:
            size_bytes += self._sizes.pop()[_SIZE]
        self._sizes.append((end_offset, size_bytes))

    def committed(self, high_watermark: Offset) -> int:
        """Return the number of bytes that the high watermark has passed since the last call."""
        size_bytes = 0
        sizes = self._sizes
        while sizes and sizes[0][_OFFSET] <= high_watermark:
            size_bytes += sizes.popleft()[_SIZE]
        self.total += size_bytes
        return size_bytes

    def clear(self) -> None:
        self._sizes.clear()


@mypyc_attr(allow_interpreted_subclasses=True)
class Waiter:
    """Something that must know when partitions change: a parked fetch or a fetch session.

    `stale` has the changed partitions, in order. A fetch uses their indexes as keys, a session its
    own objects.
    """

    __slots__ = (
        "connection",
        "future",
        "is_follower",
        "isolation",
        "replica_id",
        "size_bytes",
        "size_bytes_awaited",
        "stale",
        "timer",
    )

    def __init__(self, limits: FetchLimits) -> None:
        self.is_follower = limits.is_follower
        self.isolation = limits.isolation
        self.replica_id = limits.replica_id
        # If this is set, the next fetch on the same connection ends the wait: see `supersede`.
        self.connection: Hashable | None = None
        self.size_bytes = 0
        self.size_bytes_awaited = NEVER  # It is answered when there is this much data.
        self.stale: dict[Any, None] = {}
        self.future: asyncio.Future[Any] | None = None
        self.timer: asyncio.TimerHandle | None = None

    def parked(self) -> None:
        """Called when the wait begins."""

    def unparked(self) -> None:
        """Called when the wait is over."""

    def due(self) -> None:
        """Answer with the data that is there: set the result of `future`."""
        raise NotImplementedError

    def log_grows(self, place: Any, leading: LeaderState, log_end_offset: Offset) -> None:
        """Called before an append to the log, which ends at `log_end_offset`."""


# The waiters of one partition, each with its key for the partition, the oldest first.
Waits: TypeAlias = dict[tuple[Waiter, Any], None]


class FetchPurgatory:
    """All parked fetches of a broker."""

    def __init__(self) -> None:
        self._parked: dict[Waiter, None] = {}
        self._by_connection: dict[Hashable, dict[Waiter, None]] = {}
        self._ready: dict[Waiter, None] = {}
        self._scheduled = False

    def __len__(self) -> int:
        return len(self._parked)

    def park(self, waiter: Waiter, future: asyncio.Future[Any], *, wait_ms_max: int) -> None:
        """Let `waiter` wait for data, until `wait_ms_max` has passed or `future` is cancelled."""
        self._parked[waiter] = None
        if waiter.connection is not None:
            self._by_connection.setdefault(waiter.connection, {})[waiter] = None
        waiter.future = future
        waiter.timer = asyncio.get_running_loop().call_later(
            wait_ms_max / 1000, self.release, waiter
        )
        waiter.parked()
        future.add_done_callback(
            lambda done: self._forget(waiter) if waiter.future is done else None
        )

    def data_arrived(self, waits: Waits, size_bytes: int) -> None:
        """Note that `waits` can read `size_bytes` more from a partition."""
        for waiter, place in waits:
            waiter.stale[place] = None
            waiter.size_bytes += size_bytes
            if waiter.size_bytes >= waiter.size_bytes_awaited:
                self._wake(waiter)

    def mark_stale(self, waits: Waits) -> None:
        """Note a change that must be in the next response, but does not end the wait."""
        for waiter, place in waits:
            waiter.stale[place] = None

    def supersede(self, connection: Hashable) -> None:
        """Answer the parked fetch of a connection, because another fetch has arrived on it.

        Responses are sent in order, so the new fetch would otherwise wait for the parked one.
        """
        for waiter in list(self._by_connection.get(connection, ())):
            self.release(waiter)

    def wake_all(self, waits: Waits) -> None:
        """Answer all `waits` now, with or without data."""
        for waiter, place in waits:
            waiter.stale[place] = None
            self._wake(waiter)

    def close(self) -> None:
        """Answer all parked fetches."""
        for waiter in list(self._parked):
            self.release(waiter)

    def release(self, waiter: Waiter) -> None:
        """Answer a fetch now if it is parked."""
        if waiter in self._parked:
            self._forget(waiter)
            if waiter.future is not None and not waiter.future.done():
                waiter.due()

    def _wake(self, waiter: Waiter) -> None:
        self._ready[waiter] = None
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._answer_ready)

    def _answer_ready(self) -> None:
        self._scheduled = False
        ready = self._ready
        self._ready = {}
        for waiter in ready:
            self.release(waiter)

    def _forget(self, waiter: Waiter) -> None:
        if waiter not in self._parked:
            return
        del self._parked[waiter]
        parked = self._by_connection.get(waiter.connection, {})
        parked.pop(waiter, None)
        if not parked:
            self._by_connection.pop(waiter.connection, None)
        if waiter.timer is not None:
            waiter.timer.cancel()
        waiter.unparked()
