"""Collects the aborted transactions that a replay finds, even in a log that lacks batches.

A missing batch may be a transaction marker. The replay can't see it, so it would forget an abort,
or would merge two transactions of a producer. So for a transaction that touches missing offsets,
the existing index entry is kept. It was written when the batches were still there.
"""

from __future__ import annotations

from collections import defaultdict

from raftlog.base.ids import Offset
from raftlog.node.core.log.transactions import AbortedTransaction
from raftlog.node.storage.segments.indexes import AbortedIndex
from raftlog.node.storage.segments.segment import Segment


class ReplayedAborts:
    """The new index of each segment. Use it for one replay, in the order of the offsets."""

    def __init__(self) -> None:
        self._indexes: defaultdict[Segment, AbortedIndex] = defaultdict(AbortedIndex)
        self._missing_end_offset: Offset = 0  # The end of the last missing offsets so far.

    def note_missing(self, segment: Segment, offsets: range) -> None:
        """Keep the known transactions whose abort markers were among these offsets."""
        self._missing_end_offset = offsets.stop
        for known in segment.aborted.ending_in(offsets):
            self._indexes[segment].append(known)

    def add(self, segment: Segment, replayed: AbortedTransaction) -> None:
        """Add a transaction whose abort marker the replay has read."""
        known = segment.aborted.ending_at(replayed.last_offset)
        spans_missing = replayed.first_offset < self._missing_end_offset
        if spans_missing and known is not None and known.producer_id == replayed.producer_id:
            self._indexes[segment].append(known)
        else:
            self._indexes[segment].append(replayed)

    def write_to(self, segment: Segment) -> None:
        """Replace the index of a segment if it differs. This does not sync. Raises StorageError."""
        replayed = self._indexes[segment]
        if replayed.checksum() != segment.aborted.checksum():
            segment.adopt_aborted(replayed)
            segment.write_indexes()
