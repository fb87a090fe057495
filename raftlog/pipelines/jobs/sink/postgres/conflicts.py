"""Retries the changes that conflict with other rows, or that wait for another copy."""

from __future__ import annotations

import time
from functools import partial
from typing import Final

import pyarrow as pa

from raftlog.base.backoff import Backoff
from raftlog.base.text.display import counted
from raftlog.pipelines.tables.changes.change import Change
from raftlog.pipelines.tables.changes.newer_records import has_newer_records
from raftlog.pipelines.tables.columns import OFFSET, PARTITION
from raftlog.pipelines.tables.last_records import last_records_of

from ..bad_records.repair import Repair
from ..bad_records.replaced_records import RecordId
from ..output import Output
from ..upserts.following import Copy
from .table import PostgresTable

RETRY_PAUSE_MS_FIRST: Final = 1000
RETRY_PAUSE_MS_MAX: Final = 300_000


class Conflicts:
    def __init__(self, output: Output, copy: Copy, table: PostgresTable) -> None:
        self._output = output
        self._cursor = output.cursor
        self._copy = copy
        self._table = table
        self._retry_due_s = 0.0
        self._backoff = Backoff(first_ms=RETRY_PAUSE_MS_FIRST, max_ms=RETRY_PAUSE_MS_MAX)

    def held_offsets(self) -> dict[int, int]:
        return {partition: each.change.offset for partition, each in self._table.held.items()}

    def wait_if_held(self) -> None:
        """At a held delete, write all that the other copy may need, and raise StillReferenced."""
        if not self._table.held:
            return
        self._output.commit()
        self._retry_all()
        error, *_ = self._table.held.values()
        self._table.held = {}
        self._write_ahead()
        raise error

    def _write_ahead(self) -> None:
        """Write the rows of the unread records, because a child may refer to one of them.

        The offsets stay, so these records are later applied in order, like any others.
        """

        def write(changes: list[Change]) -> None:
            self._table.new_writer().write_ahead(changes)

        builder = self._copy.builder
        with self._cursor.chunks(self._cursor.unread()) as chunks:
            for raw, _ in chunks:
                if builder.definition is not None and has_newer_records(raw, builder.definition):
                    return
                changes = self._table.parser.parse(raw)
                if builder.adapt(changes) is not None:  # The sink will stop among these records.
                    return
                ahead = dict(self._output.state().records_ahead)
                for partition, last in last_records_of(raw).items():
                    # An earlier attempt may have written more.
                    if partition not in ahead or ahead[partition].offset < last.offset:
                        ahead[partition] = last
                state = self._output.state()._replace(records_ahead=ahead)
                with self._output.writing():
                    self._table.store.write(state, partial(write, changes))

    def retry_if_due(self) -> None:
        """Try the rows again that have conflicted with others, with exponential backoff.

        A row can arrive before its parent, or before another partition releases its unique value.
        """
        if not self._copy.unresolved.to_retry():
            self._backoff.reset()
            return
        is_due = self._output.options.until_end or time.monotonic() >= self._retry_due_s
        # A buffered record may be newer than a bad one.
        if is_due and self._output.progress.read_s is not None and not self._output.parts:
            self._retry_all()
            self._retry_due_s = time.monotonic() + self._backoff.next_pause_ms() / 1000

    def _retry_all(self) -> None:
        """Repeat while that helps, because each row may be the parent of another."""
        self._copy.review()
        while (records := self._copy.unresolved.to_retry()) and self._retry(records):
            self._copy.review()

    def _retry(self, records: set[RecordId]) -> bool:
        """Move the bad records that the table takes now. Return False if none. Raises Overtaken."""
        repair = Repair(self._table.store, self._output.errors, self._cursor.topic_id)
        applied = []
        with self._output.writing(), self._table.store.transaction():
            self._table.store.refresh(self._cursor.topic_id)
            writer = self._table.new_writer()
            for raw in repair.records():
                changes = [
                    each for each in self._table.parser.parse(raw) if each.record_id in records
                ]
                changes = [each for each in changes if each.error is None]
                writer.apply_in_order(changes)
                applied += [each for each in changes if each.record_id not in writer.refused]
            if applied:
                self._output.repaired_count += len(applied)
                self._table.store.write(self._output.state(), lambda: None)
                places = {
                    PARTITION: [each.partition for each in applied],
                    OFFSET: [each.offset for each in applied],
                }
                repair.remove([pa.table(places)])
        if applied:
            self._output.warn(
                f"{self._table.store.place}: applied {counted(len(applied), 'bad record')}, "
                "whose conflict with other rows has ended"
            )
        return bool(applied)
