"""Finds and replaces fields within nested types.

A place is the path to a field. Each step is the name of a struct's field, or ITEM for the items of
a list or a map.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .nested_casts import as_entries
from .types import UNKNOWN, Type, fields_of

type Places = frozenset[Place]  # Each stands for a field and for all that is within it.


def parts_of(kind: Type) -> dict[str, Type]:
    """Return the types directly within a type, by their steps."""
    if types.is_struct(kind):
        return fields_of(kind)
    if types.is_map(kind):
        return {ITEM: kind.item_type}
    return {ITEM: kind.value_type} if types.is_list(kind) else {}


def type_at(kind: Type, place: Place) -> Type:
    """Return the type of the field at a place, or UNKNOWN if there is no such field."""
    for step in place:
        kind = parts_of(kind).get(step, UNKNOWN)
    return kind


def values_at(array: pa.Array, place: Place) -> pa.Array:
    """Return the values of a field: one for each row, unless it is within a list or a map."""
    for step in place:
        kind = array.type
        if types.is_struct(kind):
            array = array.flatten()[kind.get_field_index(step)]
        elif types.is_map(kind):
            _, array = as_entries(array).flatten().flatten()
        else:
            array = array.flatten()
    return array


def with_type_at(kind: Type, place: Place, inner: Type) -> Type:
    """Return a type that has `inner` at this place. The structs and lists on the way are added."""
    if not place:
        return inner
    step = place[0]
    rest = place[1:]
    part = with_type_at(type_at(kind, (step,)), rest, inner)
    if step == ITEM and ITEM not in getattr(kind, "names", ()):
        return pa.map_(kind.key_type, part) if types.is_map(kind) else pa.list_(part)
    fields = fields_of(kind) if types.is_struct(kind) else {}
    return pa.struct(fields | {step: part})


def with_name_at(kind: Type, place: Place, name: str) -> Type:
    """Return a type in which the field at this place has another name."""
    struct = type_at(kind, place[:-1])
    fields = [each.with_name(name) if each.name == place[-1] else each for each in struct]
    return with_type_at(kind, place[:-1], pa.struct(fields))


def new_places(known: Type, found: Type, place: Place = ()) -> Iterator[Place]:
    """Yield the outermost places of the fields that the known objects lack."""
    own = parts_of(known)
    for step, part in parts_of(found).items():
        if step in own:
            yield from new_places(own[step], part, (*place, step))
        elif pa.types.is_struct(known) and pa.types.is_struct(found):
            yield (*place, step)


def simple_types(kind: Type, place: Place = ()) -> Iterator[tuple[Place, Type]]:
    """Yield the place and the type of each leaf within a type."""
    if not types.is_nested(kind):
        yield place, kind
    for step, part in parts_of(kind).items():
        yield from simple_types(part, (*place, step))


def with_simple_types(kind: Type, replace: Callable[[Type], Type]) -> Type:
    """Replace the type of each leaf within a type. The keys of maps stay."""
    if types.is_struct(kind):
        return pa.struct({field.name: with_simple_types(field.type, replace) for field in kind})
    if types.is_map(kind):
        return pa.map_(kind.key_type, with_simple_types(kind.item_type, replace))
    if types.is_list(kind):
        return pa.list_(with_simple_types(kind.value_type, replace))
    return replace(kind)


def with_fallback(kind: Type, fallback: Type) -> Type:
    """Fill the missing and UNKNOWN fields of a type from another, whose fields come first."""
    if kind == UNKNOWN:
        return fallback
    if types.is_list(kind) and types.is_list(fallback):
        return pa.list_(with_fallback(kind.value_type, fallback.value_type))
    if types.is_struct(kind) and types.is_struct(fallback):
        others = fields_of(fallback)
        own = {each.name: with_fallback(each.type, others.get(each.name, UNKNOWN)) for each in kind}
        return pa.struct(others | own)
    return kind


def within(places: Places, step: str) -> Places:
    """Return the places below one step, relative to that step."""
    return frozenset(place[1:] for place in places if place[:1] in ((), (step,)))


def covers(places: Places, place: Place) -> bool:
    """True if the place is one of these, or within one."""
    return any(place[:end] in places for end in range(len(place) + 1))
