"""Finds partitions whose leader sends no records although it has some, as it does at a damaged
length.

A response may also lack them because other partitions have filled it. So a partition that has
waited for a while is fetched alone.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftlog.ids import TopicPartition

from .broker_threads import Address

# A partition waits this long before it is fetched alone, and a broker between two such fetches.
STALL_S: Final = 5.0


class Stalls:
    """All times are monotonic seconds."""

    def __init__(self) -> None:
        # The partition that has waited longest comes first.
        self._since_s: dict[TopicPartition, float] = {}
        self._alone_s: dict[Address, float] = {}

    def begin(self, key: TopicPartition, now_s: float) -> None:
        """Note that a partition is not at its end, and got no records."""
        self._since_s.setdefault(key, now_s)

    def end(self, key: TopicPartition) -> None:
        self._since_s.pop(key, None)

    def is_stalled(self, key: TopicPartition, now_s: float) -> bool:
        return key in self._since_s and now_s - self._since_s[key] >= STALL_S

    def to_fetch_alone(
        self, address: Address, keys: Collection[TopicPartition], now_s: float
    ) -> TopicPartition | None:
        """Return the only partition for the next request to a broker, or None if that is for all
        its `keys`.
        """
        if address in self._alone_s and now_s - self._alone_s[address] < STALL_S:
            return None
        longest = next((key for key in self._since_s if key in keys), None)
        if longest is None or not self.is_stalled(longest, now_s):
            return None
        self._alone_s[address] = now_s
        return longest
