"""Builds a table with upserts again in a stage. Rows, columns and offsets change in one commit."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing

import pyarrow as pa

from raftlog.clients.connection.errors import Transient
from raftlog.pipelines.tables.changes.newer_records import has_newer_records
from raftlog.pipelines.tables.scan import Offsets

from ..bad_records.replaced_records import RecordId
from ..bad_records.rows import ERRORS, REASONS_MAX, Reason, reasons_of
from ..options import Committed
from ..output import Output
from ..stores.layout import Layout
from .builder import ChangeBuilder
from .migrations import migration_between
from .table import Stage


class NewerRecord(Exception):
    """A stage has met a record that needs a later definition."""


class Rebuild:
    def __init__(self, output: Output, builder: ChangeBuilder) -> None:
        self._output = output
        self._cursor = output.cursor
        self._builder = builder

    def run(self, layout: Layout, starts: dict[int, int]) -> None:
        """Replace the table with the records from `starts` on. Raises Overtaken and NewerRecord."""
        self._output.commit()
        self._output.is_loaded = False  # After any error, the sink continues from the old copy.
        migration = migration_between(self._output.layout, layout)
        self._builder.use(layout.rewritten())
        self._output.restart(starts)
        self._cursor.complete_ms = self._cursor.found_ms

        with self._output.store.transaction():
            self._output.store.refresh(self._cursor.topic_id)
            with closing(self._builder.table.new_stage(migration)) as stage:
                self._builder.stage = stage
                try:
                    record_count, bad = self._fill(stage)
                finally:
                    self._builder.stage = None
                bad |= {place: each.reason for place, each in stage.prepare().items()}
                reasons = self._commit_bad_of(bad)
                stage.commit(self._output.state())
        self._builder.warn_of(migration)
        if stage.unfinished:
            raise Transient(stage.unfinished)
        self._output.is_loaded = True

        self._builder.table.read_types()
        self._output.clear_gap()
        self._output.finish(
            Committed(record_count - len(bad), len(bad), dict(self._cursor.offsets), reasons)
        )

    def _fill(self, stage: Stage) -> tuple[int, dict[RecordId, str]]:
        """Read to the end of the topic. Return the number of records, and why some are bad."""
        unread = {
            n: range(self._cursor.offsets[n], kept.stop)
            for n, kept in self._cursor.topic.offsets.items()
        }
        record_count = 0
        bad = {}
        with self._cursor.chunks(unread) as chunks:
            for raw, covered in chunks:
                if self._builder.definition and has_newer_records(raw, self._builder.definition):
                    raise NewerRecord
                changes = self._builder.fitted(raw)
                self._builder.match_keyless(changes)
                for change in [each for each in changes if each.error or each.key is None]:
                    if (problem := self._builder.obstacle(change)) is not None:
                        raise self._builder.stop_at(change, problem)
                    if change.error is not None:
                        bad[change.record_id] = change.error
                stage.add(changes)
                record_count += len(changes)
                self._cursor.advance(raw, covered)
        return record_count, bad

    def _commit_bad_of(self, bad: Mapping[RecordId, str]) -> list[Reason]:
        """Read the bad records again, and commit those that their table lacks."""
        known = {
            (n, offset) for n, found in self._output.bad_ahead.items() for offset in found.tolist()
        }
        wanted = bad.keys() - known
        reasons: list[Reason] = []
        with self._cursor.chunks(_ranges_of(wanted)) as chunks:
            for raw, _ in chunks:
                places = zip(raw["partition"].to_pylist(), raw["offset"].to_pylist(), strict=True)
                chosen = raw.filter(pa.array([each in wanted for each in places], pa.bool_()))
                changes = self._builder.table.parser.parse(chosen)
                for change in changes:
                    change.error = bad[change.record_id]
                    if self._output.options.stops_at_bad:
                        raise self._builder.stop_at(change, f"it is a bad record: {change.error}")
                if changes:
                    rows = pa.Table.from_batches([self._builder.bad_rows(chosen, changes)], ERRORS)
                    self._output.commit_bad(rows)
                    reasons = (reasons + reasons_of(rows))[:REASONS_MAX]
        return reasons


def _ranges_of(records: set[RecordId]) -> Offsets:
    firsts = dict(sorted(records, reverse=True))
    lasts = dict(sorted(records))
    return {partition: range(first, lasts[partition] + 1) for partition, first in firsts.items()}
