"""Limits the bytes per second that are replicated to out-of-sync replicas. Source: KIP-73.

The limit is a token bucket. Its balance grows at the configured rate, up to the bytes of BURST_MS.
Each response is subtracted from it, and nothing is sent while it is negative. So a single response
may be large, but the average rate is right.

This differs from Kafka in two ways. Kafka measures over eleven seconds, so it sends a burst and
then pauses for longer, and clients' writes would wait for that burst. Kafka also counts the traffic
of in-sync replicas, so that busy partitions may never catch up.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftlog.base.ids import NodeId
from raftlog.node.core.token_bucket import TokenBucket

UNBOUNDED_BYTES_PER_S: Final = 2**63 - 1  # Kafka's default rate.
BURST_MS: Final = 50
PAUSE_MS_MAX: Final = 1000  # A higher rate has an effect within this time.
ALL_REPLICAS: Final = "*"


class Throttle:
    """The token bucket of one replication quota.

    The rate UNBOUNDED_BYTES_PER_S means no limit, and 0 stops replication. Times are monotonic.
    """

    def __init__(self, rate_bytes_per_s: int, *, now_ms: int) -> None:
        self._bucket = TokenBucket(rate_bytes_per_s, burst_s=BURST_MS / 1000, now_ms=now_ms)

    def set_rate(self, rate_bytes_per_s: int, *, now_ms: int) -> None:
        """Set the rate. A new rate begins with a full balance."""
        if rate_bytes_per_s != self._bucket.rate:
            self._bucket = TokenBucket(rate_bytes_per_s, burst_s=BURST_MS / 1000, now_ms=now_ms)

    @property
    def is_on(self) -> bool:
        return self._bucket.rate != UNBOUNDED_BYTES_PER_S

    def record(self, size_bytes: int, *, now_ms: int) -> None:
        """Subtract bytes that were sent or received."""
        if self.is_on:
            self._bucket.take(size_bytes, now_ms=now_ms)

    def pause_ms(self, *, now_ms: int) -> int:
        """Return how long to wait before the next response, at most PAUSE_MS_MAX.

        The caller asks again after the pause.
        """
        if not self.is_on:
            return 0
        if not self._bucket.rate:
            return PAUSE_MS_MAX
        return min(self._bucket.wait_ms(now_ms=now_ms), PAUSE_MS_MAX)


def is_throttled(replicas: Sequence[str], partition: int, node_id: NodeId) -> bool:
    """True if a topic's list of throttled replicas has this replica.

    Each entry of `replicas` is `partition:broker`, or `*` for all.
    """
    return ALL_REPLICAS in replicas or f"{partition}:{node_id}" in replicas
