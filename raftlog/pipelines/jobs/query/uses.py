"""Finds out what a query does with the fields of its topic, by binding it with other fields."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Set
from functools import lru_cache
from typing import Any, Final

import pyarrow as pa

from raftlog.clients.records.schemas.declared_types import ITEM, Place
from raftlog.pipelines.tables.columns import OF_RECORD, distinct
from raftlog.pipelines.tables.formats.places import (
    parts_of,
    simple_types,
    with_name_at,
    with_type_at,
)
from raftlog.pipelines.tables.formats.shapes import Skips
from raftlog.pipelines.tables.formats.types import FIELDS_MAX, Type

from .plans import TOPIC_SCAN
from .query import Plan, Query

PROBE: Final = "raftlog_probe"  # No query names this field.


class Uses:
    """Each `kind` is a struct with the fields of the values. The query must be bound.

    The headers of the target's newest rows have `named` the types of some fields.
    """

    def __init__(self, query: Query, columns: pa.Schema, named: Set[str] = frozenset()) -> None:
        self._query = query
        self._named = named
        self.copies = lru_cache(FIELDS_MAX)(query.copies)
        self.is_key = query.is_key
        self._of_record = [each for each in columns if each.name in OF_RECORD]
        self._plan = lru_cache(self._make_plan)

    def _make_plan(self, kind: Type) -> Plan | None:
        names = distinct(kind.names, reserved=OF_RECORD)
        fields = map(pa.Field.with_name, kind, names, strict=True)
        return self._query.plan_with(pa.schema([*fields, *self._of_record]))

    def accepts(self, before: Type, kind: Type) -> bool:
        """True if the query still works, and no new field takes the name of one of its columns."""
        old = self._plan(before)
        new = self._plan(kind)
        return old is not None and new is not None and new.repeated_count <= old.repeated_count

    def is_in_header(self, place: Place) -> bool:
        """True if the target's header names the type of this field."""
        return not self._named.isdisjoint(self._query.names_in_result(place))

    def names(self, kind: Type, place: Place) -> bool:
        """True if the query asks for this field by its name, and not only through a star."""
        while place[1:] and place[-1] == ITEM:
            place = place[:-1]
        columns = dict(zip(kind.names, distinct(kind.names, reserved=OF_RECORD), strict=True))
        name = place[-1] if place[1:] else columns[place[0]]
        if not self._query.has_word(name):
            return False
        plan = self._plan(kind)
        if plan is None:
            return True
        if columns[place[0]] not in " ".join(self._scanned(kind)) and place[0].isidentifier():
            return False  # As with `* exclude (name)`.
        renamed = self._plan(with_name_at(kind, place, PROBE))
        return renamed is None or _words(renamed).replace(PROBE, name.lower()) != _words(plan)

    def needs_type(self, kind: Type, place: Place) -> bool:
        """False if the query ignores the field or passes it on, so that it may become JSON."""
        return self._query.picks_unnamed_columns or self.names(kind, place)

    def skips(self, kind: Type) -> Skips:
        """Return which later fields of the records can't change the result."""
        # `count(*)` scans the first column, so that must not be the probe.
        wider = _with_probes(kind if kind.num_fields else pa.struct({f"{PROBE}_0": pa.string()}))
        is_open = self._query.picks_unnamed_columns or self._plan(wider) is None
        if is_open or PROBE in self._scanned(wider):
            return Skips(outer=False, inner=False)
        simple = {".".join(filter(ITEM.__ne__, place)) for place, _ in simple_types(kind)}
        nested = [each.name for each in kind if pa.types.is_nested(each.type)]
        reads_objects = any(
            name in path for path in self._scanned(wider) - simple for name in nested
        )
        return Skips(outer=True, inner=not reads_objects)

    def _scanned(self, kind: Type) -> set[str]:
        """Return the columns and fields that the query reads, such as `user.id`."""
        plan = self._plan(kind)
        return set(_projections(json.loads(plan.text)[0])) if plan else set()


def _with_probes(kind: Type) -> Type:
    """Return the type with a further field in each of its objects."""
    parts = {step: _with_probes(part) for step, part in parts_of(kind).items()}
    if pa.types.is_struct(kind):
        return pa.struct(parts | {PROBE: pa.string()})
    return with_type_at(kind, (ITEM,), parts[ITEM]) if parts else kind


def _projections(node: Mapping[str, Any]) -> Iterator[str]:
    if TOPIC_SCAN in node["name"] and (found := node["extra_info"].get("Projections")):
        yield from [found] if isinstance(found, str) else found
    for child in node["children"]:
        yield from _projections(child)


def _words(plan: Plan) -> str:
    """Return the text without the quotes that only some names need."""
    return " ".join([plan.text.lower().replace('\\"', ""), *plan.names])
