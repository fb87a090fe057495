"""The result of a decider of the controller."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import Final

from msgspec import Struct

ITEMS_PER_STEP: Final = 10  # This many items take at most 0.2 ms.


class Decision[Record, Reply](Struct, frozen=True):
    """The records to commit, and the reply to send after they are committed.

    A decision is valid only for the image that it was made from.
    """

    records: Sequence[Record]
    reply: Reply


type Deciding[Record, Reply] = Generator[None, None, Decision[Record, Reply]]
"""A decision that may take long, such as one about thousands of partitions.

It yields after each small step.
"""


def gathered[Item](items: Iterable[Item]) -> Generator[None, None, list[Item]]:
    """Collect the items in a list, and yield after every ITEMS_PER_STEP of them."""
    found = []
    for item in items:
        found.append(item)
        if len(found) % ITEMS_PER_STEP == 0:
            yield
    return found
