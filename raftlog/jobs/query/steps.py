"""Runs a continuous query. Each step reads new records, computes their rows, and commits.

After any error, all that is in memory is dropped, and the query starts again from its offsets.
"""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.client.errors import InvalidArgument, NotAuthorized, Refused, Unreachable
from raftlog.ids import NO_UUID
from raftlog.jobs.runtime.work import Difference, OnReport, PossibleLoss, WorkReport
from raftlog.jobs.sink.retries import Failures, PossiblyStale, PossiblyTruncated
from raftlog.records.reading.reader import Events
from raftlog.records.schemas.registry import Failing
from raftlog.tables.client import TableClient
from raftlog.tables.scan import Offsets, Scanner, Topic, count_of
from raftlog.text.display import counted, offsets_text

from .options import Options, rights_text
from .output import BadRecord, Output, Reasons
from .position import Facts, Position
from .query import Query
from .source import Source, choose_types
from .windows import Windows

STEP_OFFSETS_MAX: Final = 200_000
STEP_BYTES_MAX: Final = 24 * 2**20  # It counts the records before they are decoded.
STEP_ROWS_MAX: Final = 50_000  # Each row of the result is a few Python objects until the commit.
STEP_S_MAX: Final = 2.0  # A step reads no further records after this long.
PAUSE_S: Final = 0.4  # Between two steps of a query that has caught up.
POLL_S: Final = 0.1
IDLE_COMMIT_S: Final = 60.0  # The offsets of a group without members expire without commits.
REPORT_S: Final = 0.25
WARNING_S: Final = 60.0  # Bad records are printed at most this often.


class Stopped(Exception):
    """The caller has asked the query to stop."""


class Widened(Exception):
    """Records have new fields, so the query starts again with them."""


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
        self._source: Source | None = None
        self._wider_types: str | None = None  # They have new fields, and are not committed yet.
        self._may_widen = self._options.target is not None
        self._has_begun = False
        self._goal: Offsets | None = None  # With `until_end`, it stops at the end of these.
        self._read_count = 0
        self._lag: int | None = None
        self._done_s: float | None = None  # All that the source had then is committed.
        self._error: str | None = None
        self._report_s = 0.0
        self._warning_s = 0.0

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
                self._run_with_retries()
        except Stopped:
            return False
        except NotAuthorized as error:
            if self._options.target is None:
                raise
            rights = rights_text(query.topic, self._options.target)
            raise NotAuthorized(error.code, f"{error}. {rights}") from None
        report(self._report())
        return True

    def _run_with_retries(self) -> None:
        failures = Failures(waits_for_outages=not self._options.until_end)
        while True:
            try:
                with ExitStack() as stack:
                    if self._start(stack):
                        self._follow(failures)
                    return
            except Widened:
                continue
            except NotAuthorized:
                raise
            except (Unreachable, Refused, Failing, PossiblyStale) as error:
                if failures.is_empty:
                    self._signals.warn(f"{error}; trying again")
                self._error = str(error)
                self._lag = None
                if not failures.may_retry(error):
                    raise
                self._pause(PAUSE_S)

    def _report(self) -> WorkReport:
        differences = list(self._output.differences)
        if self._source is not None and self._source.new_field and self._options.target:
            reason = (
                "it lacks a later field that can't be added to its types "
                f"({self._source.new_field}). Select the columns by name, for a new target"
            )
            differences.append(Difference(self._options.target, reason))
        return WorkReport(
            copied_count=self._read_count,
            lag_records=self._lag,
            lag_s=None if self._done_s is None else time.monotonic() - self._done_s,
            error=self._error,
            differences=tuple(differences),
        )

    def _pause(self, duration_s: float) -> None:
        end_s = time.monotonic() + duration_s
        while (left_s := end_s - time.monotonic()) > 0:
            self._signals.polling()
            time.sleep(min(left_s, POLL_S))

    # --- starting ---

    def _start(self, stack: ExitStack) -> bool:
        """Find the position and the types. Return False if there is nothing to do."""
        client = self._client
        query = self._query
        options = self._options
        signals = self._signals
        topic = client.find(query.topic)
        self._scanner = stack.enter_context(closing(Scanner(client.session(), topic, signals)))
        stored = self._output.start(topic, query.fingerprint)
        position = stored or self._first_position(topic)
        if position is None:
            return False

        topic = client.find(query.topic)
        source = self._source = self._open_source(topic, position.facts.types)
        if stored is None and options.target and not (options.types or source.is_text):
            signals.warn(f"the types of {topic.name} are now fixed: {source.declaration or 'none'}")
        position = self._output.prepare(
            topic, position, is_text=source.is_text, untyped=source.untyped
        )
        position = position.with_facts(types=self._wider_types or position.facts.types)
        self._position = self._in_same_log(position, client.find(query.topic))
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

    def _open_source(self, topic: Topic, types: str) -> Source:
        source_with = partial(
            Source, self._client, topic, self._query, self._options, self._signals.warn
        )
        if self._wider_types is not None:
            try:
                return source_with(self._wider_types)
            except InvalidArgument:  # The query does not work with the new fields.
                self._wider_types = None
                self._may_widen = False
        return source_with(types)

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
                )
                topic = self._client.find(topic.name)  # Retention may have gone on meanwhile.
                starts = {number: each.start for number, each in self._wanted(topic).items()}
                return Position(facts, starts)
            self._lag = 0
            warn(f"{topic.name} has no records that tell its columns yet; --types declares them")
            if options.until_end:
                return None
            seen = topic
            while (topic := self._client.find(topic.name)) == seen:
                self._pause(PAUSE_S)

    def _wanted(self, topic: Topic) -> Offsets:
        """Return the offsets that a first start reads. A start time is that of its whole window."""
        since_ms = self._options.since_ms or 0
        since_ms -= since_ms % (self._options.window_ms or 1)
        found = self._client.offsets_since(topic, topic.offsets, since_ms)
        # Records that came meanwhile, or are not committed yet, may put a start after the end.
        return {n: range(min(each.start, each.stop), each.stop) for n, each in found.items()}

    def _in_same_log(self, position: Position, topic: Topic) -> Position:
        """Return the position in this topic, which may be the copy of a mirror or a restore."""
        stored_id = position.facts.source_id
        if stored_id not in (str(topic.id), str(NO_UUID)):
            shared = self._client.moves_of(topic.name).get(stored_id)
            if shared is None:
                raise PossibleLoss(
                    f"{topic.name} was deleted and created again, so the rows come from other "
                    "records. Choose another target, or delete it"
                )
            position = self._cut_back(position._replace(epochs={}), shared)
        # After an unclean election, other records may have the offsets that were read (KIP-320).
        position = self._cut_back(position, self._epoch_ends(position.epochs))
        # Later, a partition that ends too early is more likely the answer of a stale broker.
        if self._options.accepts_loss and not self._has_begun:
            ends = {number: each.stop for number, each in topic.offsets.items()}
            position = self._cut_back(position, ends)
        return position.with_facts(source_id=str(topic.id))

    def _epoch_ends(self, epochs: Mapping[int, int]) -> dict[int, int]:
        found = self._client.epoch_ends(self._query.topic, epochs)
        return {number: end.offset for number, end in found.items() if end.offset >= 0}

    def _cut_back(self, position: Position, ends: Mapping[int, int]) -> Position:
        """Go back to these offsets, after which the source has lost records."""
        lost = {
            number: end for number, end in ends.items() if end < position.offsets.get(number, 0)
        }
        for number, end in lost.items():
            offsets = offsets_text(end, position.offsets[number])
            self._note_loss(
                f"{self._query.topic}-{number} has lost the offsets {offsets}, whose records "
                "are in the result"
            )
        epochs = {number: epoch for number, epoch in position.epochs.items() if number not in lost}
        return position._replace(offsets={**position.offsets, **lost}, epochs=epochs)

    def _note_loss(self, problem: str) -> None:
        if not self._options.accepts_loss:
            raise PossibleLoss(f"{problem}. Choose another target, or continue with --accept-loss")
        self._signals.warn(f"{problem}; continuing after this loss")

    # --- steps ---

    def _follow(self, failures: Failures) -> None:
        topic = self._client.find(self._query.topic)
        self._goal = self._goal or topic.offsets
        # The first commit tells a fenced instance that it was replaced. It takes no records, so
        # that it comes before that instance starts again and fences this one.
        self._step(topic, {number: each[:0] for number, each in self._unread(topic).items()})
        commit_s = time.monotonic() + IDLE_COMMIT_S
        while True:
            began_s = time.monotonic()
            topic = self._client.find(self._query.topic)
            unread = self._unread(topic)
            self._lag = count_of(unread)
            if self._lag or began_s >= commit_s:
                self._step(topic, _next_step(unread))
                commit_s = began_s + IDLE_COMMIT_S
            self._output.refresh()
            self._has_begun = True
            self._error = None
            failures.clear()
            self._lag = count_of(self._unread(topic))
            if not self._lag:
                self._done_s = began_s
                if self._options.until_end:
                    return
                # The larger a window, the longer it takes. This leaves half of a core to others.
                self._pause(max(PAUSE_S, min(time.monotonic() - began_s, STEP_S_MAX)))
            self._signals.polling()

    def _unread(self, topic: Topic) -> Offsets:
        """Return the offsets that are not in the result yet. Raises PossibleLoss."""
        if str(topic.id) != self._position.facts.source_id:
            raise PossiblyStale(f"{topic.name} is another topic now")
        unread = {}
        for number, kept in topic.offsets.items():
            offset = self._position.offsets.get(number, 0)
            if offset > kept.stop:
                raise PossiblyTruncated(
                    f"{topic.name}-{number} ends at offset {kept.stop}, before records that are in "
                    "the result. Choose another target, or continue with --accept-loss"
                )
            if offset < kept.start:
                offsets = offsets_text(offset, kept.start)
                self._note_loss(
                    f"{topic.name}-{number}: the offsets {offsets} were deleted before the query "
                    "read them, probably by retention"
                )
            assert self._goal is not None
            end = self._goal.get(number, range(0)).stop if self._options.until_end else kept.stop
            unread[number] = range(max(offset, kept.start), min(end, kept.stop))
        return unread

    def _step(self, topic: Topic, wanted: Offsets) -> None:
        """Read from the start of these offsets until the step is full, compute, and commit."""
        assert self._source is not None
        read = {number: range(each.start, each.start) for number, each in wanted.items()}
        epochs = dict(self._position.epochs)
        batches: list[pa.RecordBatch] = []
        reasons: Reasons = {}
        size_bytes = row_count = 0
        end_s = time.monotonic() + STEP_S_MAX
        rows_max, part_bytes = self._source.chunk_limits
        with closing(
            self._scanner.chunks(wanted, rows_max=rows_max, part_bytes=part_bytes)
        ) as chunks:
            for raw, covered in chunks:
                for number, each in covered.items():
                    read[number] = range(read[number].start, each.stop)
                    if (epoch := self._scanner.epoch_before(number, each.stop)) is not None:
                        epochs[number] = epoch
                batches.append(raw)
                size_bytes += raw.nbytes
                row_count += self._take(raw, reasons)
                is_full = size_bytes >= STEP_BYTES_MAX or row_count >= STEP_ROWS_MAX
                if is_full or time.monotonic() >= end_s:
                    break
        self._check_new_epochs(epochs)
        if self._windows is not None:
            reasons |= self._windows.compute(topic, read, batches)

        offsets = {number: each.stop for number, each in read.items()}
        position = self._position._replace(offsets=offsets, epochs=epochs)
        bad = _bad_records(topic.name, batches, reasons)
        self._output.commit(position, bad)
        self._position = position
        self._wider_types = None
        self._read_count += sum(map(len, batches))
        if bad and time.monotonic() >= self._warning_s:
            self._warning_s = time.monotonic() + WARNING_S
            count = counted(len(bad), "record")
            self._signals.warn(f"the result lacks {count}, such as {bad[0].reason}")

    def _take(self, raw: pa.RecordBatch, reasons: Reasons) -> int:
        """Decode records and pass them on. Add to the reasons, and return the count of rows."""
        assert self._source is not None
        records, times_ms, misfits = self._source.decode(raw)
        if self._source.new_field and self._may_widen:
            self._wider_types = self._source.wider_types(raw)
            if self._wider_types is not None:
                raise Widened
            self._may_widen = False
        reasons |= misfits
        if self._windows is not None:
            reasons |= self._windows.add(records, times_ms)
            return 0
        rows, failures = self._query.run(records)
        reasons |= failures
        self._output.add(rows)
        return len(rows)

    def _check_new_epochs(self, epochs: Mapping[int, int]) -> None:
        """A new leader may lack records that are in the result. The next start deals with that."""
        old = self._position
        changed = {number: epoch for number, epoch in old.epochs.items() if epochs[number] != epoch}
        if any(end < old.offsets[number] for number, end in self._epoch_ends(changed).items()):
            raise PossiblyTruncated(f"{self._query.topic} has lost records that are in the result")


def _next_step(unread: Offsets) -> Offsets:
    """Take the same share of each partition, so that all of them are in about the same window."""
    total = max(count_of(unread), STEP_OFFSETS_MAX)
    return {
        number: each[: math.ceil(len(each) * STEP_OFFSETS_MAX / total)]
        for number, each in unread.items()
    }


def _bad_records(
    topic: str, batches: Sequence[pa.RecordBatch], reasons: Reasons
) -> list[BadRecord]:
    """Return those of a step's records that have a reason. Earlier ones were set aside before."""
    offsets = [offset for _, offset in reasons]
    found = []
    for raw in batches if reasons else ():
        for row in raw.filter(np.isin(raw["offset"].to_numpy(), offsets)).to_pylist():
            if reason := reasons.get((row["partition"], row["offset"])):
                headers = [(each["key"], each["value"]) for each in row["headers"]]
                place = f"{topic}-{row['partition']} at offset {row['offset']}"
                found.append(BadRecord(row["key"], row["value"], headers, f"{place}: {reason}"))
    return found
