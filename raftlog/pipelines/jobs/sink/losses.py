"""Stops a sink whose position does not hold, or recovers if the user accepts the loss.

A table with upserts must equal its topic. If the topic has replaced records that were applied, the
sink empties the table and fills it again. Any other table takes back the rows of those records, and
continues where the logs begin to differ.
"""

from __future__ import annotations

import sys
import time

from raftlog.pipelines.job_state.positions import Loss, Position, Reason
from raftlog.pipelines.jobs.missed_events import EventGuard
from raftlog.pipelines.jobs.runtime import retries
from raftlog.pipelines.jobs.runtime.consent import Incident, event_of, stop_at, summary_of
from raftlog.pipelines.tables.changes.parsing import warn_of_deleted_start
from raftlog.pipelines.tables.scan import Chunk, Offsets, count_of

from .bad_records.errors_table import retire_bad_records
from .output import Output
from .source.cursor import Losses
from .stores.store import State
from .taking_back import first_replaced, save_rows, take_back
from .turns import Turn
from .upserts.following import Copy


class LossGuard:
    """The methods raise PossibleLoss, other ClientErrors, and Overtaken."""

    def __init__(self, output: Output, copy: Copy | None) -> None:
        self._output = output
        self._cursor = output.cursor
        self._copy = copy
        self._events = EventGuard(output.cursor.client, output.options)
        self._stale_since_s: float | None = None
        self._accepted_ms = 0  # Missed deletes are accepted up to the end offsets of this time.

    def check_tables(self, state: State) -> None:
        """Report a loss if the topic was replaced, or if only one table was rolled back."""
        if self.is_of_other_topic(state):
            problem = (
                f"{self._cursor.topic.name} was deleted and created again, "
                f"or this is not the cluster that {self._output.store.place} was filled from"
            )
            added = ", so all its records would be added to the rows that are there"
            self.accept({0: Loss(Reason.RECREATED, problem if self._copy else problem + added, 0)})
            if not self._copy:
                self._output.note_gap(problem)
        if state.bad_count > self._output.bad_count:
            problem = (
                f"{self._output.errors.place} was set back or deleted, "
                f"and has {self._output.bad_count} of {state.bad_count} bad records"
            )
            self._output.report_loss(
                f"{problem}; the sink copies them again only if {self._output.store.place} is "
                "set back as far"
            )
        if self._output.removed_count > state.repaired_count:
            # A repair may have committed to both tables meanwhile.
            self._output.store.refresh(self._cursor.topic_id)
            problem = (
                f"{self._output.store.place} was set back, "
                f"and lacks {self._output.removed_count - state.repaired_count} repaired records"
            )
            self._output.report_loss(
                f"{problem}; they are bad records again if {self._output.errors.place} "
                "is set back as far"
            )

    def is_of_other_topic(self, state: State) -> bool:
        """Appended rows of several topics can share a table. Upserts follow only the last one."""
        return not state.offsets or (self._output.options.upserts and state.topic_id is None)

    def check_read(self) -> None:
        """Check that the topic has the records which the tables have."""
        cursor = self._cursor
        errors = self._output.errors.state
        # Rows and bad records may be ahead of the offsets. The earliest position decides.
        ahead = self._output.state().records_ahead
        losses = cursor.replaced_before(
            {n: Position(last.offset + 1, last=last) for n, last in ahead.items()}
        )
        if errors is not None and not cursor.is_checked:
            known = errors.epochs.keys() & self._output.bad_ahead
            losses |= cursor.replaced_before(
                {n: Position(errors.offsets[n], epoch=errors.epochs[n]) for n in known}
            )
        if cursor.replaced_before(cursor.positions_to_check()):
            cursor.is_checked = False  # The epochs may tell where the logs begin to differ.
            losses |= cursor.replaced_before(cursor.positions_to_check())
        self._recover(losses)
        cursor.is_checked = True
        self._stale_since_s = None

    def check_unread(self) -> None:
        """Check that no unread record was deleted.

        A first copy moves on, as if it had begun a little later. A snapshot is needed whole.
        """
        cursor = self._cursor
        if self._copy:
            self._copy.skip_erased()
        losses = self._confirmed(cursor.removed_unread())
        is_first_copy = self._output.layout.origin is None and all(
            loss.resume_offset <= cursor.first_ends.get(n, 0) for n, loss in losses.items()
        )
        holes = losses.keys() & cursor.last_records  # The table has earlier records of these.
        if losses and not is_first_copy:
            problem = summary_of([loss.problem for loss in losses.values()])
            self._output.report_loss(problem, self._output.incident_of(losses))
        for partition, loss in losses.items():
            if is_first_copy:
                self._output.warn(f"{loss.problem}; the first copy continues after them")
                if partition in holes and not self._copy:
                    self._output.note_gap(loss.problem)
            cursor.seek(partition, loss.resume_offset)
        if holes and is_first_copy and self._copy:
            self._output.warn(
                f"emptying {self._output.store.place} and filling it again, "
                "because the deleted records may have changed its rows"
            )
            self._copy.start_empty()
        elif losses and is_first_copy and self._copy:
            warn_of_deleted_start(cursor.topic, self._output.warn_once)

    def check_chunk(self, chunk: Chunk, turn: Turn) -> bool:
        """Return False after a recovery. The scan must then start again."""
        cursor = self._cursor
        covered = chunk.offsets
        has_holes = len(chunk.batch) < count_of(covered)
        if losses := cursor.replaced_before(cursor.positions_before_new_epochs(covered)):
            cursor.is_checked = False  # The same event may have hit the other partitions.
            self._recover(cursor.replaced_before(cursor.positions_to_check()) | losses)
            return False
        if has_holes and not self._copy:
            self._check_events(chunk)
        if self._copy and has_holes and cursor.scanner.is_compacted(covered):
            self._copy.builder.has_met_compaction = True
            loss = next(iter(cursor.removed_unread(is_compacted=True).values()), None)
            if loss and self._accepted_ms != cursor.found_ms:
                if not self._copy.rebuild_after(loss.problem, turn):
                    # The next attempt may notice this in another partition, or at another offset.
                    incident = Incident(event_of(cursor.topic_id, cursor.complete_ms))
                    self._output.report_loss(loss.problem, incident)
                    cursor.complete_ms = self._accepted_ms = cursor.found_ms
                return False
        return True

    def _check_events(self, chunk: Chunk) -> None:
        """A table that appends needs every event of a captured table."""
        cursor = self._cursor
        output = self._output
        first = output.layout.first_copy
        first_ends = first.ends if first and first.topic_id == cursor.topic_id else ()
        if problem := self._events.missed(cursor.topic, cursor.scanner, chunk, first_ends):
            self._events.accept(problem, output.ways_after_loss, cursor.topic, cursor.offsets)
            output.warn(f"{problem}; continuing with the records that exist")
            output.note_gap(problem)

    def _confirmed(self, losses: Losses) -> Losses:
        """Raise Overtaken if another sink has committed, which may have dealt with the losses."""
        if losses:
            self._output.commit()
            self._output.store.refresh(self._cursor.topic_id)
        return losses

    def _recover(self, losses: Losses) -> None:
        self.accept(self._confirmed(losses))
        self.rewind(losses)

    def accept(self, losses: Losses) -> None:
        """Warn that the tables have records which the topic lacks, or raise PossibleLoss."""
        if not losses:
            return
        output = self._output
        found = list(losses.values())
        incident = output.incident_of(losses)
        if not output.options.accepts(incident):
            raise output.options.with_id(incident, stop_at(found, self._advice(found[0])))
        if passing := [loss for loss in found if self._may_pass(loss)]:
            raise stop_at(passing, self._advice(passing[0]))
        emptying = f"emptying {output.store.place}, and filling it again from the topic"
        then = emptying if self._copy else "continuing with the records that exist"
        for loss in found:
            output.warn(f"{loss.problem}; {then}")

    def _advice(self, loss: Loss) -> str:
        output = self._output
        way = output.options.command_for("accept-loss")
        if self._copy:
            advice = (
                f"{output.store.way_to_new_table}, or use {way}, "
                f"which empties {output.store.place} and fills it again from the topic"
            )
            return ". ".join(filter(None, [advice, self._copy.table.advice_for_emptying()]))
        advice = (
            f"{output.store.way_to_new_table}, or continue with the records that exist with {way}"
        )
        if loss.reason is Reason.RECREATED:
            return advice
        return f"{advice}, which moves the rows of lost records to {output.errors.place}"

    def _may_pass(self, loss: Loss) -> bool:
        """True while a former leader may be the cause. That ends before the retries do."""
        self._stale_since_s = self._stale_since_s or time.monotonic()
        waited_s = time.monotonic() - self._stale_since_s
        return loss.may_be_stale and waited_s < retries.RETRY_S_MAX / 2

    def rewind(self, losses: Losses) -> None:
        """Continue after accepted losses."""
        if not losses:
            return
        output = self._output
        cuts = {partition: self._cut_of(partition, loss) for partition, loss in losses.items()}
        lost = {partition: range(cut, sys.maxsize) for partition, cut in cuts.items()}
        # The bad records go first. After a crash here, the main table still has its old position,
        # so the next start finds the loss again.
        with output.writing():
            if self._copy:
                self._refill(self._copy, lost)
                return
            retire_bad_records(output.errors, self._cursor.topic_id, cuts)
            for partition, cut in cuts.items():
                self._cursor.seek(partition, min(self._cursor.offsets.get(partition, 0), cut))
            output.find_bad_ahead()
            if (obstacle := take_back(output, lost)) is not None:
                output.report_loss(
                    f"{output.store.place} keeps the rows of lost records: {obstacle}"
                )
        output.commit()

    def _refill(self, copy: Copy, lost: Offsets) -> None:
        if self._output.layout.origin is None:  # Otherwise the source database has the rows.
            expired = {n: range(start) for n, start in self._cursor.starts().items()}
            for offsets in (lost, expired):
                save_rows(self._output, offsets)
        copy.start_empty()

    def _cut_of(self, partition: int, loss: Loss) -> int:
        """Return where the table begins to differ. Repeated epochs may hide earlier differences."""
        if loss.reason is Reason.NOT_MIRRORED:
            return loss.resume_offset
        end = min(loss.resume_offset, self._cursor.topic.offsets.get(partition, range(0)).stop)
        cut = first_replaced(self._output, partition, end)
        if cut is None and loss.reason is Reason.REPLACED:
            if self._copy:
                return 0
            self._output.note_gap(loss.problem)
        return loss.resume_offset if cut is None else cut
