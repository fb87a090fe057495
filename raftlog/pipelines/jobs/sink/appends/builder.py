"""Builds a row of a Delta or Iceberg table for each record.

It decodes the records for the table's layout. column_choice.py decides when that layout changes.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.fields.watch import FieldWatch
from raftlog.pipelines.tables.columns import ERROR, OFFSET, PARTITION
from raftlog.pipelines.tables.lake_partitions import check_partitions

from ..bad_records.repair import Repair
from ..bad_records.rows import bad_rows
from ..options import Repaired
from ..output import Output
from ..stores.layout import Layout
from .advice import WrongGuess, add_until
from .column_choice import ColumnChoice, Fitted
from .late_fields import WHOLE_VALUE_COLUMN
from .reading import LayoutReader


class AppendBuilder:
    def __init__(self, output: Output, fields: FieldWatch) -> None:
        self._output = output
        self._cursor = output.cursor
        # Types are declared once. Otherwise, two sinks could undo each other's changes for ever.
        self._is_declared = False
        self._reader = LayoutReader(
            self._cursor.client,
            self._cursor.topic,
            output.store,
            output.options.registry,
            output.warn,
            option=output.options.types.option,
        )
        self._columns = ColumnChoice(
            self._reader,
            output.store,
            change=self._change,
            commit=output.commit,
            warn=output.warn,
            on_renaming=partial(fields.note_renaming, self._cursor.topic.name),
        )
        output.write_parts = self._commit_rows

    # --- columns ---

    def resume(self, layout: Layout) -> None:
        """Read all further records with this layout."""
        self._output.layout = layout
        self._reader.use(layout)

    @property
    def chunk_limits(self) -> tuple[int, int | None]:
        return self._reader.table.rows_max, self._reader.table.part_bytes

    def create(self) -> bool:
        """Create the table with the columns that the records of the topic need.

        Return False if the topic has no record yet.
        """
        layout = self._reader.first_layout(
            self._cursor.scanner,
            self._cursor.topic.offsets,
            self._output.options.types,
            self._output.warn,
        )
        if layout is None:
            return False
        if self._output.options.repairs:
            self._output.warn(
                f"{self._output.store.place} does not exist, so it has no bad records to repair; "
                "creating a new table"
            )
        self._cursor.skip_deleted_start()
        self._output.restart(self._cursor.starts())
        layout = layout._replace(first_copy=self._cursor.first_copy())
        self._columns.create(layout._replace(partition_by=self._output.options.partition_by))
        self._is_declared = True
        return True

    def declare(self) -> None:
        """Give the table the declared types. It is called before each scan. Raises Overtaken."""
        if not self._is_declared:
            self._columns.declare(self._output.options.types)
            self._is_declared = True

    def _change(self, layout: Layout, causes: Mapping[str, str]) -> None:
        """Commit a new layout.

        If a column changes, all rows are written again. Raises Overtaken.
        """
        exists = self._output.store.state is not None
        if exists and layout.has_columns_of(self._reader.layout):
            self.resume(layout)  # The next commit of rows stores it.
            return
        self._output.commit()  # The rows in memory have the old layout.
        with self._output.writing():
            rewrite = self._reader.rewrite_to(layout) if exists else None
            if self._reader.layout.values.is_whole and not layout.values.is_whole:
                self.resume(layout.rewritten())
                unfit = f"earlier ones that do not fit them stay in {WHOLE_VALUE_COLUMN}"
                self._output.warn(
                    f"rewriting {self._output.store.place}: the values have fields now; {unfit}"
                )
                self._output.store.rewrite(self._output.state(), self._reader.rows_with_fields)
            elif rewrite and rewrite.changes:
                self.resume(layout.rewritten())
                changes = (f"{each}{causes.get(each.name, '')}" for each in rewrite.changes)
                self._output.warn(f"rewriting {self._output.store.place}: {'; '.join(changes)}")
                self._output.store.rewrite(self._output.state(), rewrite)
            else:
                self.resume(layout)
                check_partitions(
                    layout.partition_by, self._reader.empty.schema, self._reader.option
                )
                self._output.store.commit(self._output.state(), self._reader.empty)

    # --- records ---

    def add(self, raw: pa.RecordBatch) -> bool:
        """Decode records, and buffer them for the next commit.

        Return False, and add no record, if new columns change the size limits of a chunk. Raises
        ClientError at a record that the sink must not pass.
        """
        # Skip the records that the table of bad records already has.
        for partition, offsets in self._output.bad_ahead.items():
            is_in_partition = raw["partition"].to_numpy() == partition
            is_committed = is_in_partition & np.isin(raw["offset"].to_numpy(), offsets)
            raw = raw.filter(~is_committed)
        if not len(raw):
            return True
        try:
            fitted = self._columns.fit(raw)
        except WrongGuess as problem:
            return add_until(problem, raw, self.add, self._cursor)
        if fitted is None:
            return False
        rows, good = self._reader.sorted_out(fitted.rows)
        if self._output.options.stops_at_bad and len(good) < len(rows):
            first_bad = rows[ERROR].is_valid().index(True).as_py()
            cause = f"it is a bad record: {rows[ERROR][first_bad].as_py()}"
            self._stop_before(first_bad, raw, rows, cause)
        if fitted.conflict is not None:
            self._stop_before(fitted.conflict.row, raw, rows, fitted.conflict.cause)
        self._keep(raw, rows, good)
        return True

    def _stop_before(
        self, end: int, raw: pa.RecordBatch, rows: pa.RecordBatch, cause: str
    ) -> NoReturn:
        """Keep the rows before the index `end`, and raise ClientError. The sink commits them."""
        self._keep(raw[:end], *self._reader.sorted_out(rows[:end]))
        self._cursor.advance(raw[:end])
        (row,) = rows.select([PARTITION, OFFSET])[end : end + 1].to_pylist()
        raise ClientError(
            f"stopped before {self._cursor.topic.name}-{row[PARTITION]}, offset {row[OFFSET]}, "
            f"because {cause}"
        )

    def _keep(self, raw: pa.RecordBatch, rows: pa.RecordBatch, good: pa.RecordBatch) -> None:
        """Hold records for the next commit. `good` has those of `rows` that have no error."""
        if len(good) < len(rows):
            self._output.add_bad(bad_rows(rows, raw, self._cursor.topic_id))
        self._output.add(good, good.nbytes)

    def _commit_rows(self, parts: list[Any]) -> int:
        rows = pa.Table.from_batches(parts, self._reader.empty.schema)
        self._output.commit_summaries(self._reader.empty)
        self._output.store.commit(self._output.state(), rows)
        return len(rows)

    # --- repairs ---

    def repair(self) -> None:
        """Move the bad records that fit the current columns to the main table. Raises Overtaken."""
        repair = Repair(self._output.store, self._output.errors, self._cursor.topic_id)
        repair.finish_earlier()
        # An earlier attempt may have been overtaken. The records that stay bad are counted again.
        self._output.repaired = Repaired(added=self._output.repaired.added)
        added: list[pa.Table] = []
        for raw in repair.records():
            rows_max = len(raw)
            while len(raw):
                self._cursor.events.polling()
                part = raw[: min(rows_max, self._reader.table.rows_max)]
                try:
                    fitted = self._columns.fit(part)
                except WrongGuess:
                    rows_max = 1  # Only the records that need that type stay bad.
                    fitted = (
                        None if len(part) > 1 else Fitted(self._reader.table.decoded(part), None)
                    )
                if fitted is not None:  # Otherwise the columns have changed, and so may `rows_max`.
                    added.append(self._keep_repaired(fitted.rows))
                    raw = raw[len(fitted.rows) :]
        self._output.commit()
        # This comes last, so that each record is in at least one table after a crash.
        repair.remove(added)

    def _keep_repaired(self, decoded: pa.RecordBatch) -> pa.Table:
        """Hold the rows that fit for the next commit, and return their partitions and offsets."""
        rows, good = self._reader.sorted_out(decoded)
        self._output.add(good, good.nbytes)
        self._output.repaired_count += len(good)
        self._output.commit_if_full()
        self._output.repaired.note_left(rows.filter(rows[ERROR].is_valid()))
        return pa.table(good.select([PARTITION, OFFSET]))
