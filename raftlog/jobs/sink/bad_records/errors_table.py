"""Commits to the table of bad records, which may be ahead of the main table after a crash."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import pyarrow as pa

from ..stores.layout import Layout
from ..stores.store import State, Store
from ..source.truncations import Truncations, positions_of


def commit_bad(
    errors: Store,
    bad: pa.Table,
    topic_id: str,
    read_offsets: Mapping[int, int],
    truncations: Truncations,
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
    kept_epochs = {
        partition: each.epoch
        for partition, each in positions_of(before).items()
        if each.offset == offsets[partition]
    }
    state = State(
        topic_id,
        offsets,
        Layout(),
        bad_count=before.bad_count + len(bad),
        repaired_count=before.repaired_count,
        epochs=kept_epochs | truncations.epochs_at(offsets),
    )
    errors.commit(state, bad)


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
