"""PURE: the types and names that a young table takes from later versions of a schema."""

from __future__ import annotations

from collections.abc import Iterable

import pyarrow as pa
from pyarrow import types

from raftlog.pipelines.tables.formats.evolution import Renaming
from raftlog.pipelines.tables.formats.misfits import (
    Misfit,
)
from raftlog.pipelines.tables.formats.places import (
    type_at,
    with_name_at,
    with_type_at,
)
from raftlog.pipelines.tables.formats.types import MIXED, UNKNOWN, is_number

from ..stores.layout import Fields, Place


def evolved(fields: Fields, misfit: Misfit) -> Fields:
    """Return the fields with the type of a later schema, if the column can be converted to it."""
    current = type_at(fields.type, misfit.place)
    needed = misfit.needed
    is_convertible = (
        (is_number(needed) and (is_number(current) or current == pa.bool_()))
        or (current == pa.string() and needed in (pa.binary(), MIXED))
        or (types.is_timestamp(current) and types.is_timestamp(needed))
        or (types.is_list(needed) and not types.is_list(current) and current != UNKNOWN)
    )
    if not is_convertible:
        return fields
    return fields._replace(type=with_type_at(fields.type, misfit.place, needed))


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
