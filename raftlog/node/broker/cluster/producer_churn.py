"""Counts the producer ids that each client takes, so that `doctor` can name a wasteful one.

A client that creates a producer for each request leaves a producer id in each partition that it
writes to. Brokers keep all of them for `producer.id.expiration.ms`.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from raftlog.base.environment import Clock
from raftlog.base.protocol.health_report import (
    NAME_CHARACTERS_MAX,
    NEW_IDS_WINDOW_MS,
    TAKERS_MAX,
    IdTaker,
)

CLIENTS_MAX: Final = 1000  # In each half of the window. Then the rarer half of them is dropped.
IDS_MIN: Final = 5  # A client with fewer is not reported.


class ProducerChurn:
    """The ids that clients have taken in the current half of the window, and in the half before."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._half = 0
        self._current = Counter[tuple[str, str]]()
        self._former = Counter[tuple[str, str]]()

    def note(self, client_id: str, host: str) -> None:
        self._advance()
        if len(self._current) >= CLIENTS_MAX:
            self._current = Counter(dict(self._current.most_common(CLIENTS_MAX // 2)))
        # A client may number its producers, as Java's "producer-17" does, so numbers do not count.
        name = client_id[:NAME_CHARACTERS_MAX]
        stem = name.rstrip("0123456789")
        self._current[name if stem == name else f"{stem}*", host] += 1

    def takers(self) -> tuple[IdTaker, ...]:
        """Return the clients that have taken the most ids."""
        self._advance()
        return tuple(
            IdTaker(client_id, host, count)
            for (client_id, host), count in (self._former + self._current).most_common(TAKERS_MAX)
            if count >= IDS_MIN
        )

    def _advance(self) -> None:
        half = self._clock.expiry_ms() // (NEW_IDS_WINDOW_MS // 2)
        if half != self._half:
            self._former = self._current if half == self._half + 1 else Counter()
            self._current = Counter()
            self._half = half
