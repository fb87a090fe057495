"""PURE: finds where a field may have been missing among records that were read in one go.

The newest records tell nothing about a field that has returned since, as in the backlog of a pause.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import groupby
from typing import Final, NamedTuple

import pyarrow as pa

from raftlog.base.grouping import grouped
from raftlog.clients.records.schemas.declared_types import Place
from raftlog.pipelines.tables.formats.places import Places

from .rule import SHORT_RUN, outline_of

STRIDE_MIN: Final = SHORT_RUN // 2
PROBES_PER_BATCH_MAX: Final = 64
PROBES_MAX: Final = 1024
HOLES_MAX: Final = 2  # A field with more holes in one partition is probably optional.


class _Probe(NamedTuple):
    partition: int
    offset: int
    places: Places


class Hole(NamedTuple):
    """Some records before the offset `last` lack the field, too. The record at `end` has it."""

    place: Place
    partition: int
    last: int
    end: int


class Probes:
    """A few of the records that a job has read."""

    def __init__(self) -> None:
        self._probes: deque[_Probe] = deque(maxlen=PROBES_MAX)

    def note(self, raw: pa.RecordBatch) -> None:
        if not len(raw):
            return
        stride = max(STRIDE_MIN, len(raw) // PROBES_PER_BATCH_MAX)
        chosen = raw.select(["partition", "offset", "value"]).take(
            [*range(0, len(raw) - 1, stride), len(raw) - 1]
        )
        for partition, offset, value in zip(*chosen.to_pydict().values(), strict=True):
            if (outline := outline_of(value)) is None:
                continue
            places = outline.places
            if self._probes and self._probes[-1].places == places:
                places = self._probes[-1].places  # Equal records share the memory.
            self._probes.append(_Probe(partition, offset, places))

    def take_holes(self, used: Places) -> list[Hole]:
        """Return the holes that have ended, and forget the probes."""
        by_partition = grouped((each.partition, each) for each in self._probes)
        self._probes.clear()
        holes = []
        for probes in by_partition.values():
            always = frozenset.intersection(*{each.places for each in probes})
            for place in sorted(used - always):
                if len(found := list(_holes_in(probes, place))) <= HOLES_MAX:
                    holes += found
        return holes


def _holes_in(probes: list[_Probe], place: Place) -> Iterator[Hole]:
    lacking: list[_Probe] = []
    for has_field, group in groupby(probes, lambda each: place in each.places):
        run = list(group)
        if not has_field:
            lacking = run
        elif len(lacking) > 1:
            yield Hole(place, run[0].partition, lacking[-1].offset, run[0].offset)
