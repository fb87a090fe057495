"""Measures for how much of the time a cluster's quotas hold up a client (KIP-219)."""

from __future__ import annotations

import math
import threading
from typing import Final

WINDOW_S: Final = 120.0


class ThrottledTime:
    """The throttle times of one kind of request. Threads may share it.

    Connections wait side by side, so times that overlap count once.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._end_s = -math.inf
        self._waits_s: dict[int, float] = {}  # By the second in which they end.

    def note(self, throttle_s: float, *, now_s: float) -> None:
        end_s = now_s + throttle_s
        with self._lock:
            added_s = end_s - max(now_s, self._end_s)
            if added_s <= 0:
                return
            self._end_s = end_s
            if int(end_s) not in self._waits_s:
                self._waits_s = {**self._recent(now_s), int(end_s): 0}
            self._waits_s[int(end_s)] += added_s

    def share(self, *, now_s: float) -> float:
        """Return the throttled part of the last WINDOW_S, from 0 to 1."""
        with self._lock:
            return min(sum(self._recent(now_s).values()) / WINDOW_S, 1)

    def _recent(self, now_s: float) -> dict[int, float]:
        return {end: each for end, each in self._waits_s.items() if end > now_s - WINDOW_S}
