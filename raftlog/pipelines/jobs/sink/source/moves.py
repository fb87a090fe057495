"""Lets a table continue in the mirror of its topic, which has the same offsets and another id.

`Store.load` finds the offsets under the earlier id, and the next commit stores them under the new
one. But the table may be ahead of the mirror.
"""

from __future__ import annotations

from raftlog.base.ids import TopicPartition
from raftlog.pipelines.job_state.positions import Loss, Position, Source, check

from ..stores.store import Store


def not_moved(store: Store, topic: str) -> dict[int, Loss]:
    """Return the partitions of which a loaded table has records that the mirror has not copied."""
    if store.moved is None or store.state is None:
        return {}
    losses = {}
    ahead = {partition: last.offset + 1 for partition, last in store.state.records_ahead.items()}
    for partition, offset in {**store.state.offsets, **ahead}.items():
        end = store.moved.ends.get(partition, 0)
        source = Source(TopicPartition(topic, partition), range(end), store.state.topic_id, end)
        if isinstance(verdict := check(Position(offset, store.moved.topic_id), source), Loss):
            losses[partition] = verdict
    return losses
