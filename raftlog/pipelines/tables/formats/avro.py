"""The column types of Avro.

A recursive record, and a union of several types with a record, list or map, become JSON in the form
that `raftlog consume` prints.
"""

from __future__ import annotations

from collections.abc import Sequence
from decimal import Decimal
from functools import reduce
from typing import Any, Final, NamedTuple

import pyarrow as pa
from msgspec import Raw

from raftlog.clients.records.formats.avro_logical import ExactNumber
from raftlog.clients.records.formats.avro_reader import Reader
from raftlog.clients.records.formats.avro_unions import Types
from raftlog.clients.records.formats.avro_writer import Writer
from raftlog.clients.records.formats.problems import VALUES_MAX, BeyondLimit, Budget, Mismatch
from raftlog.clients.records.formats.values import json_of, parsed
from raftlog.clients.registry.formats.avro_types import AvroField, AvroType

from .connect_decimals import with_avro_bytes_decimal, with_struct_decimal
from .evolution import Changes, Default
from .shapes import Shape, double_of, list_shape, map_shape, single_of
from .simple_values import Convert, exact_double, fitting
from .types import (
    DECIMAL_DIGITS_MAX,
    DEPTH_MAX,
    FIELDS_MAX,
    JSON,
    MIXED,
    UNKNOWN,
    WIDE_DECIMAL_DIGITS_MAX,
    Type,
    common_type,
    decimal_for,
    is_number,
)

BYTES: Final = Shape(pa.binary(), lambda text: text.encode("latin-1"))
SIMPLE: Final = {
    "null": Shape(UNKNOWN),
    "boolean": Shape(pa.bool_()),
    "int": Shape(pa.int32()),
    "long": Shape(pa.int64()),
    "float": Shape(pa.float32(), single_of),
    "double": Shape(pa.float64(), double_of),
    "string": Shape(pa.string()),
    "enum": Shape(pa.string()),
    "bytes": BYTES,
    "fixed": BYTES,
}
TIMES: Final = {
    "date": pa.date32(),
    "time-millis": pa.time32("ms"),
    "time-micros": pa.time64("us"),
    "timestamp-millis": pa.timestamp("ms", "UTC"),
    "timestamp-micros": pa.timestamp("us", "UTC"),
    "local-timestamp-millis": pa.timestamp("ms"),
    "local-timestamp-micros": pa.timestamp("us"),
}
# The codec returns these logical types as plain numbers.
NANOSECONDS: Final = {
    "timestamp-nanos": pa.timestamp("ns", "UTC"),
    "local-timestamp-nanos": pa.timestamp("ns"),
}


class Later(NamedTuple):
    """The types that later versions of the schema have at one place, the oldest first.

    The list ends before the first version that lacks the place. `is_newest` is then False.
    """

    versions: tuple[AvroType, ...] = ()
    is_newest: bool = False

    def like(self, avro: AvroType) -> Later:
        """Return the later types that can read a record, list or map, also from within a union."""
        found: list[AvroType] = []
        for version in self.versions:
            readers = _readers(avro, version)
            if not readers:
                return Later(tuple(found))
            avro = readers[0]
            found.append(avro)
        return Later(tuple(found), self.is_newest)

    def items(self) -> Later:
        return self._replace(versions=tuple(version.items for version in self.versions))


def _readers(avro: AvroType, later: AvroType) -> list[AvroType]:
    """Return the branches of a later type that can read this type.

    A record matches only if it has the same name, or has that name as an alias.
    """
    alike = (each for each in later.branches or [later] if each.kind == avro.kind)
    return [
        each for each in alike if each.short_name == avro.short_name or avro.name in each.aliases
    ]


def _versions_of(root: AvroType, later: Sequence[AvroType]) -> tuple[AvroType, ...]:
    """Return the later versions of this record.

    A subject without compatibility checks may also have versions for other kinds of events.
    """
    if root.kind != "record":
        return tuple(later)
    found = []
    for version in later:
        if readers := _readers(root, version):
            root = readers[0]
            found.append(version)
    return tuple(found)


class AvroShapes:
    """Builds the shapes of one schema. `later` has its later versions, the oldest first."""

    def __init__(self, root: AvroType, known: Types, later: Sequence[AvroType] = ()) -> None:
        self.known = known
        # The changes of each record, or None if they differ between the places where it is used.
        self.changes: dict[AvroType, Changes | None] = {}
        self._fields_left = self._other_fields_left = FIELDS_MAX
        self._is_in_union = False
        self._by_name: dict[AvroType, dict[str, AvroField]] = {}
        versions = _versions_of(root, later)
        self.root = self._shape(root, (), Later(versions, is_newest=bool(versions)))

    def _shape(self, avro: AvroType, outer: tuple[AvroType, ...], later: Later) -> Shape:
        if avro.kind in SIMPLE:
            return with_avro_bytes_decimal(avro, simple_shape(avro, self.known))
        if avro.kind == "union":
            return self._union(avro, outer, later)
        has_too_many_fields = outer and len(avro.fields) > self._fields_left
        if avro in outer or len(outer) > DEPTH_MAX or has_too_many_fields:
            return Shape(JSON)
        self._fields_left -= len(avro.fields)
        if avro.kind == "record":
            shape = self._record(avro, (*outer, avro), later.like(avro))
            return with_struct_decimal(avro.name, shape)
        item = self._shape(avro.items, (*outer, avro), later.like(avro).items())
        return list_shape(item) if avro.kind == "array" else map_shape(SIMPLE["string"], item)

    def _union(self, avro: AvroType, outer: tuple[AvroType, ...], later: Later) -> Shape:
        branches = [branch for branch in avro.branches if branch.kind != "null"]
        if not branches:
            return Shape(UNKNOWN)
        union = self.known.unions[avro]
        if len(branches) == 1:
            (branch,) = branches
            shape = self._shape(branch, outer, later)
            if branch.kind not in ("record", "map"):
                return shape

            def parse(value: Any) -> Any:
                # The codec wraps an object in the name of its branch if the object could be
                # mistaken for such a wrapper.
                _, unwrapped = union.meant(value, Budget(0)) or (0, value)
                return shape.parse(unwrapped)

            return shape._replace(parse=parse)

        def choose(value: Any) -> tuple[int, Any]:
            meant = union.meant(value, Budget(VALUES_MAX))
            if meant is None:
                raise Mismatch("it has no branch of its union")
            return meant

        # The fields of the branches are needed only for a column from an earlier version. So they
        # count against a separate limit.
        is_outermost = not self._is_in_union
        if is_outermost:
            self._swap_limits()
        shapes = tuple(self._shape(branch, outer, later) for branch in avro.branches)
        if is_outermost:
            self._swap_limits()
        return Shape(_union_type(shapes), inner=shapes, choose=choose)

    def _swap_limits(self) -> None:
        self._is_in_union = not self._is_in_union
        # Unions have a separate limit. The limit that is not in use waits in `_other_fields_left`.
        self._fields_left, self._other_fields_left = self._other_fields_left, self._fields_left

    def _record(self, avro: AvroType, outer: tuple[AvroType, ...], later: Later) -> Shape:
        kept: dict[str, str] = {}
        removed: dict[str, str] = {}
        shapes: dict[str, Shape] = {}
        for field in avro.fields:
            successors = self._successors(field, later)
            is_kept = len(successors) == len(later.versions)
            newest = successors[-1] if successors else field
            if is_kept:
                kept[field.name] = newest.name
            else:
                removed[field.name] = newest.name
            inner = Later(tuple(each.type for each in successors), is_kept and later.is_newest)
            shapes[field.name] = self._shape(field.type, outer, inner)

        defaults = {}
        if later.is_newest:
            kept_names = set(kept.values())
            added = [field for field in later.versions[-1].fields if field.name not in kept_names]
            for field in added:
                if default := self._default(field, outer):
                    defaults[field.name] = default

        changes = Changes.of(kept, removed, defaults)
        known = self.changes.setdefault(avro, changes)
        if known is None or not changes.is_like(known):
            self.changes[avro] = None
        return changes.shape(shapes)

    def _successors(self, field: AvroField, later: Later) -> list[AvroField]:
        """Return the fields that read this one in the later versions, until one has removed it."""
        found = []
        for record in later.versions:
            if record not in self._by_name:
                aliases = {alias: each for each in record.fields for alias in each.aliases}
                self._by_name[record] = aliases | {each.name: each for each in record.fields}
            if field.name not in self._by_name[record]:
                break
            field = self._by_name[record][field.name]
            found.append(field)
        return found

    def _default(self, field: AvroField, outer: tuple[AvroType, ...]) -> Default | None:
        """Return the default of a field, or None if it has no valid one.

        A schema writes defaults in another JSON form than the codec, so the default is encoded and
        decoded again.
        """
        if field.default is None:
            return None
        holder = AvroType("record", {}, fields=[field])
        try:
            data = Writer(self.known, VALUES_MAX).whole(holder, {})
            value = parsed(json_of(Reader(self.known, data).whole(holder)))[field.name]
        except Mismatch, BeyondLimit:  # Earlier registries accepted wrong defaults.
            return None
        return Default(self._shape(field.type, outer, Later()), value)


def _union_type(branches: Sequence[Shape]) -> Type:
    """Return the column type for a union of several types.

    Numbers stay numbers, and strings and enums stay text. Other unions are JSON or MIXED.
    """
    kinds = [shape.type for shape in branches if shape.type != UNKNOWN]
    if any(pa.types.is_nested(kind) or kind == JSON for kind in kinds):
        return JSON
    is_alike = all(map(is_number, kinds)) or all(kind == pa.string() for kind in kinds)
    return reduce(common_type, kinds) if is_alike else MIXED


def _double_of_decimal(text: str) -> float:
    return exact_double(Raw(text.encode()))


def wide_decimal_of(avro: AvroType, known: Types) -> Type | None:
    """Return a 256-bit type for a decimal that needs it and fits it, or None."""
    if not isinstance(known.logical[avro], ExactNumber):
        return None
    precision = avro.properties["precision"]
    scale = avro.properties.get("scale", 0)
    is_wide = DECIMAL_DIGITS_MAX < precision <= WIDE_DECIMAL_DIGITS_MAX
    return pa.decimal256(precision, scale) if is_wide else None


def simple_shape(avro: AvroType, known: Types) -> Shape:
    """Return the shape of a type that has no other types in it."""
    logical = known.logical[avro]
    name = str(avro.properties.get("logicalType"))
    if logical is None:
        if avro.kind == "long" and name in NANOSECONDS:
            return Shape(NANOSECONDS[name])
        return SIMPLE[avro.kind]
    if isinstance(logical, ExactNumber):
        scale = avro.properties.get("scale", 0)
        kind = decimal_for(whole_digits=avro.properties["precision"] - scale, scale=scale)
        others: dict[Type, Convert] = {pa.float64(): _double_of_decimal}
        if (wide := wide_decimal_of(avro, known)) is not None:
            others[wide] = lambda text: fitting(Decimal(text), wide)
        return Shape(kind, lambda text: fitting(Decimal(text), kind), others=others)
    if name not in TIMES:
        return SIMPLE["string"]

    def time_of(shown: Any) -> Any:
        if isinstance(shown, int):
            raise Mismatch(f"{shown} is outside the day (the type is {name})")
        return logical.stored(shown)

    return Shape(TIMES[name], time_of)
