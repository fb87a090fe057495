"""Finds the records of a window in a topic.

A broker tells only the first offset at or after a time, and any later record may belong to the
window. After one record from the future, each new window would read all records since. So the index
remembers where it has seen the records of each window.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import zip_longest
from typing import Final

import numpy as np
import pyarrow as pa

from ..client import TableClient
from ..scan import Offsets, Scanner, Topic

WINDOWS_MAX: Final = 5000  # Earlier windows are found by reading again.
GAP_OFFSETS_MAX: Final = 2000  # To read over such a gap is faster than another fetch.


def by_window(times_ms: np.ndarray, size_ms: int) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the start of each window, and the indexes of its timestamps in ascending order."""
    starts_ms = times_ms // size_ms * size_ms
    order = np.argsort(starts_ms, kind="stable")
    found, places = np.unique(starts_ms[order], return_index=True)
    return zip(found.tolist(), np.split(order, places[1:]), strict=False)


class WindowIndex:
    """The index of one topic. All methods raise ClientError."""

    def __init__(self, client: TableClient, scanner: Scanner, size_ms: int) -> None:
        self._client = client
        self._scanner = scanner
        self._size_ms = size_ms
        # It has all records before these offsets, of the windows from `_since_ms` on.
        self._ends: Mapping[int, int] = {}
        self._since_ms = math.inf
        self._windows: dict[int, dict[int, list[range]]] = {}

    def cover(self, topic: Topic, since_ms: int) -> None:
        """Index the windows from `since_ms` on, up to the end of the topic's offsets."""
        if len(self._windows) > WINDOWS_MAX:
            kept = sorted(self._windows)[-WINDOWS_MAX // 2 :]
            self._windows = {start_ms: self._windows[start_ms] for start_ms in kept}
            self._since_ms = kept[0]
        if since_ms < self._since_ms:
            self._windows = {}
            self._since_ms = since_ms
            unread = self._client.offsets_since(topic, topic.offsets, since_ms)
        else:
            unread = {
                number: range(max(each.start, self._ends.get(number, 0)), each.stop)
                for number, each in topic.offsets.items()
            }
        for raw, _ in self._scanner.chunks(unread):
            self._note(raw)
        self._ends = {number: each.stop for number, each in topic.offsets.items()}

    def add(self, batches: Collection[pa.RecordBatch], offsets: Offsets) -> None:
        """Take the records at these offsets, so that `cover` need not read them again."""
        if all(each.start == self._ends.get(number, 0) for number, each in offsets.items()):
            for raw in batches:
                self._note(raw)
            self._ends = {**self._ends, **{number: each.stop for number, each in offsets.items()}}

    def _note(self, raw: pa.RecordBatch) -> None:
        partitions = raw["partition"].to_numpy()
        offsets = raw["offset"].to_numpy()
        for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), self._size_ms):
            if start_ms < self._since_ms:
                continue
            window = self._windows.setdefault(start_ms, {})
            for number in np.unique(partitions[rows]).tolist():
                found = offsets[rows[partitions[rows] == number]]
                _append(window.setdefault(number, []), range(int(found[0]), int(found[-1]) + 1))

    def offset_count(self, start_ms: int) -> int:
        """Return how many offsets `records` reads for a window."""
        return sum(
            len(each) for ranges in self._windows.get(start_ms, {}).values() for each in ranges
        )

    def records(
        self, topic: Topic, starts_ms: Collection[int]
    ) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield parts of these covered windows, with their starts. Each offset is read once."""
        wanted: defaultdict[int, list[range]] = defaultdict(list)
        for start_ms in starts_ms:
            for number, ranges in self._windows.get(start_ms, {}).items():
                first = topic.offsets[number].start
                wanted[number] += (range(max(first, each.start), each.stop) for each in ranges)
        joined: dict[int, list[range]] = {number: [] for number in wanted}
        for number, ranges in wanted.items():
            for each in sorted(filter(None, ranges), key=lambda each: each.start):
                _append(joined[number], each)

        # A scan takes one range of each partition.
        for turn in zip_longest(*joined.values(), fillvalue=range(0)):
            for raw, _ in self._scanner.chunks(dict(zip(joined, turn, strict=True))):
                for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), self._size_ms):
                    if start_ms in starts_ms:
                        yield start_ms, raw.take(rows)


def _append(ranges: list[range], later: range) -> None:
    if ranges and later.start - ranges[-1].stop <= GAP_OFFSETS_MAX:
        ranges[-1] = range(ranges[-1].start, max(ranges[-1].stop, later.stop))
    else:
        ranges.append(later)
