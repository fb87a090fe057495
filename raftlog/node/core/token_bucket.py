"""A token bucket rate limiter.

A caller may take more tokens than the bucket has. It must then wait until the debt is repaid.
"""

from __future__ import annotations

import math


class TokenBucket:
    """A bucket that gains `rate` tokens per second, and holds at most `rate * burst_s`.

    It starts full. Times are monotonic.
    """

    __slots__ = ("_balance", "_debt_max", "_filled_ms", "burst", "rate")

    def __init__(
        self, rate: float, *, burst_s: float, now_ms: int, debt_s: float = math.inf
    ) -> None:
        """`debt_s` is the longest time to wait. A larger debt is forgotten."""
        self.rate = rate
        self.burst = rate * burst_s
        self._debt_max = rate * debt_s
        self._balance = self.burst
        self._filled_ms = now_ms

    def take(self, tokens: float, *, now_ms: int) -> None:
        self._fill(now_ms)
        self._balance = max(self._balance - tokens, -self._debt_max)

    def wait_ms(self, *, now_ms: int) -> int:
        """Return the time until the debt is paid, 0 if there is none. The rate must not be 0."""
        self._fill(now_ms)
        return 0 if self._balance >= 0 else int(-self._balance * 1000 / self.rate) + 1

    def _fill(self, now_ms: int) -> None:
        passed_ms = max(now_ms - self._filled_ms, 0)
        self._filled_ms = now_ms
        self._balance = min(self._balance + self.rate * passed_ms / 1000, self.burst)
