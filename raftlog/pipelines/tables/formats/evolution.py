"""Applies later versions of a schema to the records of an earlier version.

A column has the newest name of its field. Avro renames a field with an alias, and Protobuf by
keeping its number. If the newest version has added a field, earlier records get its default.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import Place

from .casts import is_same_time
from .places import parts_of
from .shapes import Shape, struct_shape
from .types import JSON, MIXED, UNKNOWN, Type, common_type, fields_of, is_number


class Default(NamedTuple):
    """The value of a field that a record lacks, as the codec's JSON."""

    shape: Shape
    value: Any


class Changes(NamedTuple):
    """The changes of one record or message. `names` has the newest name of each of its fields."""

    names: Mapping[str, str]
    defaults: Mapping[str, Default]

    @classmethod
    def of(
        cls, kept: Mapping[str, str], removed: Mapping[str, str], defaults: Mapping[str, Default]
    ) -> Changes:
        """Build the changes. `kept` and `removed` map each field's name to its last name.

        A removed field keeps its last name. If another field has taken that name, underscores are
        appended.
        """
        names = dict(kept)
        taken = set(kept.values())
        for name, last in removed.items():
            while last in taken:
                last += "_"
            names[name] = last
            taken.add(last)
        return cls(
            names, {name: default for name, default in defaults.items() if name not in taken}
        )

    def is_like(self, other: Changes) -> bool:
        """True if both give the same names and defaults.

        The functions in their shapes may differ.
        """
        own, others = (
            {name: (each.shape.type, each.value) for name, each in changes.defaults.items()}
            for changes in (self, other)
        )
        return self.names == other.names and own == others

    def shape(self, fields: Mapping[str, Shape]) -> Shape:
        """Return the shape of the record, from those of its own fields."""
        names = {old: new for old, new in self.names.items() if old != new}
        shapes = {names.get(name, name): shape for name, shape in fields.items()}
        if not names and not self.defaults:
            return struct_shape(shapes)
        shapes |= {name: default.shape for name, default in self.defaults.items()}
        defaults = {name: default.value for name, default in self.defaults.items()}

        def parse(record: dict[str, Any]) -> dict[str, Any]:
            return defaults | {names.get(name, name): value for name, value in record.items()}

        return struct_shape(shapes, parse)


class Renaming(NamedTuple):
    """A field that has another name in a later version.

    `outer` leads to its struct, by the new names.
    """

    outer: Place
    old: str
    new: str


def renamings_between(own: Type, resolved: Type, outer: Place = ()) -> Iterator[Renaming]:
    """Yield the renamed fields between a schema's own type and its type after the `Changes`.

    Fields are paired by position, which `Changes` keeps. Outer fields come first.
    """
    for (old, before), (new, after) in zip(
        parts_of(own).items(), parts_of(resolved).items(), strict=False
    ):
        if old != new:
            yield Renaming(outer, old, new)
        yield from renamings_between(before, after, (*outer, new))


def evolved_type(newer: Type, older: Type, *, may_repeat: bool) -> Type:
    """Return the type for the values of two versions. If no type holds both, the newer wins.

    `may_repeat` is for Protobuf, where a single field can become a repeated one.
    """
    evolved = partial(evolved_type, may_repeat=may_repeat)
    both = (newer, older)
    if newer == older or UNKNOWN in both:
        return common_type(newer, older)
    if all(map(types.is_struct, both)):
        new = fields_of(newer)
        old = fields_of(older)
        return pa.struct(
            {name: evolved(new.get(name, UNKNOWN), old.get(name, UNKNOWN)) for name in new | old}
        )
    if all(map(types.is_map, both)) and newer.key_type == older.key_type:
        return pa.map_(newer.key_type, evolved(newer.item_type, older.item_type))
    if all(map(types.is_list, both)):
        return pa.list_(evolved(newer.value_type, older.value_type))
    if may_repeat and any(map(types.is_list, both)):
        item = evolved(*(each.value_type if types.is_list(each) else each for each in both))
        return JSON if item in (JSON, MIXED) else pa.list_(item)
    if is_same_time(newer, older) and getattr(newer, "tz", None) != getattr(older, "tz", None):
        return common_type(newer, pa.timestamp(older.unit, newer.tz))
    if types.is_temporal(newer) and types.is_integer(older):
        return newer
    if types.is_temporal(older) and is_number(newer):
        return common_type(newer, pa.int64())
    if pa.bool_() in both and any(map(types.is_integer, both)):  # Protobuf encodes them alike.
        return older if newer == pa.bool_() else newer
    return common_type(newer, older)
