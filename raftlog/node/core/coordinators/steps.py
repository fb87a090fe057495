"""Lets a decision pause, if its work grows with topics or partitions.

Such work is a generator that yields how many items (topics, partitions, records) it has handled
since its last yield. It pauses only after ITEMS_PER_STEP items, so a small decision never pauses.

A paused decision keeps the turn of its key, so no other decision on that key runs. But the metadata
may change, and a transaction marker may apply or drop pending offsets.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from typing import Final

from raftlog.node.core.coordinators.shard import Outcome

ITEMS_PER_STEP: Final = 200  # They take up to two milliseconds.

type Steps[Result] = Generator[int, None, Result]


def in_parts[Item](items: Sequence[Item]) -> Iterator[Sequence[Item]]:
    """Split items into steps, for a loop in which a yield for each item would cost too much."""
    for start in range(0, len(items), ITEMS_PER_STEP):
        yield items[start : start + ITEMS_PER_STEP]


def with_pauses[Result](steps: Steps[Result]) -> Generator[None, None, Result]:
    """Run `steps`, and yield whenever they have handled ITEMS_PER_STEP items."""
    count = 0
    try:
        while True:
            count += next(steps)
            if count >= ITEMS_PER_STEP:
                count = 0
                yield
    except StopIteration as stop:
        result: Result = stop.value
        return result


def completed[Result](steps: Steps[Result]) -> Result:
    """Run `steps` without a pause, and return their result."""
    try:
        while True:
            next(steps)
    except StopIteration as stop:
        result: Result = stop.value
        return result


def stepwise[Result](decision: Steps[Outcome[Result]]) -> Outcome[Result]:
    """Return the outcome of a small decision, or an outcome that continues a large one."""
    steps = with_pauses(decision)
    try:
        next(steps)
    except StopIteration as stop:
        outcome: Outcome[Result] = stop.value
        return outcome
    found: list[Outcome[Result]] = []

    def rest() -> Generator[None]:
        found.append((yield from steps))

    return Outcome(steps=rest(), then=lambda shard, context: found[0])
