"""Limits how many connections of a broker have a receive buffer of 64 KiB.

A connection begins with a buffer of 4 KiB, which is enough for heartbeats and most commits. When it
has filled that, it borrows one of 64 KiB, and keeps it until it is idle and another connection
needs it. Without one, each request of more than 4 KiB takes its memory from the budget, before the
rest of it is read: see request_memory.py.

Producers get only half of the buffers. So other requests do not wait, however many producers stall.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, Protocol

from raftlog.base.protocol.frames import RECEIVE_BUFFER_BYTES

PRODUCERS_SHARE: Final = 4  # Their buffers have this fraction of the budget, and come on top of it.
PRODUCERS_COUNT_MIN: Final = 64
# A producer gets the buffer of a connection that has received nothing for this long. Handing a
# buffer over after each request would cost more than taking memory from the budget.
IDLE_S: Final = 1.0
# How many borrowers are asked for their buffer, for a producer and for another request.
ASKED_FOR_PRODUCER_MAX: Final = 4
ASKED_MAX: Final = 512


class Borrower(Protocol):
    """The part of RequestMemory that is used here."""

    def return_borrowed(self, *, idle_s_min: float) -> bool:
        """Free the buffer and return True, if it is empty and has been unused for this long."""


class ReceiveBuffers:
    """The connections that have a buffer of RECEIVE_BUFFER_BYTES."""

    def __init__(self) -> None:
        self._producers_count_max = PRODUCERS_COUNT_MIN
        self._borrowers: OrderedDict[Borrower, None] = OrderedDict()  # The next to be asked first.

    def __len__(self) -> int:
        return len(self._borrowers)

    def follow_budget(self, budget_bytes: int) -> None:
        count = budget_bytes // PRODUCERS_SHARE // RECEIVE_BUFFER_BYTES
        self._producers_count_max = max(count, PRODUCERS_COUNT_MIN)

    def lend(self, borrower: Borrower, *, is_producer: bool) -> bool:
        """Return True if the borrower may have a buffer from now on."""
        count_max = self._producers_count_max if is_producer else 2 * self._producers_count_max
        if len(self._borrowers) >= count_max:
            if is_producer:
                self._take_one_back(asked_max=ASKED_FOR_PRODUCER_MAX, idle_s_min=IDLE_S)
            else:
                self._take_one_back(asked_max=ASKED_MAX, idle_s_min=0)
        if len(self._borrowers) >= count_max:
            return False
        self._borrowers[borrower] = None
        return True

    def forget(self, borrower: Borrower) -> None:
        """Note that a connection is closed."""
        self._borrowers.pop(borrower, None)

    def _take_one_back(self, *, asked_max: int, idle_s_min: float) -> None:
        for _ in range(min(asked_max, len(self._borrowers))):
            borrower = next(iter(self._borrowers))
            if borrower.return_borrowed(idle_s_min=idle_s_min):
                del self._borrowers[borrower]
                return
            self._borrowers.move_to_end(borrower)
