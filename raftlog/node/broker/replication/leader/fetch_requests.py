"""Fetch sessions: decides which partitions a Fetch reads, and which results its response has.

`FetchService` does the reading. A full fetch names all its partitions. Within a session (KIP-227),
a request names only those that changed for the client, and the response has only those with
something new.

`SessionWatch` marks a partition as stale when it changes, also between two fetches. Only stale
partitions are read. If one of 333 partitions changes, a follower's fetch takes 0.1 ms instead of 2
ms on each side.

A consumer's session ends with its connection. A follower's session stays, so that the follower can
continue it on a new one.

A "place" is the entry of one partition in a session, a `SessionPartition`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, FetchSessionIdNotFound
from raftlog.base.ids import NO_NODE, Offset
from raftlog.base.protocol.fetch import FetchTarget
from raftlog.node.broker.replication.leader.fetch_service import FetchService
from raftlog.node.broker.replication.leader.open_fetch import Fetch
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import NEVER, FetchPurgatory, Waiter
from raftlog.node.broker.replication.partitions.read_types import (
    Connection,
    Fetched,
    FetchLimits,
    SessionRequest,
    SessionResponse,
)
from raftlog.node.core.replication.fetch_sessions import (
    FINAL_EPOCH,
    INITIAL_EPOCH,
    NO_SESSION,
    FetchSession,
    FetchSessions,
    SessionPartition,
    size_of,
)
from raftlog.node.core.replication.leader import LeaderState

SESSION_ID_BITS: Final = 31


class InSyncFetch(Protocol):
    """A parked fetch of a follower that is in sync. See in_sync_fetches.py."""

    def due(self, watch: SessionWatch) -> None:
        """Answer the fetch."""

    def abandon(self) -> None:
        """End the fetch without a response."""


class SessionWatch(Waiter):
    """Notes which partitions of a session have changed."""

    __slots__ = (
        "_on_detached",
        "_purgatory",
        "fetch",
        "fetched_ms",
        "in_sync",
        "is_watching",
        "replica_epoch",
        "session",
    )

    def __init__(
        self,
        session: FetchSession[FetchTarget],
        limits: FetchLimits,
        purgatory: FetchPurgatory,
        *,
        fetched_ms: int,
        on_detached: Callable[[SessionWatch], None],
    ) -> None:
        """`on_detached` is called when the session's connection has closed."""
        super().__init__(limits)
        self._on_detached = on_detached
        self._purgatory = purgatory
        self.session = session
        self.stale = session.stale
        self.replica_epoch = limits.replica_epoch
        self.fetched_ms = fetched_ms  # When its last fetch came.
        # The unanswered fetch is in `fetch` on the general path, and in `in_sync` on the fast path.
        self.fetch: SessionFetch | None = None
        self.in_sync: InSyncFetch | None = None
        self.connection: Connection | None = None
        self.is_watching = True  # False after its connection has closed.

    def attach(self, connection: Connection) -> None:
        """Watch the partitions until this connection closes.

        An unused session must not slow down produce requests.
        """
        if self.connection is not connection:
            if self.connection is not None:
                self.connection.remove_on_close(self._detach)
            self.connection = connection
            connection.on_close(self._detach)

    def _detach(self) -> None:
        self.stop_watching()
        self._on_detached(self)

    def stop_watching(self) -> None:
        """Stop watching. The next fetch of the session reads all its partitions."""
        self.is_watching = False
        for place in self.session.partitions.values():
            self.unwatch(place)
        in_sync = self.in_sync
        if in_sync is not None:
            self.in_sync = None
            self._purgatory.forget(self)
            in_sync.abandon()
        if self.fetch is None:
            self.stop_alarm()

    def stop_alarm(self) -> None:
        if self.is_watching and self.alarm is not None:
            self.alarm.clear()  # The next fetch uses it again.
        else:
            super().stop_alarm()

    def close(self) -> None:
        """Answer the parked fetch, and stop watching permanently."""
        self._purgatory.release(self)
        self.stop_watching()
        if self.connection is not None:
            self.connection.remove_on_close(self._detach)
        self.session.clear()

    def watch(self, place: SessionPartition[FetchTarget], partition: Partition | None) -> None:
        if place.watched is not partition:
            self.unwatch(place)
            place.watched = partition
            if partition is not None:
                partition.fetch_waits(self)[self, place] = None

    def unwatch(self, place: SessionPartition[FetchTarget]) -> None:
        partition: Partition | None = place.watched
        if partition is None:
            return
        place.watched = None
        partition.fetch_waits(self).pop((self, place), None)
        if partition.leading is not None:
            self.log_grows(place, partition.leading, partition.log.log_end_offset)

    def log_grows(
        self, place: SessionPartition[FetchTarget], leading: LeaderState, log_end_offset: Offset
    ) -> None:
        """Note that the follower was caught up at its last fetch.

        An incremental fetch does not name an idle partition, so the leader records this late: when
        the log grows, or when the session stops watching the partition.
        """
        if place.is_at_end:
            place.is_at_end = False
            leading.still_caught_up(
                self.replica_id,
                broker_epoch=self.replica_epoch,
                fetched_ms=self.fetched_ms,
                leader_end_offset=log_end_offset,
            )

    def parked(self) -> None:
        if self.fetch is None:
            self.size_bytes = 0
            self.size_bytes_awaited = 1
        else:
            self.size_bytes = self.fetch.size_bytes
            self.size_bytes_awaited = self.fetch.limits.size_bytes_min

    def unparked(self) -> None:
        self.size_bytes_awaited = NEVER

    def due(self) -> None:
        in_sync = self.in_sync
        if in_sync is not None:
            self.in_sync = None
            in_sync.due(self)
            return
        assert self.fetch is not None
        self.fetch.take(self.session.take_stale())
        # Partitions that are still stale did not fit into this response. Their high watermark may
        # have moved, so the next fetch must not wait long.
        self.owes_high_watermark = self.is_follower and bool(self.session.stale)
        self.fetch.due()


class SessionFetch(Fetch):
    """One fetch of a session. Partitions that change while it waits are added to it."""

    __slots__ = ("_places", "_watch")

    def __init__(
        self,
        watch: SessionWatch,
        limits: FetchLimits,
        places: list[SessionPartition[FetchTarget]],
        resume: Callable[[Fetch], None],
    ) -> None:
        super().__init__(limits, [place.target for place in places], resume)
        self._watch = watch
        self._places = places

    def begun(self) -> None:
        for index, (place, target, partition, result) in enumerate(
            zip(self._places, self.targets, self.partitions, self.results, strict=True)
        ):
            # The high watermark may have moved while the partition was not watched.
            if (
                self.is_follower
                and place.watched is None
                and place.high_watermark != result.high_watermark
            ):
                self._watch.owes_high_watermark = True
            self._watch.watch(place, None if index in self.held_back else partition)
            place.is_at_end = (
                self.is_follower
                and _is_successful(result)
                and partition is not None
                and target.fetch_offset >= partition.log.log_end_offset
            )

    def origin(self) -> Connection | None:
        return self._watch.connection

    def take(self, stale: Sequence[SessionPartition[FetchTarget]]) -> None:
        """Add partitions that have changed since the fetch began."""
        known = {place: index for index, place in enumerate(self._places)}
        targets = list(self.targets)
        for place in stale:
            index = known.get(place)
            if index is None:
                partition: Partition | None = place.watched
                if partition is None:
                    self._watch.session.mark_stale(place)
                    continue
                index = len(targets)
                targets.append(place.target)
                self._places.append(place)
                self.partitions.append(partition)
                self.results.append(partition.fetched(b""))
            self.stale[index] = None
        self.targets = targets

    def response(self) -> SessionResponse:
        """Return the partitions with something new.

        Those that may have more are read again by the next fetch.
        """
        session = self._watch.session
        items = []
        is_full = False
        for index, (place, target, partition, result) in enumerate(
            zip(self._places, self.targets, self.partitions, self.results, strict=True)
        ):
            has_data = (
                len(result.records) > 0
                or result.diverging is not None
                or result.preferred_read_replica != NO_NODE
            )
            is_error = result.error_code is not ErrorCode.none
            if place.must_send(
                is_error=is_error,
                has_data=has_data,
                high_watermark=result.high_watermark,
                log_start_offset=result.log_start_offset,
            ):
                items.append((target, result))
            if has_data:
                session.mark_stale(place)
            elif is_error or not self._has_all(partition, target):
                is_skipped = (
                    not is_error
                    and index not in self.held_back
                    and self._is_behind(partition, target)
                )
                session.mark_stale(place, has_news=is_skipped)
                is_full = is_full or is_skipped
        # The partitions that got records go behind the skipped ones, so that all take turns.
        if is_full:
            for place, result in zip(self._places, self.results, strict=True):
                if len(result.records):
                    session.mark_stale(place)
        return SessionResponse(session.id, items)

    def _is_behind(self, partition: Partition | None, target: FetchTarget) -> bool:
        """True if there are records that the response had no room for."""
        return partition is not None and target.fetch_offset < partition.readable_end(self.limits)

    def _has_all(self, partition: Partition | None, target: FetchTarget) -> bool:
        """True if the client has everything of this partition, and a follower is in the ISR."""
        if partition is None:
            return False
        if not self.is_follower:
            return target.fetch_offset >= partition.readable_end(self.limits)
        return (
            partition.leading is not None
            and target.fetch_offset >= partition.log.log_end_offset
            and self.replica_id in partition.leading.isr
        )

    def ended(self, *, is_abandoned: bool = False) -> None:
        """Detach this fetch from the session, so that its records can be freed.

        If the connection closed before the response was sent, the next fetch reads them again.
        """
        watch = self._watch
        if watch.fetch is self:
            watch.fetch = watch.future = None
        if is_abandoned:
            for place in self._places:
                watch.session.mark_stale(place)


class FullFetch(Fetch):
    """A fetch that names all its partitions.

    `open_session` gets them when the fetch is answered, and returns the session's id.
    """

    __slots__ = ("_open_session",)

    def __init__(
        self,
        limits: FetchLimits,
        targets: Sequence[FetchTarget],
        resume: Callable[[Fetch], None],
        open_session: Callable[[Sequence[tuple[FetchTarget, Fetched]]], int] | None,
    ) -> None:
        super().__init__(limits, targets, resume)
        self._open_session = open_session

    def response(self) -> SessionResponse:
        items = list(zip(self.targets, self.results, strict=True))
        return SessionResponse(
            NO_SESSION if self._open_session is None else self._open_session(items), items
        )


class FetchRequests:
    """The Fetch requests of a broker, and their sessions."""

    def __init__(
        self, environment: Environment, fetch_service: FetchService, *, slots_max: int
    ) -> None:
        self._clock = environment.clock
        self._fetch_service = fetch_service
        self._sessions: FetchSessions[FetchTarget] = FetchSessions(
            slots_max, choose_id=lambda: environment.random.getrandbits(SESSION_ID_BITS)
        )
        self._watches: dict[int, SessionWatch] = {}

    def serve(
        self, limits: FetchLimits, request: SessionRequest
    ) -> SessionResponse | Awaitable[SessionResponse]:
        """Return the response, or a future of it.

        A fetch that is parked on the same connection is answered first.

        Raises FetchSessionIdNotFound, InvalidFetchSessionEpoch, FetchSessionTopicIdError.
        """
        self._fetch_service.purgatory.supersede(request.connection)
        if request.epoch in (INITIAL_EPOCH, FINAL_EPOCH):
            return self._serve_full(limits, request)
        session = self._sessions.find(
            request.session_id, epoch=request.epoch, by_topic_id=request.by_topic_id
        )
        watch = self._watches[session.id]
        # A fetch may still be parked on an older connection.
        self._fetch_service.purgatory.release(watch)
        for place in session.update(request.targets, request.forgotten):
            watch.unwatch(place)
        if not session.partitions:
            self._close(session.id)
            return SessionResponse(NO_SESSION, ())
        now_ms = self._clock.monotonic_ms()
        growth = len(session.partitions) + session.long_names_size - session.size
        if growth > 0 and not session.privileged and not self._make_room(growth, now_ms, session):
            self._close(session.id)
            raise FetchSessionIdNotFound(f"no room for more partitions in session {session.id}")
        watch.attach(request.connection)
        if watch.isolation is not limits.isolation:
            watch.stop_watching()
            watch.isolation = limits.isolation
        # Read all partitions if changes may have been missed, or if the follower has registered
        # again: each partition must learn its new broker epoch.
        if not watch.is_watching or watch.replica_epoch != limits.replica_epoch:
            session.mark_all_stale()
        watch.is_watching = True
        watch.replica_epoch = limits.replica_epoch
        self.used(watch, now_ms)
        places = session.take_stale()
        has_more = bool(session.stale)
        if has_more:
            # More partitions are stale than one fetch reads. Answer at once, for the next fetch.
            limits = replace(limits, wait_ms_max=0)
        watch.fetch = fetch = SessionFetch(watch, limits, places, self._fetch_service.resume)
        fetch.encode = request.encode
        response: SessionResponse | Awaitable[SessionResponse] = self._fetch_service.serve(
            fetch, waiter=watch
        )
        if fetch.future is None:
            watch.owes_high_watermark = has_more and watch.is_follower
            fetch.ended()
        else:
            fetch.future.add_done_callback(lambda done: fetch.ended(is_abandoned=done.cancelled()))
        return response

    def idle_watch(
        self, session_id: int, epoch: int, connection: Connection
    ) -> SessionWatch | None:
        """Return the watch of a session that expects this epoch on this connection.

        Return None if there is no such session, if it has an unanswered fetch, or if the watch may
        have missed changes.
        """
        watch = self._watches.get(session_id)
        if (
            watch is None
            or watch.session.epoch != epoch
            or watch.connection is not connection
            or watch.fetch is not None
            or watch.in_sync is not None
            or not watch.is_watching
        ):
            return None
        return watch

    def used(self, watch: SessionWatch, now_ms: int) -> None:
        """Note that a fetch of the session was accepted."""
        watch.fetched_ms = now_ms
        self._sessions.used(watch.session, now_ms=now_ms)

    def _serve_full(
        self, limits: FetchLimits, request: SessionRequest
    ) -> SessionResponse | Awaitable[SessionResponse]:
        if request.session_id != NO_SESSION:
            self._close(request.session_id)
        open_session = (
            None if request.epoch == FINAL_EPOCH else partial(self._open, limits, request)
        )
        fetch = FullFetch(limits, request.targets, self._fetch_service.resume, open_session)
        fetch.connection = request.connection
        fetch.encode = request.encode
        response: SessionResponse | Awaitable[SessionResponse] = self._fetch_service.serve(fetch)
        return response

    def _open(
        self,
        limits: FetchLimits,
        request: SessionRequest,
        items: Sequence[tuple[FetchTarget, Fetched]],
    ) -> int:
        """Open a session with the partitions of a full fetch.

        Return its id, or NO_SESSION if there are too many sessions, or too many partitions in them.
        """
        now_ms = self._clock.monotonic_ms()
        if not limits.is_follower:
            size = size_of((target.topic, target.partition) for target, _ in items)
            if not self._make_room(size, now_ms):
                return NO_SESSION
        places: list[SessionPartition[FetchTarget]] = [
            SessionPartition(
                (target.topic, target.partition),
                target,
                high_watermark=result.high_watermark,  # -1 after an error.
                log_start_offset=result.log_start_offset,
            )
            for target, result in items
        ]
        session, evicted = self._sessions.open(
            places, privileged=limits.is_follower, by_topic_id=request.by_topic_id, now_ms=now_ms
        )
        if evicted is not None:
            self._watches.pop(evicted.id).close()
        if session is None:
            return NO_SESSION
        watch = self._watches[session.id] = SessionWatch(
            session,
            limits,
            self._fetch_service.purgatory,
            fetched_ms=now_ms,
            on_detached=self._detached,
        )
        watch.attach(request.connection)
        return session.id

    def _make_room(
        self, size: int, now_ms: int, growing: FetchSession[FetchTarget] | None = None
    ) -> bool:
        """Close unused sessions until `size` more partitions of a consumer fit. True if they do."""
        if not self._sessions.has_room(size):
            for session in self._sessions.unused_consumers(now_ms=now_ms):
                if session is not growing and not self._sessions.has_room(size):
                    self._close(session.id)
        return self._sessions.has_room(size)

    def _detached(self, watch: SessionWatch) -> None:
        """End the session of a consumer that has left, or the oldest of followers that have."""
        session = watch.session
        if self._watches.get(session.id) is not watch:
            return
        if not session.privileged:
            # Not `_close`, which would answer a parked fetch. The connection cancels that.
            self._sessions.close(session.id)
            del self._watches[session.id]
            session.clear()
            return
        left = [each for each in self._watches.values() if not each.is_watching]
        size = sum(each.session.size for each in left)
        for each in sorted(left, key=lambda each: each.fetched_ms):
            if size > self._sessions.partitions_max and each is not watch:
                size -= each.session.size
                self._close(each.session.id)

    def _close(self, session_id: int) -> None:
        if self._sessions.close(session_id) is not None:
            self._watches.pop(session_id).close()


def _is_successful(result: Fetched) -> bool:
    return result.error_code is ErrorCode.none and result.diverging is None
