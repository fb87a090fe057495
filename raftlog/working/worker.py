"""The loop of a worker: fetches as many jobs as there are free threads, and reports their ends.

Acknowledgements travel with the next fetch, so one request serves a whole round of quick jobs.

The worker fetches from all partitions, not only from those that the group assigns to it. Brokers
allow that. Otherwise jobs would wait for a busy or dead worker while others are idle.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from raftlog.client.errors import ClientError, NotAuthorized
from raftlog.client.session import Session
from raftlog.client.wire import error_of
from raftlog.codes import ApiKey
from raftlog.records.fetching.broker_threads import Address
from raftlog.records.share_groups.acquired import ACCEPTED, REJECTED, RELEASED, RENEWED
from raftlog.records.share_groups.share_membership import SharePlace
from raftlog.records.share_groups.share_sessions import Answer, Plan, ShareSessions
from raftlog.system.clocks import monotonic_s
from raftlog.text.display import counted

from . import logger
from .claims import Claims
from .fetched_jobs import FetchedJobs
from .group_setup import Queue
from .handlers import Handlers, Reject, failure_of
from .locks import Job, Lock, Locks

TICK_S: Final = 0.1  # The longest wait while jobs run. A waiting fetch holds up acknowledgements.
IDLE_WAIT_S: Final = 0.5  # The longest wait otherwise. It delays a stop.
VISIT_S: Final = 0.2  # With several leaders, each is asked at least this often.
GATHER_S: Final = 0.005  # The next request waits this long for the jobs of the last fetch to end.
ALONE_S_MAX: Final = 30.0  # A suspect job that has not crashed by then holds up no others.
FAILED_MAX: Final = 10_000  # The most failed attempts to remember.


class Worker:
    """One member of a share group. `run` can be called once."""

    def __init__(
        self, session: Session, queue: Queue, handlers: Handlers, *, is_done: Callable[[], bool]
    ) -> None:
        """Join the group. `is_done` is asked whenever the worker is idle. Raises Unreachable."""
        self._is_done = is_done
        self._queue = queue
        self._timeout_s = session.timeout_s
        self._sessions = ShareSessions(
            session,
            queue.group,
            [*queue.topics, *queue.retry_topics],
            on_outage=lambda: logger.warning("no broker can be reached, still trying"),
        )
        self._handlers = handlers
        handlers.on_end = self._sessions.wake
        self._locks = Locks()
        self._claims = Claims(self._sessions, self._locks)
        self._fetched_jobs = FetchedJobs(queue.retry_topics)
        self._failed: deque[str] = deque(maxlen=FAILED_MAX)
        self._suspects: set[Job] = set()  # No more jobs are fetched while one of these runs.
        self._alone_until_s = 0.0
        self._newest: list[Job] = []  # The jobs of the last fetch.
        self._gather_until_s = 0.0
        self._fetching: set[Address] = set()
        self._fetched_s: dict[Address, float] = {}
        self._with_jobs: set[Address] = set()  # The brokers whose last fetch has brought jobs.
        self._preferred: Address | None = None  # The last broker with jobs. Fetches wait there.
        self._reported: dict[SharePlace, int] = {}  # The last logged error of each partition.

    def run(self, should_stop: Callable[[], bool]) -> None:
        """Work until told to stop. Raises ClientError, after the running jobs have ended."""
        with closing(self._sessions):
            try:
                while not should_stop():
                    self._handlers.check()
                    self._step(self._sessions.plan(with_unassigned=True))
                    if not self._locks.held and not self._fetching and self._is_done():
                        break
            except ClientError:
                self._finish()
                raise
            self._finish()
            self._sessions.is_planned_end = True

    def _finish(self) -> None:
        """Wait for the running jobs, and then up to the timeout for their acknowledgements."""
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
            self._decide(job, error)
        if monotonic_s() > self._alone_until_s:
            self._suspects.clear()
        wait_s = self._gather_until_s - monotonic_s()
        if wait_s <= 0 or self._handlers.running.isdisjoint(self._newest):
            self._send(plan)
            wait_s = TICK_S
        if (answer := self._sessions.receive(wait_s)) is not None:
            self._take_answer(answer)

    def _decide(self, job: Job, error: BaseException | None) -> None:
        """Choose the acknowledgement of a job that has ended."""
        if error is None:
            job.kind = ACCEPTED
            return
        # Only the broker knows which attempt is the last: the group's limit can change.
        job.failure = failure_of(error)
        if isinstance(error, Reject):
            job.kind = REJECTED
            logger.error("job %s is rejected, and given up: %r", job, error)
        elif job.attempt >= self._queue.attempts_max:
            job.kind = RELEASED
            logger.error("job %s is given up after %d attempts", job, job.attempt, exc_info=error)
        else:
            job.kind = RELEASED
            job.delayed_until_s = monotonic_s() + self._queue.delay_s(job.attempt)
            self._failed.append(str(job))
            trace = error if job.attempt == 1 else None
            logger.warning(
                "job %s failed in attempt %d: %r", job, job.attempt, error, exc_info=trace
            )

    def _send(self, plan: Plan) -> None:
        sessions = self._sessions
        now_s = monotonic_s()
        self._claims.send(now_s=now_s)
        source, wait_s = self._next_source(plan, now_s)
        for address in {source, *(lock.address for lock in self._locks.held.values())}:
            if address is None or address in sessions.asking:
                continue
            due = self._locks.take_due(address, now_s=now_s, renewal_s=sessions.renewal_s)
            # A request that renews locks can't fetch.
            renews = any(each.kind == RENEWED for ranges in due.values() for each in ranges)
            if address == source and not renews:
                if any(lock.sent is None for lock in self._locks.held.values()):
                    wait_s = min(wait_s, TICK_S)
                self._fetching.add(address)
                sessions.fetch(
                    address,
                    plan[address],
                    due,
                    wait_ms=math.ceil(wait_s * 1000),
                    count=self._handlers.free_count,
                    is_strict=True,
                )
            elif due:
                sessions.acknowledge(address, due)

    def _next_source(self, plan: Plan, now_s: float) -> tuple[Address | None, float]:
        """Return the broker to fetch from, and how long the fetch may wait there.

        One fetch is open at a time, because two could bring more jobs than there are threads.
        It goes to the first of these:

        1. The broker that was asked longest ago, if a visit is due.
        2. A broker whose last fetch has brought jobs.
        3. The preferred broker, where it waits until the next visit is due.
        """
        sessions = self._sessions
        slow = set(filter(sessions.is_slow, sessions.asking))
        leaders = [each for each in plan if each is not None and each not in slow]
        if not leaders or not self._handlers.free_count or self._suspects or self._fetching - slow:
            return None, 0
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
        for place, item in answer.items.items():
            if item.error_code:
                self._fetch_failed(place, item)
            elif item.acquired_records:
                self._with_jobs.add(address)
                self._preferred = address
                for offset, job in self._fetched_jobs.of(self._sessions.key(place), item):
                    lock = Lock(job, address, now_s, item.log_epoch)
                    is_new = self._locks.add(place, offset, lock)
                    if is_new and job.record is not None:
                        self._start(job)
        if suspects := set(filter(self._is_suspect, self._newest)):
            self._suspects |= suspects
            self._alone_until_s = now_s + ALONE_S_MAX
        self._gather_until_s = monotonic_s() + GATHER_S

    def _start(self, job: Job) -> None:
        if job.record in self._handlers.succeeded_late:
            job.kind = ACCEPTED
        else:
            self._handlers.start(job)
            self._newest.append(job)

    def _is_suspect(self, job: Job) -> bool:
        """Return True in the last two attempts of a job that may have killed other workers.

        Another crash must not use up the attempts of its neighbours, which may be one attempt
        ahead. A job that this worker has seen fail is harmless.
        """
        return job.attempt >= max(2, self._queue.attempts_max - 1) and str(job) not in self._failed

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
