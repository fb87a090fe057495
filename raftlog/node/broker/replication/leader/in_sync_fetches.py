"""The leader's fast path for the fetches of a follower that is in sync.

Such a fetch names the partitions for which the follower has just received records, and waits for
more. It needs no `Fetch` object, future or timer of its own. It is served in two steps:

1. `accept` records the follower's progress, and parks the fetch. The progress may advance the high
   watermark, and so answer producers.
2. `due` reads the partitions that have changed, and responds.

Both steps require `Partition.is_in_step` for each changed partition. That condition implies all
checks of the general path, so this module repeats none of them. If it is False for any partition,
the whole fetch takes the general path, as a `SessionFetch`.

node/server/apis/fetch_in_sync.py parses the requests and encodes the responses.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Protocol

from raftlog.base.environment import Clock
from raftlog.base.errors import ApiError
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.leader.fetch_requests import (
    FetchRequests,
    SessionFetch,
    SessionWatch,
)
from raftlog.node.broker.replication.leader.fetch_service import FetchService
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.read_types import (
    Connection,
    Fetched,
    FetchLimits,
    SessionResponse,
)
from raftlog.node.core.replication.fetch_sessions import PARTITIONS_PER_FETCH_MAX


class Follower(Protocol):
    """Sends the outcome of an accepted fetch. No method is called before `accept` returns."""

    def respond_with_records(
        self, items: Sequence[tuple[FetchTarget, Fetched]], size_bytes: int
    ) -> None:
        """Send results without errors. Their records are in memory, and total `size_bytes`."""

    def respond(self, response: SessionResponse | None) -> None:
        """Send a response of any kind. `response` is None if the connection has closed."""

    def fail(self, error: Exception) -> None:
        """Log an unexpected error and close the connection, so that the follower fetches again."""


class InSyncFetches:
    """Serves the fetches of one follower's session, while its limits and connection stay equal."""

    def __init__(
        self,
        requests: FetchRequests,
        service: FetchService,
        clock: Clock,
        limits: FetchLimits,
        session_id: int,
        connection: Connection,
        follower: Follower,
    ) -> None:
        """`limits` must permit reading all topics, and its `size_bytes_min` must be 1."""
        self._requests = requests
        self._service = service
        self._progress = service.progress
        self._reads = service.cached_reads
        self._purgatory = service.purgatory
        self._clock = clock
        self._limits = limits
        self._session_id = session_id
        self._connection = connection
        self._follower = follower

    def accept(self, epoch: int, targets: Sequence[FetchTarget]) -> bool:
        """Begin to serve a fetch that removes no partitions from the session.

        Return False if the fetch must take the general path, `FetchRequests.serve`. The session and
        the follower's progress may already be updated then. It is safe to repeat both updates.
        """
        limits = self._limits
        watch = self._requests.idle_watch(self._session_id, epoch, self._connection)
        if (
            watch is None
            or watch.replica_id != limits.replica_id
            or watch.replica_epoch != limits.replica_epoch
        ):
            return False
        session = watch.session
        session.update(targets, ())
        if session.unsettled or len(session.stale) > PARTITIONS_PER_FETCH_MAX:
            return False

        now_ms = self._clock.monotonic_ms()
        has_records = False
        # The partitions stay stale, because `due` reads them.
        for place in tuple(session.stale):
            partition: Partition | None = place.watched
            target = place.target
            if partition is None or not partition.is_in_step(limits.replica_id, target):
                return False
            assert partition.leading is not None
            try:
                self._progress.note_fetch(partition, partition.leading, limits, target, now_ms)
            except ApiError:
                return False
            place.is_at_end = target.fetch_offset >= partition.log.log_end_offset
            has_records = has_records or not place.is_at_end

        self._requests.used(watch, now_ms)
        watch.in_sync = self
        self._purgatory.park(watch, None, wait_ms_max=limits.wait_ms_max)
        if has_records:
            self._purgatory.wake(watch)
        return True

    def due(self, watch: SessionWatch) -> None:
        """Respond with the partitions that have changed."""
        try:
            self._respond(watch)
        except Exception as error:
            self._follower.fail(error)

    def _respond(self, watch: SessionWatch) -> None:
        stale = watch.session.stale
        limits = self._limits
        if len(stale) > PARTITIONS_PER_FETCH_MAX:
            self._respond_on_general_path(watch)
            return

        # The session changes only after all reads have succeeded.
        results = []
        size_bytes = 0
        for place in tuple(stale):
            partition: Partition | None = place.watched
            target = place.target
            result = None
            if partition is not None and partition.is_in_step(limits.replica_id, target):
                room_bytes = min(target.size_bytes_max, limits.size_bytes_max - size_bytes)
                result = self._reads.read_in_step(partition, target, room_bytes)
            if result is None:
                self._respond_on_general_path(watch)
                return
            records_bytes = len(result.records)
            size_bytes += records_bytes
            results.append((place, result, records_bytes > 0))

        items = []
        for place, result, has_records in results:
            # A partition with records stays stale: the log may have more, or the follower may
            # ignore this response.
            if not has_records:
                del stale[place]
            if place.must_send(
                is_error=False,
                has_data=has_records,
                high_watermark=result.high_watermark,
                log_start_offset=result.log_start_offset,
            ):
                items.append((place.target, result))
        self._follower.respond_with_records(items, size_bytes)

    def abandon(self) -> None:
        """End the parked fetch without a response, because its connection has closed."""
        self._follower.respond(None)

    def _respond_on_general_path(self, watch: SessionWatch) -> None:
        """Let a `SessionFetch` read the stale partitions, and send its response."""
        fetch = watch.fetch = SessionFetch(watch, self._limits, [], self._service.resume)
        future = fetch.future = asyncio.get_running_loop().create_future()

        def respond(done: asyncio.Future[SessionResponse]) -> None:
            fetch.ended()
            self._follower.respond(done.result())

        future.add_done_callback(respond)
        watch.due()
