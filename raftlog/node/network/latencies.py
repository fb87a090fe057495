"""How many requests of each API a listener has answered, and how long each took."""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

BUCKETS_S: Final = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
)


class Latency:
    """A histogram of the response times of one API.

    `counts` has one entry for each of BUCKETS_S, and a last one for longer times.
    """

    __slots__ = ("counts", "general_count", "total_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BUCKETS_S) + 1)
        self.total_s = 0.0
        self.general_count = 0  # The requests that no fast path has taken.


class Latencies(dict[int, Latency]):
    """The histogram of each API, by API key."""

    def add(self, api_key: int, seconds: float) -> None:
        latency = self[api_key]
        latency.counts[0 if seconds <= BUCKETS_S[0] else bisect_left(BUCKETS_S, seconds)] += 1
        latency.total_s += seconds

    def __missing__(self, api_key: int) -> Latency:
        latency = self[api_key] = Latency()
        return latency
