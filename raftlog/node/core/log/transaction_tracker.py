"""Follows the transactions of a log while compaction reads its batches."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from raftlog.base.ids import Offset, ProducerId
from raftlog.base.protocol.batches import BatchHeader
from raftlog.node.core.log.transactions import AbortedTransaction


class TransactionTracker:
    """Tracks which transactions were aborted, and which still have a batch in the log.

    The caller passes the transactional batches in offset order.
    """

    def __init__(self) -> None:
        self._expected: deque[AbortedTransaction] = deque()  # By their first offsets.
        # Transactions that have begun, but not ended.
        self._aborted: dict[ProducerId, AbortedTransaction] = {}
        self._with_batches: set[ProducerId] = set()

    def expect(self, aborted: Iterable[AbortedTransaction]) -> None:
        """Add the aborted transactions of the next segment.

        They may include transactions that began in an earlier segment.
        """
        self._expected = deque(sorted(aborted, key=lambda transaction: transaction.first_offset))

    def _advance(self, offset: Offset) -> None:
        expected = self._expected
        while expected and expected[0].first_offset <= offset:
            transaction = expected.popleft()
            self._aborted[transaction.producer_id] = transaction

    def is_aborted(self, header: BatchHeader) -> bool:
        """Return whether the transaction of this batch was aborted."""
        self._advance(header.last_offset)
        self._with_batches.add(header.producer_id)
        return header.producer_id in self._aborted

    def end(self, header: BatchHeader) -> tuple[bool, AbortedTransaction | None]:
        """Note an end marker.

        Return whether its transaction has a batch left, and the transaction if it was aborted.
        """
        self._advance(header.last_offset)
        has_batches = header.producer_id in self._with_batches
        self._with_batches.discard(header.producer_id)
        return has_batches, self._aborted.pop(header.producer_id, None)
