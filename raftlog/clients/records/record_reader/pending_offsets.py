"""The offsets that a member of a group may commit as soon as its output is delivered."""

from __future__ import annotations

from collections import deque

from raftlog.base.ids import TopicPartition

# An offset and a leader epoch for each partition.
type Positions = dict[TopicPartition, tuple[int, int]]


class PendingOffsets:
    """Offsets in the order in which they were reached, each with the size of the output then.

    Offsets with the same size share an entry, so the capacity of a pipe limits the entries.
    """

    def __init__(self) -> None:
        self._entries: deque[tuple[int, Positions]] = deque()

    def __bool__(self) -> bool:
        return bool(self._entries)

    def add(self, key: TopicPartition, position: tuple[int, int], *, written_bytes: int) -> None:
        if not self._entries or self._entries[-1][0] != written_bytes:
            self._entries.append((written_bytes, {}))
        self._entries[-1][1][key] = position

    def take(self, delivered_bytes: int) -> Positions:
        """Remove and return the latest positions whose records are within the delivered output."""
        positions: Positions = {}
        while self._entries and self._entries[0][0] <= delivered_bytes:
            positions |= self._entries.popleft()[1]
        return positions

    def drop(self, key: TopicPartition) -> None:
        """Forget the offsets of a partition whose log has been replaced."""
        for _, positions in self._entries:
            positions.pop(key, None)

    def clear(self) -> None:
        self._entries.clear()
