"""Requests that wait for a partition: producers for the high watermark, fetches for data.

Each waiting request is registered with its partitions. A change of a partition concerns only the
requests registered there. Fetches that are ready are answered after all appends of the event loop's
turn, so several appends lead to one response.

A follower learns the high watermark with the next records, or when its fetch has waited its time.
A fetch is answered earlier only where the follower needs it: see `high_watermark_moved`.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import deque
from collections.abc import Callable, Hashable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raftlog.base.alarm import TIMER_PRECISION_S, Alarm
from raftlog.base.compiled import mypyc_attr
from raftlog.base.errors import ApiError, NotEnoughReplicasAfterAppend, RequestTimedOut
from raftlog.base.ids import Offset
from raftlog.node.broker.replication.partitions.read_types import FetchLimits

if TYPE_CHECKING:
    from raftlog.node.core.replication.leader import LeaderState

# A size in bytes that no fetch reaches.
NEVER: Final = 2**62
UNCOMMITTED_SIZES_MAX: Final = 1024  # The sizes of further appends are added to the last one.
# How long a high watermark that is owed to a follower waits for records to be sent with. Consumers
# that read from the follower see a record up to this much later.
HIGH_WATERMARK_DELAY_MS: Final = 5
# The minimum pause between two scans for timeouts is this, times the number of waiting requests.
_SCAN_PAUSE_PER_REQUEST_S: Final = 0.00001

# Indexes into the entries of `MarkWaits` and `CommittedBytes`. They are plain tuples for speed.
_OFFSET: Final = 0  # In both.
_SIZE: Final = 1  # In `CommittedBytes`.
_DUE: Final = 2  # In `MarkWaits`.


type OnEnd = Callable[[ApiError | None], None]
"""Called when a wait ends, with its error or with None.

It may run in the middle of a change of the partition, so it must not use the partition.
"""

type OnDue = Callable[[ApiError, int], int]
"""Gets the error and the timeout of an overdue wait, and returns by how many ms to extend it."""


class MarkWaits:
    """Requests that wait until the high or low watermark of a partition reaches an offset."""

    __slots__ = ("_alarm", "_serial", "heap")

    def __init__(self) -> None:
        # Each entry is (offset, serial, due_s, timeout_ms, on_end, has_enough_replicas, on_due).
        # The serial number keeps requests for the same offset in their order.
        self.heap: list[
            tuple[Offset, int, float, int, OnEnd, Callable[[], bool] | None, OnDue | None]
        ] = []
        self._serial = 0
        self._alarm: Alarm | None = None  # Most partitions never need one.

    def __len__(self) -> int:
        return len(self.heap)

    def add(
        self,
        offset: Offset,
        timeout_ms: int,
        on_end: OnEnd,
        has_enough_replicas: Callable[[], bool] | None = None,
        on_due: OnDue | None = None,
    ) -> None:
        """Call `on_end` when the watermark reaches `offset`.

        After `timeout_ms`, `on_end` gets RequestTimedOut, or NotEnoughReplicasAfterAppend if the
        ISR has become too small. Appended records stay in the log and may still be committed.
        `on_due` can postpone that.
        """
        alarm = self._alarm
        if alarm is None:
            alarm = self._alarm = Alarm(self._time_out)
        due_s = alarm.ring_within(timeout_ms)
        self._serial += 1
        heapq.heappush(
            self.heap,
            (offset, self._serial, due_s, timeout_ms, on_end, has_enough_replicas, on_due),
        )

    def release(self, mark: Offset) -> None:
        """Answer the requests whose offset the watermark has reached."""
        heap = self.heap
        while heap and heap[0][_OFFSET] <= mark:
            _, _, _, _, on_end, _, _ = heapq.heappop(heap)
            on_end(None)

    def fail(self, error: ApiError) -> None:
        """Answer all requests with an error."""
        waiting = self.heap
        self.heap = []
        if self._alarm is not None:
            self._alarm.close()
            self._alarm = None
        for _, _, _, _, on_end, _, _ in waiting:
            on_end(error)

    def _time_out(self) -> None:
        """Fail the requests that are overdue. There may be none: `release` leaves the alarm set."""
        now_s = asyncio.get_running_loop().time() + TIMER_PRECISION_S
        overdue = sorted(entry for entry in self.heap if entry[_DUE] <= now_s)
        self.heap = [entry for entry in self.heap if entry[_DUE] > now_s]
        heapq.heapify(self.heap)
        if self.heap and self._alarm is not None:
            # A scan reads all entries. The pause limits that cost if many requests are waiting.
            due_s = min([entry[_DUE] for entry in self.heap])
            self._alarm.ring_at(max(due_s, now_s + len(self.heap) * _SCAN_PAUSE_PER_REQUEST_S))
        for offset, serial, _, timeout_ms, on_end, has_enough_replicas, on_due in overdue:
            error: ApiError
            if has_enough_replicas is None or has_enough_replicas():
                error = RequestTimedOut(f"not replicated within {timeout_ms} ms")
            else:
                error = NotEnoughReplicasAfterAppend(
                    "the ISR shrank below min.insync.replicas after the append"
                )
            left_ms = 0 if on_due is None else on_due(error, timeout_ms)
            if left_ms and self._alarm is not None:
                due_s = self._alarm.ring_within(left_ms)
                entry = (offset, serial, due_s, timeout_ms, on_end, has_enough_replicas, on_due)
                heapq.heappush(self.heap, entry)
            else:
                on_end(error)


def future_of[Result](result: Result) -> tuple[asyncio.Future[Result], OnEnd]:
    """Return a future, and the callback that gives it `result` or an error."""
    future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
    return future, partial(_end_future, future, result)


def _end_future(future: asyncio.Future[Any], result: Any, error: ApiError | None) -> None:
    if future.done():  # Its connection was closed.
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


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
        "alarm",
        "connection",
        "future",
        "is_follower",
        "isolation",
        "owes_high_watermark",
        "replica_id",
        "size_bytes",
        "size_bytes_awaited",
        "stale",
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
        self.alarm: Alarm | None = None  # Ends the wait.
        # True if the follower must get its next response within HIGH_WATERMARK_DELAY_MS.
        self.owes_high_watermark = False

    def stop_alarm(self) -> None:
        """Cancel the alarm. Its timer would keep this object in memory until the deadline."""
        if self.alarm is not None:
            self.alarm.close()
            self.alarm = None

    def parked(self) -> None:
        """Called when the wait begins."""

    def unparked(self) -> None:
        """Called when the wait is over."""

    def due(self) -> None:
        """Answer with the data that is there: set the result of `future`, if there is one."""
        raise NotImplementedError

    def log_grows(self, place: Any, leading: LeaderState, log_end_offset: Offset) -> None:
        """Called before an append to the log, which ends at `log_end_offset`."""


# The waiters of one partition, each with its key for the partition, the oldest first.
type Waits = dict[tuple[Waiter, Any], None]


class FetchPurgatory:
    """All parked fetches of a broker."""

    def __init__(self, *, consumers_read_followers: bool = False) -> None:
        self._consumers_read_followers = consumers_read_followers
        self._parked: dict[Waiter, None] = {}
        # A connection has at most one parked fetch: see `supersede`.
        self._by_connection: dict[Hashable, Waiter] = {}
        self._ready: dict[Waiter, None] = {}
        self._scheduled = False

    def __len__(self) -> int:
        return len(self._parked)

    def park(self, waiter: Waiter, future: asyncio.Future[Any] | None, *, wait_ms_max: int) -> None:
        """Let `waiter` wait for data, until `wait_ms_max` has passed or `future` is cancelled."""
        self._parked[waiter] = None
        if waiter.connection is not None:
            self._by_connection[waiter.connection] = waiter
        waiter.future = future
        if waiter.owes_high_watermark and wait_ms_max > HIGH_WATERMARK_DELAY_MS:
            wait_ms_max = HIGH_WATERMARK_DELAY_MS
        if waiter.alarm is None:
            waiter.alarm = Alarm(partial(self.release, waiter))
        waiter.alarm.ring_within(wait_ms_max)
        waiter.parked()
        if future is not None:
            future.add_done_callback(
                lambda done: self.forget(waiter) if waiter.future is done else None
            )

    def high_watermark_moved(self, waits: Waits, *, has_spare_replica: bool) -> None:
        """Put the high watermark into the next responses to the followers' fetches in `waits`.

        A response of its own doubles the fetches for a write. So it is sent only if consumers read
        from followers, or if the ISR would be too small without this leader. The next leader could
        then not advance the high watermark, and would hide the last acknowledged records.
        """
        is_urgent = self._consumers_read_followers or not has_spare_replica
        for waiter, place in waits:
            waiter.stale[place] = None
            if is_urgent and not waiter.owes_high_watermark:
                waiter.owes_high_watermark = True
                if waiter.alarm is not None and waiter in self._parked:
                    waiter.alarm.ring_within(HIGH_WATERMARK_DELAY_MS)

    def data_arrived(self, waits: Waits, size_bytes: int) -> None:
        """Note that `waits` can read `size_bytes` more from a partition."""
        for waiter, place in waits:
            waiter.stale[place] = None
            waiter.size_bytes += size_bytes
            if waiter.size_bytes >= waiter.size_bytes_awaited:
                self.wake(waiter)

    def mark_stale(self, waits: Waits) -> None:
        """Note a change that must be in the next response, but does not end the wait."""
        for waiter, place in waits:
            waiter.stale[place] = None

    def supersede(self, connection: Hashable) -> None:
        """Answer the parked fetch of a connection, because another fetch has arrived on it.

        Responses are sent in order, so the new fetch would otherwise wait for the parked one.
        """
        waiter = self._by_connection.get(connection)
        if waiter is not None:
            self.release(waiter)

    def wake_all(self, waits: Waits) -> None:
        """Answer all `waits` now, with or without data."""
        for waiter, place in waits:
            waiter.stale[place] = None
            self.wake(waiter)

    def close(self) -> None:
        """Answer all parked fetches."""
        for waiter in list(self._parked):
            self.release(waiter)

    def release(self, waiter: Waiter) -> None:
        """Answer a fetch now if it is parked."""
        if waiter in self._parked:
            self.forget(waiter)
            if waiter.future is None or not waiter.future.done():
                waiter.owes_high_watermark = False
                waiter.due()

    def wake(self, waiter: Waiter) -> None:
        """Let the next call of `answer_ready` answer a fetch, if it is parked then.

        Schedule that call for the next turn of the event loop, unless `hold` was called.
        """
        self._ready[waiter] = None
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self.answer_ready)

    def hold(self) -> None:
        """Stop `wake` from scheduling `answer_ready`. The caller must call or schedule it."""
        self._scheduled = True

    def answer_ready(self) -> None:
        """Answer the fetches that were woken. Never call this during a change of a partition."""
        self._scheduled = False
        ready = self._ready
        if ready:
            self._ready = {}
            for waiter in ready:
                self.release(waiter)

    def forget(self, waiter: Waiter) -> None:
        """End a wait without a response."""
        if waiter not in self._parked:
            return
        del self._parked[waiter]
        self._by_connection.pop(waiter.connection, None)
        waiter.stop_alarm()
        waiter.unparked()
