"""Finds the rows of a view that differ from those in the target.

DuckDB keeps each written row, with its record's key and a digest of its value. Only one batch of
records at a time consists of Python objects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from hashlib import blake2b
from typing import Final

import duckdb
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.text.record_types import ANY_PARTITION

from .row_records import KeysAndValues
from .stored_rows import BATCH_ROWS, ROW_ID, StoredRows, machine_errors, numbered_names
from .window_rows import DuplicateKey, places_in, refuse_duplicate_keys

DIGEST_BYTES: Final = 12  # DuckDB keeps up to 12 bytes without a pointer.
WRITTEN: Final = pa.schema({ROW_ID: pa.binary(), "digest": pa.binary()})
RECALLED: Final = WRITTEN.append(pa.field("partition", pa.int32()))
ENCODED: Final = WRITTEN.append(pa.field("value", pa.binary()))


class ViewRows:
    """The rows that the target has. Call `recall` first. All methods raise ClientError."""

    def __init__(
        self,
        database: duckdb.DuckDBPyConnection,
        encode: Callable[[pa.Table], KeysAndValues],
        warn: Callable[[str], None],
        after_edit: str = "",
    ) -> None:
        self._database = database
        self._encode = encode
        self._warn = warn
        self._after_edit = after_edit
        self._recalled = StoredRows(database, "recalled")
        self._written = StoredRows(database, "written")
        self._schema: pa.Schema | None = None  # The columns of the last result.
        self._has_partitions = False

    @property
    def size_bytes(self) -> int:
        return self._written.size_bytes

    def recall(self, records: Iterable[pa.RecordBatch], *, partition_count: int) -> None:
        """Take all records of the target."""
        self._has_partitions = partition_count > 1
        self._recalled.reset(RECALLED)
        for raw in filter(len, records):
            last = {key: index for index, key in enumerate(raw["key"].to_pylist())}
            latest = raw.take(list(last.values()))
            columns = [latest["key"], _digests(latest["value"].to_pylist()), latest["partition"]]
            self._recalled.remove(latest["key"])
            self._recalled.add(pa.table(columns, schema=RECALLED))

    def changes(self, rows: pa.Table, scope: str | None) -> Iterator[pa.RecordBatch]:
        """Return the key, value and partition of each record to write, and take them as written.

        `rows` replace the rows that meet the condition `scope`, or else all. After a duplicate key,
        nothing has changed.
        """
        if scope is None:
            return self._replace(rows, removed=None)
        # This scans the result once. Reading the rows and removing them later would scan it twice.
        removed = self._written.remove_where(scope)
        try:
            return self._replace(rows, removed=removed)
        except DuplicateKey:
            self._written.add(removed)
            raise

    def _replace(self, rows: pa.Table, *, removed: pa.Table | None) -> Iterator[pa.RecordBatch]:
        """Store `rows` in place of the rows that were just `removed`, or else in place of all."""
        old, places = self._compare(rows, removed)
        is_new = places < 0
        kept = places[~is_new]
        fresh_rows = _filtered(rows, is_new)
        fresh = pa.Table.from_batches(self._encoded(fresh_rows), ENCODED)
        before = pc.index_in(fresh[ROW_ID], old[ROW_ID])

        keys = [*old[ROW_ID].take(kept).chunks, *fresh[ROW_ID].chunks]
        # A row outside the scope may have the same encoded key.
        if removed is not None and before.null_count:
            added = fresh[ROW_ID].filter(before.is_null())
            keys += self._written.find([ROW_ID], added)[ROW_ID].cast(pa.binary()).chunks
        all_keys = pa.chunked_array(keys, pa.binary())
        refuse_duplicate_keys(all_keys, "the view", self._warn, self._after_edit)
        if len(rows) > BATCH_ROWS:  # DuckDB can't reuse the memory that Arrow has freed.
            pa.default_memory_pool().release_unused()

        is_replaced = np.ones(len(old), bool)
        is_replaced[kept] = False
        if removed is None and rows.schema == self._schema:
            self._written.remove(old[ROW_ID].filter(is_replaced))
        elif removed is not None and len(kept):
            self._written.add(removed.take(kept))
        self._store(fresh_rows, fresh)

        is_gone = is_replaced.copy()
        is_gone[before.drop_null().to_numpy()] = False
        gone = old.filter(is_gone)
        tombstones = gone.append_column("value", pa.nulls(len(gone), pa.binary()))
        differs = pc.not_equal(fresh["digest"], old["digest"].take(before)).fill_null(True)
        records = pa.concat_tables([tombstones, _filtered(fresh, differs.to_numpy())])
        return map(self._with_partitions, filter(len, records.to_batches(BATCH_ROWS)))

    def _compare(self, rows: pa.Table, removed: pa.Table | None) -> tuple[pa.Table, np.ndarray]:
        """Return the old records, and for each row the index of an equal old one, or -1."""
        places = np.full(len(rows), -1)
        if removed is not None:
            old = removed
        elif self._schema is None:
            old = self._recalled.select(WRITTEN.names, "digest is not null")
        else:
            old = self._written.select(self._written.schema.names)
        if rows.schema == self._schema:
            with machine_errors():
                places = places_in(self._database, old.drop_columns(WRITTEN.names), rows)
        return old.select(WRITTEN.names).cast(WRITTEN), places

    def _encoded(self, rows: pa.Table) -> Iterator[pa.RecordBatch]:
        for start in range(0, len(rows), BATCH_ROWS):
            keys, values = self._encode(rows[start : start + BATCH_ROWS])
            yield pa.record_batch([keys, _digests(values), values], schema=ENCODED)

    def _store(self, rows: pa.Table, encoded: pa.Table) -> None:
        columns = [*rows.columns, *encoded.select(WRITTEN.names).columns]
        written = pa.table(columns, [*numbered_names(rows.num_columns), *WRITTEN.names])
        if rows.schema != self._schema:
            self._schema = rows.schema
            self._written.reset(written.schema)
            if not self._has_partitions:
                self._recalled.reset(RECALLED)
        self._written.add(written)

    def _with_partitions(self, records: pa.RecordBatch) -> pa.RecordBatch:
        """Add the partition in which each key already is. The target may have got more since."""
        keys = records[ROW_ID]
        numbers = np.full(len(records), ANY_PARTITION)
        if len(self._recalled):
            known = self._recalled.find([ROW_ID, "partition"], keys)
            found = known["partition"].take(pc.index_in(keys, known[ROW_ID]))
            numbers = found.fill_null(ANY_PARTITION).to_numpy()
        return pa.record_batch({"key": keys, "value": records["value"], "partition": numbers})


def _filtered(rows: pa.Table, is_kept: np.ndarray) -> pa.Table:
    """Avoid a copy of the first result, in which all rows are new."""
    return rows if is_kept.all() else rows.filter(is_kept)


def _digests(values: list[bytes | None]) -> list[bytes | None]:
    return [
        None if each is None else blake2b(each, digest_size=DIGEST_BYTES).digest()
        for each in values
    ]
