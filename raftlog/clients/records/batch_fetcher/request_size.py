"""Fits the size of requests to the speed of a link."""

from __future__ import annotations

from typing import Final

BYTES_MIN: Final = 16 * 1024
BYTES_FIRST: Final = 64 * 1024
BYTES_MAX: Final = 4 * 1024 * 1024
FAST_S: Final = 1.0
SLOW_S: Final = 4.0


class RequestSize:
    """How many bytes of records a request or its response may have.

    A link with a long delay needs large requests to be full. On a slow link, a large request would
    never arrive before its timeout.
    """

    def __init__(self, *, bytes_per_s_max: int | None = None) -> None:
        # With a limited rate, one request has the bytes of about a second.
        self._limit_bytes = min(max(bytes_per_s_max or BYTES_MAX, BYTES_MIN), BYTES_MAX)
        self.bytes_max = min(BYTES_FIRST, self._limit_bytes)

    def took(self, duration_s: float, *, size_bytes: int) -> None:
        """Note how long a request has taken, whether it has succeeded or not."""
        if duration_s > SLOW_S:
            self.bytes_max = max(self.bytes_max // 4, BYTES_MIN)
        elif duration_s < FAST_S and size_bytes > self.bytes_max // 2:
            self.bytes_max = min(2 * self.bytes_max, self._limit_bytes)
