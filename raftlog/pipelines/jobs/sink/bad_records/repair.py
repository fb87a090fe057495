"""Moves bad records into the main table, exactly once.

No commit covers both tables. So each table stores the number of repaired records:
- The main table increases its number in the commit that adds the records. That commit fails if
  another repair committed first.
- The table of bad records takes the same number in the commit that removes the records.
If the main table's number is higher, a repair is unfinished, and its records are in both tables.

`AppendBuilder.repair` therefore takes these steps, and may be killed after any of them:
1. `finish_earlier` removes the records that are in both tables, so that they are not added twice.
2. The sink decodes `records`, and commits those that fit to the main table.
3. `remove` deletes them from the table of bad records.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.pipelines.tables.columns import OFFSET, PARTITION

from ..stores.store import IDENTITY, TOPIC_ID, Store
from .rows import records_of


class Repair:
    """The table of bad records during one repair.

    Both tables must be loaded. The methods raise ClientError and Overtaken.
    """

    def __init__(self, main: Store, errors: Store, topic_id: str) -> None:
        self._main = main
        self._errors = errors
        self._topic_id = topic_id

    def finish_earlier(self) -> None:
        """Remove the bad records that an interrupted repair has added to the main table."""
        assert self._main.state is not None
        assert self._errors.state is not None
        if self._main.state.repaired_count == self._errors.state.repaired_count:
            return
        bad = [_identities(rows) for rows in self._rows([*IDENTITY, TOPIC_ID])]
        parts = map(_identities, self._main.tables(IDENTITY) if bad else ())
        added = [
            rows.join(pa.concat_tables(bad), list(IDENTITY), join_type="left semi")
            for rows in parts
        ]
        self.remove(added)

    def records(self) -> Iterator[pa.RecordBatch]:
        """Yield the bad records of this topic.

        Records at or after the main table's offsets are skipped, because a sink will read them
        again.
        """
        assert self._main.state is not None
        ends = dict(self._main.state.offsets)
        for rows in self._rows(None):
            partitions = rows[PARTITION].to_pylist()
            row_ends = np.array([ends.get(partition, 0) for partition in partitions])
            yield records_of(rows.filter(rows[OFFSET].to_numpy() < row_ends))

    def remove(self, added: Sequence[pa.Table]) -> None:
        """Remove the bad records with these partitions and offsets.

        Call it only after the main table has committed them.
        """
        main = self._main.state
        errors = self._errors.state
        assert main is not None
        assert errors is not None
        if main.repaired_count == errors.repaired_count:
            return
        offsets = _offsets_by_partition(added)
        partition_column = self._errors.column_name(PARTITION)

        def without_added(rows: pa.Table) -> pa.Table:
            is_added = np.zeros(len(rows), bool)
            for partition, added_offsets in offsets.items():
                is_in_partition = rows[partition_column].to_numpy() == partition
                is_added |= is_in_partition & np.isin(rows[OFFSET].to_numpy(), added_offsets)
            is_of_topic = pc.equal(rows[TOPIC_ID], self._topic_id).to_numpy()
            return rows.filter(~(is_added & is_of_topic))

        self._errors.rewrite(
            errors._replace(topic_id=self._topic_id, repaired_count=main.repaired_count),
            without_added,
        )

    def _rows(self, columns: Sequence[str] | None) -> Iterator[pa.Table]:
        """Yield the bad records of this topic id, with the reader's name for `_partition`."""
        names = {self._errors.column_name(PARTITION): PARTITION}
        for rows in self._errors.tables(columns):
            own = rows.filter(pc.equal(rows[TOPIC_ID], self._topic_id))
            if len(own):
                yield own.rename_columns(names)


def _identities(rows: pa.Table) -> pa.Table:
    """Return the first columns, which are IDENTITY.

    A null timestamp becomes -1, because a join does not match nulls.
    """
    columns = rows.columns[: len(IDENTITY)]
    return pa.table([column.cast(pa.int64()).fill_null(-1) for column in columns], list(IDENTITY))


def _offsets_by_partition(added: Sequence[pa.Table]) -> dict[int, np.ndarray]:
    if not added:
        return {}
    rows = pa.concat_tables(added)
    partitions = rows[PARTITION].to_numpy()
    offsets = rows[OFFSET].to_numpy()
    return {
        partition: offsets[partitions == partition] for partition in np.unique(partitions).tolist()
    }
