"""Finds declared columns that are probably misspelt.

A declared field that no record has had yet may be a rare one, so only a similar name is a hint.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from difflib import get_close_matches
from typing import Final, NamedTuple

from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from .formats.places import parts_of, type_at
from .formats.types import Type

SIMILARITY_MIN: Final = 0.75


class Misspelling(NamedTuple):
    declared: str
    found: str

    @property
    def differs_only_in_case(self) -> bool:
        return self.declared.lower() == self.found.lower()


def misspellings(declared: Collection[Place], fields: Type) -> Iterator[Misspelling]:
    """Yield the declared fields that are missing, but resemble an undeclared sibling field."""
    with_outer = {place[:end] for place in declared for end in range(1, len(place) + 1)}
    for place in sorted(with_outer):
        *outer, name = place
        names = parts_of(type_at(fields, tuple(outer)))
        if name in names:
            continue
        others = {other.lower(): other for other in names if (*outer, other) not in with_outer}
        for similar in get_close_matches(name.lower(), others, 1, SIMILARITY_MIN):
            yield Misspelling(text_of_place(place), text_of_place((*outer, others[similar])))
