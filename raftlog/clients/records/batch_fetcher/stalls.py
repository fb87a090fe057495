"""Finds partitions whose leader sends no records although it has some.

That happens when the length of a batch is damaged. But a response may also lack a partition's
records because other partitions have filled it. To tell the two apart, a partition that has waited
for a while is fetched alone.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from raftlog.base.ids import TopicPartition

from .broker_threads import Address

# A partition waits this long before it is fetched alone. A broker gets at most one such Fetch in
# this time.
STALL_S: Final = 5.0


class Stalls:
    """The partitions that wait for records. All times are monotonic seconds."""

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
        """Return the partition to fetch alone from a broker, or None to fetch all its `keys`."""
        if address in self._alone_s and now_s - self._alone_s[address] < STALL_S:
            return None
        longest = next((key for key in self._since_s if key in keys), None)
        if longest is None or not self.is_stalled(longest, now_s):
            return None
        self._alone_s[address] = now_s
        return longest
