"""Copies a topic into a table, and its bad records into a second table.

Each `Sink._step` loads or creates the tables if needed, checks the position, reads the new records,
and commits if a commit is due. These parts do the work:

- The `Cursor` reads the topic.
- A row builder turns records into rows: `AppendBuilder`, or `ChangeBuilder` with its table.
- The `Output` buffers the rows, and commits them with the cursor's position.
- The `LossGuard` acts if that position does not hold.
- With upserts, a `Copy` follows the source's definition. In PostgreSQL, it also has `Conflicts`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, suppress
from dataclasses import replace
from threading import Semaphore
from typing import Final

from raftlog.clients.connection.errors import ClientError, Transient, Unreachable
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.fields.watch import FieldWatch, places_of
from raftlog.pipelines.jobs.runtime.failures import failure_of
from raftlog.pipelines.jobs.runtime.retries import Retries
from raftlog.pipelines.jobs.runtime.work import OnReport, PossiblyStale, Stopped
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.formats.places import Places
from raftlog.pipelines.tables.scan import count_of

from .appends.builder import AppendBuilder
from .bad_records.errors_table import move_bad_records
from .losses import LossGuard
from .open_records import OpenRecords
from .options import Committed, Options
from .output import Output
from .source.cursor import Cursor, ScanEvents
from .source.moves import not_moved
from .stores.refusals import refuse_other_mode, refuse_other_partitions
from .stores.store import Overtaken, RowsRefused, Store
from .turns import Turn, TurnOver
from .upserts.builder import ChangeBuilder
from .upserts.following import Copy
from .upserts.lake_table import LakeTable
from .upserts.rebuilding import NewerRecord
from .versions import versions_guard

PAUSE_S: Final = 1.0  # The pause before the sink looks for new records.
# A table keeps the column of a field that was dropped long ago. That must not open a new gap.
FIELD_WARNING_S: Final = 7 * 24 * 3600


class Sink:
    """Copies one topic into one table. Call `run` once."""

    def __init__(
        self,
        client: TableClient,
        topic: str,
        store: Store,
        options: Options,
        *,
        report: Callable[[Committed], None],
        warn: Callable[[str], None],
    ) -> None:
        events = ScanEvents(warn, self._report_lag_if_due)
        self._cursor = Cursor(client, topic, events, until_end=options.until_end)
        self.output = output = Output(self._cursor, store, options, report)
        self._fields = FieldWatch(client, events, lasts_s=FIELD_WARNING_S)
        self._builder: AppendBuilder | ChangeBuilder
        self._copy = self._conflicts = self._lake = None
        if store.FORMAT == "postgres":
            # These need psycopg, which the sink of a lake may lack.
            from .postgres.conflicts import Conflicts
            from .postgres.table import PostgresTable

            table = PostgresTable(output)
            self._builder = ChangeBuilder(output, table)
            if options.upserts:
                self._copy = Copy(output, self._builder)
                self._conflicts = Conflicts(output, self._copy, table)
        elif options.upserts:
            self._lake = LakeTable(output)
            self._builder = ChangeBuilder(output, self._lake)
            self._copy = Copy(output, self._builder)
        else:
            self._builder = AppendBuilder(output, self._fields)
        self._intake = self._copy or self._builder  # A copy passes records on to the builder.
        self._bad = OpenRecords(output, self._copy.unresolved if self._copy else None)
        output.on_bad_records = self._bad.note_committed
        self._guard = LossGuard(output, self._copy)
        self._retries = Retries(until_end=options.until_end)
        self._turn = Turn()
        self.must_repair = options.decisions.repairs
        self._versions = versions_guard(client.brokers, options)

    def run(
        self,
        is_stopped: Callable[[], bool] = lambda: False,
        report: OnReport = lambda _report: None,
    ) -> bool:
        """Copy records. Return True at the end of the topic, or False if the sink was stopped.

        The records that were read are committed, also before a ClientError is raised.
        """
        self._cursor.events.is_stopped = is_stopped
        self.output.progress.on_report = report
        try:
            return self._retries.run(
                self._attempt, is_stopped, warn=self.output.warn, on_retry=self._before_retry
            )
        except (Stopped, ClientError) as error:
            # After any other exception, the rows may not match the offsets.
            with suppress(Overtaken):
                self.output.commit()
            if isinstance(error, ClientError):
                if self._bad.problem:  # The last commit may have added bad records.
                    self._report_lag()
                raise
            self._report_lag()
            return False

    def take_turn(
        self,
        is_stopped: Callable[[], bool],
        report: OnReport,
        *,
        duration_s: float,
        long_turns: Semaphore,
    ) -> bool:
        """Run like `run`, but commit and return False where that would pause.

        A turn also ends at the first commit after `duration_s`. The next one continues there.
        Work that can't be divided like that needs one of the `long_turns`.
        """
        self._turn = Turn(duration_s, long_turns)
        with closing(self._turn):
            return self.run(is_stopped, report)

    @property
    def awaits_other_tables(self) -> bool:
        """True if the table has refused rows that it may take once others have changed."""
        return bool(self._copy and self._copy.unresolved.to_retry())

    def _attempt(self) -> bool | None:
        """Take steps. Return True at the end, or None if the tables must be loaded again."""
        try:
            with self._cursor.open():
                while self._step():
                    self._retries.note_progress()
                    self.output.progress.failure = None
                    self.output.progress.is_idle = True
                    self._report_lag()
                    if self.output.options.until_end:
                        self._cursor.warn_of_hidden()
                        return True
                    self._pause()
        except RowsRefused, NewerRecord:
            pass
        except Overtaken:
            self.output.warn(
                f"{self.output.store.place}: another sink has written to it, "
                "or a table was set back; continuing from there"
            )
        self.output.is_loaded = False
        return None

    def _before_retry(self, error: ClientError) -> None:
        self.output.progress.failure = failure_of(error)
        self._cursor.is_checked = False  # The cluster may come back with other logs.
        with suppress(Overtaken, Unreachable):
            self.output.commit()
        if self._turn.is_limited:
            raise TurnOver
        self._report_lag()

    def _pause(self) -> None:
        if self._lake and self._lake.awaited_transaction is not None:
            self._turn.prolong()
        elif self._turn.is_limited:
            raise TurnOver
        self._cursor.events.polling()
        time.sleep(min(PAUSE_S, self.output.options.interval_s))
        self._cursor.events.polling()

    def _step(self) -> bool:
        """Read to the current end of the topic. Return False if it was created again."""
        output = self.output
        output.progress.is_idle = False
        started_s = time.monotonic()
        found = self._cursor.look()
        if found.id != self._cursor.topic.id:
            output.commit()
            self._cursor.switch_to(found)
            return False
        self._cursor.topic = found

        if not output.is_loaded:
            self._load()
        if self._versions:
            self._versions.check_topic(found, self._cursor.events)
        if output.store.state is None and not self._create():
            output.progress.delivered_s = started_s
            self._repair_if_requested()
            return True
        self._intake.declare()
        self._guard.check_read()
        # The group shows the margin before retention, also if the sink stops in this step.
        output.lag_group.publish(self._cursor.topic, output.store.state)
        self._review()

        self._read()
        if not (self._copy and self._copy.is_waiting):
            output.progress.read_s = started_s
            if (
                output.store.state is not None
                and output.store.state.offsets == self._cursor.offsets
            ):
                output.progress.delivered_s = started_s
        is_due = self.must_repair or self._turn.is_limited or time.monotonic() >= output.due_s
        is_delayed = is_due and self._lake and self._lake.delays_commit()
        if output.options.until_end or (is_due and not is_delayed):
            output.commit()
            output.refresh()
            output.lag_group.publish(self._cursor.topic, output.store.state)
            self._repair_if_requested()
        if output.options.repairs and output.errors.state is not None:
            self._builder.repair()
        self._review()
        if self._copy:
            self._copy.erase_if_due()
            # A capture's snapshot may move keys, but it also removes their old rows.
            if output.layout.origin is None and (state := output.store.state) is not None:
                self._copy.table.split_keys.update(
                    state.offsets, may_wait=not self._turn.is_limited
                )
        # A table of a pattern may not get another turn soon.
        self._fields.check(
            self._cursor.topic,
            self._cursor.offsets,
            self._used_places,
            may_wait=not self._turn.is_limited,
        )
        return True

    def _repair_if_requested(self) -> None:
        """Try the bad records again, once. Call it when all that was read is committed."""
        if not self.must_repair:
            return
        output = self.output
        if output.store.state is not None and output.errors.state is not None:
            try:
                self._builder.repair()
            except Transient as error:
                # Another table may refer to a row for ever. That must not hold up new records.
                if not isinstance(error, Unreachable | PossiblyStale):
                    output.warn(f"the repair has ended early: {error}")
                    self._end_repair()
                raise
            finally:
                output.is_repairing = False
            self._review()
        self._end_repair()

    def _end_repair(self) -> None:
        self.must_repair = False
        self.output.progress.repaired_count = self.output.repaired.added

    def _used_places(self) -> Places:
        """Return the fields that have a column, unless a definition or a schema describes them."""
        layout = self.output.layout
        if layout.origin is not None or layout.values.is_whole or layout.values.has_schemas:
            return frozenset()
        if layout.changes is not None:
            return frozenset((column.field,) for column in layout.changes.columns)
        return places_of(layout.values.type)

    def _create(self) -> bool:
        """Create the main table. Return False if the topic has no record yet."""
        if is_created := self._intake.create():
            self._cursor.first_ends = {
                n: kept.stop for n, kept in self._cursor.topic.offsets.items()
            }
            self.output.clear_gap()
        return is_created

    def _load(self) -> None:
        """Drop the uncommitted rows, and continue after the last commit. Raises Overtaken."""
        output = self.output
        self._bad.forget()
        if (state := output.load()) is not None:
            refuse_other_mode(output.store.place, state.layout, upserts=output.options.upserts)
            self._guard.check_tables(state)
            refuse_other_partitions(output.store.place, state.layout, output.options.partition_by)
            missing = not_moved(output.store, self._cursor.topic.name)
            self._guard.accept(missing)
            move_bad_records(output.errors)
            output.resume(state)
            self._intake.resume(state.layout)
            if self._copy and self._guard.is_of_other_topic(state):
                self._copy.start_empty()
            self._guard.rewind(missing)
        output.is_loaded = True

    def _read(self) -> None:
        """Read to the end, unless the copy must wait for its definition or for another table."""
        while self._copy is None or self._copy.follow(self._turn):
            held = self._conflicts.held_offsets() if self._conflicts else {}
            if not self._scan(held):
                continue
            if self.output.repeated_ends is None:
                if self._copy and not held:
                    self._copy.note_caught_up()
                break
            self.output.commit()
            self.output.repeated_ends = None
            self.output.refused = {}
        if self._conflicts:
            self._conflicts.wait_if_held()

    def _scan(self, held: Mapping[int, int]) -> bool:
        """Buffer the unread records, and commit or stage them whenever the buffer is full.

        Return False if the scan must start again, because new columns have changed the size of
        chunks or the offsets were rewound.
        """
        self._guard.check_unread()
        unread = self._cursor.unread(held, self.output.repeated_ends or {})
        if self._lake:
            self._lake.prolong_for_backlog(count_of(unread), self._turn)
        with self._cursor.chunks(unread, *self._builder.chunk_limits) as chunks:
            for chunk in chunks:
                raw, covered = chunk
                is_next = self._guard.check_chunk(chunk, self._turn)
                if is_next and self._versions:
                    self._versions.check_records(self._cursor.topic.name, raw)
                if not is_next or not self._intake.add(raw):
                    return False
                self._cursor.advance(raw, covered)
                self._fields.note(raw)
                if self._lake:
                    self._lake.note_chunk(len(raw))
                self.output.commit_if_full()
                # An early commit would make smaller files.
                if self._turn.is_over and not self.output.parts:
                    raise TurnOver
        return True

    def _review(self) -> None:
        if self._copy:
            self._copy.review()
        if self._conflicts:
            self._conflicts.retry_if_due()
        self._bad.update()

    def _report_lag_if_due(self) -> None:
        if self.output.progress.is_due:
            self._report_lag()

    def _report_lag(self) -> None:
        store = self.output.store
        progress = self.output.progress
        if self.output.is_loaded:
            progress.link = replace(
                progress.link, bad_count=self.output.bad_count - self.output.removed_count
            )
        lag = (
            progress.lag_records(store.state, self._cursor.topic.offsets)
            if self.output.is_loaded
            else None
        )
        has_ended = self._copy is not None and self._copy.has_ended
        has_no_table = self.output.is_loaded and store.state is None
        progress.report(
            store.state,
            0 if lag and has_ended else lag,
            self._copy.warnings() if self._copy else (),
            self._problems(),
            has_source_ended=has_ended,
            has_counted_bad=self._bad.is_counted or has_no_table,
        )

    def _problems(self) -> Iterator[Problem]:
        yield from self._fields.problems
        if self.output.store.problem:
            yield self.output.store.problem
        if deleted := self.output.store.gap():
            yield deleted
        # A sink of a pattern follows the tables of its database, so it expects some to go.
        if self._copy and not self._turn.is_limited and (gap := self._copy.gap()):
            yield gap
        if self._copy:
            for reason in self._copy.reasons():
                yield Problem(Cause.DIFFERS, self.output.store.place, reason)
            if count := self._copy.table.split_keys.surplus_count:
                detail = f"keys are in several partitions, so rows outnumber keys by {count}"
                yield Problem(Cause.KEYS_SPLIT, self.output.store.place, detail)
        if self._bad.problem:
            yield self._bad.problem
