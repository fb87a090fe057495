"""The loop of a worker: fetches jobs for its free threads, and reports their ends.

Acknowledgements travel with the next fetch, so one request serves a whole round of quick jobs.
While jobs are quick, a round also has extra jobs, which wait for a thread.

The worker fetches from all partitions, not only from those that the group assigns to it. Brokers
allow that. Otherwise jobs would wait for a busy or dead worker while others are idle.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from typing import Any, Final

from raftlog.base.codes import ApiKey
from raftlog.base.ids import NO_LEADER_EPOCH, TopicId, TopicPartition
from raftlog.base.lateness import DELAY_LOOK_S
from raftlog.base.protocol.letter_headers import NO_FAILURE, Failure
from raftlog.base.protocol.work_report import Remark
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.connection.session import Session
from raftlog.clients.connection.wire import error_of
from raftlog.clients.records.batch_fetcher.broker_threads import Address
from raftlog.clients.records.share_groups.acquired import (
    ACCEPTED,
    REJECTED,
    RELEASED,
    RENEWED,
    UNSTARTED,
)
from raftlog.clients.records.share_groups.share_membership import SharePlace
from raftlog.clients.records.share_groups.share_sessions import Answer, Plan, ShareSessions
from raftlog.clients.records.waiting_jobs import TopicIds, Unfinished

from . import logger
from .claims import Claims
from .delays import Retry
from .extra_jobs import ROUND_S, WAIT_S_MAX, ExtraJobs
from .fetched_jobs import FetchedJobs, QueueJob
from .group_setup import Queue
from .handlers import Handlers, Reject, failure_of
from .later.bulk_fetches import BulkFetches
from .later.deleted_topics import DeletedTopics
from .later.postponing import Postponing
from .locks import Job, Lock, Locks
from .skipped_waits import SKIPPED_WAITS_MAX, Moment, SkippedWaits, is_for_later

TICK_S: Final = 0.1  # The longest wait while jobs run. A waiting fetch holds up acknowledgements.
IDLE_WAIT_S: Final = 0.5  # The longest wait otherwise. On Apache Kafka, it delays a stop.
VISIT_S: Final = 0.2  # With several leaders, each is asked at least this often.
GATHER_S: Final = 0.005  # The next request waits this long for the jobs of the last fetch to end.
ALONE_S_MAX: Final = 30.0  # A suspect job that has not crashed by then holds up no others.
GIVE_BACK_S_MAX: Final = 1.0  # The longest that jobs wait until their neighbours are given back.
FAILED_MAX: Final = 10_000  # The most failed attempts to remember.
LOOKUP_PAUSE_MS: Final = 2000  # A job waits this long if its topic can't be looked up.


class Worker:
    """One member of a share group. `run` can be called once."""

    def __init__(
        self,
        session: Session,
        queue: Queue,
        handlers: Handlers,
        *,
        is_done: Callable[[], bool],
        unfinished: Callable[[], Mapping[TopicPartition, Unfinished]],
    ) -> None:
        """Join the group. `is_done` is asked whenever the worker is idle. Raises Unreachable."""
        self._unfinished = unfinished
        self._is_done = is_done
        self._queue = queue
        self._timeout_s = session.timeout_s
        self._sessions = ShareSessions(
            session,
            queue.group,
            [*queue.topics, *queue.retry_topics, *queue.due_topics, *queue.waiting_topics],
            on_outage=lambda: logger.warning("no broker can be reached, still trying"),
        )
        self._handlers = handlers
        handlers.on_end = self._sessions.wake
        self._locks = Locks()
        self._claims = Claims(self._sessions, self._locks)
        self._fetched_jobs = FetchedJobs(queue.retry_topics, queue.due_topics)
        self._postponing = Postponing(session, queue, wake=self._sessions.wake)
        self._bulk_fetches = BulkFetches()
        self._extra_jobs = ExtraJobs(threads=handlers.threads)
        self._with_extras: set[Address] = set()  # The brokers whose open fetch asks for extra jobs.
        # Apache Kafka counts an attempt for a job that is given back, so it gets no such fetch.
        self._taking_back: set[Address] = set()
        self._extras: set[Job] = set()  # They are given back unless they begin in time.
        self._extras_until_s = 0.0
        self._deferred: list[QueueJob] = []  # They begin when their neighbours are given back.
        self._deferred_until_s = 0.0
        self._in_bulk: set[Address] = set()  # The brokers with an open bulk fetch.
        self._was_bulk = False  # True if the last fetch was one.
        self._waiting_ids: set[TopicId] = set()
        self._is_finishing = False
        self._deleted_topics = DeletedTopics(session, queue.group)
        self._skipped = SkippedWaits[QueueJob](must_end=queue.must_end)
        # In a test, the end offsets before the first skipped wait. Empty until then.
        self._first_ends: dict[TopicPartition, int] = {}
        self._asked_s: dict[Address, float] = {}  # When the last fetch was sent to each broker.
        self._failed: deque[str] = deque(maxlen=FAILED_MAX)
        self._suspects: set[Job] = set()  # No more jobs are fetched while one of these runs.
        self._alone_until_s = 0.0
        self._hangs_due_s = 0.0
        self._newest: list[QueueJob] = []  # The jobs of the last fetch.
        self._gather_until_s = 0.0
        self._fetching: set[Address] = set()
        self._fetched_s: dict[Address, float] = {}
        self._with_jobs: set[Address] = set()  # The brokers whose last fetch has brought jobs.
        self._preferred: Address | None = None  # The last broker with jobs. Fetches wait there.
        self._reported: dict[SharePlace, int] = {}  # The last logged error of each partition.

    def run(self, should_stop: Callable[[], bool], is_intended: Callable[[], bool]) -> None:
        """Work until told to stop. Raises ClientError, after the running jobs have ended."""
        self._should_stop = should_stop
        is_empty = False
        with closing(self._sessions), closing(self._postponing):
            try:
                while not should_stop() and not is_empty:
                    self._handlers.check()
                    self._postponing.check(may_wait=not self._queue.must_end)
                    self._step(self._plan())
                    is_empty = not self._locks.held and not self._fetching and self._is_done()
            except ClientError:
                self._finish()
                raise
            self._finish()
            self._sessions.is_planned_end = is_empty or is_intended()

    @property
    def _is_stopping(self) -> bool:
        return self._is_finishing or self._should_stop()

    def _plan(self) -> Plan:
        """Return where to fetch jobs. The waiting topics are left to their movers."""
        sessions = self._sessions
        plan = sessions.plan(with_unassigned=True)
        ids = {name: topic_id for topic_id, name in sessions.leaders.names.items()}
        for topics in self._queue.later_topics:
            topic_id = ids.get(topics.waiting)
            if topic_id is None and topics in self._postponing.created:
                sessions.leaders.refresh(is_searching=True, is_slow=False)
            elif topic_id is not None and topic_id not in self._waiting_ids:
                self._waiting_ids.add(topic_id)
                sessions.member.beat_now()
                self._postponing.start_mover(topics)
        if not self._waiting_ids:
            return plan
        return {
            address: kept
            for address, places in plan.items()
            if (kept := frozenset(each for each in places if each[0] not in self._waiting_ids))
        }

    def _finish(self) -> None:
        """Wait for the running jobs, and then up to the timeout for their acknowledgements."""
        self._is_finishing = True
        self._sessions.end_fetches(self._fetching)
        for job in (*self._handlers.take_unstarted(self._handlers.running), *self._deferred):
            job.kind = UNSTARTED
        self._deferred = []
        while self._skipped:
            self._skipped.take_next().kind = UNSTARTED
        logger.info("stopping after %s", counted(len(self._handlers.running), "running job"))
        last_busy_s = monotonic_s()
        while self._handlers.running or self._locks.held or self._sessions.asking:
            if self._handlers.running:
                last_busy_s = monotonic_s()
            elif monotonic_s() - last_busy_s > self._timeout_s + IDLE_WAIT_S:
                logger.warning("a broker does not answer, so the last jobs may run again")
                return
            for lock in self._locks.held.values():
                lock.job.delayed_until_s = 0.0
            self._sessions.member.keep_alive()
            try:
                self._step({})
            except ClientError as error:
                logger.warning("while stopping: %s", error)

    def _step(self, plan: Plan) -> None:
        for job, error in self._handlers.take_ended():
            self._suspects.discard(job)
            assert isinstance(job, QueueJob)
            self._decide(job, error)
            self._skipped.note_activity()
            if error is None and job.deliveries == 1:
                self._extra_jobs.succeeded(took_s=job.took_s)
            self._give_back_extras()  # Otherwise the next one would begin after a stop.
        self._give_back_extras()
        self._start_deferred()
        for jobs, are_stored in self._postponing.take_outcomes():
            self._suspects.difference_update(jobs)
            if are_stored or self._is_stopping:
                for job in jobs:
                    job.kind = ACCEPTED if are_stored else RELEASED
                    if are_stored:
                        is_repeated = job.earlier_attempts > 1
                        job.failure = Failure(Remark.PUT_OFF if is_repeated else Remark.STORED)
            else:
                self._start_or_store(jobs)
        if monotonic_s() > self._alone_until_s:
            self._suspects.clear()
        self._mark_hung_jobs()
        while self._skipped and self._handlers.free_count and self._may_skip(plan):
            if not self._first_ends:
                self._first_ends = {key: each.end for key, each in self._unfinished().items()}
            self._start(self._skipped.take_next())
            self._gather_until_s = monotonic_s() + GATHER_S
        wait_s = self._gather_until_s - monotonic_s()
        if wait_s <= 0 or self._handlers.running.isdisjoint(self._newest):
            self._send({} if self._is_stopping else plan)
            wait_s = TICK_S
        if self._extras:
            wait_s = min(wait_s, max(0, self._extras_until_s - monotonic_s()))
        if (answer := self._sessions.receive(wait_s)) is not None:
            self._take_answer(answer)

    def _give_back_extras(self) -> None:
        """Leave the extra jobs to other workers if they have waited too long, or at a stop."""
        if self._extras and (monotonic_s() >= self._extras_until_s or self._is_stopping):
            for job in self._handlers.take_unstarted(self._extras):
                job.kind = UNSTARTED
                self._extra_jobs.reset()
            self._extras = set()

    def _start_deferred(self) -> None:
        if not self._deferred or self._is_stopping:
            return
        is_giving_back = any(lock.job.kind == UNSTARTED for lock in self._locks.held.values())
        if not is_giving_back or monotonic_s() >= self._deferred_until_s:
            jobs, self._deferred = self._deferred, []
            self._start_or_store(jobs)
            self._gather_until_s = monotonic_s() + GATHER_S

    def _mark_hung_jobs(self) -> None:
        """Their renewals then tell the leader, which otherwise sees a queue that moves."""
        if monotonic_s() < self._hangs_due_s:
            return
        self._hangs_due_s = monotonic_s() + DELAY_LOOK_S
        for job in self._handlers.running:
            job.failure = Failure(Remark.HANGS) if self._handlers.seems_hung(job) else NO_FAILURE

    def _may_skip(self, plan: Plan) -> bool:
        """In a test, return True if no job can come before the earliest one that waits."""
        skipped = self._skipped
        if skipped.has_due or skipped.is_stalled:
            return True
        if self._handlers.running or self._fetching or None in plan or self._unasked(plan):
            return False
        if self._first_ends:
            return True
        # At first, a fetch may be empty only because the broker is still loading the group's state.
        return sum(each.job_count for each in self._unfinished().values()) <= len(skipped)

    def _unasked(self, brokers: Iterable[Address | None]) -> list[Address]:
        """Return the brokers that have had no fetch since a job last arrived or ended."""
        busy_s = self._skipped.busy_s
        return [each for each in brokers if each and self._asked_s.get(each, 0) <= busy_s]

    def _decide(self, job: QueueJob, error: BaseException | None) -> None:
        """Choose the acknowledgement of a job that has ended."""
        job.failure = NO_FAILURE
        if error is None:
            job.kind = ACCEPTED
            return
        if isinstance(error, Retry):
            job.earlier_attempts = job.attempt
        if self._queue.is_skipping and not isinstance(error, Reject):
            self._repeat_in_test(job, error)
            return
        if isinstance(error, Retry):
            job.attempt += 1
            job.due_ms = wall_ms() + math.ceil(error.after_s * 1000) + 1  # The clock rounds down.
            self._postponing.store([job])
            return
        # Only the broker knows which attempt is the last: the group's limit can change.
        job.failure = failure_of(error)
        if isinstance(error, Reject):
            job.kind = REJECTED
            logger.error("job %s is rejected, and given up: %r", job, error)
        elif job.deliveries >= self._queue.attempts_max:
            job.kind = RELEASED
            logger.error("job %s is given up after %d attempts", job, job.attempt, exc_info=error)
        else:
            job.kind = RELEASED
            job.delayed_until_s = monotonic_s() + self._queue.delay_s(job.deliveries)
            self._failed.append(str(job))
            trace = error if job.deliveries == 1 else None
            logger.warning(
                "job %s failed in attempt %d: %r", job, job.attempt, error, exc_info=trace
            )

    def _repeat_in_test(self, job: QueueJob, error: BaseException) -> None:
        """In a test, run a job again under the same lock: a release would start the backoff."""
        is_last = job.deliveries >= self._queue.attempts_max and not isinstance(error, Retry)
        if is_last or job.attempt >= SKIPPED_WAITS_MAX:
            job.kind = REJECTED
            job.failure = failure_of(error)
            logger.error("job %s is given up after %d attempts", job, job.attempt, exc_info=error)
            return
        if not isinstance(error, Retry):
            logger.warning("job %s failed in attempt %d: %r", job, job.attempt, error)
        job.attempt += 1
        if self._is_stopping:
            job.kind = UNSTARTED  # This skips the backoff for the test's next worker.
        elif isinstance(error, Retry):
            due_ms = wall_ms() + math.ceil(error.after_s * 1000)
            self._skipped.add_retry(job, due_ms, attempt=job.attempt)
        else:
            self._handlers.start(job)

    def _send(self, plan: Plan) -> None:
        sessions = self._sessions
        now_s = monotonic_s()
        self._claims.send(now_s=now_s)
        source, wait_s = self._next_source(plan, now_s)
        bulk_place = None
        if bulk := self._next_bulk(plan, now_s):
            wait_s = 0
            # The two kinds of fetch alternate, so that free threads get jobs from everywhere.
            if source is None or not self._was_bulk:
                source, bulk_place = bulk
        for address in {source, *(lock.address for lock in self._locks.held.values())}:
            if address is None or address in sessions.asking:
                continue
            due = self._locks.take_due(address, now_s=now_s, renewal_s=sessions.renewal_s)
            # A request that renews locks can't fetch.
            renews = any(each.kind == RENEWED for ranges in due.values() for each in ranges)
            # A fetch also gets jobs from the partitions that it acknowledges.
            is_too_wide = bulk_place is not None and not due.keys() <= {bulk_place}
            if address == source and not renews and not is_too_wide:
                places = plan[address]
                count = self._handlers.free_count
                self._was_bulk = bulk_place is not None
                if bulk_place is not None:
                    places = frozenset({bulk_place})
                    count = self._bulk_fetches.counts.pop(bulk_place)
                    self._in_bulk.add(address)
                elif self._extra_jobs.count and address in self._taking_back:
                    count += self._extra_jobs.count
                    self._with_extras.add(address)
                if any(lock.sent is None for lock in self._locks.held.values()):
                    wait_s = min(wait_s, TICK_S)
                self._fetching.add(address)
                self._asked_s[address] = now_s
                sessions.fetch(
                    address,
                    places,
                    due,
                    wait_ms=math.ceil(wait_s * 1000),
                    count=count,
                    is_strict=True,
                )
            elif due:
                sessions.acknowledge(address, due)

    def _next_bulk(self, plan: Plan, now_s: float) -> tuple[Address, SharePlace] | None:
        """Return a partition in which early jobs are likely, and its leader."""
        if not self._waiting_ids or self._fetching or self._suspects or self._deferred:
            return None
        leaders = {
            place: address
            for address, places in plan.items()
            if address is not None
            for place in places
            if self._sessions.key(place).topic in self._queue.topics
        }
        if not self._handlers.free_count:
            self._bulk_fetches.probe(leaders, now_s=now_s)
        # Probes include busy leaders, because a claim may be open at the time of every probe.
        idle = {each for each in leaders if leaders[each] not in self._sessions.asking}
        place = next((each for each in self._bulk_fetches.counts if each in idle), None)
        return (leaders[place], place) if place and self._postponing.has_room else None

    def _next_source(self, plan: Plan, now_s: float) -> tuple[Address | None, float]:
        """Return the broker to fetch from, and how long the fetch may wait there.

        One fetch is open at a time, because two could bring more jobs than the worker wants.
        It goes to the first of these:

        1. The broker that was asked longest ago, if a visit is due.
        2. A broker whose last fetch has brought jobs.
        3. The preferred broker, where it waits until the next visit is due.
        """
        sessions = self._sessions
        slow = set(filter(sessions.is_slow, sessions.asking))
        leaders = [each for each in plan if each is not None and each not in slow]
        has_room = self._handlers.free_count and not self._suspects and not self._deferred
        if not leaders or not has_room or self._fetching - slow:
            return None, 0
        if self._skipped and (unasked := self._unasked(leaders)):
            return unasked[0], 0
        preferred = next((each for each in leaders if each == self._preferred), leaders[0])
        others = {each: self._fetched_s.get(each, 0) for each in leaders if each != preferred}
        if not others:
            return preferred, IDLE_WAIT_S
        oldest = min(others, key=others.__getitem__)
        wait_s = others[oldest] + VISIT_S - now_s
        is_preferred_older = self._fetched_s.get(preferred, 0) < others[oldest]
        if wait_s <= 0:
            return (preferred if is_preferred_older else oldest), 0
        if with_jobs := self._with_jobs.intersection(others):
            return (preferred if preferred in self._with_jobs else min(with_jobs)), 0
        return preferred, wait_s

    def _take_answer(self, answer: Answer) -> None:
        address = answer.request.address
        now_s = monotonic_s()
        is_fetch = answer.request.api_key == ApiKey.SHARE_FETCH
        if answer.failure is not None:
            self._locks.session_ended(address, answer.failure)
        if self._claims.take_answer(answer, now_s=now_s):
            return
        errors = {
            place: error_of(item.acknowledge_error_code, item.acknowledge_error_message)
            if is_fetch
            else error_of(item.error_code, item.error_message)
            for place, item in answer.items.items()
        }
        self._locks.answered(address, errors, now_s=now_s)
        if not is_fetch:
            return

        self._fetching.discard(address)
        self._with_jobs.discard(address)
        self._fetched_s[address] = now_s
        self._newest = []
        admitted: dict[SharePlace, list[QueueJob]] = {}
        is_bulk = address in self._in_bulk
        self._in_bulk.discard(address)
        for place, item in answer.items.items():
            if item.error_code:
                self._fetch_failed(place, item)
        # The errors come first, because they may show that the topic of a due job was deleted.
        for place, item in answer.items.items():
            if item.acquired_records and not item.error_code:
                self._skipped.note_activity()
                self._with_jobs.add(address)
                self._preferred = address
                jobs = admitted[place] = []
                for offset, job in self._fetched_jobs.of(self._sessions.key(place), item):
                    lock = Lock(job, address, now_s, item.log_epoch, job.deliveries)
                    is_new = self._locks.add(place, offset, lock)
                    if is_new and job.kind == RENEWED and self._admit(job, place, offset, lock):
                        jobs.append(job)
                if item.log_epoch == NO_LEADER_EPOCH or self._queue.is_skipping:
                    self._taking_back.discard(address)
                else:
                    self._taking_back.add(address)
        fetched = [job for jobs in admitted.values() for job in jobs]
        if address in self._with_extras and not self._keep_extras(fetched):
            admitted = {}
        self._with_extras.discard(address)
        for place, jobs in admitted.items():
            early_count = self._start_or_store(jobs, is_bulk=is_bulk)
            self._bulk_fetches.fetched(place, early_count=early_count)
        if not is_bulk:
            self._bulk_fetches.put_off_probes(now_s=now_s)
        # An early job counts too: it must be stored before a neighbour can kill the worker.
        if suspects := {job for job in fetched if job.kind == RENEWED and self._is_suspect(job)}:
            self._suspects |= suspects
            self._alone_until_s = now_s + ALONE_S_MAX
        self._gather_until_s = monotonic_s() + GATHER_S + (ROUND_S if self._extras else 0)

    def _keep_extras(self, jobs: Sequence[QueueJob]) -> bool:
        """Return True if all jobs of a fetch for extra jobs may stay. Otherwise take care of them.

        A job that has used an attempt may have killed a worker, or waited beside one that has. So
        if there is one, the worker keeps only a job for each free thread. It gives back the others
        before any job begins, so that they lose no attempt to another crash.
        """
        free_count = self._handlers.free_count
        if len(jobs) <= free_count:
            return True
        if all(job.deliveries == 1 for job in jobs):
            self._extras = {*jobs, *(self._extras & self._handlers.running)}
            self._extras_until_s = monotonic_s() + WAIT_S_MAX
            return True
        by_turn = sorted(jobs, key=lambda job: job.deliveries == 1)
        self._deferred += by_turn[:free_count]
        self._deferred_until_s = monotonic_s() + GIVE_BACK_S_MAX
        for job in by_turn[free_count:]:
            job.kind = UNSTARTED
        self._extra_jobs.reset()
        return False

    def _admit(self, job: QueueJob, place: SharePlace, offset: int, lock: Lock) -> bool:
        """Return True if a fetched job is to be run or stored now. Otherwise take care of it."""
        assert job.record is not None
        try:
            if not self._check_topic(job, place):
                job.due_ms = wall_ms() + LOOKUP_PAUSE_MS
                self._postponing.store([job])
            elif self._is_stopping:
                # Apache Kafka counts each release as an attempt, and would give this job up.
                if not lock.is_claimable and job.deliveries >= self._queue.attempts_max:
                    return True
                job.kind = UNSTARTED
            elif self._queue.is_skipping and (job.due_ms > wall_ms() or is_for_later(job.record)):
                # The limit of unfinished jobs may have held back one that was there from the start.
                is_old = offset < self._first_ends.get(self._sessions.key(place), 0)
                published = Moment() if is_old else self._skipped.now
                self._skipped.add(job, job.due_ms, published=published)
            else:
                return True
        except Reject as rejection:
            self._decide(job, rejection)
        return False

    def _check_topic(self, job: QueueJob, place: SharePlace) -> bool:
        """Give a job its topic id, or check the stored one. Return False if that must wait.

        Raises Reject if the topic was deleted.
        """
        assert job.record is not None
        topic = job.source if job.source in self._queue.topics else self._queue.topic_of(job.source)
        if topic is None or topic == job.source:
            job.ids = TopicIds(place[0].hex)
            return True
        leader = self._sessions.leaders.current.get(TopicPartition(topic, job.record.partition))
        topic_id = "" if leader is None else leader.topic_id.hex
        if job.ids.topic in ("", topic_id):
            # Forget the id of the due topic, which may be deleted while the job runs.
            job.ids = TopicIds(topic_id)
            return True
        is_deleted = self._deleted_topics.is_deleted(topic, job.ids)
        if is_deleted:
            raise Reject(f"topic {topic} was deleted while this job waited")
        return is_deleted is not None

    def _start_or_store(self, jobs: Sequence[QueueJob], *, is_bulk: bool = False) -> int:
        """Return how many of the jobs are early."""
        now_ms = wall_ms()
        early = []
        surplus = []
        for job in jobs:
            if self._queue.is_early(job.due_ms, now_ms=now_ms):
                early.append(job)
            # A job that has failed stays here, because a copy would get all attempts again.
            elif is_bulk and not self._handlers.free_count and job.deliveries == 1:
                surplus.append(job)
            else:
                self._start(job)
        self._postponing.store(surplus + early)
        return len(early)

    def _start(self, job: QueueJob) -> None:
        if job.record in self._handlers.succeeded_late:
            job.kind = ACCEPTED
        else:
            self._handlers.start(job)
            self._newest.append(job)

    def _is_suspect(self, job: QueueJob) -> bool:
        """Return True in the last two attempts of a job that may have killed other workers.

        Another crash must not use up the attempts of its neighbours, which may be one attempt
        ahead. A job that this worker has seen fail is harmless.
        """
        is_late = job.deliveries >= max(2, self._queue.attempts_max - 1)
        return is_late and str(job) not in self._failed

    def _fetch_failed(self, place: SharePlace, item: Any) -> None:
        error = self._sessions.fetch_failed(place, item)
        is_required = self._sessions.key(place).topic in self._queue.topics
        if isinstance(error, NotAuthorized) and is_required:
            raise error
        # Errors are normal for a new partition that the group has not prepared and assigned yet.
        is_assigned = place in self._sessions.member.assignment()
        if error is not None and is_assigned and self._reported.get(place) != error.code:
            self._reported[place] = error.code
            logger.warning("can't fetch jobs, still trying: %s", error)
