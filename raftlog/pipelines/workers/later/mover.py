"""Moves the jobs whose wait has ended to a shorter wait, or to the due topic.

Each worker does this, so none has to be elected or replaced. It looks at a partition with a plain
fetch, which locks nothing, and then acquires as many jobs as have ended their wait. If another
worker was faster, it gets later jobs instead. That is harmless: it stores them to wait again.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from itertools import islice
from typing import Final

from raftlog.base.codes import Code
from raftlog.base.ids import TopicPartition
from raftlog.base.system.clocks import monotonic_s, wall_ms
from raftlog.clients.admin.queries.offsets import EARLIEST, delete_records, known_offsets
from raftlog.clients.connection.brokers import Brokers
from raftlog.clients.connection.errors import ClientError, Refused
from raftlog.clients.records.batch_fetcher.single_fetch import fetch
from raftlog.clients.records.share_groups.acquired import ACCEPTED, Acquired
from raftlog.clients.records.share_groups.share_membership import new_member_id
from raftlog.clients.records.waiting_jobs import WaitingJob, unfinished_in, wait_end_ms

from .. import logger
from ..group_setup import LaterTopics, Queue
from .move_session import MoveSession
from .writer import Writer

JOBS_MAX: Final = 1000  # In one move.
UNACCEPTED_MAX: Final = 100  # A crash between their write and their acceptance repeats these jobs.
LOOK_BYTES: Final = 256 * 1024
# A leader drops the state of a group that has no session with it, so a fetch must outlast loading
# it. The wait doubles while fetches bring nothing.
FETCH_WAIT_MS_MIN: Final = 100
FETCH_WAIT_MS_MAX: Final = 1600
REFRESH_S: Final = 10.0  # After this, the mover notices a truncated or recreated partition.
TRIM_S: Final = 3600.0
# Finished records stay until they are this old, because a mirror stops if it misses any.
KEPT_MS: Final = 7 * 24 * 3600 * 1000


class Mover:
    """Serves one waiting topic. After a ClientError, use a new one, with new connections."""

    def __init__(
        self,
        brokers: Brokers,
        queue: Queue,
        topics: LaterTopics,
        *,
        lock_brokers: Brokers,
        pause: Callable[[ClientError], bool],
    ) -> None:
        """`pause` waits after a failed write, and returns False if the worker stops.

        `lock_brokers` has other connections, which keep the locks while a write waits.
        """
        self._lock_brokers = lock_brokers
        self._pause = pause
        self._brokers = brokers
        self._queue = queue
        self._topics = topics
        self._writer = Writer(brokers, queue)
        self._ids = {"group_id": queue.group, "member_id": new_member_id()}
        self._starts: dict[TopicPartition, int] = {}
        self._wait_ends_ms: dict[TopicPartition, int] = {}  # For the first job of each partition.
        self._fetch_waits_ms: dict[TopicPartition, int] = {}
        self._refreshed_s = -math.inf
        self._trimmed_s = -math.inf

    def step(self) -> bool:
        """Move some jobs. Return True if more may be ready at once. Raises ClientError."""
        if not self._starts or monotonic_s() - self._refreshed_s > REFRESH_S:
            self._refreshed_s = monotonic_s()
            self._wait_ends_ms.clear()
            self._queue.retention_log.check(self._brokers, self._queue.group, self._topics)
        elif not self._ready_counts(count_max=1):
            return False

        # Other workers have moved jobs, too.
        left = unfinished_in(self._brokers, self._queue.group, [self._topics.waiting])
        self._queue.retention_log.report_losses(self._queue.group, left)
        # A leader notices a truncated log only in a share fetch, so a new mover sends one.
        is_new = not self._starts
        counts = {
            key: 1 for key, each in left.items() if each.is_unsettled or (is_new and each.end)
        }
        self._starts = {key: each.start for key, each in left.items()}
        counts |= self._ready_counts(count_max=JOBS_MAX)
        self._fetch_waits_ms = {
            key: wait_ms
            for key, wait_ms in self._fetch_waits_ms.items()
            if key in left and (left[key].job_count or left[key].is_unsettled)
        }
        were_ready = [self._move(key, count) for key, count in sorted(counts.items())]
        if monotonic_s() - self._trimmed_s > TRIM_S:
            self._trim()
        return any(were_ready)

    def _ready_counts(self, *, count_max: int) -> dict[TopicPartition, int]:
        """Count the jobs at the start of each partition whose wait has ended."""
        now_ms = wall_ms()
        starts = {
            key: start
            for key, start in self._starts.items()
            if self._wait_ends_ms.get(key, 0) <= now_ms
        }
        counts = {}
        for key, found in fetch(self._brokers, starts, size_bytes=LOOK_BYTES, retry_s=0).items():
            if isinstance(found, Refused) and found.code == Code.OFFSET_OUT_OF_RANGE:
                continue
            if isinstance(found, ClientError):
                raise found
            for count, record in enumerate(islice(found.checked(), count_max), 1):
                end_ms = wait_end_ms(record, now_ms=now_ms)
                if self._queue.is_early(end_ms, now_ms=now_ms):
                    if count == 1:
                        self._wait_ends_ms[key] = end_ms
                    break
                counts[key] = count
        return counts

    def _move(self, key: TopicPartition, count: int) -> bool:
        """Move jobs in a share session of their own. Return True if all had ended their wait."""
        self._writer.prepare(self._topics)  # Each failure after the fetch uses up a delivery.
        session = MoveSession(self._lock_brokers, self._ids, key)
        wait_ms = self._fetch_waits_ms.pop(key, FETCH_WAIT_MS_MIN)
        were_ready = False
        for left_count in range(count, 0, -UNACCEPTED_MAX):
            acquired = session.fetch(count=min(left_count, UNACCEPTED_MAX), wait_ms=wait_ms)
            if acquired is None:
                self._fetch_waits_ms[key] = min(2 * wait_ms, FETCH_WAIT_MS_MAX)
                break
            with session.renewing(acquired.renewals()):
                were_ready = self._write(acquired)
            session.finish(acquired.acknowledgements(ACCEPTED), self._pause)
            if not were_ready:
                break
        session.close()
        return were_ready

    def _write(self, acquired: Acquired) -> bool:
        records = []
        for record in acquired.records():
            records.append(record)
            acquired.handled(record)
        if acquired.problem is not None:
            logger.error("waiting jobs can't be moved: %s", acquired.problem)
        self._write_all([WaitingJob.parse(record) for record in records])
        if not records:
            return False
        now_ms = wall_ms()
        return not self._queue.is_early(wait_end_ms(records[-1], now_ms=now_ms), now_ms=now_ms)

    def _write_all(self, jobs: list[WaitingJob]) -> None:
        """Keep trying, because fetching the jobs again would soon use up their deliveries."""
        while jobs:
            written: set[int] = set()
            try:
                for indexes in self._writer.write(self._topics, jobs):
                    written.update(indexes)
            except ClientError as error:
                if not self._pause(error):
                    raise
                self._writer = Writer(self._brokers, self._queue)
            jobs = [job for index, job in enumerate(jobs) if index not in written]

    def _trim(self) -> None:
        """Delete the records that are both finished and old."""
        self._trimmed_s = monotonic_s()
        left = unfinished_in(self._brokers, self._queue.group, self._topics)
        firsts = known_offsets(self._brokers, list(left), EARLIEST)
        starts = {}
        for key, recent in known_offsets(self._brokers, list(firsts), wall_ms() - KEPT_MS).items():
            start = left[key].start if recent < 0 else min(recent, left[key].start)
            if start > firsts[key]:
                starts[key] = start
        for key, outcome in delete_records(self._brokers, starts).items():
            if isinstance(outcome, ClientError):
                logger.warning(
                    "topic %s grows, because its finished jobs can't be deleted: %s. "
                    "`raftlog docs rights` lists the rights",
                    key.topic,
                    outcome,
                )
                return
