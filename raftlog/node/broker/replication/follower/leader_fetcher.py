"""Fetches partitions that this broker follows and another broker leads, over one connection.

A fetch waits at the leader until there is data. If partitions are added meanwhile, a second fetch
is sent on the same connection. The leader then answers the first one at once, so the new partitions
do not have to wait. Fetches are incremental (KIP-227): after the first one, each names only the
partitions that changed on this side. If there are thousands, several fetches name them, so that
neither side blocks its event loop.

The leader takes a fetch offset as proof that this replica has all records below it. So each round
first syncs the records that `flush.messages` requires on disk, and only then sends the fetch. On a
disk that all replicas share, that is left to the leader: see node/core/metadata/shared_disk.py.

A callback handles each response when it arrives, and usually sends the next fetch at once. The
fetcher's task takes over only to connect, to wait for the disk, to pause, or to handle an error.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final

from raftlog.base.background import BackgroundTasks, lasting
from raftlog.base.config.node import Settings
from raftlog.base.environment import Environment
from raftlog.base.errors import ErrorCode, KafkaStorageError, RaftlogError, error_for
from raftlog.base.ids import EPOCH_MAX, LeaderEpoch, NodeId, TopicId
from raftlog.base.protocol.apis import ApiKey
from raftlog.base.protocol.fetch import FetchedPartition, FetchResponse, parse_fetch_response
from raftlog.base.protocol.replica_fetch import FETCH_VERSION, encode_replica_fetch
from raftlog.node.broker.replication.follower.followed_partition import FollowedPartition, Session
from raftlog.node.broker.replication.follower.leader_responses import (
    REQUEST_TIMEOUT_MS,
    LeaderResponses,
)
from raftlog.node.broker.replication.partitions.archive_interface import ArchiveInterface
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.replica_reads import ReplicaReads
from raftlog.node.broker.replication.set_aside.set_aside import SetAside
from raftlog.node.core.progress import TICK_MS
from raftlog.node.core.replication.fetch_sessions import (
    FINAL_EPOCH,
    INITIAL_EPOCH,
    NO_SESSION,
    PARTITIONS_PER_FETCH_MAX,
    next_epoch,
)
from raftlog.node.core.replication.follower import backoff_ms
from raftlog.node.core.replication.links import StallDetector
from raftlog.node.core.replication.throttle import Throttle
from raftlog.node.network.peer_login import PeerLogin
from raftlog.node.network.peers import PeerConnection, PeerRefused, PeerUnreachable

CONNECT_TIMEOUT_MS: Final = 5000
# The limit for one leader. More than one fetch is in flight only after `fetch_now`.
FETCHES_IN_FLIGHT_MAX: Final = 4
SIZE_BYTES_MIN: Final = 1
# The limit for all throttled partitions in one response. More would block the event loops of both
# brokers for milliseconds.
THROTTLED_BYTES: Final = 2**19
# After its pause, a partition waits this long to be included in a regular fetch. An extra fetch
# costs both brokers CPU time.
GRACE_S: Final = 0.03
FULL_DISK_PAUSE_MS: Final = 2000
BACKLOG_WAIT_MS_MAX: Final = 100  # No second fetch ends this wait when a partition is added.
BACKLOG_BYTES_MIN: Final = 64 * 1024

_SESSION_ERRORS: Final = frozenset(
    {
        ErrorCode.fetch_session_id_not_found,
        ErrorCode.invalid_fetch_session_epoch,
        ErrorCode.fetch_session_topic_id_error,
    }
)

logger = logging.getLogger(__name__)


def _has_backlog(partition: Partition, fetched: FetchedPartition) -> bool:
    """True if a replica must not share a connection with those for which writers wait.

    Reaching the response's high watermark proves little. The leader's log has grown while a large
    response was on its way, and a throttle can hold back the next records.
    """
    if partition.log.log_end_offset < fetched.high_watermark:
        return True
    is_held_up = partition.is_throttled_follower or len(fetched.records) >= BACKLOG_BYTES_MIN
    return is_held_up and not partition.is_in_isr


class LeaderFetcher:
    """One of the two fetchers for a leader: see followed_leaders.py."""

    def __init__(
        self,
        environment: Environment,
        settings: Settings,
        hosted: HostedPartitions,
        leader: NodeId,
        login: PeerLogin,
        throttle: Throttle,
        aside: SetAside,
        replica_reads: ReplicaReads,
        on_storage_error: Callable[[Partition, Exception], object],
        *,
        is_for_backlogs: bool,
        on_misplaced: Callable[[list[Partition]], None],
    ) -> None:
        """`on_misplaced` gets the partitions that belong to the leader's other fetcher now."""
        self._is_for_backlogs = is_for_backlogs
        self._on_misplaced = on_misplaced
        self._wait_ms_max = settings.replica_fetch_wait_max_ms
        if is_for_backlogs:
            self._wait_ms_max = min(self._wait_ms_max, BACKLOG_WAIT_MS_MAX)
        self._environment = environment
        self._event_loop = asyncio.get_running_loop()
        self._settings = settings
        self._hosted = hosted
        self._leader = leader
        self._login = login
        self._throttle = throttle
        self._on_storage_error = on_storage_error
        self._responses = LeaderResponses(
            settings,
            self,
            aside,
            replica_reads,
            own_id=hosted.node_id,
            leader=leader,
            on_storage_error=on_storage_error,
        )
        self._followed: dict[TopicId, dict[int, FollowedPartition]] = {}
        # Partitions whose log end the leader's fetch session does not know yet.
        self._unreported: dict[FollowedPartition, None] = {}
        # Partitions with records that must be on disk before the next fetch.
        self._unsettled: dict[FollowedPartition, None] = {}
        self._settling = asyncio.Lock()
        self._session: Session | None = None
        # The previous session. The next full fetch closes it at the leader.
        self._ended: Session | None = None
        # The connection on which a new session was asked for.
        self._opening: PeerConnection | None = None
        # True if the leader has no room for a session. Each fetch must then name all partitions.
        self._is_session_refused = False
        self._endpoint: tuple[str, int] | None = None
        self._peer: PeerConnection | None = None
        self._main: asyncio.Task[None] | None = None
        self._background = BackgroundTasks()
        self._due = asyncio.Event()
        # Not a TimerHandle: uvloop returns a plain one when the time is nearly there.
        self._pause_timer: asyncio.Handle | None = None
        self._pause_ends_s = 0.0
        # The size limit for each throttled partition in a response.
        self._throttled_bytes = 0
        self._in_flight = 0
        self._has_added = False
        self._is_overdue = False  # Another fetch must be sent, but too many are in flight.
        self._connect_failures = 0
        # Why the leader can't be reached, until it answers again.
        self.unreachable: str | None = None
        self.fails_to_connect = False
        # True if the leader takes no new connection, as at its limit or with an expired login.
        self.is_refused = False
        self._is_stopped = False
        self._stays_connected = False
        self._stall = StallDetector(fetch_wait_ms=settings.replica_fetch_wait_max_ms)
        self._checked_active_at = 0.0  # The connection's `active_at` at the last check.
        self._after_responses: list[Callable[[], None]] = []

    @property
    def is_idle(self) -> bool:
        return not self._followed

    @property
    def archive(self) -> ArchiveInterface | None:
        return self._hosted.archive

    def add(self, partition: Partition, leader_epoch: LeaderEpoch) -> None:
        followed = FollowedPartition(partition, leader_epoch)
        siblings = self._followed.setdefault(partition.topic_id, {})
        if (replaced := siblings.get(partition.name.partition)) is not None:
            replaced.is_removed = True
        siblings[partition.name.partition] = followed
        self._unreported[followed] = None
        if not partition.log.is_settled:
            self._unsettled[followed] = None
        self._has_added = True

    def remove(self, partition: Partition) -> None:
        siblings = self._followed.get(partition.topic_id, {})
        followed = siblings.pop(partition.name.partition, None)
        if not siblings:
            self._followed.pop(partition.topic_id, None)
        if followed is not None:
            followed.is_removed = True
            self._unreported.pop(followed, None)
            if self._session is not None:
                self._session.forget_partition(followed)

    def is_repairing(self, partition: Partition) -> bool:
        return self._followed[partition.topic_id][partition.name.partition].is_repairing

    def after_responses(self, callback: Callable[[], None]) -> None:
        """Call `callback` once no fetch is in flight, if one is in flight now."""
        if self._in_flight:
            self._after_responses.append(callback)

    def check_progress(self, elapsed_ms: int) -> bool:
        """Return True if fetches have brought bytes since the last call, `elapsed_ms` ago.

        Close the connection if it has stalled.
        """
        peer = self._peer
        if peer is None:
            return False
        has_progress = peer.active_at != self._checked_active_at
        self._checked_active_at = peer.active_at
        if self._stall.advance(elapsed_ms, is_waiting=self._in_flight > 0 and not has_progress):
            logger.info("node %d does not answer a fetch: connecting again", self._leader)
            peer.close()
        return has_progress

    def report_again(self, partition: Partition) -> None:
        """Name the partition in the next fetch, if it is still fetched here."""
        followed = self._followed.get(partition.topic_id, {}).get(partition.name.partition)
        if followed is not None:
            self.mark_unreported(followed)

    def log_start_moved(self, partition: Partition) -> None:
        followed = self._followed.get(partition.topic_id, {}).get(partition.name.partition)
        if followed is not None:
            self.changed(followed)

    def changed(self, followed: FollowedPartition) -> None:
        """Report the changed log end to the leader with the next fetch."""
        followed.forget()
        self.mark_unreported(followed)

    def mark_unreported(self, followed: FollowedPartition) -> None:
        """Name the partition in the next fetch.

        That fetch reports its log end, or removes it from the session while it is paused.
        """
        if not followed.is_removed:
            self._unreported[followed] = None

    def _all_followed(self) -> Iterator[FollowedPartition]:
        for siblings in self._followed.values():
            yield from siblings.values()

    def run(self, endpoint: tuple[str, int] | None, *, stays_connected: bool = False) -> None:
        """Fetch from `endpoint`. If it is None, wait until the leader's address is known.

        With `stays_connected`, keep the connection although there is no partition.
        """
        if stays_connected and not self._stays_connected:
            self._due.set()
        self._stays_connected = stays_connected
        if endpoint != self._endpoint:
            self._endpoint = endpoint
            self._connect_failures = 0
            if self._peer is not None:
                self._peer.close()
        peer = self._peer
        if self.is_idle and peer is not None and (peer.is_receiving or not stays_connected):
            # Nothing needs the open response, which may be large, or from a dead broker.
            peer.close()
        if endpoint is not None and self._main is None:
            self._main = asyncio.get_running_loop().create_task(
                lasting(self._loop, f"fetching from node {self._leader}")
            )
        if self._has_added:
            self._has_added = False
            self._connect_failures = 0
            self.fetch_now()

    def stop(self) -> None:
        self._is_stopped = True
        if self._main is not None:
            self._main.cancel()
        self._background.cancel()
        if self._pause_timer is not None:
            self._pause_timer.cancel()
        self.disconnect()

    def disconnect(self) -> None:
        """Close the connection. The next fetch opens a new one."""
        if self._peer is not None:
            self._peer.close()

    async def stopped(self) -> None:
        if self._main is not None:
            await asyncio.gather(self._main, return_exceptions=True)
        await self._background.wait()

    # --- The rounds ---

    async def _loop(self) -> None:
        while not self._is_stopped:
            problem: str | None = None
            try:
                await self._until_due()
                peer = await self._connected()
                await self._run_rounds(peer, repeats=True)
                self.unreachable = None
                continue
            except PeerUnreachable as error:
                problem = self.unreachable = str(error) if self._followed else None
            except RaftlogError as error:
                logger.warning("fetching from node %d: %s", self._leader, error)
            await self._pause(problem)

    async def _until_due(self) -> None:
        while self._endpoint is None or not (self._has_due() or self._lacks_connection()):
            self._due.clear()
            await self._due.wait()

    def _lacks_connection(self) -> bool:
        """True to connect ahead: writes must not wait for a login when a replica joins the ISR."""
        is_wanted = self._stays_connected and (self.is_refused or not self._is_for_backlogs)
        return is_wanted and (self._peer is None or self._peer.closed)

    def _has_due(self) -> bool:
        now = self._event_loop.time()
        return any(followed.is_due(now) for followed in self._all_followed())

    async def _connected(self) -> PeerConnection:
        if self._peer is None or self._peer.closed:
            assert self._endpoint is not None
            host, port = self._endpoint
            try:
                self._peer = await PeerConnection.open(
                    self._environment.network,
                    host,
                    port,
                    client_id=f"broker-{self._hosted.node_id}-fetcher",
                    timeout_ms=CONNECT_TIMEOUT_MS,
                    login=self._login,
                    node_id=self._leader,
                )
            except PeerUnreachable as error:
                self.fails_to_connect = True
                self.is_refused = error.is_closed_by_peer or isinstance(error, PeerRefused)
                if self.is_refused and self._is_for_backlogs:
                    self._on_misplaced([followed.partition for followed in self._all_followed()])
                raise
            self.fails_to_connect = False
            self.is_refused = False
            # A handshake is no progress: its small packets pass a link that drops large ones.
            self._checked_active_at = self._peer.active_at
        return self._peer

    async def _pause(self, problem: str | None) -> None:
        """Back off after a failed connection or request. A new partition ends the pause early."""
        self._connect_failures += 1
        if problem is not None and self._connect_failures == 1:
            logger.info("can't fetch from node %d: %s", self._leader, problem)
        self._due.clear()
        try:
            pause_ms = backoff_ms(
                self._connect_failures, wait_ms_max=self._settings.replica_fetch_backoff_ms
            )
            async with asyncio.timeout(pause_ms / 1000):
                await self._due.wait()
        except TimeoutError:
            pass

    def fetch_now(self) -> None:
        """Fetch without waiting for the fetch that is parked at the leader."""
        self._due.set()
        peer = self._peer
        # A second fetch of a backlog would bring the same records again.
        if peer is None or peer.closed or not self._in_flight or self._is_for_backlogs:
            return
        if self._in_flight >= FETCHES_IN_FLIGHT_MAX:
            self._is_overdue = True
        else:
            self.spawn(self._extra_round(peer))

    def spawn(self, coroutine: Coroutine[None, None, None]) -> None:
        """Run a coroutine in the background until this fetcher stops."""
        self._background.spawn(coroutine)

    async def _extra_round(self, peer: PeerConnection) -> None:
        try:
            await self._run_rounds(peer, repeats=False)
        except RaftlogError:
            pass  # The main loop uses the same connection and handles the error.
        except Exception:
            logger.exception("fetching from node %d failed", self._leader)

    async def _run_rounds(self, peer: PeerConnection, *, repeats: bool) -> None:
        """Send a fetch for all partitions that are due, and handle the response.

        With `repeats`, each response triggers the next fetch. This method then returns only when
        nothing is due, or when the next fetch must wait for the disk.
        """
        while self._must_wait_for_disk():
            await self._settle()
            # Do not fetch while a disk hangs: see fence_requests.py.
            await self._hosted.may_fetch.wait()
        ended: asyncio.Future[None] = self._event_loop.create_future()
        if self._send_fetch(peer, ended, repeats):
            await ended

    def _must_wait_for_disk(self) -> bool:
        """True if records must be synced before the next fetch, or if a disk hangs."""
        return (
            bool(self._unsettled) or self._settling.locked() or not self._hosted.may_fetch.is_set()
        )

    def _send_fetch(self, peer: PeerConnection, ended: asyncio.Future[None], repeats: bool) -> bool:
        """Send one fetch. Return False if nothing is due. Raises PeerUnreachable."""
        if self._throttle.is_on:
            self._apply_throttle()
        session = self._session
        if session is not None and (session.peer is not peer or session.epoch == EPOCH_MAX):
            self._end_session(session)
            session = None
        if session is None:
            session = Session(peer, closing=self._ended)
            body = self._encode_full(session)
        else:
            body = self._encode_changed(session)
        if body is None:
            return False

        epoch = session.epoch
        session.epoch = next_epoch(epoch)
        on_response = partial(self._on_response, session, epoch, ended, repeats)
        try:
            peer.send(ApiKey.FETCH, FETCH_VERSION, body, on_response, REQUEST_TIMEOUT_MS)
        except PeerUnreachable:
            self._end_session(session)
            raise
        self._in_flight += 1
        if epoch == INITIAL_EPOCH:
            self._opening = peer
        return True

    def _on_response(
        self,
        session: Session,
        epoch: int,
        ended: asyncio.Future[None],
        repeats: bool,
        response: memoryview | PeerUnreachable,
    ) -> None:
        """Handle the response to a fetch, or its failure.

        Then send the next fetch, or complete the future `ended`, which `_run_rounds` awaits.
        """
        self._in_flight -= 1
        while self._after_responses and not self._in_flight:
            self._after_responses.pop()()
        if epoch == INITIAL_EPOCH and self._opening is session.peer:
            self._opening = None
        if ended.done():  # The fetcher has stopped.
            return
        if self._is_overdue:
            self._is_overdue = False
            self.fetch_now()

        error: Exception | None = None
        if isinstance(response, PeerUnreachable):
            error = response
        else:
            try:
                self._apply_response(session, epoch, parse_fetch_response(response))
                self.unreachable = None
                if (
                    repeats
                    and not ended.done()
                    and not self._must_wait_for_disk()
                    and self._send_fetch(session.peer, ended, repeats)
                ):
                    return
            except Exception as raised:
                error = raised
        if ended.done():
            return
        if error is None:
            ended.set_result(None)
        else:
            # The leader may or may not have seen the request, so its session state is unknown.
            self._end_session(session)
            ended.set_exception(error)

    def _apply_response(self, session: Session, epoch: int, answer: FetchResponse) -> None:
        """Update the session, and handle the result of each partition.

        Raises the response's top-level error, unless it is an error of the session.
        """
        if answer.error_code in _SESSION_ERRORS:
            self._end_session(session)
            return
        if answer.error_code:
            raise error_for(answer.error_code)
        self._connect_failures = 0

        # A fetch that asked for a session tells whether the leader had room for one.
        if epoch == INITIAL_EPOCH:
            self._is_session_refused = answer.session_id == NO_SESSION
        if epoch > INITIAL_EPOCH and answer.session_id != session.id:
            self._end_session(session)
        elif epoch == INITIAL_EPOCH and answer.session_id != NO_SESSION and not session.peer.closed:
            session.id = answer.session_id
            self._begin_session(session)
        self._handle_response(session, epoch, answer)

    async def _settle(self) -> None:
        """Bring new records to disk where `flush.messages` demands it.

        The next fetch tells the leader that this replica has them.
        """
        async with self._settling:
            while self._unsettled:
                # After a crash there may be thousands, and each sync takes a task and a descriptor.
                unsettled = list(islice(self._unsettled, PARTITIONS_PER_FETCH_MAX))
                for followed in unsettled:
                    del self._unsettled[followed]
                if self._hosted.has_several_disks:
                    await self._settle_on_good_disks(unsettled)
                elif len(unsettled) == 1:  # `gather` would create a task.
                    await self._settle_one(unsettled[0].partition)
                else:
                    await asyncio.gather(
                        *(self._settle_one(followed.partition) for followed in unsettled)
                    )

    async def _settle_on_good_disks(self, unsettled: Iterable[FollowedPartition]) -> None:
        """Flush all, but wait only for the disks without a fault.

        A partition on a faulty disk is left out of the fetches until its flush has completed.
        """
        flushes = {
            followed: self._background.spawn(self._settle_one(followed.partition))
            for followed in unsettled
        }
        while flushes:
            for followed in list(flushes):
                if self._hosted.is_on_faulty_disk(followed.partition):
                    self._leave_out_until(followed, flushes.pop(followed))
            if flushes:
                # Look again soon, because the controller may find a fault meanwhile.
                await asyncio.wait(flushes.values(), timeout=TICK_MS / 1000)
                flushes = {each: flush for each, flush in flushes.items() if not flush.done()}

    def _leave_out_until(self, followed: FollowedPartition, flush: asyncio.Task[None]) -> None:
        def flushed(_: object) -> None:
            followed.is_flushing = False
            if not self._is_stopped and not followed.is_removed:
                self._pause_partition(followed, 0)  # Its timer lets partitions share one fetch.

        followed.is_flushing = True
        self.changed(followed)  # Responses that are on their way must not add records meanwhile.
        flush.add_done_callback(flushed)

    async def _settle_one(self, partition: Partition) -> None:
        try:
            await partition.log.settle()
        except KafkaStorageError as error:
            self._on_storage_error(partition, error)

    def _begin_session(self, session: Session) -> None:
        """Continue with incremental fetches.

        Partitions that changed since the full fetch are named in the next one.
        """
        self._session = session
        now = self._event_loop.time()
        for followed in list(session.reported):
            if followed.is_removed:
                session.forget_partition(followed)
        for followed in self._all_followed():
            if (
                followed.is_due(now)
                and session.is_answer_to(followed, INITIAL_EPOCH)
                and not followed.is_outdated()
            ):
                self._unreported.pop(followed, None)
            else:
                self._unreported[followed] = None

    def _end_session(self, session: Session) -> None:
        """Give up the session: the next fetch is a full one."""
        if self._session is session:
            self._session = None
            self._ended = session

    def _encode_full(self, session: Session) -> bytes | None:
        """Encode a full fetch, which opens a session unless another one does.

        None if nothing is due.
        """
        if self._opening is session.peer:
            session.epoch = FINAL_EPOCH
        asked: dict[TopicId, list[bytes]] = {}
        now = self._event_loop.time()
        count_max = None if self._is_session_refused else PARTITIONS_PER_FETCH_MAX
        due = (followed for followed in self._all_followed() if followed.is_due(now))
        for followed in islice(due, count_max):
            encoded = followed.encode(self._size_max(followed))
            session.set_reported(followed, encoded)
            asked.setdefault(followed.partition.topic_id, []).append(encoded)
        if not asked:
            return None
        # Only within a session does the leader know which high watermarks this replica lacks.
        opens = session.epoch == INITIAL_EPOCH and not self._is_session_refused
        return self._encode(session, asked, {}, may_wait=not opens and next(due, None) is None)

    def _encode_changed(self, session: Session) -> bytes | None:
        """Encode the next fetch of a session. None if nothing is due."""
        asked: dict[TopicId, list[bytes]] = {}
        now = self._event_loop.time()
        count = 0
        for followed in list(self._unreported):
            if not followed.is_due(now):
                session.forget_partition(followed)
                continue
            count += 1
            if count > PARTITIONS_PER_FETCH_MAX:
                break
            encoded = followed.encode(self._size_max(followed))
            session.set_reported(followed, encoded)
            if session.forgotten:
                session.forgotten.pop(followed.key, None)
            asked.setdefault(followed.partition.topic_id, []).append(encoded)
            del self._unreported[followed]
        if not session.reported:
            self._end_session(session)
            return None
        forgotten: dict[TopicId, list[int]] = {}
        for topic_id, index in session.forgotten:
            forgotten.setdefault(topic_id, []).append(index)
        session.forgotten.clear()
        return self._encode(session, asked, forgotten, may_wait=count <= PARTITIONS_PER_FETCH_MAX)

    def _encode(
        self,
        session: Session,
        asked: Mapping[TopicId, list[bytes]],
        forgotten: Mapping[TopicId, list[int]],
        *,
        may_wait: bool,
    ) -> bytes:
        """Encode a fetch.

        `may_wait` is False if the fetch opens a session, or more partitions remain for the next
        one. The leader must then answer without waiting for data.
        """
        settings = self._settings
        return encode_replica_fetch(
            asked.items(),
            wait_ms_max=self._wait_ms_max if may_wait else 0,
            size_bytes_min=SIZE_BYTES_MIN,
            size_bytes_max=settings.replica_fetch_response_max_bytes,
            replica_id=self._hosted.node_id,
            replica_epoch=self._hosted.own_broker_epoch,
            session=(session.id, session.epoch),
            forgotten=forgotten,
        )

    def _handle_response(self, session: Session, epoch: int, answer: FetchResponse) -> None:
        misplaced: list[Partition] = []
        for topic, partitions in answer.topics:
            assert not isinstance(topic, str)
            siblings = self._followed.get(topic, {})
            for fetched in partitions:
                followed = siblings.get(fetched.partition)
                # Ignore the response if the partition was removed, has a new leader epoch, or its
                # log has changed since the request.
                if followed is not None and session.is_answer_to(followed, epoch):
                    if followed.partition.is_throttled_follower and self._is_throttled(followed):
                        self._throttle.record(
                            len(fetched.records), now_ms=self._environment.clock.monotonic_ms()
                        )
                    self._take(session.peer, followed, fetched)
                    if not (followed.partition.log.is_settled or followed.partition.may_skip_flush):
                        self._unsettled[followed] = None
                    if self._session is None and len(fetched.records):
                        self._move_to_end(topic, fetched.partition, followed)
                    has_backlog = _has_backlog(followed.partition, fetched)
                    if has_backlog != self._is_for_backlogs and not fetched.error_code:
                        misplaced.append(followed.partition)
        if misplaced:
            self._on_misplaced(misplaced)

    def _take(
        self, peer: PeerConnection, followed: FollowedPartition, fetched: FetchedPartition
    ) -> None:
        if not len(fetched.records) or self._hosted.may_follow(followed.partition, fetched.records):
            self._responses.take(peer, followed, fetched)
        else:
            # The disk is full. The leader's log start still counts, because it may free space.
            self._responses.take(peer, followed, fetched._replace(records=b""))
            self._pause_partition(followed, FULL_DISK_PAUSE_MS)

    def _move_to_end(self, topic_id: TopicId, index: int, followed: FollowedPartition) -> None:
        """Name the partition last in the next full fetch, so that it can't fill every response."""
        siblings = self._followed.get(topic_id)
        if siblings is not None and siblings.get(index) is followed:
            siblings[index] = siblings.pop(index)
            self._followed[topic_id] = self._followed.pop(topic_id)

    def _apply_throttle(self) -> None:
        """Divide a small response among the throttled partitions, so that others do not wait.

        Pause them while the rate is exceeded.
        """
        throttled = [followed for followed in self._all_followed() if self._is_throttled(followed)]
        self._throttled_bytes = THROTTLED_BYTES // max(1, len(throttled))
        pause_ms = self._throttle.pause_ms(now_ms=self._environment.clock.monotonic_ms())
        now = self._event_loop.time()
        for followed in throttled:
            if pause_ms and followed.is_due(now):
                self._pause_partition(followed, pause_ms)

    def _size_max(self, followed: FollowedPartition) -> int:
        """Return the size limit for one partition in a response."""
        size_max = self._settings.replica_fetch_max_bytes
        if self._throttle.is_on and self._is_throttled(followed):
            return min(size_max, self._throttled_bytes)
        return size_max

    def _is_throttled(self, followed: FollowedPartition) -> bool:
        """True if the topic's config throttles this replica, and it is not in the ISR."""
        if not followed.partition.is_throttled_follower:
            return False
        state = self._hosted.image.partition(followed.partition.name)
        return state is None or self._hosted.node_id not in state.isr

    def back_off(self, followed: FollowedPartition) -> None:
        """Pause the partition after an error. The pause grows with each consecutive error."""
        followed.failures += 1
        self._pause_partition(
            followed,
            backoff_ms(followed.failures, wait_ms_max=self._settings.replica_fetch_backoff_ms),
        )

    def _pause_partition(self, followed: FollowedPartition, pause_ms: int) -> None:
        self.mark_unreported(followed)
        loop = asyncio.get_running_loop()
        followed.paused_until = loop.time() + pause_ms / 1000
        if (
            self._pause_timer is None
            or self._pause_timer.cancelled()
            or self._pause_ends_s > followed.paused_until
        ):
            if self._pause_timer is not None:
                self._pause_timer.cancel()
            self._set_pause_timer(followed.paused_until)

    def _set_pause_timer(self, due_s: float) -> None:
        self._pause_ends_s = due_s
        self._pause_timer = asyncio.get_running_loop().call_at(due_s + GRACE_S, self._end_pauses)

    def _end_pauses(self) -> None:
        self._pause_timer = None
        loop = asyncio.get_running_loop()
        now = loop.time()
        # Every paused partition is in `_unreported`, so the others need not be searched.
        paused = [
            followed.paused_until for followed in self._unreported if followed.paused_until > now
        ]
        if paused:
            self._set_pause_timer(min(paused))
        if len(paused) < len(self._unreported):
            self.fetch_now()
