"""Widens the columns of a young table, so that its first few records do not decide their types."""

from __future__ import annotations

from collections.abc import Iterable

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.tables.formats.evolution import Renaming
from raftlog.tables.formats.misfits import Misfit
from raftlog.tables.formats.places import covers, simple_types, type_at, with_type_at
from raftlog.tables.formats.types import JSON, MIXED, UNKNOWN, Type, is_number

from ..stores.layout import Fields, column_type


def widened(fields: Fields, misfit: Misfit) -> Fields:
    """Return the fields with a wider type of the same kind for a misfit, if there is one."""
    if covers(frozenset(fields.declared), misfit.place):
        return fields
    current = type_at(fields.type, misfit.place)
    wider = _wider_type(current, misfit)
    if wider is None:
        return fields
    return fields._replace(type=with_type_at(fields.type, misfit.place, wider))


def _wider_type(current: Type, misfit: Misfit) -> Type | None:
    """Return the type that holds a column's values and the misfit, or None for no change.

    A value of plain JSON can only widen a number, or turn text into MIXED. A later schema may
    change more. A column of numbers never becomes text.
    """
    needed = misfit.needed
    is_number_in_json = type(misfit.value) in (int, Raw)
    if current == pa.string() and not misfit.is_evolved:
        return MIXED if is_number_in_json or type(misfit.value) is bool else None
    if is_number(needed) and (types.is_integer(current) or types.is_decimal(current)):
        return needed if misfit.is_evolved or is_number_in_json else None
    if not misfit.is_evolved or current == UNKNOWN:
        return None
    is_same_kind = (
        (current == pa.string() and needed in (pa.binary(), MIXED))
        or (current == pa.bool_() and is_number(needed))
        or (types.is_timestamp(current) and types.is_timestamp(needed))
        or (types.is_list(needed) and not types.is_list(current))
    )
    return needed if is_same_kind else None


def renamed(fields: Fields, renamings: Iterable[Renaming]) -> Fields:
    """Give fields the names that a later schema has for them, unless those are taken."""
    kind = fields.type
    for outer, old, new in renamings:
        struct = type_at(kind, outer)
        if not types.is_struct(struct) or old not in struct.names:
            continue
        is_taken = new.lower() in (name.lower() for name in struct.names if name != old)
        is_declared = any(place[: len(outer) + 1] == (*outer, old) for place in fields.declared)
        if not is_taken and not is_declared:
            struct = pa.struct(
                [field.with_name(new) if field.name == old else field for field in struct]
            )
            kind = with_type_at(kind, outer, struct)
    return fields._replace(type=kind)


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
