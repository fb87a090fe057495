"""Commits to the table of bad records, which may be ahead of the main table after a crash."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.base.text.passwords import secret_filter
from raftlog.pipelines.tables.columns import ERROR, OFFSET, PARTITION

from ..stores.layout import Layout
from ..stores.store import TOPIC_ID, State, Store

# The prefix for the topic id of a bad record whose offset is reused.
REPLACED: Final = "replaced:"


def commit_bad(
    errors: Store,
    bad: pa.Table,
    topic_id: str,
    read_offsets: Mapping[int, int],
    read_epochs: Mapping[int, int],
) -> None:
    """Add the bad records before `read_offsets`, and create the table if needed.

    Raises Overtaken.
    """
    # A commit that creates a table has no rows.
    if errors.state is None:
        errors.commit(State(topic_id, {}, Layout()), bad[:0])
    before = errors.state
    assert before is not None
    # This table may be ahead of the main table. It then keeps its offsets and their epochs.
    offsets = dict(before.offsets)
    for partition, offset in read_offsets.items():
        offsets[partition] = max(offsets.get(partition, 0), offset)
    kept_epochs = {n: each for n, each in before.epochs.items() if before.offsets[n] == offsets[n]}
    state = State(
        topic_id,
        offsets,
        Layout(),
        bad_count=before.bad_count + len(bad),
        repaired_count=before.repaired_count,
        epochs=kept_epochs
        | {n: each for n, each in read_epochs.items() if read_offsets[n] == offsets[n]},
        open_from=_open_from(before, bad, topic_id),
    )
    errors.commit(state, _without_secrets(bad))


def _without_secrets(bad: pa.Table) -> pa.Table:
    """A reason may quote the error of a database or a registry."""
    if not len(bad):
        return bad
    hide = cache(secret_filter())
    reasons = [reason and hide(reason) for reason in bad[ERROR].to_pylist()]
    return bad.set_column(bad.column_names.index(ERROR), ERROR, pa.array(reasons, pa.string()))


def _open_from(before: State, bad: pa.Table, topic_id: str) -> dict[int, int]:
    """Return the offsets that divide the records of earlier releases from all later ones."""
    starts = dict(before.offsets if before.open_from is None else before.open_from)
    # After a rebuild or a truncation, a new record can have an earlier offset. It must count.
    own = bad.filter(pc.equal(bad[TOPIC_ID], topic_id))
    for partition, start in starts.items():
        offsets = own[OFFSET].to_numpy()[own[PARTITION].to_numpy() == partition]
        starts[partition] = int(offsets.min(initial=start))
    return {partition: start for partition, start in starts.items() if start}


def find_bad_ahead(
    errors: Store, topic_id: str, read_offsets: Mapping[int, int]
) -> dict[int, np.ndarray]:
    """Return the offsets of the committed bad records that the sink will read again."""
    found = {}
    ends = errors.state.offsets if errors.state else {}
    for partition, end in ends.items():
        start = read_offsets.get(partition, 0)
        if end > start:
            offsets = errors.offsets_from(topic_id, partition=partition, start=start)
            found[partition] = offsets.to_numpy()
    return found


def retire_bad_records(errors: Store, topic_id: str, cuts: Mapping[int, int]) -> None:
    """Give another topic id to the bad records from these offsets on. Raises Overtaken.

    Otherwise the sink would skip the new records with those offsets as already copied.
    """
    if errors.state is None:
        return
    known = errors.state.offsets
    if ends := {n: end for n, end in cuts.items() if end < known.get(n, 0)}:
        epochs = {n: epoch for n, epoch in errors.state.epochs.items() if n not in ends}
        state = errors.state._replace(topic_id=topic_id, offsets={**known, **ends}, epochs=epochs)
        reused = {n: range(end, known[n]) for n, end in ends.items()}
        errors.rewrite(
            state, partial(_with_id, errors, reused, old=topic_id, new=REPLACED + topic_id)
        )


def move_bad_records(errors: Store) -> None:
    """Give the new id to the bad records that a mirror has copied. Raises Overtaken."""
    if (moved := errors.moved) is not None and (state := errors.state) is not None:
        offsets = {n: min(end, moved.ends.get(n, 0)) for n, end in state.offsets.items()}
        copied = {n: range(end) for n, end in moved.ends.items()}
        convert = partial(_with_id, errors, copied, old=moved.topic_id, new=str(state.topic_id))
        errors.rewrite(state._replace(offsets=offsets), convert)


def _with_id(
    errors: Store, offsets: Mapping[int, range], rows: pa.Table, *, old: str, new: str
) -> pa.Table:
    is_chosen = errors.are_at(offsets, rows) & pc.equal(rows[TOPIC_ID], old).to_numpy()
    ids = pc.if_else(is_chosen, new, rows[TOPIC_ID])
    field = rows.schema.field(TOPIC_ID)
    return rows.set_column(rows.schema.get_field_index(TOPIC_ID), field, ids.cast(field.type))
