"""Lets a table continue in the mirror of its topic, which has the same offsets and another id.

`Store.load` finds the offsets under the earlier id, and the next commit stores them under the new
one. Two things are left: the table may be ahead of the mirror, and each bad record names its topic.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.tables.columns import OFFSET, PARTITION

from ..stores.store import TOPIC_ID, Store
from .truncations import Truncation


def not_moved(store: Store, topic: str) -> list[Truncation]:
    """Return the partitions of which a loaded table has records that the mirror has not copied."""
    if store.moved is None or store.state is None:
        return []
    found = []
    ahead = {partition: last.offset + 1 for partition, last in store.state.records_ahead.items()}
    for partition, offset in {**store.state.offsets, **ahead}.items():
        if (end := store.moved.ends.get(partition, 0)) < offset:
            problem = (
                f"{topic}-{partition}: the table has the offsets {end} to {offset - 1}, "
                "but the mirror has not copied these records to this cluster"
            )
            found.append(Truncation(partition, end, problem))
    return found


def move_bad_records(errors: Store) -> None:
    """Give the new id to the bad records that the mirror has copied. Raises Overtaken."""
    moved = errors.moved
    state = errors.state
    if moved is None or state is None:
        return

    def with_new_id(rows: pa.Table) -> pa.Table:
        partitions = rows[errors.column_name(PARTITION)].to_pylist()
        ends = np.array([moved.ends.get(partition, 0) for partition in partitions], np.int64)
        is_copied = rows[OFFSET].to_numpy() < ends
        is_moved = is_copied & pc.equal(rows[TOPIC_ID], moved.topic_id).to_numpy()
        ids = pc.if_else(is_moved, state.topic_id, rows[TOPIC_ID])
        field = rows.schema.field(TOPIC_ID)
        return rows.set_column(rows.schema.get_field_index(TOPIC_ID), field, ids.cast(field.type))

    offsets = {each: min(end, moved.ends.get(each, 0)) for each, end in state.offsets.items()}
    errors.rewrite(state._replace(offsets=offsets), with_new_id)
