"""How much bulk data, entries and parts of snapshots, is sent to a voter before it responds.

A heartbeat waits behind everything that was sent before it on the same connection. If it comes too
late, the voter assumes that the leader is dead. So the bytes in flight are limited by a window. It
adapts to what the link can carry in a small part of the election timeout.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from msgspec import Struct

WINDOW_BYTES_FIRST: Final = 4 * 1024
WINDOW_BYTES_MIN: Final = 2 * 1024
WINDOW_BYTES_MAX: Final = 8 * 1024 * 1024
# A message of this size takes no time on the link: its response shows the latency of the network
# and the voter's disk.
SMALL_BYTES: Final = 1024


class _Sent(Struct, frozen=True):
    index: int
    size_bytes: int
    in_flight_bytes: int  # All bytes in flight when this message was sent, including its own.
    at_s: float


class Pace:
    """The flow control window for one voter, and the bulk data in flight to it.

    The index of a message is that of the last entry in it.
    """

    def __init__(self, *, delay_s_max: float) -> None:
        self._delay_s_max = delay_s_max
        self._sent: deque[_Sent] = deque()
        self._in_flight_bytes = 0
        self._latency_s: float | None = None
        self.window_bytes = WINDOW_BYTES_FIRST

    @property
    def is_idle(self) -> bool:
        return not self._sent

    @property
    def room_bytes(self) -> int:
        """The number of bytes that may be sent now."""
        return max(self.window_bytes - self._in_flight_bytes, 0)

    def sent(self, index: int, size_bytes: int, now_s: float) -> None:
        self._in_flight_bytes += size_bytes
        self._sent.append(_Sent(index, size_bytes, self._in_flight_bytes, now_s))

    def answered(self, index: int, now_s: float) -> None:
        """Note that the voter has received everything up to `index`."""
        if not self._sent or self._sent[0].index > index:
            return
        first = self._sent[0]
        while self._sent and self._sent[0].index <= index:
            self._in_flight_bytes -= self._sent.popleft().size_bytes
        self._adapt(first, now_s - first.at_s)

    def forget(self) -> None:
        """Forget the data in flight, because the voter will not respond to it."""
        self._sent.clear()
        self._in_flight_bytes = 0

    def _adapt(self, sent: _Sent, taken_s: float) -> None:
        """Update the latency estimate or the window from the round-trip time of one message."""
        if sent.in_flight_bytes <= SMALL_BYTES:
            # The estimate falls at once but rises slowly: a small message may wait behind others.
            before_s = taken_s if self._latency_s is None else self._latency_s
            self._latency_s = min(
                taken_s, before_s + (taken_s - before_s) / 8, 2 * self._delay_s_max
            )
            return

        # Shrink the window if the data took too long. Double it if the data was fast, and filled at
        # least half of the window.
        delay_s = taken_s - (self._latency_s or 0.0)
        if delay_s > self._delay_s_max:
            fitting_bytes = int(sent.in_flight_bytes * self._delay_s_max / delay_s)
            self.window_bytes = min(self.window_bytes, max(fitting_bytes, WINDOW_BYTES_MIN))
        elif delay_s < self._delay_s_max / 2 and 2 * sent.in_flight_bytes >= self.window_bytes:
            self.window_bytes = min(2 * self.window_bytes, WINDOW_BYTES_MAX)
