"""A sink that adds a row to a Delta or Iceberg table for each record.

It decodes the records for the table's layout. column_choice.py decides when that layout changes.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn

import numpy as np
import pyarrow as pa

from raftlog.client.errors import ClientError
from raftlog.tables.client import TableClient
from raftlog.tables.columns import ERROR, OFFSET, PARTITION
from raftlog.tables.lake_partitions import check_partitions
from raftlog.tables.scan import Scanner

from ..bad_records.rows import REASONS_MAX, bad_rows, reasons_of
from .column_choice import ColumnChoice
from .late_fields import WHOLE_VALUE_COLUMN
from ..stores.layout import Layout
from .reading import LayoutReader
from ..bad_records.repair import Repair
from .retyping import changes_between, retyped_rows
from ..sink import Committed, Options, Repaired, Sink
from ..stores.store import Store


class AppendSink(Sink):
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
        super().__init__(client, topic, store, options, report=report, warn=warn)
        self._reader = LayoutReader(client, self._topic, store, options.registry, warn)
        self._columns = ColumnChoice(
            self._reader, store, change=self._change, commit=self._commit, warn=warn
        )

    # --- columns ---

    @property
    def _layout(self) -> Layout:
        return self._reader.layout

    def _use(self, layout: Layout) -> None:
        self._reader.use(layout)

    @property
    def _chunk_limits(self) -> tuple[int, int | None]:
        return self._reader.table.rows_max, self._reader.table.part_bytes

    def _create(self, scanner: Scanner) -> bool:
        layout = self._reader.first_layout(
            scanner, self._topic.offsets, self._options.types, self._events.warn
        )
        if layout is None:
            return False
        if self._options.repairs:
            self._events.warn(
                f"{self._store.place} does not exist, so it has no bad records to repair; "
                "creating a new table"
            )
        self._skip_deleted_start()
        self._offsets = self._starts()
        self._columns.create(layout._replace(partition_by=self._options.partition_by))
        self._is_declared = True
        return True

    def _declare(self) -> None:
        if not self._is_declared:
            self._columns.declare(self._options.types)
            self._is_declared = True

    def _change(self, layout: Layout) -> None:
        """Commit a new layout.

        If a column changes, all rows are written again. Raises Overtaken.
        """
        self._commit()  # The rows in memory have the old layout.
        self._is_loaded = False
        changes = [] if self._store.state is None else changes_between(self._reader.layout, layout)
        if self._reader.layout.values.is_whole and not layout.values.is_whole:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            unfit = f"earlier ones that do not fit them stay in {WHOLE_VALUE_COLUMN}"
            self._events.warn(f"rewriting {self._store.place}: the values have fields now; {unfit}")
            self._store.rewrite(self._state(), self._reader.rows_with_fields)
        elif changes:
            self._reader.use(layout._replace(rewrite_count=layout.rewrite_count + 1))
            self._events.warn(f"rewriting {self._store.place}: {', '.join(map(str, changes))}")
            in_table = [change.named(self._store.column_name) for change in changes]
            self._store.rewrite(self._state(), partial(retyped_rows, in_table))
        else:
            self._reader.use(layout)
            check_partitions(layout.partition_by, self._reader.empty.schema)
            self._store.commit(self._state(), self._reader.empty)
        self._is_loaded = True

    # --- records ---

    def _add(self, raw: pa.RecordBatch) -> bool:
        """Decode records, and buffer them for the next commit.

        Return False, and add no record, if new columns change the size limits of a chunk. Raises
        ClientError at a record that the sink must not pass.
        """
        # Skip the records that the table of bad records already has.
        for partition, offsets in self._bad_ahead.items():
            is_in_partition = raw["partition"].to_numpy() == partition
            is_committed = is_in_partition & np.isin(raw["offset"].to_numpy(), offsets)
            raw = raw.filter(~is_committed)
        if not len(raw):
            return True
        fitted = self._columns.fit(raw)
        if fitted is None:
            return False
        rows, good = self._reader.sorted_out(fitted.rows)
        if self._options.stops_at_bad and len(good) < len(rows):
            first_bad = rows[ERROR].is_valid().index(True).as_py()
            self._stop_before(first_bad, raw, rows, "it is a bad record")
        if fitted.conflict_row is not None:
            cause = "its schema has a type that the table's column can't hold"
            self._stop_before(fitted.conflict_row, raw, rows, cause)
        self._keep(raw, rows, good)
        return True

    def _stop_before(
        self, end: int, raw: pa.RecordBatch, rows: pa.RecordBatch, cause: str
    ) -> NoReturn:
        """Keep the rows before the index `end`, and raise ClientError. `run` then commits them."""
        self._keep(raw[:end], *self._reader.sorted_out(rows[:end]))
        partitions = raw["partition"][:end].to_pylist()
        offsets = raw["offset"][:end].to_pylist()
        for partition, offset in zip(partitions, offsets, strict=True):
            self._offsets[partition] = offset + 1
        (row,) = rows.select([PARTITION, OFFSET, ERROR])[end : end + 1].to_pylist()
        raise ClientError(
            f"stopped before {self._topic.name}-{row[PARTITION]}, offset {row[OFFSET]}, "
            f"because {cause}: {row[ERROR]}"
        )

    def _keep(self, raw: pa.RecordBatch, rows: pa.RecordBatch, good: pa.RecordBatch) -> None:
        """Hold records for the next commit. `good` has those of `rows` that have no error."""
        if len(good) < len(rows):
            self._bad.append(bad_rows(rows, raw, self._topic_id))
            self._size_bytes += self._bad[-1].nbytes
        self._rows.append(good)
        self._size_bytes += good.nbytes

    def _commit_rows(self, parts: list[Any]) -> int:
        rows = pa.Table.from_batches(parts, self._reader.empty.schema)
        self._store.commit(self._state(), rows)
        return len(rows)

    # --- repairs ---

    def _repair(self) -> None:
        repair = Repair(self._store, self.errors, self._topic_id)
        repair.finish_earlier()
        # An earlier attempt may have been overtaken. The records that stay bad are counted again.
        self.repaired = Repaired(added=self.repaired.added)
        added: list[pa.Table] = []
        for raw in repair.records():
            while len(raw):
                self._events.polling()
                fitted = self._columns.fit(raw[: self._reader.table.rows_max])
                if fitted is not None:  # Otherwise the columns have changed, and so may `rows_max`.
                    added.append(self._keep_repaired(fitted.rows))
                    raw = raw[len(fitted.rows) :]
        self._commit()
        # This comes last, so that each record is in at least one table after a crash.
        repair.remove(added)

    def _keep_repaired(self, decoded: pa.RecordBatch) -> pa.Table:
        """Hold the rows that fit for the next commit, and return their partitions and offsets."""
        rows, good = self._reader.sorted_out(decoded)
        self._rows.append(good)
        self._size_bytes += good.nbytes
        self._repaired_count += len(good)
        self._commit_if_full()
        self.repaired.left += len(rows) - len(good)
        self.repaired.reasons += reasons_of(pa.table(rows.filter(rows[ERROR].is_valid())))
        del self.repaired.reasons[REASONS_MAX:]
        return pa.table(good.select([PARTITION, OFFSET]))
