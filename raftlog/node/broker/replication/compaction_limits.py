"""Tells the log cleaner what replication allows it to remove."""

from __future__ import annotations

from collections.abc import Callable

from raftlog.base.ids import (
    Offset,
    TopicPartition,
)
from raftlog.node.broker.replication.partitions.hosted import HostedPartitions


class CompactionLimits:
    def __init__(self, hosted: HostedPartitions, *, is_cut_off: Callable[[], bool]) -> None:
        self._hosted = hosted
        self._is_cut_off = is_cut_off

    def stable_offset(self, name: TopicPartition) -> Offset | None:
        """Return the offset up to which the log may be compacted: no truncation goes below it."""
        partition = self._hosted.by_name.get(name)
        if partition is None or partition.offline:
            return None
        # After a start, a transaction can look ended although its marker is not committed. Its
        # records must not replace older ones yet, or readers would find no value for their keys.
        if not partition.log.producers.knows_markers_from(partition.high_watermark):
            return None
        return partition.last_stable_offset

    def is_everywhere(self, name: TopicPartition) -> bool:
        """True if all replicas have the committed records.

        A replica that a reassignment is adding counts too, because it may have fetched older
        records. Return False while this broker is cut off: it does not know the current ISR.
        """
        state = self._hosted.image.partition(name)
        return (
            state is not None and len(state.isr) == len(state.replicas) and not self._is_cut_off()
        )
