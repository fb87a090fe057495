"""Ranges of records in the same delivery state, as share partitions are stored."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import pairwise
from typing import NamedTuple

from raftlog.protocol.declarations import Int8, Int16, Int64


class StateBatch(NamedTuple):
    """The records from `first_offset` to `last_offset`.

    The delivery state is 0 (available), 2 (acknowledged) or 4 (archived).
    """

    first_offset: Int64
    last_offset: Int64
    delivery_state: Int8
    delivery_count: Int16


def combined(batches: Iterable[StateBatch], *, start_offset: int) -> list[StateBatch]:
    """Return the same state in the fewest batches, in order and without overlaps.

    Records below `start_offset` are left out.

    A record that several batches have is in the state with the highest delivery count, and among
    equals with the highest state. So the order in which batches were written does not matter.
    """
    cut = sorted(
        batch if batch.first_offset >= start_offset else batch._replace(first_offset=start_offset)
        for batch in batches
        if batch.last_offset >= start_offset
    )
    bounds = sorted({first for first, *_ in cut} | {last + 1 for _, last, *_ in cut})
    found: list[tuple[int, int, int, int]] = []
    # A heap: what counts most is first. The third number is the last offset.
    open_batches: list[tuple[int, int, int]] = []
    left = iter(cut)
    following = next(left, None)
    for start, end in pairwise(bounds):
        while following is not None and following[0] == start:
            heappush(open_batches, (-following[3], -following[2], following[1]))
            following = next(left, None)
        while open_batches and open_batches[0][2] < start:
            heappop(open_batches)
        if not open_batches:
            continue
        count, state, _ = open_batches[0]
        if found and found[-1][1:] == (start - 1, -state, -count):
            found[-1] = (found[-1][0], end - 1, -state, -count)
        else:
            found.append((start, end - 1, -state, -count))
    return [StateBatch(*batch) for batch in found]
