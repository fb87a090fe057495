"""One share partition on the leader of its partition.

The leader loads the stored state, tracks the records in flight, expires their locks, and stores the
changes with the share coordinator.

An acknowledgement is answered only after it is stored. If that write fails, the member gets the
error. A change that no member waits for, such as an expired lock, takes effect at once, and its
write is retried. One write is open at a time, and the next one has all changes made meanwhile.

Fetches that find no records wait here. They are woken one at a time, in arrival order, as long as
records are available.

Locks are not stored, but raftlog's workers reclaim theirs from a new leader. For them, a leader
stores where its deliveries end, as an ordinary state of the last record. The next leader reserves
the unfinished records before that end for RESERVE_MS, and delivers the later ones at once.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import Final

from msgspec import Struct, field

from raftlog.base.background import BackgroundTasks, OccasionalWork
from raftlog.base.config.share import offset_reset_timestamp
from raftlog.base.environment import Clock, Timer, in_memory
from raftlog.base.errors import (
    ApiError,
    CoordinatorNotAvailable,
    ErrorCode,
    KafkaStorageError,
    NotLeaderOrFollower,
    OffsetNotAvailable,
    RecordsDamaged,
    StorageError,
)
from raftlog.base.ids import Offset, is_waiting_topic
from raftlog.base.lateness import DELAY_LOOK_S, Delay, DelayMeter
from raftlog.base.protocol.batches import parse_header
from raftlog.base.protocol.work_report import EXCEPTION_CHARS_MAX, Raised, Remark, TopicWork
from raftlog.node.broker.coordinators.share_state_client import ShareStateClient
from raftlog.node.broker.replication.partitions.partition import Partition
from raftlog.node.broker.replication.partitions.purgatory import Waiter
from raftlog.node.broker.replication.partitions.read_types import Fetched, FetchLimits, Isolation
from raftlog.node.broker.sharing.config import ShareConfig
from raftlog.node.broker.sharing.lost_records import forget_lost_records
from raftlog.node.core.coordinators.share.batches import StateBatch
from raftlog.node.core.coordinators.share.records import NO_COUNT, NO_OFFSET, SharePartition
from raftlog.node.core.coordinators.share.shard import StateWrite, StoredState
from raftlog.node.core.sharing.records_in_flight import (
    Acknowledged,
    Acknowledgement,
    Acquired,
    Claim,
    DeadLetters,
    Range,
    RecordsInFlight,
    RecordState,
    StoredBatch,
)
from raftlog.node.core.sharing.sessions import ShareSessions

WATCH_MS_MAX: Final = 60_000  # The longest wait for new data. A waiting fetch ends long before.
RECORD_BYTES_MIN: Final = 64  # At least this much is read for each record that a member wants.
# A read may begin inside a batch, so it has room for one more batch of up to this size. Each batch
# that is read must be checked, which makes a fixed reserve expensive for small batches.
SPARE_BYTES_MAX: Final = 32 * 1024
# This takes 1 ms. The limit is needed because one record of a large batch inflates the estimated
# size of a record.
READ_BYTES_MAX: Final = 4 * 1024 * 1024
RETRY_PAUSE_MS: Final = 500  # After the coordinator has not answered.
CLOSE_MS_MAX: Final = 2_000
RESERVE_MS: Final = 5_000  # A worker needs up to two seconds to notice and find a new leader.
# The end of the deliveries is stored this late. Quick jobs end before, and cost no extra write.
STORE_END_MS: Final = 100

_FENCED: Final = frozenset({ErrorCode.fenced_leader_epoch, ErrorCode.fenced_state_epoch})

logger = logging.getLogger(__name__)


class ShareCounts(Struct):
    """What has happened to a group's records on this broker."""

    deliveries: int = 0
    lock_timeouts: int = 0  # How many locks on records have timed out.
    acknowledgements: dict[Acknowledgement, int] = field(
        default_factory=lambda: dict.fromkeys(Acknowledgement, 0)
    )
    # As in `QueueReport`.
    given_up: int = 0
    lost: int = 0
    lost_at_ms: int = 0
    letter_error: str = ""
    deleted: int = 0
    deleted_at_ms: int = 0
    # For `GroupWork`.
    ended_ms: int | None = None
    longest_ms: int | None = None
    left_ms: int | None = None
    is_planned_end: bool = False
    succeeded_ms: int | None = None
    put_off_ms: tuple[int, int] | None = None  # The first and the last time.

    def note_outcome(self, ended: Acknowledged, *, now_ms: int) -> None:
        """Tell successes from jobs that only come again later."""
        remark = ended.failure.exception
        if ended.kind is Acknowledgement.REJECT:  # Its dead letter is reported instead.
            self.put_off_ms = None
        elif ended.kind is Acknowledgement.ACCEPT and remark == Remark.PUT_OFF:
            first_ms = self.put_off_ms[0] if self.put_off_ms else now_ms
            self.put_off_ms = first_ms, now_ms
        elif ended.kind is Acknowledgement.ACCEPT and not remark:
            self.succeeded_ms = now_ms
            self.put_off_ms = None

    def add_lost(self, count: int, *, wall_ms: int) -> None:
        self.given_up += count
        self.lost += count
        self.lost_at_ms = wall_ms


class DataWatch(Waiter):
    """Waits until a partition has `awaited_bytes` more bytes of committed records."""

    __slots__ = ("_awaited_bytes", "_on_data", "_partition")

    def __init__(
        self,
        partition: Partition,
        isolation: Isolation,
        on_data: Callable[[], None],
        awaited_bytes: int,
    ) -> None:
        super().__init__(
            FetchLimits(wait_ms_max=0, size_bytes_min=1, size_bytes_max=1, isolation=isolation)
        )
        self._partition = partition
        self._on_data = on_data
        self._awaited_bytes = awaited_bytes

    def parked(self) -> None:
        self.size_bytes_awaited = self._awaited_bytes
        self._partition.fetch_waits(self)[self, 0] = None

    def unparked(self) -> None:
        self._partition.fetch_waits(self).pop((self, 0), None)

    def due(self) -> None:
        assert self.future is not None
        self.future.set_result(None)
        self._on_data()


class SharePartitionLeader:
    """One share partition, for as long as its broker leads the partition in the same epoch."""

    def __init__(
        self,
        key: SharePartition,
        partition: Partition,
        states: ShareStateClient,
        clock: Clock,
        *,
        random: Random,
        config: Callable[[], ShareConfig],
        sessions: ShareSessions,
        counts: ShareCounts,
        has_waited: bool,
        on_dead_letters: Callable[[SharePartitionLeader, Sequence[DeadLetters]], None],
    ) -> None:
        self.key = key
        self.partition = partition
        self._leader_epoch = partition.leader_epoch
        self._states = states
        self._clock = clock
        self._random = random
        self.config = config
        self._sessions = sessions
        self._on_dead_letters = on_dead_letters
        self._has_waited = has_waited  # True if the back-offs of all stored records have ended.
        self._state_epoch = 0
        self.records: RecordsInFlight | None = None  # None until the state is loaded.
        self.error: ApiError | None = None  # Why it can't be used any more.
        self._record_bytes = RECORD_BYTES_MIN  # The estimated size of a record.
        self._spare_bytes = SPARE_BYTES_MAX
        # The fetches in arrival order, each with its member.
        self._waiting: dict[asyncio.Future[None], str] = {}
        # Done when the log has new records. None if no fetch waits for them.
        self._data: asyncio.Future[None] | None = None
        self._timer: Timer | None = None
        self._timer_ms = 0
        # Unstored acknowledgements, each with the future that its member waits for.
        self._decided: list[tuple[list[Range], asyncio.Future[ApiError | None]]] = []
        # Unstored changes that are already in effect.
        self._changed: list[Range] = []
        # A write may be needed even without ranges, because the start offset may have moved.
        self._must_store = False
        self._retry: Timer | None = None  # Repeats a write that has failed.
        # Not None while the stored state is being compared with this one.
        self._verified: asyncio.Future[None] | None = None
        self._stored_start: Offset = -1
        self._stored_end: Offset = -1  # The next leader reserves the records before this offset.
        self._claimable_end: Offset = -1  # Members may reclaim the records before this offset.
        self._end_timer: Timer | None = None
        self.load_ended = asyncio.Event()
        self._writing = OccasionalWork(self._write, f"storing the state of {key}")
        self._background = BackgroundTasks()
        self._background.spawn(self._load(), name=f"loading the state of {key}")
        self.counts = counts
        self.letter_error = ""  # Why its dead letters have to wait.
        self._moved_ms = clock.expiry_ms()  # See `TopicWork.still_ms`.
        self._raised: Raised | None = None
        self._hung: Offset | None = None
        self._undelivered_meter = DelayMeter[None]()
        self._unfinished_meter = DelayMeter[None]()
        self._delay_due_ms = 0

    # --- Lifetime ---

    @property
    def is_current(self) -> bool:
        """False if this broker has lost the partition since, or the state can't be used."""
        return (
            self.error is None
            and self.partition.leading is not None
            and self.partition.leader_epoch == self._leader_epoch
        )

    def not_current(self) -> ApiError:
        """Return the error for members when `is_current` is False."""
        return self.error or NotLeaderOrFollower(f"this broker does not lead {self.partition.name}")

    @property
    def is_idle(self) -> bool:
        """True if this object can be dropped without losing anything."""
        is_waited_for = not all(woken.done() for woken in self._waiting)
        if is_waited_for or self._decided or self._must_store:
            return False
        return self.records is None or self.records.is_quiet

    def retire(self, error: ApiError) -> None:
        """Stop. Waiting fetches get an error, and so do acknowledgements that wait for a write."""
        if self.error is None:
            self.error = error
        for _, future in self._decided:
            _answer(future, self.error)
        self._decided.clear()
        for timer in (self._timer, self._retry, self._end_timer):
            if timer is not None:
                timer.cancel()
        self._timer = self._retry = self._end_timer = None
        self.load_ended.set()
        if self._verified is not None:
            _wake(self._verified)
        if self._data is not None:
            self._data.cancel()
        self._background.cancel()
        self.wake()

    async def settled(self) -> None:
        """Return when no write is running."""
        await self._writing.settled()

    async def close(self) -> None:
        """Store what members have acknowledged, if that is possible soon, and stop."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_MS_MAX / 1000):
                    await self._writing.settled()
        finally:
            # This must also run if the node's shutdown times out and cancels the wait.
            self.retire(NotLeaderOrFollower("this broker is stopping"))
            self._writing.abandon()
        await self._writing.close()
        await self._background.wait()

    async def _load(self) -> None:
        """Read the stored state.

        If no coordinator answers, try again as long as this broker leads the partition.
        """
        while self.is_current:
            try:
                # This comes first, because `read` replaces the stored leader epoch that it needs.
                await forget_lost_records(
                    self.key, self.partition, self._states, self._leader_epoch
                )
                stored = await self._states.read(self.key, self._leader_epoch)
                start = (
                    stored.start_offset if stored.start_offset >= 0 else await self._first_offset()
                )
            except (CoordinatorNotAvailable, OffsetNotAvailable) as error:
                logger.info(
                    "the state of share partition %s is not available yet: %s", self.key, error
                )
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
            except ApiError as error:
                self.retire(_member_error(error))
            except StorageError as error:
                self.retire(KafkaStorageError(str(error)))
            else:
                self._loaded(stored, start)
                return

    def _loaded(self, stored: StoredState, start: Offset) -> None:
        self._state_epoch = stored.state_epoch
        self.records = records = RecordsInFlight(
            start, (StoredBatch(*batch) for batch in stored.state_batches)
        )
        records.log_ends_at(self.partition.log.log_end_offset)
        self._stored_start = stored.start_offset
        self._stored_end = records.end
        # Deadlines are not stored. Begin again, so that a failover shortens no wait.
        if not self._has_waited:
            self._unlocked([(records.start, records.end)])
            self._reserve(records)
        self.load_ended.set()

        # Store where a new group begins, so that the next leader begins at the same offset.
        if stored.start_offset < 0:
            self._store([])
        # The previous leader may not have written all its dead letters.
        self._queue_dead_letters([(records.start, records.end)])
        self.wake()

    def verify(self) -> asyncio.Future[None] | None:
        """Begin to check the stored state, and retire if it was reset or deleted.

        Return a future that is done when the check has ended, or None if nothing is loaded.

        An administrator can reset the state while the group is empty, and this broker is not told.
        It may still hold the old state, because of the session of a member that hangs.
        """
        if self._verified is None and self.records is not None and self.is_current:
            self._verified = asyncio.get_running_loop().create_future()
            self._background.spawn(
                self._verify(self._verified), name=f"verifying the state of {self.key}"
            )
        return self._verified

    async def _verify(self, verified: asyncio.Future[None]) -> None:
        while self.is_current:
            stored_start = self._stored_start
            try:
                stored = await self._states.read(self.key, self._leader_epoch)
            except CoordinatorNotAvailable:
                await asyncio.sleep(RETRY_PAUSE_MS / 1000)
                continue
            except ApiError as error:
                self.retire(_member_error(error))
            else:
                # A group that was deleted and created again may have the same state epoch, so the
                # start offset is compared too.
                if stored.state_epoch != self._state_epoch or stored.start_offset < stored_start:
                    self.retire(
                        NotLeaderOrFollower(f"the offset of share partition {self.key} was reset")
                    )
            break
        self._verified = None
        _wake(verified)

    async def _first_offset(self) -> Offset:
        """Return where a new group begins. Raises OffsetNotAvailable, NotLeaderOrFollower."""
        config = self.config()
        timestamp_ms = offset_reset_timestamp(config.offset_reset, now_ms=self._clock.wall_ms())
        found = await self.partition.list_offset(
            timestamp_ms, isolation=config.isolation, is_follower=False
        )
        return found.offset if found.offset >= 0 else self.partition.high_watermark

    # --- Waiting fetches ---

    def wait(self, woken: asyncio.Future[None], member: str) -> None:
        """Queue a fetch.

        `woken` is done when a record may be available that no earlier fetch wants.
        """
        self._waiting[woken] = member
        self.wake()

    def stop_waiting(self, woken: asyncio.Future[None]) -> None:
        self._waiting.pop(woken, None)

    def wake_member(self, member: str) -> None:
        for woken in [each for each, waiting in self._waiting.items() if waiting == member]:
            del self._waiting[woken]
            _wake(woken)

    def wake(self) -> None:
        """Wake the first waiting fetch for which a record is available.

        That fetch must call `wake` again after it has acquired its records.
        """
        if not self._waiting:
            return
        if not self.is_current:
            for woken in self._waiting:
                _wake(woken)
            self._waiting.clear()
            return
        if self.next_offset() is not None:
            for woken, member in self._waiting.items():
                if not self._has_retries() or self.next_offset(member) is not None:
                    del self._waiting[woken]
                    _wake(woken)
                    return
        if self._data is None:
            self._data = self.watch(self._data_arrived)

    def watch(self, on_data: Callable[[], None], *, size_bytes: int = 1) -> asyncio.Future[None]:
        """Call `on_data` when members can read `size_bytes` more bytes, or the leader changes.

        Cancel the returned future to stop the watch.
        """
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        watch = DataWatch(self.partition, self.config().isolation, on_data, size_bytes)
        self.partition.purgatory.park(watch, future, wait_ms_max=WATCH_MS_MAX)
        return future

    def _data_arrived(self) -> None:
        self._data = None
        # Backpressure: during a write, its end wakes the fetch. A busy broker then delivers several
        # records together. Otherwise each would cost two requests until no member is idle.
        if not self._writing.is_running:
            self.wake()

    # --- Delivering ---

    def next_offset(self, member: str = "") -> Offset | None:
        """Return the first offset that `member` (by default, any member) can get now, or None."""
        records = self.records
        if records is None:
            return None
        if self.partition.log.log_start_offset > records.start:
            self._skip_deleted(records, self.partition.log.log_start_offset)
        if records.end >= self.partition.high_watermark and not records.available_count:
            return None
        config = self.config()
        offset = records.next_offset(config.rules, member, self._active_members())
        end = (
            self.partition.last_stable_offset
            if config.isolation is Isolation.READ_COMMITTED
            else self.partition.high_watermark
        )
        return offset if offset is not None and offset < end else None

    def _has_retries(self) -> bool:
        """True if records are available after a back-off. Only those depend on the member."""
        if self.records is None or not self.records.available_count:
            return False
        return self.config().rules.backoff is not None

    def _active_members(self) -> frozenset[str]:
        """Return the members that can take a retry, or none if there are no retries."""
        if not self._has_retries():
            return frozenset()
        place = (self.key.topic_id, self.key.partition)
        return self._sessions.active_members(
            self.key.group_id, place, now_ms=self._clock.expiry_ms()
        )

    def _skip_deleted(self, records: RecordsInFlight, log_start: Offset) -> None:
        first = records.start
        if count := records.log_starts_at(log_start):
            self.counts.deleted += count
            self.counts.deleted_at_ms = self._clock.wall_ms()
            logger.warning(
                "group %s has lost up to %d records of %s: "
                "offsets %d to %d were deleted before it had finished them",
                self.key.group_id,
                count,
                self.partition.name,
                first,
                log_start - 1,
            )
            self._store([])  # Or the next load would count them again.

    def bytes_for(self, record_count: int) -> int:
        """Return how many bytes to read for `record_count` records."""
        return min(self._record_bytes * record_count + self._spare_bytes, READ_BYTES_MAX)

    def acquire(
        self,
        fetched: Fetched,
        member: str,
        *,
        offset: Offset,
        count_max: int,
        is_strict: bool,
        has_others: bool,
    ) -> Acquired:
        """Deliver records to a member.

        `fetched` was read from `offset` on. Raises CorruptMessage.
        """
        assert self.records is not None
        rules = self.config().rules
        now_ms = self._clock.expiry_ms()
        acquired = self.records.acquire(
            in_memory(fetched.records),
            member,
            rules,
            offset=offset,
            now_ms=now_ms,
            count_max=count_max,
            is_strict=is_strict,
            has_others=has_others,
            aborted=fetched.aborted,
            active=self._active_members(),
        )
        self._spare_bytes = SPARE_BYTES_MAX
        if count := acquired.record_count:
            # Estimate the next read from this one, with a margin of 25 %.
            estimate_bytes = len(acquired.batches) * 5 // (4 * count)
            self._record_bytes = max(estimate_bytes, RECORD_BYTES_MIN)
            self._spare_bytes = min(parse_header(acquired.batches).size_bytes, SPARE_BYTES_MAX)
            self.counts.deliveries += count
            self._set_timer(now_ms + rules.lock_ms)
        elif self.records.start > self._stored_start:
            # There were only control records. Store the new start, or the group would seem to lag.
            self._store([])
        return acquired

    def oldest_age_ms(self) -> int:
        """Return the age of the first unfinished record.

        Return 0 if there is none, or if it is not in memory.
        """
        log = self.partition.log
        start = -1 if self.records is None else self.records.start
        if not log.local_start_offset <= start < self.partition.high_watermark:
            return 0
        try:
            found = log.read(
                start,
                size_bytes_max=1,
                end_offset=self.partition.high_watermark,
                minimum_one_batch=True,
            )
        except RecordsDamaged:
            return 0
        return max(self._clock.wall_ms() - parse_header(found).largest_known_ms, 0) if found else 0

    # --- Keeping locks through a change of leader ---

    def _reserve(self, records: RecordsInFlight) -> None:
        if records.unfinished_count and self._sessions.may_reclaim(self.key.group_id):
            until_ms = self._clock.expiry_ms() + RESERVE_MS
            records.reserve(until_ms=until_ms)
            self._set_timer(until_ms)

    def reclaim(self, member: str, claims: Sequence[Claim]) -> Acquired:
        """Return the claimed records whose locks the member has now, without their batches.

        Raises CoordinatorNotAvailable, and the errors of `not_current`.
        """
        if not self.is_current:
            raise self.not_current()
        if self.records is None:
            raise CoordinatorNotAvailable(f"the state of share partition {self.key} is loading")
        rules = self.config().rules
        now_ms = self._clock.expiry_ms()
        granted = []
        for claim in filter(self._is_same_record, claims):
            has_lock = self.records.reclaim(member, claim, rules, now_ms=now_ms)
            if has_lock:
                granted.append((claim.offset, claim.offset, claim.deliveries))
        self._set_timer(now_ms + rules.lock_ms)
        return Acquired(granted, b"")

    def _is_same_record(self, claim: Claim) -> bool:
        """False if an unclean election may have given the offset to another record."""
        epoch, end = self.partition.log.end_offset_for_epoch(claim.log_epoch)
        return epoch == claim.log_epoch and claim.offset < end

    @property
    def has_unstored_end(self) -> bool:
        """True if the next leader would not reserve all records that members may reclaim."""
        return self.error is None and self._claimable_end > self._stored_end

    def note_claimable(self) -> None:
        """Note that the records in flight may be reclaimed, and store their end soon."""
        assert self.records is not None
        self._claimable_end = self.records.end
        self._store_end_soon()

    def _store_end_soon(self) -> None:
        if self._end_timer is None and self.has_unstored_end:
            due = partial(self._end_due, self._claimable_end)
            self._end_timer = self._clock.call_later(STORE_END_MS, due)

    def _end_due(self, end: Offset) -> None:
        self._end_timer = None
        if end > self._stored_end:
            self._store([(self._claimable_end - 1, self._claimable_end)])
        else:
            self._store_end_soon()

    async def store_end(self) -> None:
        """Store the end of the deliveries now. That works until the next leader reads the state."""
        # The lowest state and count replace nothing, so this write may overlap with others.
        last = self._claimable_end - 1
        batch = StateBatch(last, last, RecordState.AVAILABLE, 0)
        await self._send(NO_OFFSET, NO_COUNT, [batch])

    # --- Progress ---

    def note_fetch(self, *, now_ms: int) -> None:
        """Note that a member is ready for records. That says nothing about those that run."""
        if self.records is None or not self.records.busy_count:
            self._moved_ms = now_ms
        if now_ms >= self._delay_due_ms:
            self._measure_delay(now_ms=now_ms)

    def _measure_delay(self, *, now_ms: int) -> Delay:
        """Return the age of the oldest unfinished record, and the trend of the undelivered ones."""
        # A backlog that grows while nobody reads says nothing about the next worker's speed.
        if self.records is None or not self._sessions.has_members(self.key.group_id):
            return Delay()
        self._delay_due_ms = now_ms + int(1000 * DELAY_LOOK_S)
        # The last offset may be a transaction's marker.
        undelivered = range(self.records.end, self.partition.last_stable_offset - 1)
        unfinished = range(self.records.start, max(undelivered.start, undelivered.stop))
        age_s = self._unfinished_meter.delay({None: unfinished}, now_s=now_ms / 1000).age_s
        # One long job does not mean that the workers fall behind.
        backlog = self._undelivered_meter.delay({None: undelivered}, now_s=now_ms / 1000)
        return Delay(max(age_s, backlog.age_s), backlog.growing_s)

    def _note_ended(self, ended: Acknowledged, *, now_ms: int) -> None:
        if is_waiting_topic(self.partition.name.topic):
            return  # A delayed job has only moved, which says nothing about the handlers.
        counts = self.counts
        # A handler that hangs fails at its time limit. That must not excuse the next one.
        if ended.kind is Acknowledgement.ACCEPT:
            counts.longest_ms = max(counts.longest_ms or 0, now_ms - self._moved_ms)
        counts.ended_ms = now_ms
        self._moved_ms = now_ms
        counts.note_outcome(ended, now_ms=now_ms)
        if self._hung is not None and ended.first <= self._hung < ended.end:
            self._hung = None
        if ended.kind is Acknowledgement.RELEASE and (text := ended.failure.exception):
            self._raised = Raised(self.key.partition, ended.first, text[:EXCEPTION_CHARS_MAX])

    def work(self, *, now_ms: int) -> TopicWork | None:
        """Describe the unfinished records, if there are any."""
        records = self.records
        if records is None or not self.is_current:
            return None
        undelivered_count = max(0, self.partition.last_stable_offset - records.end)
        if not records.unfinished_count and not undelivered_count:
            return None
        raised = self._raised
        hung = None
        if self._hung is not None and self._hung >= records.start:
            hung = self.key.partition, self._hung
        delay = self._measure_delay(now_ms=now_ms)
        return TopicWork(
            self.partition.name.topic,
            jobs=records.unfinished_count + undelivered_count,
            running=records.busy_count,
            waiting=records.waiting_count,
            still_ms=now_ms - self._moved_ms,
            raised=raised if raised is not None and raised.offset >= records.start else None,
            age_ms=int(1000 * delay.age_s),
            growing_ms=int(1000 * delay.growing_s),
            hung=hung,
        )

    # --- Acknowledging ---

    def acknowledge(
        self, member: str, acknowledged: Sequence[Acknowledged]
    ) -> asyncio.Future[ApiError | None] | None:
        """Apply a member's acknowledgements.

        Return a future that is done when they are stored. Its result is the error if the write
        fails. Return None if nothing has to be stored.

        Raises InvalidRecordState, InvalidRequest, NotLeaderOrFollower.
        """
        if self.records is None or not self.is_current:
            raise self.not_current()
        now_ms = self._clock.expiry_ms()
        changed = self.records.acknowledge(member, acknowledged, self.config().rules, now_ms=now_ms)
        if now_ms >= self._delay_due_ms:  # A busy worker fetches nothing, but renews its locks.
            self._measure_delay(now_ms=now_ms)
        for each in acknowledged:
            self.counts.acknowledgements[each.kind] += each.end - each.first
            if each.is_unstarted:
                self.wake()
            elif each.kind is not Acknowledgement.RENEW:
                self._note_ended(each, now_ms=now_ms)
            elif each.failure.exception == Remark.HANGS:
                self._hung = each.first
        if not changed:
            return None
        future: asyncio.Future[ApiError | None] = asyncio.get_running_loop().create_future()
        self._decided.append((changed, future))
        self._writing.wake()
        return future

    def release(self, member: str | None = None) -> None:
        """Release the records whose lock has expired, or all records of a member that has left."""
        if self.records is None or self.error is not None or not self.records.busy_count:
            return
        now_ms = self._clock.expiry_ms()
        released = self.records.release(self.config().rules, now_ms=now_ms, member=member)
        if released:
            self._hung = None  # If that job still runs, its next renewal says so again.
            if member is None:
                self.counts.lock_timeouts += sum(end - first for first, end in released)
            self._unlocked(released)
            self._store(released)
            self.wake()

    def _unlocked(self, ranges: Sequence[Range]) -> None:
        """Begin the back-off of the records that will come again, and count the dropped ones."""
        assert self.records is not None
        if count := self.records.take_dropped_count():
            self.counts.add_lost(count, wall_ms=self._clock.wall_ms())
        backoff = self.config().rules.backoff
        if backoff is not None and self.error is None:
            deadline_ms = self.records.begin_backoffs(
                ranges, backoff, now_ms=self._clock.expiry_ms(), chance=self._random.uniform(-1, 1)
            )
            if deadline_ms is not None:
                self._set_timer(deadline_ms)

    def archive(self, first: Offset, end: Offset) -> None:
        """Mark records as finished after their dead letters are handled."""
        if self.records is not None and self.error is None:
            self._store(self.records.archive(first, end))
            self.wake()

    def _set_timer(self, deadline_ms: int) -> None:
        """Call `_expire` at `deadline_ms`, or earlier."""
        if self._timer is None or deadline_ms < self._timer_ms:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_ms = deadline_ms
            self._timer = self._clock.call_later(
                max(deadline_ms - self._clock.expiry_ms(), 0), self._expire
            )

    def _expire(self) -> None:
        """End the locks and back-offs that are due."""
        assert self.records is not None
        self._timer = None
        self.release()
        self.records.end_backoffs(now_ms=self._clock.expiry_ms())
        self.wake()
        deadline_ms = self.records.next_deadline_ms()
        if deadline_ms is not None and self.is_current:
            self._set_timer(deadline_ms)

    # --- Storing ---

    def _store(self, ranges: Sequence[Range]) -> None:
        self._changed += ranges
        self._must_store = True
        self._writing.wake()

    async def _write(self) -> None:
        """Write changes until none are left, or until a write fails and no member waits."""
        while self.error is None:
            decided = self._decided
            changed = self._changed
            self._decided = []
            self._changed = []
            self._must_store = False

            # The members get this error if the write is cancelled or raises.
            error: ApiError | None = CoordinatorNotAvailable("the state was not stored")
            try:
                acknowledged = [each for ranges, _ in decided for each in ranges]
                error = await self._write_once([*changed, *acknowledged])
            finally:
                self._written(decided, changed, error)

            if error is not None and error.code is not ErrorCode.coordinator_not_available:
                self.retire(error)
            if not self._decided and (error is not None or not self._must_store):
                return

    async def _write_once(self, ranges: Sequence[Range]) -> ApiError | None:
        assert self.records is not None
        snapshot = self.records.snapshot(ranges)
        batches = [StateBatch(*batch) for batch in snapshot.batches]
        return await self._send(snapshot.start, snapshot.finished_count, batches)

    async def _send(
        self, start: Offset, finished_count: int, batches: Sequence[StateBatch]
    ) -> ApiError | None:
        write = StateWrite(self._state_epoch, self._leader_epoch, start, finished_count, batches)
        try:
            await self._states.write(self.key, write)
        except ApiError as error:
            logger.info("the state of share partition %s could not be stored: %s", self.key, error)
            return _member_error(error)
        self._stored_start = max(self._stored_start, start)
        self._stored_end = max(self._stored_end, batches[-1].last_offset + 1 if batches else start)
        return None

    def _written(
        self,
        decided: Sequence[tuple[list[Range], asyncio.Future[ApiError | None]]],
        changed: list[Range],
        error: ApiError | None,
    ) -> None:
        """Answer the members after a write. If it has failed, schedule a retry of `changed`."""
        assert self.records is not None
        for ranges, future in decided:
            self.records.stored(ranges, has_failed=error is not None)
            _answer(future, error)
        if error is None:
            acknowledged = [each for ranges, _ in decided for each in ranges]
            self._unlocked(acknowledged)
            self._queue_dead_letters([*changed, *acknowledged])
            if merged := self.records.merge_finished():
                self._store(merged)
        else:
            self._changed = changed + self._changed
            self._must_store = True
            # Do not rely on the next change to cause a write. There may be none, because records
            # that were given up can fill the window of records in flight.
            if self._retry is None and self.is_current:
                self._retry = self._clock.call_later(RETRY_PAUSE_MS, self._write_again)
            deadline_ms = self.records.next_deadline_ms() if self.is_current else None
            if deadline_ms is not None:
                self._set_timer(deadline_ms)
        self.wake()

    def _write_again(self) -> None:
        self._retry = None
        if self._must_store:
            self._writing.wake()

    def _queue_dead_letters(self, ranges: Sequence[Range]) -> None:
        assert self.records is not None
        dead_letters = self.records.take_dead_letters(ranges)
        if dead_letters:
            self._on_dead_letters(self, dead_letters)


def _member_error(error: ApiError) -> ApiError:
    """Return what members expect in place of a share coordinator's error."""
    return NotLeaderOrFollower(str(error)) if error.code in _FENCED else error


def _wake(woken: asyncio.Future[None]) -> None:
    if not woken.done():
        woken.set_result(None)


def _answer(future: asyncio.Future[ApiError | None], error: ApiError | None) -> None:
    if not future.done():
        future.set_result(error)
