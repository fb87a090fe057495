"""A value for each offset of a range.

Neighbours with equal values share one entry, so thousands of offsets need only a few.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator

from raftlog.base.ids import Offset


class Spans[Value]:
    """The values of the offsets from `start` up to `end`.

    `kind_of` returns a number below 256 for each value. The offsets of one kind are counted and
    found without a walk over all entries.
    """

    __slots__ = ("_firsts", "_kind_of", "_kinds", "_values", "counts", "end", "start")

    def __init__(self, start: Offset, kind_of: Callable[[Value], int]) -> None:
        self.start = self.end = start
        # Where each entry begins. It ends where the next one begins.
        self._firsts: list[Offset] = []
        self._values: list[Value] = []
        self._kinds = bytearray()
        self._kind_of = kind_of
        self.counts: defaultdict[int, int] = defaultdict(int)  # The offsets of each kind.

    def __len__(self) -> int:
        """Return the number of entries."""
        return len(self._firsts)

    def between(self, first: Offset, end: Offset) -> Iterator[tuple[Offset, Offset, Value]]:
        """Yield the first offset, the end and the value of each entry, from `first` up to `end`.

        The caller must not change the spans while it iterates.
        """
        first = max(first, self.start)
        end = min(end, self.end)
        if first >= end:
            return
        firsts = self._firsts
        values = self._values
        index = bisect_right(firsts, first) - 1
        count = len(firsts)
        while first < end:
            next_first = firsts[index + 1] if index + 1 < count else self.end
            yield first, min(next_first, end), values[index]
            first = next_first
            index += 1

    def __iter__(self) -> Iterator[tuple[Offset, Offset, Value]]:
        return self.between(self.start, self.end)

    def of_kind(self, kind: int) -> Iterator[tuple[Offset, Offset, Value]]:
        """Yield the entries of one kind, as `between` does."""
        index = -1
        while (index := self._kinds.find(kind, index + 1)) >= 0:
            yield self._firsts[index], self._end_of(index), self._values[index]

    def extend(self, end: Offset, value: Value) -> None:
        """Add the offsets up to `end`."""
        if end <= self.end:
            return
        kind = self._kind_of(value)
        if not self._values or self._values[-1] != value:
            self._firsts.append(self.end)
            self._values.append(value)
            self._kinds.append(kind)
        self.counts[kind] += end - self.end
        self.end = end

    def set(self, first: Offset, end: Offset, value: Value) -> None:
        self.change(first, end, lambda _: value)

    def change(self, first: Offset, end: Offset, change: Callable[[Value], Value]) -> None:
        """Replace the values from `first` up to `end` by what `change` returns for each."""
        first = max(first, self.start)
        end = min(end, self.end)
        if first >= end:
            return
        low = self._cut(first)
        high = self._cut(end)
        firsts = self._firsts
        values = self._values
        new_firsts: list[Offset] = []
        new_values: list[Value] = []
        new_kinds = bytearray()
        # Merge neighbours that get equal values. `before` has the previous entry's value, if any.
        before: tuple[Value, ...] = (values[low - 1],) if low else ()
        for index in range(low, high):
            value = change(values[index])
            kind = self._kind_of(value)
            count = self._end_of(index) - firsts[index]
            self.counts[self._kinds[index]] -= count
            self.counts[kind] += count
            if before != (value,):
                new_firsts.append(firsts[index])
                new_values.append(value)
                new_kinds.append(kind)
                before = (value,)
        if high < len(values) and before == (values[high],):
            high += 1
        firsts[low:high] = new_firsts
        values[low:high] = new_values
        self._kinds[low:high] = new_kinds

    def forget_before(self, start: Offset) -> None:
        """Remove the offsets below `start`.

        If that is all of them, the range is empty and begins there.
        """
        if start <= self.start:
            return
        self._remove(0, self._cut(start))
        self.start = start
        self.end = max(self.end, start)

    def forget_from(self, end: Offset) -> None:
        """Remove the offsets from `end` on."""
        if end >= self.end:
            return
        end = max(end, self.start)
        index = self._cut(end)
        self._remove(index, len(self._firsts))
        self.end = end

    def _remove(self, low: int, high: int) -> None:
        for index in range(low, high):
            self.counts[self._kinds[index]] -= self._end_of(index) - self._firsts[index]
        del self._firsts[low:high]
        del self._values[low:high]
        del self._kinds[low:high]

    def _end_of(self, index: int) -> Offset:
        return self._firsts[index + 1] if index + 1 < len(self._firsts) else self.end

    def _cut(self, offset: Offset) -> int:
        """Return the index of the entry that begins at `offset`. Split an entry if necessary."""
        if offset >= self.end:
            return len(self._firsts)
        index = bisect_right(self._firsts, offset) - 1
        if self._firsts[index] == offset:
            return index
        self._firsts.insert(index + 1, offset)
        self._values.insert(index + 1, self._values[index])
        self._kinds.insert(index + 1, self._kinds[index])
        return index + 1
