"""The result of a decider of the controller."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import Final, Generic, TypeAlias, TypeVar

from msgspec import Struct

Record = TypeVar("Record", covariant=True)
Reply = TypeVar("Reply", covariant=True)
Item = TypeVar("Item")

ITEMS_PER_STEP: Final = 10  # Take 0.2 ms at most.


class Decision(Struct, Generic[Record, Reply], frozen=True):
    """The records to commit, and the reply to send after they are committed.

    Only valid for the image that it was made from.
    """

    records: Sequence[Record]
    reply: Reply


Deciding: TypeAlias = Generator[None, None, Decision[Record, Reply]]
"""A decision that may take long, such as one about thousands of partitions.

It yields after each small step.
"""


def gathered(items: Iterable[Item]) -> Generator[None, None, list[Item]]:
    """Return all items, and yield after each few."""
    found = []
    for item in items:
        found.append(item)
        if len(found) % ITEMS_PER_STEP == 0:
            yield
    return found
