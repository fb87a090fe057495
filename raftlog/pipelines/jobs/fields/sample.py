"""Reads the newest records of a topic, and ever fewer of the earlier ones."""

from __future__ import annotations

import heapq
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Final

import pyarrow as pa

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.declared_types import Place
from raftlog.pipelines.tables.changes.newer_records import has_captured_records
from raftlog.pipelines.tables.scan import Offsets, Scanner

from .rule import Outline, Seen, outline_of

type Runs = dict[tuple[int, range], list[Seen]]  # By their partition and offsets.

RUN_OFFSETS_MIN: Final = 64
RUN_OFFSETS_MAX: Final = 512
NEWEST_OFFSETS_MAX: Final = 2048  # In all partitions together.
PARTITIONS_MAX: Final = NEWEST_OFFSETS_MAX // RUN_OFFSETS_MIN
DISTANCE_FACTOR: Final = 8  # Each run is about so many times further back than the last.
CHUNK_BYTES_MAX: Final = 2**20
BYTES_MAX: Final = 64 * 2**20
PLACES_MAX: Final = 200_000  # In all distinct outlines. It limits the memory.


class Sample:
    """Runs of consecutive records. Reading raises ClientError, also if it would cost too much."""

    def __init__(self, scanner: Scanner, offsets: Offsets, known: Runs) -> None:
        """`known` has the runs of the last sample, which need not be fetched again."""
        self.runs: Runs = {}
        self._scanner = scanner
        largest = heapq.nlargest(PARTITIONS_MAX, offsets, key=lambda number: len(offsets[number]))
        self._offsets = {number: offsets[number] for number in largest if offsets[number]}
        self._newest_count = min(RUN_OFFSETS_MAX, NEWEST_OFFSETS_MAX // len(self._offsets))
        self._known = known
        self._outlines: dict[Outline, Outline] = {}  # Equal records share one.
        self._size_bytes = 0
        self._place_count = 0

    def history(self) -> list[Seen]:
        """Return the records in the order of their partitions, which are merged by time."""
        partitions: dict[int, dict[int, Seen]] = {}
        for (number, _), records in self.runs.items():
            partitions.setdefault(number, {}).update({each.offset: each for each in records})
        ordered = [[own[offset] for offset in sorted(own)] for own in partitions.values()]
        return list(heapq.merge(*ordered, key=lambda each: (each.timestamp_ms, each.offset)))

    def read_newest(self) -> None:
        self._read({n: each[-self._newest_count :] for n, each in self._offsets.items()})

    def read_earlier(self) -> None:
        distance = self._newest_count
        earlier = {n: each[:-distance] for n, each in self._offsets.items()}
        self._read({n: each[:RUN_OFFSETS_MIN] for n, each in earlier.items()})
        while earlier := {n: each for n, each in earlier.items() if len(each) > distance}:
            # Round offsets stay the same while the topic grows, so most runs are known.
            starts = {n: (each.stop // distance - 1) * distance for n, each in earlier.items()}
            self._read(
                {n: range(at, at + RUN_OFFSETS_MIN) for n, at in starts.items() if at in earlier[n]}
            )
            distance *= DISTANCE_FACTOR

    def read_end_of(self, place: Place) -> None:
        """Find the last record with this field in each partition, by binary search."""
        while holes := dict(self._holes_after(place)):
            self._read({number: _middle_of(hole) for number, hole in holes.items()})

    def _holes_after(self, place: Place) -> Iterator[tuple[int, range]]:
        """Yield the unread offsets that directly follow the last run with this field."""
        ends: dict[int, int] = {}
        for (number, run), records in self.runs.items():
            if any(place in each.outline.places for each in records):
                ends[number] = max(run.stop, ends.get(number, 0))
        for number, end in ends.items():
            later = (run.start for n, run in self.runs if n == number and run.stop > end)
            if hole := range(end, min(later, default=end)):
                yield number, hole

    def _read(self, offsets: Offsets) -> None:
        unknown = {}
        for number, run in offsets.items():
            if (number, run) in self._known:
                self.runs[number, run] = self._known[number, run]
            elif run and (number, run) not in self.runs:
                unknown[number] = run
        if not unknown:
            return
        found: dict[int, list[Seen]] = {number: [] for number in unknown}
        with closing(self._scanner.chunks(unknown, bytes_max=CHUNK_BYTES_MAX)) as chunks:
            for raw, _ in chunks:
                # The definition of a captured table describes its migrations.
                if len(raw) and not has_captured_records(raw):
                    self._add(raw, found)
        self.runs |= {(number, run): found[number] for number, run in unknown.items()}

    def _add(self, raw: pa.RecordBatch, found: Mapping[int, list[Seen]]) -> None:
        self._size_bytes += raw.nbytes
        columns = (
            raw[name].to_pylist() for name in ("partition", "offset", "timestamp_ms", "value")
        )
        for number, offset, timestamp_ms, value in zip(*columns, strict=True):
            if self._size_bytes > BYTES_MAX or self._place_count > PLACES_MAX:
                raise ClientError("the records are too large for a sample")
            if (outline := outline_of(value)) is None:
                continue
            if outline not in self._outlines:
                self._outlines[outline] = outline
                self._place_count += len(outline.places)
            found[number].append(Seen(number, offset, timestamp_ms or 0, self._outlines[outline]))


def _middle_of(hole: range) -> range:
    return hole if len(hole) <= RUN_OFFSETS_MAX else hole[len(hole) // 2 :][:RUN_OFFSETS_MIN]
