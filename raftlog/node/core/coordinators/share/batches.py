"""Ranges of records in the same delivery state, as share partitions are stored."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import heappop, heappush
from itertools import pairwise
from typing import NamedTuple

from raftlog.base.protocol.declarations import Int8, Int16, Int64


class StateBatch(NamedTuple):
    """The records from `first_offset` to `last_offset`.

    The delivery state is 0 (available), 2 (acknowledged) or 4 (archived).
    """

    first_offset: Int64
    last_offset: Int64
    delivery_state: Int8
    delivery_count: Int16


def below(batches: Iterable[StateBatch], end_offset: int) -> list[StateBatch]:
    """Return the state of the records below `end_offset`."""
    return [
        batch._replace(last_offset=min(batch.last_offset, end_offset - 1))
        for batch in batches
        if batch.first_offset < end_offset
    ]


def combined(batches: Iterable[StateBatch], *, start_offset: int) -> list[StateBatch]:
    """Return the same state in the fewest batches, in order and without overlaps.

    Records below `start_offset` are left out.

    Where batches overlap, the highest delivery count wins, and then the highest delivery state. So
    the order in which the batches were written does not matter.
    """
    trimmed = sorted(
        batch if batch.first_offset >= start_offset else batch._replace(first_offset=start_offset)
        for batch in batches
        if batch.last_offset >= start_offset
    )
    if len(trimmed) < 2:
        return trimmed
    # No batch begins or ends between two neighbouring bounds, so one batch wins that whole range.
    starts = {batch.first_offset for batch in trimmed}
    ends = {batch.last_offset + 1 for batch in trimmed}
    bounds = sorted(starts | ends)

    merged: list[StateBatch] = []
    # A heap of the batches that have begun, with the winner first. Each entry has the negated
    # delivery count, the negated delivery state and the last offset.
    begun: list[tuple[int, int, int]] = []
    remaining = iter(trimmed)
    batch = next(remaining, None)
    for start, end in pairwise(bounds):
        while batch is not None and batch.first_offset == start:
            heappush(begun, (-batch.delivery_count, -batch.delivery_state, batch.last_offset))
            batch = next(remaining, None)
        while begun:
            negated_count, negated_state, last_offset = begun[0]
            if last_offset >= start:
                _append(merged, StateBatch(start, end - 1, -negated_state, -negated_count))
                break
            heappop(begun)
    return merged


def _append(batches: list[StateBatch], batch: StateBatch) -> None:
    """Append `batch`, or extend the last batch if it is adjacent and in the same state."""
    if batches:
        last = batches[-1]
        is_adjacent = last.last_offset + 1 == batch.first_offset
        is_same_state = (
            last.delivery_state == batch.delivery_state
            and last.delivery_count == batch.delivery_count
        )
        if is_adjacent and is_same_state:
            batches[-1] = StateBatch(
                last.first_offset, batch.last_offset, batch.delivery_state, batch.delivery_count
            )
            return
    batches.append(batch)
