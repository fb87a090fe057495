"""Buffers rows and bad records, and commits them with the position of the cursor.

Invariant: each record before the main table's offsets is in exactly one of the two tables. These
rules keep it true:
- Rows are committed together with their offsets, and only if no other sink has committed since
  those offsets were loaded.
- New columns are committed before a record counts as bad, so that two sinks agree on which records
  are bad.
- Bad records are committed before the main table. After a crash between the two commits, the sink
  looks up the bad records that are ahead of the main table, and skips them.
- The main table stores the number of bad records, so that the sink stops if their table has fewer.
- A column changes its type in one commit that rewrites all rows.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sized
from contextlib import contextmanager
from functools import cache, partial
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.base.text.passwords import secret_variables, with_names
from raftlog.pipelines.job_state.gaps import clear_gap, note_gap
from raftlog.pipelines.job_state.positions import Loss
from raftlog.pipelines.job_state.problems import DAMAGED_TABLE
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of, incident_of
from raftlog.pipelines.jobs.runtime.work import Link, PossibleLoss
from raftlog.pipelines.tables.changes.change import Refusal
from raftlog.pipelines.tables.changes.layout import ChangeLayout

from .bad_records.errors_table import commit_bad, find_bad_ahead
from .bad_records.rows import ERRORS, reasons_of
from .options import Committed, Options, Repaired
from .progress import LagGroup, Progress
from .source.cursor import Cursor
from .stores.layout import Layout
from .stores.refusals import refuse_other_tables
from .stores.store import BUFFER_BYTES, ERRORS_SUFFIX, OTHER_ERRORS_SUFFIX, State, Store

# The maximum number of batches in one commit. Each batch needs memory in addition to its rows.
BATCHES_MAX: Final = 1000


class Output:
    """The two tables of a sink, and what their next commit adds."""

    # The row builder sets this. It commits buffered parts with `state()`, and counts their records.
    write_parts: Callable[[list[Any]], int]

    def __init__(
        self, cursor: Cursor, store: Store, options: Options, report: Callable[[Committed], None]
    ) -> None:
        self.cursor = cursor
        self.options = options
        self.warn = cursor.events.warn
        self.warn_once = cache(self.warn)
        self.store = self._attached(store)
        self.errors = self._attached(store.for_errors())
        self.layout = Layout()  # The layout of the buffered rows.
        group = options.group or _default_group(store)
        self.progress = Progress(Link(cursor.topic.name, store.public_place, group))
        self.lag_group = LagGroup(
            cursor.client, group, self.warn, place=store.public_place, may_share=options.is_named
        )
        self.on_bad_records: Callable[[pa.Table], None] = lambda _committed: None
        self._report = report
        # This count includes the repaired rows that are not committed yet.
        self.repaired_count = 0
        self.repaired = Repaired()
        # True while the rows and offsets in memory continue the loaded tables. It is False during
        # each write, so that after an error nothing is committed until the tables are loaded again.
        self.is_loaded = False
        self.due_s = 0.0  # The first commit is due as soon as the sink has caught up.
        self._refresh_due_s = time.monotonic() + options.interval_s
        # By partition, the offsets of the bad records that were committed ahead of the main table.
        self.bad_ahead: dict[int, np.ndarray] = {}
        # Why the table has refused records of the last commit, by partition and offset.
        self.refused: dict[tuple[int, int], Refusal] = {}
        # The end offsets of that commit. It is repeated only up to them, because newer records
        # could be refused in turn.
        self.repeated_ends: dict[int, int] | None = None
        self.is_repairing = False
        self._clear()

    def _attached(self, store: Store) -> Store:
        store.on_loss = self._report_damage
        store.on_recovery = self.warn
        store.advise_refill(self.options.decisions.job, self.cursor.topic.name)
        store.find_moves = partial(self.cursor.client.moves_of, self.cursor.topic.name)
        return store

    @property
    def changes_layout(self) -> ChangeLayout:
        assert self.layout.changes is not None
        return self.layout.changes

    @property
    def bad_count(self) -> int:
        """The number of records that were ever added to the table of bad records."""
        return self.errors.state.bad_count if self.errors.state else 0

    @property
    def removed_count(self) -> int:
        """The number of records that repairs have removed from the table of bad records."""
        return self.errors.state.repaired_count if self.errors.state else 0

    def incident_of(self, losses: Mapping[int, Loss], *facts: object) -> Incident:
        """Identify losses by the committed position, which is where the next attempt finds them."""
        state = self.store.state or State(None, {}, Layout())
        position = (self.cursor.topic_id, state.epochs, state.last_records)
        return incident_of(losses, state.offsets, position, *facts)

    @property
    def ways_after_loss(self) -> str:
        accept = self.options.command_for("accept-loss")
        return (
            f"{self.store.way_to_new_table}, or continue with the records that exist with {accept}"
        )

    def report_loss(self, problem: str, incident: Incident | None = None) -> None:
        """Raise PossibleLoss, or only report a gap if the user has accepted the loss."""
        stop = PossibleLoss(f"{problem}. {self.ways_after_loss}")
        self._pass_loss(problem, incident or self.incident_of({}, problem), stop)

    def _report_damage(self, problem: str, repair: str | None = None) -> None:
        """Do the same for rows that a table has lost."""
        advice = self.ways_after_loss
        if repair is not None:
            restart = self.options.restart_advice("start the sink again")
            advice = f"{repair}Then {restart}. Otherwise: {advice}"
        stop = PossibleLoss(f"{problem}. {advice}")
        stop.figures = {DAMAGED_TABLE: 1}
        # A table that is being loaded has no position yet. The problem names its file or its row.
        self._pass_loss(problem, Incident(event_of(self.cursor.topic_id, problem)), stop)

    def _pass_loss(self, problem: str, incident: Incident, stop: PossibleLoss) -> None:
        self.options.require(incident, stop)
        self.warn(f"{problem}; continuing with the records that exist")
        self.note_gap(problem)

    def note_gap(self, problem: str) -> None:
        """Keep an accepted loss reported. Call it before the commit that passes the loss."""
        note_gap(self.cursor.client.brokers, self.progress.link, problem, warn=self.warn)

    def clear_gap(self) -> None:
        """Call it after the main table has started over."""
        clear_gap(self.cursor.client.brokers, self.progress.link)

    # --- loading ---

    def load(self) -> State | None:
        """Drop the uncommitted rows, and return the state of the last commit."""
        self.progress.read_s = None
        self._clear()
        # The table of bad records is created last, so it is loaded first. Otherwise, another sink
        # could create both in between, and its bad records would seem to lack their main table.
        self._load_errors()
        self.store.load(self.cursor.topic_id)
        state = self.store.state
        if state is not None and state.bad_count > self.bad_count:
            # Another sink may have committed to both tables meanwhile.
            self.errors.load(self.cursor.topic_id)
        refuse_other_tables(self.store, self.errors, self.cursor.topic.name)
        return state

    def _load_errors(self) -> None:
        """Load the table of bad records. It makes way for a source table that has its name."""
        self.errors.load(self.cursor.topic_id)
        state = self.errors.state
        if state is not None and state.layout == Layout():
            return
        other = self._attached(self.store.for_errors(OTHER_ERRORS_SUFFIX))
        other.load(self.cursor.topic_id)
        if (
            state
            or other.state
            or self.cursor.client.definitions.of(self.cursor.topic.name + ERRORS_SUFFIX)
        ):
            self.errors = other

    def resume(self, state: State) -> None:
        """Take the position and the counters of the loaded main table."""
        self.repaired_count = max(state.repaired_count, self.removed_count)
        self.cursor.resume(state)
        self.find_bad_ahead()
        if state.topic_id is None:  # The topic is new, so its offsets are other records.
            self.refused = {}
        for store in (self.errors, self.store):
            store.keep_acceptance()

    def restart(self, offsets: dict[int, int]) -> None:
        """Start the main table over at these offsets."""
        self.cursor.restart(offsets)
        self.find_bad_ahead()
        self.refused = {}
        self.repeated_ends = None

    def find_bad_ahead(self) -> None:
        self.bad_ahead = find_bad_ahead(self.errors, self.cursor.topic_id, self.cursor.offsets)

    def refresh(self) -> None:
        """Detect a rollback of a table, even while there are no new records to commit.

        Call it after a commit. Raises Overtaken.
        """
        if not self.options.until_end and time.monotonic() >= self._refresh_due_s:
            with self.writing():
                for store in (self.errors, self.store):
                    store.refresh(self.cursor.topic_id)
                    store.keep_acceptance()
            self._refresh_due_s = time.monotonic() + self.options.interval_s

    # --- buffering ---

    def _clear(self) -> None:
        self.parts: list[Any] = []
        self._bad: list[pa.RecordBatch] = []
        self._size_bytes = 0
        self.progress.staged_count = 0

    def add(self, part: object, size_bytes: int) -> None:
        self.parts.append(part)
        self._size_bytes += size_bytes

    def add_bad(self, rows: pa.RecordBatch) -> None:
        self._bad.append(rows)
        self._size_bytes += rows.nbytes

    def keep_staged(self, stage: Sized) -> None:
        """Replace the parts with a stage that has them on the disk."""
        self.parts = [stage]
        self._size_bytes = sum(rows.nbytes for rows in self._bad)
        self.progress.staged_count = len(stage)

    # --- committing ---

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Change the tables. After an error, the next step loads them again."""
        self.is_loaded = False
        yield
        self.is_loaded = True

    def state(self) -> State:
        """Return the state for the next commit to the main table."""
        cursor = self.cursor
        ahead = self.store.state.records_ahead if self.store.state else {}
        return State(
            cursor.topic_id,
            dict(cursor.offsets),
            self.layout,
            cursor.topic.name,
            self.bad_count,
            self.repaired_count,
            dict(cursor.epochs),
            cursor.complete_ms if self.options.upserts else 0,
            dict(cursor.last_records),
            {n: last for n, last in ahead.items() if last.offset >= cursor.offsets.get(n, 0)},
        )

    @property
    def is_full(self) -> bool:
        size_bytes_max = BUFFER_BYTES // self.options.buffer_count
        return self._size_bytes >= size_bytes_max or len(self.parts) >= BATCHES_MAX

    def commit_if_full(self) -> None:
        if self.is_full:
            self.commit()

    def commit(self) -> None:
        """Commit the buffer and the position, if anything has changed. Raises Overtaken."""
        before = self.store.state
        if not self.is_loaded or before is None or not self._has_changes_since(before):
            return
        parts = self.parts
        bad = pa.Table.from_batches(self._bad, ERRORS)
        self._clear()

        # The bad records go first. The main table's offsets must never pass an uncommitted record.
        with self.writing(), self.store.transaction():
            if len(bad) or self.errors.needs_commit:
                self.commit_bad(bad)
            row_count = self.write_parts(parts)
        # After an accepted loss, the count also rises without rows.
        self.repaired.added += min(row_count, self.repaired_count - before.repaired_count)
        self.due_s = time.monotonic() + self.options.interval_s

        committed = Committed(row_count, len(bad), dict(self.cursor.offsets), reasons_of(bad))
        self.on_bad_records(bad)
        del parts, bad  # Merging small files needs the memory.
        self.finish(committed)

    def commit_summaries(self, empty: pa.Table) -> None:
        """Commit a layout that has only new summaries, just before the rows that they cover.

        A lake takes no rows together with a layout. Raises Overtaken.
        """
        stored = self.store.state
        if stored is not None and stored.layout != self.layout:
            state = stored._replace(topic_id=self.cursor.topic_id, layout=self.layout)
            self.store.commit(state, empty)

    def finish(self, committed: Committed) -> None:
        """Report a commit, and tidy its tables."""
        self.progress.note_commit(committed.rows + committed.errors)
        self.lag_group.publish(self.cursor.topic, self.store.state)
        self._report(committed)
        for store in (self.store, self.errors) if committed.errors else (self.store,):
            store.tidy(self.warn)

    def _has_changes_since(self, committed: State) -> bool:
        """True if a commit is needed.

        An accepted loss of bad records also needs one, so that the next start does not stop at the
        same loss.
        """
        return (
            committed.offsets != self.cursor.offsets
            or committed.epochs != self.cursor.epochs
            or committed.last_records != self.cursor.last_records
            or (self.options.upserts and self.cursor.is_worth_storing(committed.complete_ms))
            or committed.bad_count > self.bad_count
            or committed.repaired_count != self.repaired_count
            or self.store.needs_commit
            or self.errors.needs_commit
        )

    def commit_bad(self, bad: pa.Table) -> None:
        """Add rows to the table of bad records, which is created if needed. Raises Overtaken."""
        # Check the main table first: another sink may have added columns that fit these records.
        self.store.refresh(self.cursor.topic_id)
        commit_bad(self.errors, bad, self.cursor.topic_id, self.cursor.offsets, self.cursor.epochs)


def _default_group(store: Store) -> str:
    """Name the group after the table. In a path, a secret gives way to the name of its variable."""
    secrets = {} if store.FORMAT == "postgres" else secret_variables()
    names = {secret: name.strip("${}") for secret, name in secrets.items()}
    return f"sink-{store.FORMAT}-{with_names(store.name, names, ignores_case=False)}"
