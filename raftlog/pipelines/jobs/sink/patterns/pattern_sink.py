"""Copies each topic of a pattern into its own table, also the topics that appear later.

Each table has a `Sink`, with the same stored state as if it ran alone. The sinks take turns on a
few threads. A turn reads and commits, so a table that waits holds no records and no connection.

The calling thread asks where all topics end, with one request for each broker. It gives a turn
only to a table that has news, and sums up the reports. So an idle table costs almost nothing.
"""

from __future__ import annotations

import math
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from queue import Empty, SimpleQueue
from typing import Final, NamedTuple

from raftlog.base.codes import Code
from raftlog.base.text.display import counted, duration_text
from raftlog.base.text.stored_errors import stored_error
from raftlog.clients.connection.errors import ClientError, NotFound, Unreachable
from raftlog.pipelines.job_state.owners import Pipeline
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import STUCK_AFTER_S, JobStatus
from raftlog.pipelines.job_state.verdict import uncaptured
from raftlog.pipelines.jobs.runtime.failures import explained, failure_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.retries import Retries
from raftlog.pipelines.jobs.runtime.work import Difference, Link, OnReport, PossibleLoss, WorkReport
from raftlog.pipelines.tables.client import TableClient

from ..destinations import Tables, published
from ..sink import PAUSE_S, Sink
from ..stores.store import Store
from .topic_ends import TopicEnd, TopicEnds

THREAD_COUNT: Final = 3  # Each has one connection to PostgreSQL, and a share of the buffer.
TURN_S: Final = 5.0  # A table with a backlog makes way at its next commit after this long.
# A table without news gets a turn this often, to notice that somebody has changed or deleted it.
QUIET_S: Final = 600.0
DIFFERING_S: Final = 60.0  # The same for a table that differs, which somebody may have corrected.


class _Turn(NamedTuple):
    table: _Table
    end: TopicEnd  # What the topic had before the turn.
    began_s: float


class _Table:
    """One topic and its table. During a turn, only the thread that has it changes it."""

    def __init__(self, topic: str, link: Link | None = None, *, until_end: bool) -> None:
        self.topic = topic
        self.place = topic  # Until its table is known.
        self.link = link
        self.sink: Sink | None = None
        self.report = WorkReport(uncounted_sources=(topic,))
        self.reported_s = time.monotonic()
        self.has_turn = False
        self.is_running = False  # False while its turn waits for a thread.
        self.queued_s = 0.0  # When it got its last turn.
        self.has_waited = False  # True if other tables have kept it from its current work.
        self.is_done = False  # It has reached the end, or has stopped for good.
        self.failure: ClientError | None = None
        self.copied_count = 0  # Without the records of the current `sink`.
        self.repaired_count: int | None = None  # Set at the end of its requested repair.
        self.read_end: TopicEnd | None = None  # What the last turn has read up to.
        self.delivered_s: float | None = None
        self.ended_s = -math.inf  # When the last turn began that has reached the end.
        self.due_s = 0.0  # It gets no turn before this.
        self.look_s = 0.0  # It gets a turn then, even without news.
        self.retries = Retries(until_end=until_end, is_persistent=True)

    def note(self, report: WorkReport) -> None:
        self.report = report
        if report.repaired_count is not None:
            self.repaired_count = report.repaired_count
        for link in report.links:
            self.note_link(link, is_loaded=bool(link.offsets) or report.lag_records is not None)
        self.reported_s = time.monotonic()
        if report.lag_s is not None:
            self.delivered_s = max(self.delivered_s or -math.inf, self.reported_s - report.lag_s)

    def note_link(self, link: Link, *, is_loaded: bool) -> None:
        """Keep the last offsets until a new sink has loaded the table."""
        if is_loaded or link != self.link:
            self.link = link

    def is_busy(self, now_s: float) -> bool:
        """True if it only waits for a thread, or for a long turn."""
        is_queued = self.has_turn and not self.is_running and now_s - self.queued_s > PAUSE_S
        return (is_queued or self.has_waited) and not (self.failure or self.report.failure)

    @property
    def is_checked(self) -> bool:
        """True once it has failed, or has shown that its topic and its table work."""
        has_advanced = self.read_end is not None or self.report.staged_count > 0
        return has_advanced or bool(self.failure or self.report.failure)

    def has_all(self, end: TopicEnd) -> bool:
        return self.read_end == end and self.report.lag_records == 0

    def lag_records(self, end: TopicEnd | None) -> int | None:
        lag = self.report.lag_records
        if lag is None or end is None or self.read_end is None or self.has_turn:
            return lag
        return lag + max(0, sum(end.offsets.values()) - sum(self.read_end.offsets.values()))

    def error(self) -> Problem | None:
        """Return the temporary error that is being retried."""
        failure = self.failure
        found = failure_of(failure) if isinstance(failure, Unreachable) else self.report.failure
        if found is None or self.is_done:
            return None
        return replace(found, detail=f"{self.place}: {found.detail}")

    def problems(self, now_s: float) -> Iterator[Problem]:
        if self.is_running and (silent_s := now_s - self.reported_s) > STUCK_AFTER_S:
            reason = f"its sink has not responded for {duration_text(silent_s)}"
            yield Problem(Cause.ERROR, self.place, reason)
        failure = self.failure
        reason = f"it gets no changes: {failure}"
        if isinstance(failure, PossibleLoss):
            yield failure.as_problem(self.topic)
            yield Problem(Cause.DIFFERS, self.place, reason)
        elif failure is not None and self.error() is None:
            yield replace(failure_of(failure), subject=self.place, detail=reason)
        yield from self.report.problems


class PatternSink:
    """Copies the topics of one pattern. Call `run` once."""

    def __init__(
        self,
        client: TableClient,
        pattern: str,
        tables: Tables,
        new_sink: Callable[[str, Store], Sink],
        *,
        interval_s: float,
        until_end: bool,
        on_end: Callable[[str, Sink], None],
        warn: Callable[[str], None],
        repairs: bool = False,
    ) -> None:
        """`on_end` is called for each table that reaches its end. Threads call the functions."""
        self._pattern = pattern
        self._stores = tables
        self._new_sink = new_sink
        self._interval_s = interval_s
        self._pause_s = min(PAUSE_S, interval_s)
        self._until_end = until_end
        self._must_repair = repairs  # True until the end of a requested repair.
        self._repaired_count: int | None = None
        self._on_end = on_end
        self._warn = warn
        self._client = client
        self._ends: dict[str, TopicEnd] = {}
        self._tables: dict[str, _Table] = {}
        self._topics = TopicEnds(client, pattern, self._tables)
        self._changed_s = -math.inf  # When a turn has last changed a table.
        self._forgotten_count = 0  # The copied records of topics that were deleted.
        self._error: Problem | None = None  # Why the ends of the topics are not known.
        self._waiting: SimpleQueue[_Turn | None] = SimpleQueue()
        self._finished: SimpleQueue[_Table] = SimpleQueue()
        self._must_stop = threading.Event()
        # A rebuild or a backlog is one commit, however large it is. One thread stays free of that.
        self._long_turns = threading.Semaphore(THREAD_COUNT - 1)

    def run(self, is_stopped: Callable[[], bool], report: OnReport) -> bool:
        """Copy records. Return True at the end of all topics, or False if the sink was stopped.

        An error of one table is not raised. The reports have it.
        """
        reports = Pipeline(self._client.brokers).reports
        for problem in uncaptured(reports, self._pattern):
            self._warn(LogOnly(str(Difference(problem.subject, problem.detail))))
        self._recall_tables(reports)
        self._find_topics()
        if not self._tables:
            if self._until_end:
                raise NotFound(Code.UNKNOWN_TOPIC_OR_PARTITION, self._no_match)
            self._warn(LogOnly(f"{self._no_match}; waiting for one"))
        with self._threads():
            while not is_stopped() and not self._has_ended:
                self._give_turns()
                self._note_repairs()
                report(self._report())
                self._collect_turns(time.monotonic() + self._pause_s)
                if not self._until_end:
                    self._look_again()
        report(self._report())
        return self._has_ended

    @property
    def _no_match(self) -> str:
        return f"no topic that you may see matches {self._pattern}"

    @property
    def _has_ended(self) -> bool:
        return self._until_end and all(table.is_done for table in self._tables.values())

    # --- the calling thread ---

    @contextmanager
    def _threads(self) -> Iterator[None]:
        threads = [threading.Thread(target=self._work, daemon=True) for _ in range(THREAD_COUNT)]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            self._must_stop.set()
            for _ in threads:
                self._waiting.put(None)
            for thread in threads:
                thread.join()

    def _recall_tables(self, reports: list[JobStatus]) -> None:
        """Add the tables of the last run. A user can't list a topic whose right was removed."""
        own = published(self._stores.destination)
        visible = self._client.topic_names()
        jobs = [job for job in reports if job.destination == own]
        for link in (link for job in jobs for link in job.links):
            if link.source in visible or self._has_table(link.source):
                self._tables[link.source] = _Table(link.source, link, until_end=self._until_end)

    def _has_table(self, topic: str) -> bool:
        with suppress(ClientError):  # Its turn reports the error.
            store = self._stores.store_of(topic)
            store.load("")
            return store.state is not None
        return True

    def _find_topics(self) -> None:
        asked_s = time.monotonic()
        self._ends = self._topics.read()
        for topic, end in self._ends.items():
            if topic not in self._tables:
                self._tables[topic] = _Table(topic, until_end=self._until_end)
            table = self._tables[topic]
            if not table.has_turn and table.has_all(end):
                table.delivered_s = asked_s
        for topic in self._tables.keys() - self._ends.keys():
            table = self._tables[topic]
            if not table.has_turn:
                self._warn(f"the topic {topic} is gone; {table.place} stays as it is")
                self._forgotten_count += table.copied_count + table.report.copied_count
                del self._tables[topic]

    def _look_again(self) -> None:
        try:
            self._find_topics()
            self._error = None
        except ClientError as error:
            if self._error is None:
                self._warn(LogOnly(f"{error}; trying again"))
            self._error = failure_of(error)

    def _give_turns(self) -> None:
        now_s = time.monotonic()
        for topic, end in self._ends.items() if self._error is None else ():
            table = self._tables[topic]
            if table.has_turn or table.is_done or now_s < table.due_s:
                continue
            if self._until_end or not table.has_all(end) or now_s >= table.look_s:
                table.has_turn = True
                table.queued_s = now_s
                self._waiting.put(_Turn(table, end, now_s))

    def _collect_turns(self, deadline_s: float) -> None:
        """Wait until the deadline or the end. A table with a backlog gets its next turn at once."""
        while not self._has_ended and (left_s := deadline_s - time.monotonic()) > 0:
            try:
                table = self._finished.get(timeout=left_s)
            except Empty:
                return
            table.has_turn = False
            if not table.is_done and table.due_s == 0:
                self._give_turns()

    def _note_repairs(self) -> None:
        """End a requested repair. It does not wait for a table that fails, which is reported."""
        tables = self._tables.values()
        if self._must_repair and all(
            table.repaired_count is not None or table.failure for table in tables
        ):
            self._must_repair = False
            self._repaired_count = sum(table.repaired_count or 0 for table in tables)

    def _report(self) -> WorkReport:
        now_s = time.monotonic()
        tables = list(self._tables.values())
        # Read this before the failures. A table that fails meanwhile must not look healthy.
        is_checking = not all(table.is_checked for table in tables)
        working = [table for table in tables if table.failure is None]
        lags = [table.lag_records(self._ends.get(table.topic)) for table in tables]
        known_lags = [lag for lag in lags if lag is not None]
        times_s = [table.delivered_s for table in tables if table.delivered_s is not None]
        is_lag_known = self._error is None and len(known_lags) == len(lags)
        copied_counts = (table.copied_count + table.report.copied_count for table in tables)
        problems = [each for table in tables for each in table.problems(now_s)]
        if not tables:
            problems.append(Problem(Cause.NOT_COPIED, detail=self._no_match))
        return WorkReport(
            copied_count=self._forgotten_count + sum(copied_counts),
            staged_count=sum(table.report.staged_count for table in tables),
            staging_sources=tuple(table.topic for table in working if table.report.staged_count),
            repaired_count=self._repaired_count,
            lag_records=sum(known_lags) if is_lag_known else None,
            lag_s=now_s - min(times_s) if times_s and len(times_s) == len(tables) else None,
            is_idle=self._error is None and not any(table.has_turn for table in working),
            is_checking=is_checking,
            failure=self._error or self._first_error(),
            problems=tuple(problems),
            notes=tuple(text for table in tables for text in table.report.notes),
            links=tuple(table.link for table in tables if table.link),
            busy_sources=tuple(table.topic for table in tables if table.is_busy(now_s)),
            ended_sources=tuple(each for table in tables for each in table.report.ended_sources),
            uncounted_sources=tuple(
                each for table in tables for each in table.report.uncounted_sources
            ),
        )

    def _first_error(self) -> Problem | None:
        errors = [error for table in self._tables.values() if (error := table.error()) is not None]
        more = f"; {counted(len(errors), 'table')} in all have errors" if len(errors) > 1 else ""
        return replace(errors[0], detail=errors[0].detail + more) if errors else None

    # --- the other threads ---

    def _work(self) -> None:
        with closing(self._stores):
            while (turn := self._waiting.get()) is not None and not self._must_stop.is_set():
                table = turn.table
                table.reported_s = time.monotonic()
                table.has_waited |= table.reported_s - turn.began_s > PAUSE_S
                table.is_running = True
                try:
                    self._take(turn)
                except ClientError as error:
                    self._fail(table, error)
                except BaseException as error:  # A panic of a Rust library is not an Exception.
                    self._warn(LogOnly(traceback.format_exc()))
                    unexpected = ClientError(f"unexpected {stored_error(error)}")
                    self._fail(table, explained(unexpected, failure_of(error).code))
                table.is_running = False
                self._finished.put(table)

    def _take(self, turn: _Turn) -> None:
        table = turn.table
        if table.sink is None:
            store = self._stores.store_of(table.topic)
            table.place = store.place
            table.sink = self._new_sink(table.topic, store)
            table.sink.must_repair &= table.repaired_count is None
            table.note_link(table.sink.output.progress.link, is_loaded=False)
        sink = table.sink
        copied_count = table.report.copied_count
        differences = table.report.differences
        is_at_end = sink.take_turn(
            self._must_stop.is_set, table.note, duration_s=TURN_S, long_turns=self._long_turns
        )
        table.has_waited = False
        if table.report.error is not None:
            table.due_s = time.monotonic() + PAUSE_S
        else:
            table.failure = None
            table.retries.note_progress()
            table.read_end = turn.end
            # The interval counts from the start of the turn, so that it is over at a later look.
            table.due_s = turn.began_s + self._interval_s if table.report.is_idle else 0
            if not table.report.is_idle and table.report.copied_count == copied_count:
                table.due_s = time.monotonic() + self._pause_s  # It waits for a long turn.
                table.has_waited = True
        table.look_s = time.monotonic() + (DIFFERING_S if table.report.differences else QUIET_S)
        if (table.report.copied_count, table.report.differences) != (copied_count, differences):
            self._changed_s = time.monotonic()
        if not is_at_end:
            return
        table.ended_s = turn.began_s
        if not sink.awaits_other_tables or self._is_settled:
            self._on_end(table.topic, sink)
            table.is_done = True
        else:
            table.due_s = time.monotonic() + self._pause_s

    @property
    def _is_settled(self) -> bool:
        """True if each table has reached its end since the last change of any."""
        return all(each.is_done or each.ended_s > self._changed_s for each in self._tables.values())

    def _fail(self, table: _Table, error: ClientError) -> None:
        """Drop the table's sink. The next turn makes a new one, unless the table must stop."""
        # The sink has already retried what stale metadata or another table could explain.
        is_final = isinstance(error, PossibleLoss) or (
            self._until_end and not isinstance(error, Unreachable)
        )
        pause_s = None if is_final else table.retries.pause_after(error)
        stops = pause_s is None
        if str(error) != str(table.failure) and not (stops and self._until_end):
            then = "this table has stopped" if stops else "trying again"
            self._warn(LogOnly(f"{table.topic}: {error}; {then}, and the other tables continue"))
        table.copied_count += table.report.copied_count
        table.report = WorkReport(
            problems=table.report.problems,
            ended_sources=table.report.ended_sources,
            uncounted_sources=table.report.uncounted_sources,
        )
        table.sink = None
        table.failure = explained(error, topic=table.topic)
        table.due_s = time.monotonic() + (pause_s or 0)
        table.is_done = stops
