"""Tells which batches of a Fetch response a reader of committed records leaves out."""

from __future__ import annotations

from collections.abc import Sequence

from raftlog.base.protocol.batches import CONTROL, TRANSACTIONAL, BatchHeader


class Aborts:
    """Follows the aborted transactions through the batches of a response."""

    def __init__(self, aborted: Sequence[tuple[int, int]]) -> None:
        """`aborted` has the first offset and the producer id of each aborted transaction."""
        self._later = sorted(aborted, reverse=True)  # The next one to begin is at the end.
        self._producers: set[int] = set()  # Those that are within an aborted transaction.

    def is_hidden(self, header: BatchHeader) -> bool:
        """True for a marker and for an aborted batch. Call this for each batch, in their order."""
        later = self._later
        while later and later[-1][0] < header.end_offset:
            _, producer_id = later.pop()
            self._producers.add(producer_id)
        if header.attributes & CONTROL:  # The marker ends the producer's transaction.
            self._producers.discard(header.producer_id)
            return True
        return bool(header.attributes & TRANSACTIONAL) and header.producer_id in self._producers
