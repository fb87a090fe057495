"""Finds the records of a window in a topic.

A broker tells only the first offset at or after a time, and any later record may belong to the
window. After one record from the future, each new window would read all records since. So the index
remembers where it has seen the records of each window, and looks at no offset twice.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from itertools import zip_longest
from typing import Final

import numpy as np
import pyarrow as pa

from raftlog.base.grouping import grouped
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Offsets, Scanner, Topic
from raftlog.pipelines.tables.table import TIMES_MS

from .grid import Grid

WINDOWS_MAX: Final = 5000  # It knows the places of so many single windows, and of as many periods.
GAP_OFFSETS_MAX: Final = 2000  # To read over such a gap is faster than another fetch.

type Places = dict[int, list[range]]  # Offsets, by partition.


def by_window(times_ms: np.ndarray, grid: Grid) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the start of each window, and the indexes of its timestamps in ascending order."""
    starts_ms = grid.starts_of(times_ms)
    order = np.argsort(starts_ms, kind="stable")
    found, places = np.unique(starts_ms[order], return_index=True)
    return zip(found.tolist(), np.split(order, places[1:]), strict=False)


class WindowIndex:
    """The index of one topic. All methods raise ClientError."""

    def __init__(self, client: TableClient, scanner: Scanner, grid: Grid) -> None:
        self._client = client
        self._scanner = scanner
        self._grid = grid
        self._indexed: dict[int, range] = {}  # It has all records at these offsets.
        self._since_ms = math.inf  # The records before those offsets are older than this.
        self._kept: Offsets = {}  # The topic's offsets at the last `cover`.
        self._windows: dict[int, Places] = {}  # By their starts. The first was seen first.
        # The places of earlier windows are joined, in periods of several windows.
        self._periods: dict[int, Places] = {}
        self._period_ms = grid.size_ms

    def cover(self, topic: Topic, since_ms: int) -> None:
        """Index the windows from `since_ms` on, up to the end of the topic's offsets."""
        self._kept = topic.offsets
        if since_ms < self._since_ms:
            self._since_ms = since_ms
            earlier = {}
            for number, each in self._client.offsets_since(topic, topic.offsets, since_ms).items():
                first = min(each.start, each.stop)
                known = self._indexed.get(number, range(first, first))
                earlier[number] = range(first, known.start)
                self._indexed[number] = range(min(first, known.start), known.stop)
            self._read(earlier)

        later = {}
        for number, each in topic.offsets.items():
            known = self._indexed.get(number, range(0))
            later[number] = range(max(each.start, known.stop), each.stop)
            self._indexed[number] = range(known.start, each.stop)
        self._read(later)

    def add(self, batches: Collection[pa.RecordBatch], offsets: Offsets) -> None:
        """Take the records at these offsets, so that `cover` need not read them again."""
        ends = {number: each.stop for number, each in self._indexed.items()}
        if all(each.start == ends.get(number) for number, each in offsets.items()):
            for raw in batches:
                self._note(raw)
            for number, each in offsets.items():
                self._indexed[number] = range(self._indexed[number].start, each.stop)

    def _read(self, offsets: Offsets) -> None:
        for raw, _ in self._scanner.chunks(offsets) if any(offsets.values()) else ():
            self._note(raw)

    def _note(self, raw: pa.RecordBatch) -> None:
        partitions = raw["partition"].to_numpy()
        offsets = raw["offset"].to_numpy()
        for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), self._grid):
            if not 0 <= start_ms < TIMES_MS.stop:  # Such records are set aside.
                continue
            window = self._windows.setdefault(start_ms, {})
            for number in np.unique(partitions[rows]).tolist():
                found = offsets[rows[partitions[rows] == number]]
                _append(window.setdefault(number, []), range(int(found[0]), int(found[-1]) + 1))
        if len(self._windows) > WINDOWS_MAX:
            self._shrink()

    def _shrink(self) -> None:
        """Move half of the windows into periods. To forget them would mean to read all again."""
        moved = list(self._windows)[: -WINDOWS_MAX // 2]
        parts = [*self._periods.items(), *((each, self._windows.pop(each)) for each in moved)]
        parts = [(start_ms, kept) for start_ms, each in parts if (kept := self._retained(each))]
        while len({start_ms // self._period_ms for start_ms, _ in parts}) > WINDOWS_MAX:
            self._period_ms *= 2
        periods = grouped((self._period_of(start_ms), places) for start_ms, places in parts)
        self._periods = {start_ms: _joined(each) for start_ms, each in periods.items()}

    def _period_of(self, start_ms: int) -> int:
        return start_ms // self._period_ms * self._period_ms

    def _retained(self, places: Places) -> Places:
        """Return the places without the offsets that retention has deleted."""
        found: Places = {}
        for number, ranges in places.items():
            first = self._kept.get(number, range(0)).start
            for each in ranges:
                if each.stop > first:
                    found.setdefault(number, []).append(range(max(first, each.start), each.stop))
        return found

    def _places_of(self, starts_ms: Collection[int]) -> Places:
        windows = [self._windows.get(each, {}) for each in starts_ms]
        periods = [self._periods.get(each, {}) for each in set(map(self._period_of, starts_ms))]
        return self._retained(_joined([*windows, *periods]))

    def offset_count(self, start_ms: int) -> int:
        """Return how many offsets `records` reads for a window."""
        return sum(len(each) for ranges in self._places_of([start_ms]).values() for each in ranges)

    def records(self, starts_ms: Collection[int]) -> Iterator[tuple[int, pa.RecordBatch]]:
        """Yield parts of these covered windows, with their starts. Each offset is read once."""
        places = self._places_of(starts_ms)
        # A scan takes one range of each partition.
        for turn in zip_longest(*places.values(), fillvalue=range(0)):
            for raw, _ in self._scanner.chunks(dict(zip(places, turn, strict=True))):
                for start_ms, rows in by_window(raw["timestamp_ms"].to_numpy(), self._grid):
                    if start_ms in starts_ms:
                        yield start_ms, raw.take(rows)


def _joined(parts: Iterable[Places]) -> Places:
    """Return the offsets of all parts, in ascending ranges that do not overlap."""
    ranges = [(number, each) for part in parts for number in part for each in part[number]]
    joined: Places = {}
    for number, each in sorted(ranges, key=lambda pair: pair[1].start):
        _append(joined.setdefault(number, []), each)
    return joined


def _append(ranges: list[range], new: range) -> None:
    if ranges and ranges[-1].start <= new.start <= ranges[-1].stop + GAP_OFFSETS_MAX:
        ranges[-1] = range(ranges[-1].start, max(ranges[-1].stop, new.stop))
    else:
        ranges.append(new)
