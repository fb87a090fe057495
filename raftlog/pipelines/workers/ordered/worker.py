"""The loop of an ordered worker.

A partition moves to another worker in three steps, so that nothing runs twice or at the same time:
its running record ends, its position is committed, and the next heartbeat leaves it out.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from functools import cache, partial
from typing import Final

from raftlog.base.ids import TopicPartition
from raftlog.base.lateness import DELAY_LOOK_S, GROWING_S, DelayMeter
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.admin import holdups
from raftlog.clients.admin.group_lag import waiting_records
from raftlog.clients.admin.holdups import Presence
from raftlog.clients.admin.queries.groups import Commit, stable_commits_of
from raftlog.clients.admin.queries.offsets import EARLIEST, LATEST, EpochEnd, known_offsets
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.deadlines import until
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.records.batch_fetcher.fetcher import (
    End,
    Fetched,
    Fetcher,
    Gap,
    Lost,
    Recreated,
    SuspectedTruncation,
    Unreadable,
)
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES
from raftlog.clients.records.batch_fetcher.unpacking import Batches
from raftlog.clients.records.delivery_problems import may_have_gaps
from raftlog.pipelines.job_state.positions import Loss, Position, check
from raftlog.pipelines.job_state.retention_risks import ordered_risks
from raftlog.pipelines.job_state.skips import Skip, requested_skips
from raftlog.pipelines.job_state.sources import sources_of

from .. import logger
from ..decoding import InvalidValue
from ..delays import Retry
from ..group_setup import Queue
from ..handlers import GRACE_S_MIN, Handlers, Reject, failure_of
from ..skipped_waits import SKIPPED_WAITS_MAX
from ..worker import TICK_S
from .group import RETRY_S, OrderedGroup
from .long_waits import LongWaits
from .member import Member, MustRejoin
from .partition import Partition
from .skipping import Skipping

SYNC_S: Final = 0.5  # Between commits and heartbeats. A crash repeats the records of this time.
# An offset's retention counts from its commit. Without a refresh, that of a quiet partition would
# expire as soon as the group is empty, and all its records would run again.
REFRESH_S: Final = 3600.0
BUFFER_BYTES: Final = 32 * 1024 * 1024  # A partition is not fetched while it has its share of this.
SKIPS_S: Final = 2.0  # Between looks for requests to skip, while a record holds up a partition.
RETENTION_S: Final = 60.0  # Between checks of the retention, unless a long wait begins.
RETENTION_TIMEOUT_S: Final = 3.0  # No turn begins during such a check.
OVERDUE: Final = "the handler is over time_limit_s, and has not returned"
PUT_OFF: Final = "the handler raises Retry again and again"


class OrderedWorker:
    """One member of a consumer group. `run` can be called once."""

    def __init__(
        self, group: OrderedGroup, queue: Queue, handlers: Handlers, *, is_done: Callable[[], bool]
    ) -> None:
        """Raises Unreachable."""
        self._group = group
        self._queue = queue
        self._handlers = handlers
        self._is_done = is_done
        self._topics = [*queue.topics, *queue.retry_topics]
        self._brokers = Brokers(group.session())
        self._brokers.retry_s = RETRY_S
        self._member = Member(self._brokers, queue.group, self._topics)
        self._fetcher = Fetcher(
            self._brokers.session, self._topics, is_committed=True, on_outage=lambda: None
        )
        handlers.on_end = self._fetcher.wake
        self._partitions: dict[TopicPartition, Partition] = {}
        self._may_have_gaps = cache(partial(may_have_gaps, self._brokers.session))
        self._sync_due_s = 0.0
        self._skipping = Skipping(self._brokers, must_end=queue.must_end)
        self._skips: set[Skip] = set()
        self._skips_due_s = 0.0
        self._checked_waits: dict[TopicPartition, tuple[int, int]] = {}
        self._retention_due_s = 0.0
        self._long_waits = LongWaits(self._brokers, queue.group)
        self._is_synced = True  # False while heartbeats or commits fail.
        self._is_empty = False
        self._is_leaving = False  # True once it has ended without an error.
        self._last_presence = Presence.LEFT  # What it says about the partitions that it gives up.
        self._meter = DelayMeter[TopicPartition]()
        self._delay_due_s = 0.0
        self._is_behind = False
        self._began_behind = False  # True if the meter began when it took over such a partition.

    def run(self, should_stop: Callable[[], bool], is_intended: Callable[[], bool]) -> None:
        """Work until told to stop. Raises ClientError, after the running records have ended."""
        self._should_stop = should_stop
        with self._brokers, closing(self._fetcher):
            try:
                while not should_stop() and not self._is_empty:
                    self._handlers.check()
                    self._step()
                    self._start_turns()
            except ClientError:
                self._finish(is_clean=False)
                raise
            if not (self._is_empty or is_intended()):
                is_behind = self._is_behind
                self._last_presence = (
                    Presence.TERMINATED_BEHIND if is_behind else Presence.TERMINATED
                )
            self._finish(is_clean=True)

    def _finish(self, *, is_clean: bool) -> None:
        """Wait for the running records, commit, and leave the group."""
        logger.info("stopping after the running records")
        for key, partition in self._partitions.items():
            if self._is_empty and partition.holdup.due_ms:
                logger.warning("leaving %s for a later run: its next record is not due", key)
        slow_from_s = monotonic_s() + SYNC_S  # A quick stop needs no second rebalance.
        while any(monotonic_s() < job.deadline_s + GRACE_S_MIN for job in self._handlers.running):
            if is_clean and monotonic_s() > slow_from_s:
                self._member.unsubscribe()  # Others take the partitions in which nothing runs.
            with suppress(ClientError):
                self._step()
        self._brokers.retry_s = self._brokers.timeout_s if is_clean else 0
        has_progress = bool(self._uncommitted())
        self._is_leaving = is_clean
        try:
            if has_progress:
                self._brokers.retry(self._commit)
            elif self._is_synced and self._uncommitted():
                # Only the presence has changed, which is no reason to wait for the cluster.
                self._brokers.retry_s = RETRY_S
                with suppress(ClientError):
                    self._brokers.retry(self._commit)
        except ClientError as error:
            logger.warning("can't commit, so the last records may run again: %s", error)
        with suppress(ClientError):
            self._member.leave()

    def _step(self) -> None:
        try:
            fetched = self._fetcher.next(min(TICK_S, self._sync_due_s - monotonic_s()))
            while fetched is not None:
                self._take(self._partitions[fetched.key], fetched)
                fetched = self._fetcher.take_ready()
        finally:
            # A worker that ends with an error must still see its running records end.
            for partition, error in self._handlers.take_ended():
                assert isinstance(partition, Partition)
                self._skipping.waits.note_activity()
                if error is not None:
                    self._fail(partition, error)
            if monotonic_s() >= self._sync_due_s:
                self._sync()

    def _take(self, partition: Partition, fetched: Fetched) -> None:
        if isinstance(fetched, Batches | End) and partition.position[0] == EARLIEST:
            partition.move_to(fetched.offset)
        if isinstance(fetched, Batches):
            partition.batches.append(fetched)
            partition.size_bytes += fetched.size_bytes
            self._limit_buffer(partition)
        elif isinstance(fetched, End):
            partition.has_fetched_end = True
        elif isinstance(fetched, Lost | SuspectedTruncation):
            partition.doubt = fetched
            self._fetcher.drop(partition.key)
        elif isinstance(fetched, Recreated):
            raise MustRejoin(f"topic {partition.key.topic} was deleted and created again")
        elif isinstance(fetched, Gap) and not self._may_have_gaps(partition.key.topic):
            logger.warning("%s", fetched.problem)
        elif isinstance(fetched, Unreadable) and not (
            partition.records or partition.holdup.problem
        ):
            logger.warning("%s; still trying", fetched.problem)
            partition.holdup = partition.holdup._replace(
                problem="its leader can't read it", has_worker_died=False
            )

    def _limit_buffer(self, partition: Partition) -> None:
        is_full = partition.size_bytes * len(self._partitions) > BUFFER_BYTES
        self._fetcher.set_paused(partition.key, is_paused=is_full)

    def _start_turns(self) -> None:
        planned = self._plan_turns()
        if self._queue.is_skipping and not planned and self._handlers.free_count:
            is_busy = bool(self._handlers.running)
            if self._skipping.advance(self._partitions.values(), is_busy=is_busy):
                planned = self._plan_turns()
                self._fetcher.wake()  # Another partition may wait for the same time.
        if self._is_synced and not all(each.is_turn_announced() for each in planned):
            self._sync()
        for partition in planned:
            if partition.is_turn_announced() and self._may_run(partition):
                partition.begin_turn()
                self._handlers.start(partition)
            else:
                partition.cancel_turn()

    def _plan_turns(self) -> list[Partition]:
        """Give up the rejected records, and return a partition for each free thread."""
        # An overdue call may be from before this worker joined again.
        running = [each for each in self._handlers.running if isinstance(each, Partition)]
        busy = {each.key for each in running}
        planned: list[Partition] = []
        for partition in sorted(self._partitions.values(), key=lambda each: each.delayed_until_s):
            if partition.key in busy:
                continue
            if self._is_skipped(partition):
                partition.skip()
            if not self._may_run(partition):
                continue
            # Suspects run one at a time, so that the innocent ones can finish.
            must_wait = partition.is_suspect and any(each.is_suspect for each in running + planned)
            has_thread = len(planned) < self._handlers.free_count
            if partition.rejection is not None:
                self._fail(partition, partition.rejection)
            elif has_thread and not must_wait and self._plan_turn(partition):
                planned.append(partition)
            self._limit_buffer(partition)
        return planned

    def _plan_turn(self, partition: Partition) -> bool:
        if not partition.unpack():
            return False
        if self._queue.is_skipping and self._skipping.must_wait(partition):
            return False
        return partition.plan_turn()

    def _is_skipped(self, partition: Partition) -> bool:
        return (
            partition.holdup.is_held
            and Skip(*partition.key, partition.position[0], partition.hold_id) in self._skips
        )

    def _read_skips(self) -> None:
        is_held = any(each.holdup.is_held for each in self._partitions.values())
        if is_held and monotonic_s() >= self._skips_due_s:
            try:
                with until(monotonic_s() + RETRY_S):
                    self._skips = requested_skips(self._brokers, self._queue.group)
            except ClientError as error:
                logger.info("can't read the requests to skip a record: %s", error)
            self._skips_due_s = monotonic_s() + SKIPS_S

    def _refuse_long_waits(self) -> None:
        """Reject the waiting records that retention would delete, unless that would lose them."""
        for key, partition in self._partitions.items():
            due_ms = partition.holdup.due_ms
            is_running = partition in self._handlers.running
            if is_running or not partition.is_early(due_ms) or not partition.unpack():
                continue
            record, _ = partition.records[0]
            if record.offset != partition.position[0] or monotonic_s() < partition.wait_check_s:
                continue
            try:
                with until(monotonic_s() + RETENTION_TIMEOUT_S):
                    refusal = self._long_waits.refusal(key.topic, record, due_ms)
                    if refusal is None:
                        continue
                    if self._group.keeps_letters(self._queue.group):
                        partition.reject(refusal)
                        continue
            except ClientError as error:  # `_check_retention` warns of the risk.
                logger.info("can't refuse a wait beyond the retention of %s: %s", key.topic, error)
            partition.wait_check_s = monotonic_s() + RETENTION_S

    def _check_retention(self) -> None:
        stored = {key: each.stored for key, each in self._partitions.items() if not each.rejection}
        waits = waiting_records(stored)
        new = waits.items() - self._checked_waits.items()
        is_urgent = any(self._queue.is_far_off(due_ms) for _, (_, due_ms) in new)
        if waits and (is_urgent or monotonic_s() >= self._retention_due_s):
            self._checked_waits = waits
            self._retention_due_s = monotonic_s() + RETENTION_S
            try:
                with until(monotonic_s() + RETENTION_TIMEOUT_S):
                    risks = ordered_risks(self._brokers, self._queue.group, waits, now_ms=wall_ms())
                    self._queue.retention_log.report_risks(risks)
            except ClientError as error:
                logger.warning("can't check whether retention keeps the waiting jobs: %s", error)

    def _measure_delay(self) -> None:
        """Find out whether this worker falls behind. Its commits then say so."""
        if monotonic_s() < self._delay_due_s:
            return
        self._delay_due_s = monotonic_s() + DELAY_LOOK_S
        starts = {
            key: each.position[0]
            for key, each in self._partitions.items()
            if (each.records or each.batches) and not each.holdup.is_held
        }
        # After an error, the next look tries again.
        with suppress(ClientError), until(monotonic_s() + RETRY_S):
            keys = list(starts)
            ends = known_offsets(self._brokers, keys, LATEST, is_committed=True) if keys else {}
            # The first record may be running, and the last offset may be a transaction's marker.
            due = {key: range(starts[key] + 1, end - 1) for key, end in ends.items()}
            delay = self._meter.delay(due, now_s=monotonic_s())
            is_still_behind = self._began_behind and self._meter.trend.has_only_grown
            self._is_behind = is_still_behind or delay.is_falling_behind()

    def _take_over_delay(self) -> None:
        """A restart repairs nothing, so the last worker's warning holds until a new low."""
        self._is_behind = True
        self._began_behind = True
        self._meter = DelayMeter()
        self._delay_due_s = monotonic_s() + DELAY_LOOK_S  # A look needs the first records.

    def _may_run(self, partition: Partition) -> bool:
        return (
            partition.place in self._member.assigned
            and partition.delayed_until_s <= monotonic_s() < self._member.lease_end_s
            and not partition.is_early(partition.holdup.due_ms)
            and not self._should_stop()
        )

    def _fail(self, partition: Partition, error: BaseException) -> None:
        is_endless = self._queue.is_skipping and partition.attempt >= SKIPPED_WAITS_MAX
        if isinstance(error, Retry) and is_endless:
            error = Reject(f"it still raises Retry in attempt {partition.attempt} of a test")
        if isinstance(error, Retry):
            logger.info("job %s and its partition wait for %g s", partition, error.after_s)
            self._sync_due_s = 0.0  # Only the commit keeps the time through a crash.
            return partition.postpone(error.after_s)
        # Users who may only describe the group see this. The error's text could quote the record.
        problem = f"attempt {partition.attempt} failed with {type(error).__name__}"
        if isinstance(error, InvalidValue):
            problem = "the value does not fit the model or schema of the worker"
        elif isinstance(error, Reject):
            try:
                return self._give_up(partition, error)
            except ClientError as refusal:
                problem = "it was rejected, but its dead letter can't be written"
                error = refusal
        # A `Retry` or a crash also counts as an attempt, but has logged no traceback.
        is_first_error = not partition.failure.exception
        partition.failure = failure_of(error)
        logger.warning(
            "job %s holds up its partition: %s: %s. Trying again in %g s",
            partition,
            problem,
            error,
            partition.hold_up(problem),
            exc_info=error if is_first_error else None,
        )

    def _give_up(self, partition: Partition, rejection: Reject) -> None:
        record, _ = partition.records[0]
        partition.rejection = rejection
        self._group.write_letter(self._queue.group, record, partition.attempt, rejection)
        partition.rejection = None
        logger.error("job %s is rejected, and given up: %r", partition, rejection)
        partition.finish_record()

    def _sync(self) -> None:
        """Commit, and follow the group's assignment. Raises ClientError unless waiting may help."""
        self._sync_due_s = monotonic_s() + SYNC_S
        try:
            self._commit()
            for partition in set(self._partitions.values()) - self._handlers.running:
                if partition.place not in self._member.assigned:
                    del self._partitions[partition.key]
                    self._fetcher.drop(partition.key)
                    self._sync_due_s = 0.0
                elif partition.doubt is not None and not partition.unpack():
                    self._check_position(partition)
            self._open_assigned()
            self._read_skips()
            self._refuse_long_waits()
            self._check_retention()
            self._measure_delay()
            has_records = any(
                each.records and not self._queue.is_far_off(each.holdup.due_ms)
                for each in self._partitions.values()
            )
            self._is_empty = not (has_records or self._handlers.running) and self._is_done()
            self._is_synced = True
        except ClientError as error:
            # A broker that starts or stops may refuse a login for a moment.
            is_brief = not isinstance(error, Refused) and monotonic_s() < self._member.lease_end_s
            may_pass = is_brief or is_retriable(error, PASSING_CODES)
            if isinstance(error, MustRejoin) or not may_pass:
                raise
            if self._is_synced and self._partitions:
                logger.warning("waiting for the cluster: %s", error)
            self._is_synced = False

    def _commit(self) -> None:
        # The heartbeat comes first, because a commit needs the member's current epoch.
        self._member.heartbeat([each.place for each in self._partitions.values()])
        if commits := self._uncommitted():
            self._member.commit(
                {each.place: commit for each, commit in commits.items()},
                {each.place: each.failure.exception for each in commits if each.holdup.problem},
            )
            for partition, commit in commits.items():
                partition.stored = commit
                partition.refresh_due_s = monotonic_s() + REFRESH_S

    def _uncommitted(self) -> dict[Partition, Commit]:
        commits = {}
        for partition in self._partitions.values():
            offset, epoch = partition.position
            holdup = partition.holdup._replace(presence=self._presence(partition))
            if partition in self._handlers.overdue:
                holdup = holdup._replace(problem=OVERDUE)
            elif partition.put_off_s >= GROWING_S and not holdup.problem:
                holdup = holdup._replace(problem=PUT_OFF)
            holdup = holdup._replace(hold_id=partition.hold_id if holdup.is_held else 0)
            commit = Commit(offset, str(holdup), epoch)
            is_due = commit != partition.stored or monotonic_s() >= partition.refresh_due_s
            if offset >= 0 and is_due:
                commits[partition] = commit
        return commits

    def _presence(self, partition: Partition) -> Presence:
        is_kept = partition.place in self._member.assigned or partition in self._handlers.running
        if self._is_leaving or not is_kept:
            return self._last_presence
        running_s = self._handlers.running_s(partition)
        if holdups.is_unusually_long(running_s, longest_s=self._handlers.longest_s):
            return Presence.HANGING
        if self._is_behind and (partition.records or partition.batches):
            return Presence.BEHIND
        return Presence.LONG_JOB if running_s > holdups.STILL_S else Presence.WORKING

    def _open_assigned(self) -> None:
        new = self._member.assigned - {each.place for each in self._partitions.values()}
        if not new:
            return
        names = {each.topic_id: each.name for each in self._brokers.metadata(self._topics).topics}
        commits = stable_commits_of(self._brokers, self._queue.group)
        for topic_id, index in sorted(new):
            key = TopicPartition(names.get(topic_id, ""), index)
            # The metadata may lack a new topic, or a record of its predecessor may still run.
            if key.topic and key not in self._partitions:
                partition = self._partitions[key] = Partition(
                    key,
                    topic_id,
                    commits.get(key, Commit(EARLIEST, "")),
                    is_retry=key.topic in self._queue.retry_topics,
                    skips_waiting=self._queue.is_skipping,
                    should_stop=self._should_stop,
                )
                self._skips_due_s = 0.0
                if partition.holdup.presence.was_behind:
                    self._take_over_delay()
                if partition.is_suspect:
                    place = f"{key}@{partition.position[0]}"
                    logger.warning("job %s may kill workers: %s", place, partition.holdup.problem)
                offset, epoch = partition.position
                self._fetcher.seek(key, offset, topic_id, epoch=epoch)

    def _check_position(self, partition: Partition) -> None:
        """Say what a partition has lost, and continue with the first record that has not run."""
        key = partition.key
        offset, epoch = partition.position
        if offset != EARLIEST:
            position = Position(offset, epoch=None if epoch < 0 else epoch)
            if (source := sources_of(self._brokers, {key: position}).get(key)) is None:
                return
            if isinstance(partition.doubt, Lost) and partition.doubt.end is not None:
                source = source._replace(epoch_end=EpochEnd(epoch, partition.doubt.end))
            if isinstance(loss := check(position, source), Loss):
                offset = loss.resume_offset
                logger.error("%s; continuing at offset %d", loss.problem, offset)
                partition.move_to(offset)
        partition.doubt = None
        self._fetcher.seek(key, offset, partition.place[0])
