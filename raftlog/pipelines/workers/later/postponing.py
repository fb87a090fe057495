"""Stores a worker's early jobs, and runs its movers. An early job is one that is not due yet.

Both tasks have their own threads, so that the worker's loop keeps renewing its locks.
A queue without delayed jobs starts no thread here, and sends no request.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from queue import SimpleQueue
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.grouping import grouped
from raftlog.clients.admin.retry_topics import retry_prefix
from raftlog.clients.connection.brokers import Brokers, is_retriable
from raftlog.clients.connection.errors import ClientError, NotAuthorized, NotFound, Refused
from raftlog.clients.connection.rights_advice import how_to_allow
from raftlog.clients.connection.session import Session
from raftlog.clients.records.batch_fetcher.leaders import PASSING_CODES
from raftlog.clients.records.share_groups.share_sessions import SESSION_CODES
from raftlog.clients.records.waiting_jobs import WaitingJob

from .. import logger
from ..fetched_jobs import QueueJob
from ..group_setup import LaterTopics, Queue
from .mover import Mover
from .writer import Writer, size_of

LOOK_S: Final = 0.25  # How often a mover looks for new jobs.
REFUSED_PAUSE_S: Final = 1.0
UNSTORED_JOBS_MAX: Final = 1000
UNSTORED_BYTES_MAX: Final = 8 * 1024 * 1024
RETRIED_CODES: Final = (
    PASSING_CODES
    | SESSION_CODES
    | {
        Code.FENCED_STATE_EPOCH,
        Code.INVALID_RECORD_STATE,
        Code.NOT_ENOUGH_REPLICAS,
        Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND,
        Code.OUT_OF_ORDER_SEQUENCE_NUMBER,
        Code.UNKNOWN_PRODUCER_ID,
    }
)


class Postponing:
    """The threads that store and move jobs. Use it in the worker's thread, and close it."""

    def __init__(self, session: Session, queue: Queue, *, wake: Callable[[], None]) -> None:
        self._session = session
        self._queue = queue
        self._wake = wake
        self._sizes: dict[QueueJob, int] = {}  # The jobs that the thread has not returned yet.
        self._inbox: SimpleQueue[Sequence[QueueJob]] = SimpleQueue()
        self._outcomes: deque[tuple[Sequence[QueueJob], bool]] = deque()
        self._is_writing = False  # True if the last write has succeeded.
        self._storer: threading.Thread | None = None
        self._movers: dict[LaterTopics, threading.Thread] = {}
        self.created: frozenset[LaterTopics] = frozenset()
        self._closing = threading.Event()
        self._refusal: ClientError | None = None
        self._warning = ""
        self._bug: Exception | None = None

    def close(self) -> None:
        """Wait for the running moves, which would otherwise be repeated."""
        self._closing.set()
        self._inbox.put(())
        for thread in self._movers.values():
            thread.join(self._session.timeout_s)

    def check(self, *, may_wait: bool) -> None:
        """Raise what has ended a thread. Unless `may_wait`, also an error that needs the user."""
        if self._bug is not None:
            raise self._bug
        if self._refusal is not None and not may_wait:
            raise self._refusal

    @property
    def has_room(self) -> bool:
        """True if more jobs would be stored soon."""
        is_working = self._is_writing or (self._storer is None and self._refusal is None)
        return (
            is_working
            and len(self._sizes) < UNSTORED_JOBS_MAX
            and sum(self._sizes.values()) < UNSTORED_BYTES_MAX
        )

    def store(self, jobs: Sequence[QueueJob]) -> None:
        """Begin to write jobs. Keep their locks until `take_outcomes` yields them."""
        if jobs:
            self._sizes |= {job: size_of(job.record) for job in jobs if job.record}
            self._inbox.put(jobs)
            self._storer = self._storer or self._start(self._store_all)

    def take_outcomes(self) -> Iterator[tuple[Sequence[QueueJob], bool]]:
        """Yield jobs, and whether they are stored."""
        while self._outcomes:
            jobs, self._is_writing = self._outcomes.popleft()
            for job in jobs:
                del self._sizes[job]
            yield jobs, self._is_writing

    def start_mover(self, topics: LaterTopics) -> None:
        if topics not in self._movers:
            self._movers[topics] = self._start(lambda brokers: self._move_all(brokers, topics))

    def _start(self, serve: Callable[[Brokers], None]) -> threading.Thread:
        def run() -> None:
            while not self._closing.is_set():
                try:
                    with Brokers(self._session) as brokers:
                        serve(brokers)
                except ClientError as error:
                    self._pause_after(error)
                except Exception as error:
                    self._bug = error
                    return

        thread = threading.Thread(target=run, name="raftlog-later", daemon=True)
        thread.start()
        return thread

    def _move_all(self, brokers: Brokers, topics: LaterTopics) -> None:
        with Brokers(self._session) as lock_brokers:
            mover = Mover(
                brokers, self._queue, topics, lock_brokers=lock_brokers, pause=self._pause_after
            )
            while not self._closing.is_set():
                if not mover.step():
                    self._closing.wait(LOOK_S)

    def _store_all(self, brokers: Brokers) -> None:
        writer = Writer(brokers, self._queue)
        while not self._closing.is_set():
            unstored = dict.fromkeys(self._inbox.get())
            while not self._inbox.empty():
                unstored |= dict.fromkeys(self._inbox.get())
            try:
                for source, jobs in grouped((job.source, job) for job in unstored).items():
                    topics = self._queue.later_topics_of(source)
                    for indexes in writer.write(topics, map(_as_waiting, jobs)):
                        stored = [jobs[index] for index in indexes]
                        for job in stored:
                            del unstored[job]
                        self._outcomes.append((stored, True))
                        self._wake()  # A crash repeats these jobs until they are accepted.
            finally:
                self.created |= writer.created
                if unstored:
                    self._outcomes.append((list(unstored), False))
                self._wake()

    def _pause_after(self, error: ClientError) -> bool:
        """Log an error once if it needs the user, and wait. Return False after `close`."""
        if is_retriable(error, RETRIED_CODES) or isinstance(error, NotFound):
            logger.debug("delayed jobs wait for the cluster: %s", error)
            return not self._closing.wait(LOOK_S)
        # A broker may just have left. Kafka also has no code for a partition that is not prepared.
        if not isinstance(error, Refused) or error.code == Code.UNKNOWN_SERVER_ERROR:
            if str(error) != self._warning:
                logger.warning("delayed jobs are held up, still trying: %s", error)
            self._warning = str(error)
            return not self._closing.wait(LOOK_S)
        if isinstance(error, NotAuthorized):
            pattern = f"{retry_prefix(self._queue.group)}*"
            rights = ("read", "write", "create", "delete", "describe-configs", "--topic", pattern)
            error = NotAuthorized(
                error.code,
                "this user may not store delayed jobs. Start the worker again after an "
                f"administrator has run: {how_to_allow(self._session, *rights)}",
            )
        if str(error) != str(self._refusal):
            logger.error("delayed jobs stay where they are, and may hold up others: %s", error)
        self._refusal = error
        return not self._closing.wait(REFUSED_PAUSE_S)


def _as_waiting(job: QueueJob) -> WaitingJob:
    assert job.record is not None
    return WaitingJob(job.record, job.due_ms, job.earlier_attempts, ids=job.ids)
