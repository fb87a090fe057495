"""The share groups that fetch from this broker: their sessions and their share partitions.

A share partition is loaded at its first fetch. It is dropped when this broker loses the leadership,
or when its group has no sessions here and nothing of it is left to store or to wait for.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection, Generator, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from msgspec import Struct

from raftlog.base.background import BackgroundTasks
from raftlog.base.environment import Clock
from raftlog.base.errors import (
    ApiError,
    InvalidShareSessionEpoch,
    NotLeaderOrFollower,
    UnknownTopicOrPartition,
)
from raftlog.base.grouping import grouped
from raftlog.base.ids import GroupId, LeaderEpoch
from raftlog.base.protocol.health_report import QueueReport
from raftlog.base.protocol.work_report import GroupWork, TopicWork
from raftlog.base.slices import Slice, paced
from raftlog.node.broker.cluster.metadata import MetadataFollower
from raftlog.node.broker.coordinators.share_state_client import ShareStateClient
from raftlog.node.broker.replication.replica_manager import ReplicaManager
from raftlog.node.broker.sharing import share_fetch
from raftlog.node.broker.sharing.config import ShareConfig
from raftlog.node.broker.sharing.decoded_batches import DecodedBatches
from raftlog.node.broker.sharing.leader import ShareCounts, SharePartitionLeader
from raftlog.node.broker.sharing.share_fetch import Delivered, ShareFetch
from raftlog.node.core.coordinators.share.records import SharePartition
from raftlog.node.core.metadata.entities import EMPTY
from raftlog.node.core.metadata.image import MetadataDelta, MetadataImage
from raftlog.node.core.sharing.records_in_flight import Acknowledged, Claim, DeadLetters
from raftlog.node.core.sharing.sessions import INITIAL_EPOCH, Place, ShareSession, ShareSessions

GROUPS_COUNTED_MAX: Final = 10_000  # Beyond this, the counters of the oldest group are evicted.
WAITED_MAX: Final = 10_000  # Beyond this, the oldest share partition repeats its back-offs.
# A session's first fetch of a partition waits this long for the share coordinator to confirm the
# state. After that, records are delivered without the confirmation.
VERIFY_WAIT_MS: Final = 1_000
LOAD_WAIT_MS: Final = 500  # Claims wait this long for the state. Then the member asks again.
HAND_OVER_MS_MAX: Final = 1_000  # The longest wait for the share coordinator before a stop.
FORGET_PAUSE_MS: Final = 500  # How often to check share partitions that are still busy.


class Connection(Protocol):
    """The part of ServerConnection that is used here."""

    def on_close(self, callback: Callable[[], None]) -> None: ...
    def remove_on_close(self, callback: Callable[[], None]) -> None: ...


class Acknowledging(Struct):
    """Acknowledgements that are being stored. Await it for the error of each partition, or None.

    It is not a coroutine: a cancelled fetch never awaits it, and Python would warn about that.
    """

    results: dict[Place, ApiError | None]
    storing: Mapping[Place, asyncio.Future[ApiError | None]]

    def __await__(self) -> Generator[Any, None, Mapping[Place, ApiError | None]]:
        for place, future in self.storing.items():
            self.results[place] = yield from future
        return self.results


class ShareGroups:
    """All share groups of one broker."""

    def __init__(
        self,
        clock: Clock,
        *,
        random: Random,
        replicas: ReplicaManager,
        metadata: MetadataFollower,
        states: ShareStateClient,
        config: Callable[[GroupId], ShareConfig],
        on_dead_letters: Callable[[SharePartitionLeader, Sequence[DeadLetters]], None],
    ) -> None:
        self._clock = clock
        self._random = random
        self._replicas = replicas
        self._decoded = DecodedBatches()
        self._metadata = metadata
        self._states = states
        self._config = config
        self._on_dead_letters = on_dead_letters
        self._partitions: dict[SharePartition, SharePartitionLeader] = {}
        # The dropped share partitions whose released records have waited, and in which epoch.
        self._waited: dict[SharePartition, LeaderEpoch] = {}
        self.sessions = ShareSessions()
        self.counts: dict[GroupId, ShareCounts] = {}
        self._connections: dict[ShareSession, tuple[Connection, Callable[[], None]]] = {}
        self._forgetting: set[GroupId] = set()
        self._is_leaving = False
        self._background = BackgroundTasks()

    def start(self) -> None:
        """Subscribe to the metadata. The replica manager must have subscribed before."""
        self._metadata.subscribe(self._metadata_changed)

    async def leave(self) -> None:
        """Prepare an orderly stop, so that members can reclaim all their locks afterwards."""
        self._is_leaving = True
        await self._hand_over(self._partitions.values())

    async def _hand_over(self, partitions: Iterable[SharePartitionLeader]) -> None:
        writes = [each.store_end() for each in partitions if each.has_unstored_end]
        with suppress(TimeoutError):
            async with asyncio.timeout(HAND_OVER_MS_MAX / 1000):
                await asyncio.gather(*writes)

    async def close(self) -> None:
        """Answer all waiting fetches, and store what members have acknowledged."""
        self._background.cancel()
        await asyncio.gather(*(one.close() for one in self._partitions.values()))
        self._partitions.clear()

    def partitions(self) -> Collection[SharePartitionLeader]:
        return self._partitions.values()

    def reports(self) -> tuple[QueueReport, ...]:
        """Return a report for each group that has waiting, given-up or deleted records here."""
        waiting: Counter[GroupId] = Counter()
        errors: dict[GroupId, str] = {}
        for key, partition in self._partitions.items():
            if partition.records is not None:
                waiting[key.group_id] += partition.records.waiting_count
            if partition.letter_error:
                errors[key.group_id] = partition.letter_error
        return tuple(
            QueueReport(
                group,
                waiting=waiting[group],
                given_up=counts.given_up,
                lost=counts.lost,
                lost_at_ms=counts.lost_at_ms,
                letter_error=counts.letter_error,
                stuck_error=errors.get(group, ""),
                deleted=counts.deleted,
                deleted_at_ms=counts.deleted_at_ms,
            )
            for group, counts in self.counts.items()
            if waiting[group] or counts.given_up or counts.deleted or group in errors
        )

    def work_of(self, group: GroupId) -> GroupWork:
        """Return the progress of a group in the partitions that this broker leads."""
        counts = self.counts.get(group)
        if counts is None:
            return GroupWork()
        now_ms = self._clock.expiry_ms()
        by_topic = grouped(
            (work.topic, work)
            for key, partition in self._partitions.items()
            if key.group_id == group and (work := partition.work(now_ms=now_ms))
        )
        topics = tuple(
            TopicWork(
                topic,
                jobs=sum(each.jobs for each in parts),
                running=sum(each.running for each in parts),
                waiting=sum(each.waiting for each in parts),
                still_ms=max(each.still_ms for each in parts),
                raised=next((each.raised for each in parts if each.raised), None),
                age_ms=max(each.age_ms for each in parts),
                growing_ms=max(each.growing_ms for each in parts),
                hung=next((each.hung for each in parts if each.hung), None),
            )
            for topic, parts in by_topic.items()
        )

        def ago_ms(time_ms: int | None) -> int | None:
            return None if time_ms is None else now_ms - time_ms

        has_members = self.sessions.has_members(group)
        first_ms, last_ms = counts.put_off_ms or (0, 0)
        return GroupWork(
            topics,
            ended_ago_ms=ago_ms(counts.ended_ms),
            longest_ms=counts.longest_ms,
            left_ago_ms=0 if has_members else ago_ms(counts.left_ms),
            is_planned_end=counts.is_planned_end and not has_members,
            succeeded_ago_ms=ago_ms(counts.succeeded_ms),
            put_off_for_ms=last_ms - first_ms,
            put_off_ago_ms=ago_ms(last_ms) if counts.put_off_ms else None,
        )

    def lock_ms(self, group: GroupId) -> int:
        """Return how long a member holds the lock on its records."""
        return self._config(group).rules.lock_ms

    # --- Sessions ---

    def open_session(
        self,
        group: GroupId,
        member: str,
        places: Iterable[Place],
        connection: Connection,
        *,
        sessions_max: int,
    ) -> ShareSession:
        """Open a session, which replaces the member's previous one.

        The session ends when the connection closes. Raises ShareSessionLimitReached.
        """
        former = self.sessions.get(group, member)
        if former is not None:
            self._detach(former)
            self._forget_soon(group)  # In case the new session is refused.
        session = self.sessions.open(group, member, places, sessions_max=sessions_max)
        ended = partial(self.end_session, session)
        self._connections[session] = (connection, ended)
        connection.on_close(ended)
        return session

    def advance_session(self, group: GroupId, member: str, epoch: int) -> ShareSession:
        """Return the session of a request that is not the first one.

        Raises ShareSessionNotFound, InvalidShareSessionEpoch.
        """
        if epoch == INITIAL_EPOCH:
            raise InvalidShareSessionEpoch("an acknowledgement can't open a share session")
        return self.sessions.advance(group, member, epoch)

    def end_fetches(self, group: GroupId, member: str) -> None:
        """Answer a member's waiting fetch, and deliver no more records in its session."""
        if (session := self.sessions.get(group, member)) is None:
            return
        session.is_stopping = True
        for place in session.partitions:
            if (partition := self._partitions.get(SharePartition(group, *place))) is not None:
                partition.wake_member(member)

    def end_session(self, session: ShareSession, *, is_planned: bool = False) -> None:
        """End a session, and release the member's records."""
        self._detach(session)
        if not self.sessions.close(session):
            return
        if counts := self.counts.get(session.group):
            counts.left_ms = self._clock.expiry_ms()
            counts.is_planned_end = is_planned
        if self._is_leaving and session.may_reclaim:
            return  # This broker closes the connections. A release would use up an attempt.
        for topic_id, index in session.partitions:
            partition = self._partitions.get(SharePartition(session.group, topic_id, index))
            if partition is not None:
                partition.release(session.member)
                partition.wake()  # Records that others have failed may have waited for it.
        if not self.sessions.has_members(session.group):
            self._forget_soon(session.group)

    def _detach(self, session: ShareSession) -> None:
        if session in self._connections:
            connection, ended = self._connections.pop(session)
            connection.remove_on_close(ended)

    # --- Records ---

    async def fetch(
        self, session: ShareSession, places: Sequence[Place], fetch: ShareFetch
    ) -> Mapping[Place, Delivered]:
        """Return the records that a member gets, and errors.

        Wait until there is a record or an error, for at most the fetch's `wait_ms_max`.
        """
        session.fetched_ms = self._clock.expiry_ms()
        if session.new_places:
            new = [place async for place in paced(places) if place in session.new_places]
            await self._verify(session, new)

        results: dict[Place, Delivered] = {}
        partitions: list[SharePartitionLeader] = []
        share = Slice()
        for place in places:
            key = SharePartition(session.group, *place)
            if share.is_over(starts_task=key not in self._partitions):
                await share.pause()
            # The session may have ended meanwhile. Its end would not release later records.
            if session not in self._connections:
                return {}
            try:
                opened = self._open(key)
            except ApiError as error:
                results[place] = Delivered(None, error)
            else:
                opened.note_fetch(now_ms=session.fetched_ms)
                partitions.append(opened)
        if partitions:
            delivered = await share_fetch.serve(fetch, partitions, self._replicas, self._decoded)
            results |= {
                (partition.key.topic_id, partition.key.partition): one
                for partition, one in delivered.items()
            }
            if session.may_reclaim:
                await self._note_claimable([each for each in delivered if delivered[each].acquired])
        session.note_served(list(results))
        return results

    async def reclaim(
        self, session: ShareSession, claims: Mapping[Place, Sequence[Claim]]
    ) -> Mapping[Place, Delivered]:
        """Return the claimed records whose locks the member has now, and errors."""
        results: dict[Place, Delivered] = {}
        partitions: dict[Place, SharePartitionLeader] = {}
        for place in claims:
            try:
                partitions[place] = self._open(SharePartition(session.group, *place))
            except ApiError as error:
                results[place] = Delivered(None, error)
        with suppress(TimeoutError):
            async with asyncio.timeout(LOAD_WAIT_MS / 1000):
                for partition in partitions.values():
                    await partition.load_ended.wait()
        if session not in self._connections:
            return {}

        for place, partition in partitions.items():
            try:
                results[place] = Delivered(partition.reclaim(session.member, claims[place]))
            except ApiError as error:
                results[place] = Delivered(None, error)
            else:
                partition.note_claimable()
        return results

    async def _note_claimable(self, partitions: Sequence[SharePartitionLeader]) -> None:
        for partition in partitions:
            partition.note_claimable()
        # The share coordinator may stop together with this broker, so a later write could fail.
        if self._is_leaving:
            await self._hand_over(partitions)

    async def _verify(self, session: ShareSession, places: Sequence[Place]) -> None:
        """Check that the loaded share partitions still match their stored state.

        A member that joins after a reset of its group's offsets must not get records from the old
        offsets.
        """
        session.new_places.difference_update(places)
        running = []
        share = Slice()
        for place in places:
            partition = self._partitions.get(SharePartition(session.group, *place))
            check = None if partition is None else partition.verify()
            if check is not None:
                running.append(check)
            if share.is_over(starts_task=check is not None):
                await share.pause()
        if running:
            await asyncio.wait(running, timeout=VERIFY_WAIT_MS / 1000)

    def acknowledge(
        self,
        group: GroupId,
        member: str,
        acknowledged: Mapping[Place, Sequence[Acknowledged]],
        refused: Mapping[Place, ApiError] = EMPTY,
    ) -> Acknowledging:
        """Apply a member's acknowledgements, and begin to store them.

        The result includes the errors in `refused`.
        """
        results: dict[Place, ApiError | None] = dict(refused)
        storing: dict[Place, asyncio.Future[ApiError | None]] = {}
        for place, ranges in acknowledged.items():
            results[place] = None
            if not ranges:
                continue
            try:
                future = self._existing(SharePartition(group, *place)).acknowledge(member, ranges)
            except ApiError as error:
                results[place] = error
            else:
                if future is not None:
                    storing[place] = future
        return Acknowledging(results, storing)

    def _open(self, key: SharePartition) -> SharePartitionLeader:
        """Return a share partition, which may have to load its state first.

        Raises as `ReplicaManager.require_leader`.
        """
        known = self._partitions.get(key)
        if known is not None:
            if known.is_current:
                known.partition.require_writable()
                return known
            self._drop(known)
        partition = self._replicas.require_leader(key.topic_id, key.partition)
        if key.group_id not in self.counts and len(self.counts) >= GROUPS_COUNTED_MAX:
            del self.counts[next(iter(self.counts))]
        opened = self._partitions[key] = SharePartitionLeader(
            key,
            partition,
            self._states,
            self._clock,
            random=self._random,
            config=partial(self._config, key.group_id),
            sessions=self.sessions,
            counts=self.counts.setdefault(key.group_id, ShareCounts()),
            has_waited=self._waited.pop(key, None) == partition.leader_epoch,
            on_dead_letters=self._on_dead_letters,
        )
        return opened

    def _existing(self, key: SharePartition) -> SharePartitionLeader:
        """Return a share partition that members have used.

        Raises UnknownTopicOrPartition, NotLeaderOrFollower and others.
        """
        known = self._partitions.get(key)
        if known is None:
            # If this broker is not the leader, the member needs that error instead.
            self._replicas.require_leader(key.topic_id, key.partition)
            raise UnknownTopicOrPartition(
                f"no member of {key.group_id} fetches partition {key.partition} of topic "
                f"{key.topic_id} here"
            )
        if known.is_current:
            known.partition.require_writable()
        return known

    # --- Forgetting ---

    def _metadata_changed(self, _: MetadataImage, delta: MetadataDelta) -> None:
        if delta.changed_partitions or delta.deleted_topics:
            outdated = [each for each in self._partitions.values() if not each.is_current]
            for partition in outdated:
                if partition.has_unstored_end:
                    self._background.spawn(
                        partition.store_end(), name=f"handing over {partition.key}"
                    )
                self._drop(partition)

    def _drop(self, partition: SharePartitionLeader) -> None:
        del self._partitions[partition.key]
        partition.retire(
            NotLeaderOrFollower(f"this broker no longer leads {partition.partition.name}")
        )

    def _forget_soon(self, group: GroupId) -> None:
        if group not in self._forgetting:
            self._forgetting.add(group)
            self._background.spawn(
                self._forget(group), name=f"forgetting the share partitions of {group}"
            )

    async def _forget(self, group: GroupId) -> None:
        """Forget the share partitions of a group without members here.

        Wait for those with locks, back-offs, dead letters or changes to store.
        """
        try:
            while unused := self._unused_partitions(group):
                async for partition in paced(unused):
                    await partition.settled()
                    is_needed = partition.is_current and not partition.is_idle
                    # During the wait, the partition may have been replaced, or a member joined.
                    is_same = self._partitions.get(partition.key) is partition
                    if is_same and not is_needed and not self.sessions.has_members(group):
                        self._remember_waits(partition)
                        self._drop(partition)
                if self._unused_partitions(group):
                    await asyncio.sleep(FORGET_PAUSE_MS / 1000)
        finally:
            self._forgetting.discard(group)

    def _remember_waits(self, idle: SharePartitionLeader) -> None:
        """Note that its back-offs have ended, so that the next member does not wait again."""
        if idle.is_current and idle.records is not None and idle.records.available_count:
            self._waited[idle.key] = idle.partition.leader_epoch
            if len(self._waited) > WAITED_MAX:
                del self._waited[next(iter(self._waited))]

    def _unused_partitions(self, group: GroupId) -> list[SharePartitionLeader]:
        """Return the share partitions of a group if it has no members here, or else none."""
        if self.sessions.has_members(group):
            return []
        return [partition for key, partition in self._partitions.items() if key.group_id == group]
