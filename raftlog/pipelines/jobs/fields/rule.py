"""PURE: a field is missing if nearly all records had it, and none of the newest ones has."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, pairwise
from typing import Any, Final, NamedTuple

import msgspec

from raftlog.clients.records.schemas.declared_types import ITEM, Place
from raftlog.pipelines.tables.formats.places import Places, covers

SHORT_RUN: Final = 20  # So many records are enough if another field has taken the place.
LONG_RUN: Final = 200
NEARLY_ALL: Final = 0.95
CHANCE_MAX: Final = 1e-6  # A change must be less likely than this to be a coincidence.
ALTERNATIONS_MIN: Final = 4  # So many runs without a field show that producers differ.
# The fields that tell the kinds of events in one topic apart.
KIND_FIELD: Final = re.compile(
    r"[_@$]*(type|kind|action|op|event|(event|message|record)[_-]?(type|kind|name))", re.IGNORECASE
)
# These limit the work for one record.
VALUE_BYTES_MAX: Final = 2**18
DEPTH_MAX: Final = 8
ITEMS_MAX: Final = 3


class Outline(NamedTuple):
    """A record without its values."""

    places: Places  # The fields that are not null.
    kind: tuple[str, ...]  # The kind of event, or empty if the record does not say.


class Seen(NamedTuple):
    partition: int
    offset: int
    timestamp_ms: int
    outline: Outline


class Absence(NamedTuple):
    first: Seen  # No record has the field from this one on.
    new_places: list[Place]


def outline_of(value: bytes | None) -> Outline | None:
    """Return None unless the value is a JSON object. A tombstone says nothing about fields."""
    if value is None or len(value) > VALUE_BYTES_MAX:
        return None
    try:
        fields = msgspec.json.decode(value, type=dict[str, Any])
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    names = sorted(filter(KIND_FIELD.fullmatch, fields))
    kind = tuple(str(fields[name]) for name in names if isinstance(fields[name], str | int))
    return Outline(frozenset(_places_in(fields, ())), kind)


def _places_in(value: object, outer: Place) -> Iterator[Place]:
    if len(outer) >= DEPTH_MAX:
        return
    if isinstance(value, list):
        for item in value[:ITEMS_MAX]:
            yield from _places_in(item, (*outer, ITEM))
    elif isinstance(value, dict):
        for name, inner in value.items():
            if inner is not None:
                yield (*outer, name)
                yield from _places_in(inner, (*outer, name))


def absence_of(place: Place, history: Sequence[Seen]) -> Absence | None:
    """Return None if the field arrives, or may be optional. The oldest record comes first."""
    alike = _alike(place, history)
    records = [each.outline.places for each in alike]
    hits = [index for index, places in enumerate(records) if place in places]
    if len(hits) < SHORT_RUN:
        return None
    end = hits[-1] + 1
    before = records[hits[0] : end]
    after = records[end:]
    # A field that has returned after a similar pause comes in bursts.
    longest_pause = max(later - earlier - 1 for earlier, later in pairwise(hits))
    if len(after) < max(SHORT_RUN, 2 * longest_pause):
        return None

    new = _usual_in(after).difference(*records[: hits[0] + SHORT_RUN])
    was_one_burst = hits[0] > 0 and len(hits) < LONG_RUN
    if not new and (len(after) < LONG_RUN or was_one_burst):
        return None
    # While producers are upgraded one by one, each record has the old field or the new one.
    complete_count = sum(place in places or not new.isdisjoint(places) for places in before)
    if complete_count < NEARLY_ALL * len(before):
        return None
    return Absence(alike[end], outermost(new))


def other_names_of(place: Place, history: Sequence[Seen]) -> list[Place]:
    """Return what stands in for a field in some records, which alternate with those that have it.

    These records must be like the others in all else, or they are probably of another kind.
    """
    records = [each.outline.places for each in _alike(place, history)]
    having = [places for places in records if place in places]
    lacking = [places for places in records if place not in places]
    run_count = sum(not has_field for has_field, _ in groupby(place in each for each in records))
    if not having or len(lacking) < SHORT_RUN or run_count < ALTERNATIONS_MIN:
        return []
    # Most such fields are only optional, which this finds out with little work.
    if not any(all(each not in places for places in having) for each in lacking[-1]):
        return []
    new = outermost(_usual_in(lacking).difference(*set(having)))
    lost = outermost(_usual_in(having).difference(*set(lacking)))
    return new if len(new) == len(lost) == 1 else []


def partial_absence_of(place: Place, history: Sequence[Seen]) -> Absence | None:
    """Return None unless all records had the field, until some producers renamed it."""
    new = other_names_of(place, history)
    if not new:
        return None
    alike = _alike(place, history)
    first = next(index for index, each in enumerate(alike) if new[0] in each.outline.places)
    hit_count = sum(place in each.outline.places for each in alike[:first])
    if hit_count < max(2 * SHORT_RUN, NEARLY_ALL * first):
        return None
    # A rare variant may have existed all along, without being among the earlier records.
    later_share = sum(place in each.outline.places for each in alike[first:]) / len(alike[first:])
    return Absence(alike[first], new) if later_share**hit_count < CHANCE_MAX else None


def _alike(place: Place, history: Sequence[Seen]) -> list[Seen]:
    """Return the records of the kinds that have had this field."""
    kinds = {each.outline.kind for each in history if place in each.outline.places}
    # If the records with the field named no kind, any later record may be of theirs.
    return [
        each
        for each in history
        if () in kinds or not each.outline.kind or each.outline.kind in kinds
    ]


def _usual_in(records: Sequence[Places]) -> set[Place]:
    counts = Counter(place for places in records for place in places)
    return {place for place, count in counts.items() if count >= NEARLY_ALL * len(records)}


def outermost(places: Iterable[Place]) -> list[Place]:
    """Return the places that are not within another one, in order."""
    given = frozenset(places)
    return sorted(place for place in given if not covers(given, place[:-1]))
