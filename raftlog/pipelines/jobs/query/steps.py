"""Runs a continuous query. Each step reads new records, computes their rows, and commits.

After any error, all that is in memory is dropped, and the query starts again from its offsets.
"""

from __future__ import annotations

import math
import secrets
import time
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import cache
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.base.text.display import counted
from raftlog.base.text.passwords import secret_filter
from raftlog.clients.connection.errors import ClientError, NotAuthorized
from raftlog.clients.records.record_reader.reader import Events
from raftlog.clients.records.schemas.declared_types import text_of_place
from raftlog.pipelines.job_state.bad_records import BadRecords
from raftlog.pipelines.job_state.open_gaps import as_gap, in_result
from raftlog.pipelines.job_state.problems import KEEPS_LAST_ROWS, Cause, Problem
from raftlog.pipelines.jobs.fields.watch import FieldWatch
from raftlog.pipelines.jobs.missed_events import first_ends_of
from raftlog.pipelines.jobs.runtime.logged import LogOnly
from raftlog.pipelines.jobs.runtime.retries import Retries, pause
from raftlog.pipelines.jobs.runtime.work import (
    Link,
    OnReport,
    PossiblyStale,
    Stopped,
    WorkReport,
)
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.last_records import last_records_of
from raftlog.pipelines.tables.scan import Chunk, Offsets, Scanner, Topic, count_of

from .continuation import QueryChanged
from .grid import Grid
from .lookups import Lookups
from .losses import Losses
from .options import Options, group_of, rights_text
from .output import INCOMPLETE, BadRecord, Output, Reasons
from .position import Facts, Position
from .query import Query
from .redo import redo
from .source import Source, Widened
from .source_types import TYPES_BYTES_MAX, SourceTypes, choose_types
from .versions import versions_guard
from .view import View
from .windows import Windows

STEP_OFFSETS_MAX: Final = 200_000
STEP_BYTES_MAX: Final = 24 * 2**20  # It counts the records before they are decoded.
STEP_ROWS_MAX: Final = 50_000  # Each row of the result is a few Python objects until the commit.
STEP_S_MAX: Final = 2.0  # A step reads no further records after this long.
PAUSE_S: Final = 0.4  # Between two steps of a query that has caught up.
IDLE_COMMIT_S: Final = 60.0  # The offsets of a group without members expire without commits.
LOOK_S: Final = 2.0  # How often a query measures its lag while it waits for its interval.
REPORT_S: Final = 0.25
WARNING_S: Final = 60.0  # Bad records are printed at most this often.


class Signals(Events):
    """Passes on what a query has to say, and ends its waits when it must stop."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.on_poll: Callable[[], None] = lambda: None
        self._warn = warn
        self._last: str | None = None

    def polling(self) -> None:
        self.on_poll()

    def warn(self, problem: str) -> None:
        if problem != self._last:
            self._last = problem
            self._warn(problem)

    def gap(self, problem: str) -> None:
        raise PossiblyStale(problem)  # The next start finds out what that means.


class ContinuousQuery:
    """Call `run` once."""

    def __init__(
        self, client: TableClient, options: Options, output: Output, signals: Signals
    ) -> None:
        self._client = client
        self._options = options
        self._output = output
        self._signals = signals
        self._lookups: Lookups | None = None
        self._view: View | None = None
        self._windows: Windows | None = None
        self._lookup_gap: Problem | None = None
        self._is_lookup_gap_growing = False
        self._gone_gaps: dict[str, Problem] = {}  # By the table that was used while it was gone.
        self._run: str | None = None  # That of a stream. It lasts as long as the target.
        self._wider_types: str | None = None  # They may not be committed yet.
        self._losses = Losses(client, options, output, signals.warn)
        self._goal: Offsets = {}  # It reads to the end of these. `until_end` keeps the first.
        self._goal_ms = 0  # The source had these offsets at this time, or a little later.
        self._read_count = 0
        self._redone_count = 0  # The commits of windows that were computed again.
        self._lag: int | None = None
        self._is_idle = False
        self._is_checked = False  # True once the target is known to take this query's rows.
        self._done_s: float | None = None  # All that the source had then is committed.
        self._retries = Retries(until_end=options.until_end)
        self._waited_s = 0.0  # How long the present step has waited for captures.
        self._report_s = 0.0
        self._warning_s = 0.0
        # By topic. They outlast an attempt, so that each warning is printed once.
        self._fields: defaultdict[str, FieldWatch] = defaultdict(
            lambda: FieldWatch(client, signals)
        )
        self._versions = versions_guard(client.brokers, options)

    def run(self, is_stopped: Callable[[], bool], report: OnReport) -> bool:
        """Return True at the end of the source, or False if it was stopped.

        Raises PossibleLoss if going on could give a wrong result, and ClientError.
        """

        def on_poll() -> None:
            if is_stopped():
                raise Stopped
            if time.monotonic() >= self._report_s:
                self._report_s = time.monotonic() + REPORT_S
                report(self._report())

        signals = self._signals
        signals.on_poll = on_poll
        topics = self._client.topic_names()
        query = self._query = Query(self._options, topics, warn=signals.warn, on_wait=on_poll)
        try:
            with closing(query), closing(self._output):
                self._retries.run(self._attempt, on_poll, warn=signals.warn)
        except Stopped:
            return False
        except NotAuthorized as error:
            if self._options.target is None:
                raise
            rights = rights_text(" and ".join(query.wanted_by_topic), self._options.target)
            raise NotAuthorized(error.code, f"{error}. {rights}") from None
        report(self._report())
        return True

    def _attempt(self) -> bool | None:
        """Return True at the end of the source, or None to start again with wider types."""
        with ExitStack() as stack:
            self._view = None
            self._lookups = Lookups(self._client, self._query, self._options, self._signals, stack)
            if self._query.is_view:
                self._follow_view(self._lookups)
                return True
            self._lookups.refresh()
            try:
                if self._start(stack):
                    self._follow()
            except Widened as widened:
                self._wider_types = widened.types
                return None
        return True

    def _report(self) -> WorkReport:
        target = self._options.target
        source = self._query.topic if target else ""
        problems: list[Problem] = [
            replace(each, source=source) if isinstance(each, BadRecords) else each
            for each in self._output.problems
        ]
        reasons = list(self._lookups.problems) if self._lookups else []
        if self._output.is_partial:
            reasons.append(INCOMPLETE)
        problems += [Problem(Cause.DIFFERS, target, reason) for reason in reasons if target]
        if target and self._view and self._view.problem:
            figures = {KEEPS_LAST_ROWS: 1}
            problems.append(Problem(Cause.DIFFERS, target, self._view.problem, figures=figures))
        result_id = self._view.result_id if self._view else self._run
        gaps = [each for watch in self._fields.values() for each in watch.problems]
        gaps += self._lookups.gaps if self._lookups else []
        gaps += self._gone_gaps.values()
        gaps += self._windows.gaps.values() if self._windows else []
        gaps += [self._lookup_gap] if self._lookup_gap else []
        problems += [in_result(each, result_id) for each in gaps]
        awaited = self._view.awaited_table if self._view else None
        notes = [f"it waits for the first record of {awaited}"] if awaited else []
        notes += self._lookups.notes if self._lookups else []
        notes += [self._query.zone_note] if self._query.zone_note else []
        notes += self._query.notes
        is_waiting = bool(self._lookups and self._lookups.has_explained_wait)
        is_waiting &= self._retries.failure is None
        sources = self._query.tables if self._query.is_view else [self._query.topic]
        return WorkReport(
            copied_count=self._read_count,
            lag_records=None if self._retries.failure else self._lag,
            lag_s=None if self._done_s is None else time.monotonic() - self._done_s,
            is_idle=self._is_idle or is_waiting,
            is_checking=not (self._is_checked or self._output.staged_count),
            failure=self._retries.failure,
            problems=tuple(problems),
            links=self._links(target) if target else (),
            computes=self._view.touched.method if self._view else None,
            notes=tuple(notes),
            busy_sources=tuple(sources) if awaited or is_waiting else (),
            staged_count=self._prepared_count(),
            uncounted_sources=(source,) if self._lag is None else (),
            result_id=result_id,
        )

    def _prepared_count(self) -> int:
        """Measure the work of a start or a long step, which moves no offset until it ends."""
        is_usual_step = self._done_s is not None and not self._output.is_in_long_step
        if is_usual_step or self._lookups is None or self._retries.failure:
            return 0
        read_count = sum(table.read_count for table in self._lookups.tables)
        return self._redone_count + read_count + self._output.staged_count

    def _links(self, target: str) -> tuple[Link, ...]:
        """A stream's lookups have no offsets in the group."""
        query = self._query
        sources = query.tables if query.is_view else [query.topic]
        return tuple(
            Link(name, target, group_of(target) if name in sources else None)
            for name in dict.fromkeys([*sources, *query.tables])
        )

    # --- starting ---

    def _start(self, stack: ExitStack) -> bool:
        """Find the position and the types. Return False if there is nothing to do."""
        client = self._client
        query = self._query
        options = self._options
        signals = self._signals
        topic = client.find(query.topic)
        self._scanner = stack.enter_context(closing(Scanner(client.session(), topic, signals)))
        try:
            stored = self._output.start(topic, query.fingerprint)
        except QueryChanged as change:
            raise self._losses.added_to(change, topic, self._scanner) from None
        query.continue_from(stored)
        self._output.has_own_times = query.has_own_times
        # A changed query chooses its types like a new one, and `prepare` returns its offsets.
        position = stored if stored and stored.facts.types else self._first_position(topic)
        if position is None:
            return False

        topic = client.find(query.topic)
        if self._versions:
            self._versions.check_topic(topic, signals)
        if stored is None:
            self._losses.first_ends = {n: kept.stop for n, kept in topic.offsets.items()}
            position = position.with_facts(first_ends=first_ends_of(client, topic))
        self._check_definition(topic)
        types = self._wider_types or position.facts.types
        named = self._output.named
        source = self._source = Source(client, topic, query, options, signals.warn, types, named)
        position = self._output.prepare(
            topic, position, is_text=source.is_text, guessed=source.guessed
        )
        if stored and stored.facts.types:
            position = self._with_words_restored(position, stored.facts.types)
        if len(types) <= TYPES_BYTES_MAX:  # Otherwise the next start learns them again.
            position = position.with_facts(types=types)
        self._position = self._losses.at_start(position, client.find(query.topic), self._scanner)
        self._run = self._position.facts.run
        self._passes_deletes = query.passes_deletes(source.schema)
        self._windows = None
        if options.window_ms is not None:
            self._windows = Windows(
                client,
                self._scanner,
                source,
                query,
                self._output,
                options,
                warn=signals.warn,
                on_wait=signals.polling,
            )
        return True

    def _with_words_restored(self, position: Position, stored_types: str) -> Position:
        """Compute all windows again if they have null for words that have become values."""
        places = SourceTypes.of(stored_types).nulled - self._source.types.nulled
        if not places:
            return position
        names = ", ".join(sorted(map(text_of_place, places)))
        self._signals.warn(
            f"{names} has become text, so words such as NA are no longer null in it; "
            "the windows are computed again"
        )
        return position.with_facts(redo_ms=self._first_window_ms())

    def _first_window_ms(self) -> int:
        """Return the start of the window that has the time of --from."""
        grid = Grid.of(self._options.window_ms or 1, self._options.time_zone)
        return max(0, int(grid.starts_of(np.array([self._options.since_ms or 0]))[0]))

    def _first_position(self, topic: Topic) -> Position | None:
        """Choose the types. Wait for the first record, unless the query ends at the end."""
        options = self._options
        warn = self._signals.warn
        while True:
            # The last records before a start time tell the types, too.
            recent = {
                number: topic.offsets[number][-(len(each) + options.sample) :]
                for number, each in self._wanted(topic).items()
            }
            sampled = topic._replace(offsets=recent)
            types = choose_types(self._client, self._scanner, sampled, self._query, options, warn)
            if types is not None:
                facts = Facts(
                    fingerprint=self._query.fingerprint,
                    source_id=str(topic.id),
                    types=types,
                    run=secrets.token_hex(4),
                    has_meanings=bool(options.latest_rows),
                    has_digits=True,
                    has_numbers=bool(self._query.tables),
                )
                topic = self._client.find(topic.name)  # Retention may have gone on meanwhile.
                starts = {number: each.start for number, each in self._wanted(topic).items()}
                return Position(facts, starts)
            self._lag = 0
            self._is_checked = True
            self._retries.note_progress()
            waiting = f"{topic.name} has no records that tell its columns yet"
            warn(LogOnly(f"{waiting}; --types declares them"))
            if options.until_end:
                return None
            seen = topic
            while (topic := self._client.find(topic.name)) == seen:
                pause(PAUSE_S, self._signals.polling)

    def _wanted(self, topic: Topic) -> Offsets:
        """Return the offsets that a first start reads. A start time is that of its whole window."""
        found = self._client.offsets_since(topic, topic.offsets, self._first_window_ms())
        # Records that came meanwhile, or are not committed yet, may put a start after the end.
        return {n: range(min(each.start, each.stop), each.stop) for n, each in found.items()}

    # --- steps ---

    def _check_definition(self, topic: Topic) -> None:
        """The events of a captured table have times, too, whose days depend on a zone."""
        definition = None
        with suppress(ClientError):  # A stream may lack the right to read the definitions.
            definition = self._client.definitions.of(topic.name)
        if definition:
            self._query.use_definitions({topic.name: definition})

    def _follow(self) -> None:
        topic = self._find()
        unread = self._unread(topic)
        with closing(self._rows_in(unread)) as rows:
            self._output.skip_written(unread, rows)
        # The first commit tells a fenced instance that it was replaced. It takes no records, so
        # that it comes before that instance starts again and fences this one.
        self._step(topic, {number: each[:0] for number, each in unread.items()})
        self._is_checked = True
        if self._windows is not None and (since_ms := self._position.facts.redo_ms) is not None:
            read = {n: range(topic.offsets[n].start, each.start) for n, each in unread.items()}
            redo(
                self._windows,
                self._scanner,
                read,
                since_ms,
                commit=self._commit_redone,
                warn=self._signals.warn,
            )
        commit_s = time.monotonic() + IDLE_COMMIT_S
        while True:
            began_s = time.monotonic()
            self._waited_s = 0.0
            topic = self._find()
            unread = self._unread(topic)
            self._lag = count_of(unread)
            # This is after `_find`, so a record sees all changes that were committed before it.
            if self._lookups and self._lookups.refresh() and not self._query.is_bound:
                raise Widened(self._source.types)
            if self._lag or began_s >= commit_s:
                self._step(topic, _next_step(unread))
                commit_s = began_s + IDLE_COMMIT_S
            self._output.refresh()
            self._retries.note_progress()
            self._lag = count_of(self._unread(topic))
            if not self._lag:
                self._done_s = began_s
                self._position = self._with_time(self._position)
                self._fields[topic.name].check(
                    topic, self._position.offsets, lambda: self._source.needed_places
                )
                self._check_fields_of_tables()
                if self._options.until_end:
                    self._warn_of_hidden(topic._replace(offsets=self._goal))
                    return
                self._pause_after(began_s + self._waited_s)
                self._wait_for_interval(began_s, lambda: count_of(self._unread(self._find())))
            self._signals.polling()

    def _pause_after(self, began_s: float) -> None:
        """Pause for longer after a slow step. This leaves half of a core to others."""
        took_s = time.monotonic() - began_s
        pause(max(PAUSE_S, min(took_s, STEP_S_MAX)), self._signals.polling)

    def _wait_for_interval(self, began_s: float, count_unread: Callable[[], int]) -> None:
        """Leave new records in the source until the next step is due, and report them as lag."""
        due_s = began_s + self._options.interval_s
        self._is_idle = True
        try:
            while (now_s := time.monotonic()) < due_s:
                self._lag = count_unread()
                if not self._lag:
                    self._done_s = now_s
                self._output.refresh()
                pause(min(LOOK_S, due_s - now_s), self._signals.polling)
        finally:
            self._is_idle = False

    def _commit_redone(self, next_ms: int | None) -> None:
        self._position = self._position.with_facts(redo_ms=next_ms)
        self._redone_count += 1
        topic = self._find()
        self._step(topic, {number: each[:0] for number, each in self._unread(topic).items()})
        self._retries.note_progress()

    def _follow_view(self, lookups: Lookups) -> None:
        view = self._view = View(self._query, lookups, self._output, self._options, self._signals)
        self._lag = sum(count_of(table.unread) for table in lookups.tables)
        while True:
            began_s = time.monotonic()
            view.step(idle_commit_s=IDLE_COMMIT_S)
            self._is_checked = True
            self._retries.note_progress()
            self._read_count = sum(table.read_count for table in lookups.tables)
            self._lag = 0
            self._done_s = began_s
            self._check_fields_of_tables()
            if self._options.until_end:
                self._warn_of_hidden()
                return
            self._pause_after(began_s)
            self._wait_for_interval(began_s, lookups.count_unread)

    def _warn_of_hidden(self, *streams: Topic) -> None:
        """Warn if a single run has ended before an open transaction."""
        tables = [table.topic for table in self._lookups.tables] if self._lookups else []
        self._client.warn_of_hidden([*streams, *tables], self._signals.warn)

    def _check_fields_of_tables(self) -> None:
        for table in self._lookups.tables if self._lookups else ():
            watch = self._fields[table.topic.name]
            watch.check(table.topic, table.position.offsets, table.needed_places)

    def _find(self) -> Topic:
        """Look at the source, and move the goal to its end."""
        now_ms = int(time.time() * 1000)
        topic = self._client.find(self._query.topic)
        if not (self._goal and self._options.until_end):
            self._goal = topic.offsets
            self._goal_ms = now_ms
        return topic

    def _with_time(self, position: Position) -> Position:
        """Note when a query that passes deletes on has begun, or has last had all records."""
        if not self._passes_deletes:  # It may have done so before --accept-change.
            return position.with_facts(caught_up_ms=None)
        is_first = position.facts.caught_up_ms is None and position.last_records
        is_at_end = all(position.offsets.get(n, 0) >= each.stop for n, each in self._goal.items())
        is_due = is_first or is_at_end
        return position.with_facts(caught_up_ms=self._goal_ms) if is_due else position

    def _rows_in(self, offsets: Offsets) -> Generator[pa.Table]:
        with closing(self._chunks(offsets)) as chunks:
            for raw, _ in chunks:
                records, _, _ = self._source.decode(raw)
                yield self._query.run(records).rows

    def _chunks(self, offsets: Offsets) -> Generator[Chunk]:
        rows_max, part_bytes = self._source.chunk_limits
        return self._scanner.chunks(offsets, rows_max=rows_max, part_bytes=part_bytes)

    def _unread(self, topic: Topic) -> Offsets:
        """Return the offsets that are not in the result yet. Raises PossibleLoss."""
        self._position = self._losses.before_step(self._position, topic)
        goal = self._goal
        return {
            n: range(self._position.offsets.get(n, 0), min(goal.get(n, range(0)).stop, kept.stop))
            for n, kept in topic.offsets.items()
        }

    def _step(self, topic: Topic, wanted: Offsets) -> None:
        """Read from the start of these offsets until the step is full, compute, and commit."""
        read = {number: range(each.start, each.start) for number, each in wanted.items()}
        epochs = dict(self._position.epochs)
        lasts = dict(self._position.last_records)
        batches: list[pa.RecordBatch] = []
        reasons: Reasons = {}
        size_bytes = row_count = 0
        end_s = time.monotonic() + STEP_S_MAX
        with closing(self._chunks(wanted)) as chunks:
            for chunk in chunks:
                if not self._has_lookups_for(chunk, topic):
                    break
                self._losses.check_events(self._position, topic, chunk)
                raw, covered = chunk
                for number, each in covered.items():
                    read[number] = range(read[number].start, each.stop)
                    if (epoch := self._scanner.epoch_before(number, each.stop)) is not None:
                        epochs[number] = epoch
                batches.append(raw)
                lasts |= last_records_of(raw)
                size_bytes += raw.nbytes
                row_count += self._take(raw, reasons)
                is_full = size_bytes >= STEP_BYTES_MAX or row_count >= STEP_ROWS_MAX
                if is_full or time.monotonic() >= end_s:
                    break
        facts = self._losses.after_reading(
            self._position, topic, read, self._output.retention
        ).facts
        self._losses.check_new_epochs(self._position, topic, epochs)
        if self._windows is not None:
            reasons |= self._windows.compute(topic, read, batches)

        offsets = {number: each.stop for number, each in read.items()}
        position = self._with_time(Position(facts, offsets, epochs, lasts))
        bad = _bad_records(topic.name, batches, reasons)
        if self._windows is not None:
            bad += _bad_records(topic.name, self._windows.redone_records(), reasons)
        self._output.commit(position, bad)
        self._position = position
        self._note_incomplete_lookup(read)
        if any(map(len, batches)) and self._lookups:
            self._gone_gaps |= {each.subject: each for each in self._lookups.gaps_of_use()}
        self._read_count += sum(map(len, batches))
        if bad and time.monotonic() >= self._warning_s:
            self._warning_s = time.monotonic() + WARNING_S
            count = counted(len(bad), "record")
            self._signals.warn(LogOnly(f"the result lacks {count}, such as {bad[0].reason}"))

    def _note_incomplete_lookup(self, read: Offsets) -> None:
        """The rows of a stream keep their nulls, even after the lookup table is corrected."""
        table = self._lookups.incomplete_table if self._lookups else None
        firsts = [(number, each.start) for number, each in read.items() if each]
        if table is None:
            self._is_lookup_gap_growing = False
        elif firsts and not self._is_lookup_gap_growing:
            self._is_lookup_gap_growing = True
            topic = self._query.topic
            partition, offset = min(firsts)
            detail = (
                f"records from {topic}-{partition} at offset {offset} on were looked up in {table} "
                "while some of its values could not be read"
            )
            figures = {"partition": partition, "offset": offset}
            problem = Problem(Cause.NO_MATCH, topic, detail, figures, int(time.time() * 1000))
            self._lookup_gap = as_gap(problem, table, partition, offset)

    def _has_lookups_for(self, chunk: Chunk, topic: Topic) -> bool:
        """Wait until the captures have passed these records. Return False if that takes long."""
        assert self._lookups is not None
        began_s = time.monotonic()
        was_bound = self._query.is_bound
        has_passed = self._lookups.wait_for_captures(chunk, topic.offsets)
        self._waited_s += time.monotonic() - began_s
        if was_bound and not self._query.is_bound:
            raise Widened(self._source.types)
        return has_passed

    def _take(self, raw: pa.RecordBatch, reasons: Reasons) -> int:
        """Decode records and pass them on. Add to the reasons, and return the count of rows."""
        if self._versions:
            self._versions.check_records(self._query.topic, raw)
        self._fields[self._query.topic].note(raw)
        records, times_ms, misfits = self._source.decode(raw)
        reasons |= misfits
        if self._windows is not None:
            reasons |= self._windows.add(records, times_ms)
            return 0
        rows, failures = self._query.run(records)
        reasons |= failures
        self._output.add(rows)
        return len(rows)


def _next_step(unread: Offsets) -> Offsets:
    """Take the same share of each partition, so that all of them are in about the same window."""
    total = max(count_of(unread), STEP_OFFSETS_MAX)
    return {
        number: each[: math.ceil(len(each) * STEP_OFFSETS_MAX / total)]
        for number, each in unread.items()
    }


def _bad_records(
    topic: str, batches: Iterable[pa.RecordBatch], reasons: Reasons
) -> list[BadRecord]:
    """Return those of a step's records that have a reason. Earlier ones were set aside before."""
    offsets = [offset for _, offset in reasons]
    without_secrets = cache(secret_filter()) if reasons else str
    found = []
    for raw in batches if reasons else ():
        for row in raw.filter(np.isin(raw["offset"].to_numpy(), offsets)).to_pylist():
            if reason := reasons.get((row["partition"], row["offset"])):
                headers = [(each["key"], each["value"]) for each in row["headers"]]
                place = f"{topic}-{row['partition']} at offset {row['offset']}"
                why = f"{place}: {without_secrets(reason)}"
                time_ms = row["timestamp_ms"]
                found.append(BadRecord(row["key"], row["value"], headers, why, time_ms))
    return found
