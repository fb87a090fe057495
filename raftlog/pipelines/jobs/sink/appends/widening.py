"""Widens the columns of a table, so that its first records do not decide their types."""

from __future__ import annotations

from collections.abc import Iterable

import pyarrow as pa
from pyarrow import types

from raftlog.pipelines.tables.formats.evolution import Renaming
from raftlog.pipelines.tables.formats.misfits import (
    ROOMY_DECIMAL,
    Misfit,
    decimal_with,
    holds,
    wider_type,
)
from raftlog.pipelines.tables.formats.places import (
    covers,
    simple_types,
    type_at,
    with_name_at,
    with_type_at,
)
from raftlog.pipelines.tables.formats.types import JSON, MIXED, UNKNOWN, Type

from ..stores.layout import Fields, Place, column_type


def widenings(fields: Fields, misfit: Misfit) -> list[Fields]:
    """Return the fields with each wider type that holds a misfit, the best first.

    The caller takes the first that also holds the stored rows.
    """
    if covers(frozenset(fields.declared), misfit.place):
        return []
    kinds = _wider_types(type_at(fields.type, misfit.place), misfit)
    return [fields._replace(type=with_type_at(fields.type, misfit.place, kind)) for kind in kinds]


def _wider_types(current: Type, misfit: Misfit) -> list[Type]:
    wider = wider_type(current, misfit)
    if misfit.is_evolved:
        return [] if wider is None else [wider]
    if types.is_floating(current) and type(misfit.value) is int:
        return _exact_types(current, misfit.value)
    if wider is None:
        return []
    if types.is_integer(current):
        return [wider, *_exact_types(current, misfit.value)]
    if not (types.is_decimal(current) and types.is_decimal(wider)):
        return [wider]
    # Each change rewrites the table, so types with room for later fractions come first.
    kinds = [pa.float64(), wider]
    if current.scale > 0:  # This may be money, and sums of doubles are not exact.
        kinds.insert(0, ROOMY_DECIMAL if wider.scale < ROOMY_DECIMAL.scale else wider)
    return [kind for kind in kinds if holds(kind, misfit.value)]


def _exact_types(current: Type, number: object) -> list[Type]:
    """Return decimals for fractions beside integers above 2**53, which a double would round."""
    kinds = [ROOMY_DECIMAL, decimal_with(current, number)]
    return [kind for kind in kinds if kind is not None and holds(kind, number)]


def renamed(fields: Fields, renamings: Iterable[Renaming]) -> Fields:
    """Give fields the names that a later schema has for them, unless those are taken."""
    kind = fields.type
    for outer, old, new in renamings:
        struct = type_at(kind, outer)
        if not types.is_struct(struct) or old not in struct.names:
            continue
        is_taken = new.lower() in (name.lower() for name in struct.names if name != old)
        if not is_taken and not is_declared(fields, outer, old):
            kind = with_name_at(kind, (*outer, old), new)
    return fields._replace(type=kind)


def is_declared(fields: Fields, outer: Place, *names: str) -> bool:
    """True if the user has declared one of these fields of a struct, or a part of one."""
    return any(
        place[: len(outer) + 1] == (*outer, name) for name in names for place in fields.declared
    )


def with_same_columns(old: Fields, new: Fields) -> Fields:
    """Return the new fields for a table that can't be rewritten.

    A list that was always empty already has a column of strings. So its first items are stored as
    text, or as JSON if they are nested.
    """
    kind = new.type
    for place, before in simple_types(old.type):
        after = type_at(kind, place)
        if before == UNKNOWN and len(place) > 1 and column_type(after) != pa.string():
            kind = with_type_at(kind, place, JSON if types.is_nested(after) else MIXED)
    return new._replace(type=kind)
