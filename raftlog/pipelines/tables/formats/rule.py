"""The one rule for the types of JSON. It is pure: it reads neither a topic nor a table.

A type depends only on the summary of the values, on the schemas and on the declarations. A guessed
type never depends on the one that the field had before. The manual has the rule as a table, under
"Types of plain JSON". The types of two schemas meet in `common_type` and in evolution.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from enum import StrEnum, auto
from typing import Final, NamedTuple

import pyarrow as pa
from msgspec.structs import replace
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .places import Places, covers, parts_of, type_at, with_type_at
from .summary import (
    NESTED,
    NO_VALUES,
    NOTHING,
    NUMBERS,
    QUOTED_NUMBERS,
    STRINGS,
    TIMES,
    Form,
    Summary,
)
from .types import (
    DECIMAL_DIGITS_MAX,
    JSON,
    MIXED,
    UNKNOWN,
    Type,
    common_type,
    decimal_for,
    fields_of,
    is_number,
)

AMONG_NUMBERS: Final = NUMBERS | QUOTED_NUMBERS | NO_VALUES
FRACTIONS: Final = frozenset({Form.FRACTION, Form.QUOTED_FRACTION, Form.NOT_FINITE})


class Source(StrEnum):
    """Where a type comes from."""

    DECLARED = auto()
    SCHEMA = auto()
    GUESSED = auto()


class Field(NamedTuple):
    """A field with all that is within it. Usually it is the whole value of the records."""

    type: Type = UNKNOWN  # It is not `finished`: a field without a value is UNKNOWN.
    summary: Summary = NOTHING  # The values of plain JSON, and those with a JSON Schema.
    declared: Places = frozenset()  # `type` has the declared types at these places.
    schema: Type = UNKNOWN  # The fields of Avro and Protobuf.
    json_schema: Type = UNKNOWN  # The fields of JSON Schemas, and of the header `raftlog.types`.

    def source(self, place: Place = ()) -> Source:
        if covers(self.declared, place):
            return Source.DECLARED
        has_schema = any(
            type_at(each, place) != UNKNOWN for each in (self.schema, self.json_schema)
        )
        return Source.SCHEMA if has_schema else Source.GUESSED


class Change(NamedTuple):
    """A field needs another type. `old` is UNKNOWN if the field is new, or has had no value."""

    place: Place
    old: Type
    new: Type

    @property
    def takes_words(self) -> bool:
        """True if the field becomes JSON, or its numbers or booleans become text."""
        is_simple = is_number(self.old) or self.old == pa.bool_()
        return bool(self.new == JSON or (is_simple and self.new == pa.string()))


class Decision(NamedTuple):
    """Stop if something is `refused`. Else decode again if something is `widened`, or keep."""

    field: Field  # It has the merged summary, and all changes that are not refused.
    widened: tuple[Change, ...]
    refused: tuple[Change, ...]


def decide(
    field: Field, seen: Summary, *, allows: Callable[[Change], bool] = lambda change: True
) -> Decision:
    """Return the field that holds its earlier values and those that were `seen`.

    `allows` is False for a change that the caller's store or query can't make.
    """
    field = field._replace(summary=field.summary | seen)
    kind = field.type
    widened = []
    refused = []
    for change in _changes(field.type, _needed(field, field.summary, ()), ()):
        if allows(change):
            widened.append(change)
            kind = with_type_at(kind, change.place, change.new)
        else:
            refused.append(change)
    return Decision(field._replace(type=kind), tuple(widened), tuple(refused))


def type_for(summary: Summary) -> Type:
    """Return the type of a new field without a schema."""
    return decide(Field(), summary).field.type


def changes_forms(kind: Type, summary: Summary) -> bool:
    """True if a column of this type has some of these values in another form, or as null."""
    if kind in (pa.string(), MIXED):
        return not summary.forms <= STRINGS
    is_simple = is_number(kind) or kind == pa.bool_()
    return is_simple and bool(summary.forms & STRINGS - {Form.NOT_FINITE})


def with_shapes(summary: Summary, is_needed: Callable[[Place], bool], place: Place = ()) -> Summary:
    """Leave only the objects or the lists in each field whose parts a query needs.

    Other values have no such parts, and do not fit in that query.
    """
    if not summary.fields and summary.item is None:
        return summary
    forms = summary.forms
    if len(forms) > 1 and is_needed(place):
        forms = frozenset({Form.OBJECT if summary.fields else Form.LIST})
    fields = {
        name: with_shapes(each, is_needed, (*place, name)) for name, each in summary.fields.items()
    }
    item = summary.item and with_shapes(summary.item, is_needed, (*place, ITEM))
    return replace(summary, forms=forms, fields=fields, item=item)


def number_type(summary: Summary) -> Type | None:
    """Return the type that holds all numbers exactly, also those in strings, or None."""
    is_whole = not summary.forms & FRACTIONS and not summary.scale
    if is_whole and not summary.exceeds_long:
        return pa.int64()
    if not is_whole and not summary.exceeds_double:
        return pa.float64()
    is_short = summary.whole_digits + summary.scale <= DECIMAL_DIGITS_MAX
    if is_short and Form.NOT_FINITE not in summary.forms:
        return pa.decimal128(DECIMAL_DIGITS_MAX, summary.scale)
    return None


def _changes(old: Type, new: Type, place: Place) -> Iterator[Change]:
    is_same_shape = any(test(old) and test(new) for test in (types.is_struct, types.is_list))
    if not is_same_shape:
        if old != new and new != UNKNOWN:
            yield Change(place, old, new)
        return
    before = parts_of(old)
    for step, part in parts_of(new).items():
        if step in before:
            yield from _changes(before[step], part, (*place, step))
        else:
            yield Change((*place, step), UNKNOWN, part)


def _needed(field: Field, summary: Summary, place: Place) -> Type:
    """Return the type for the field at a place, whose values have this summary."""
    if place in field.declared:
        return type_at(field.type, place)
    strict = type_at(field.schema, place)
    given = type_at(field.json_schema, place) if strict == UNKNOWN else strict
    if given == UNKNOWN and any(each[: len(place)] == place for each in field.declared):
        # A declared part also declares that there is an object or a list around it.
        around = type_at(field.type, place)
        given = pa.struct([]) if types.is_struct(around) else around
    forms = summary.forms

    if types.is_struct(given) or (given == UNKNOWN and forms == {Form.OBJECT}):
        names = [
            name
            for kind in (strict, type_at(field.json_schema, place), type_at(field.type, place))
            if types.is_struct(kind) and given != UNKNOWN
            for name in fields_of(kind)
        ]
        if Form.IRREGULAR in forms and not names:
            return JSON
        return pa.struct(
            {
                name: _needed(field, summary.fields.get(name, NOTHING), (*place, name))
                for name in dict.fromkeys([*names, *summary.fields])
            }
        )
    if types.is_list(given) or (given == UNKNOWN and forms == {Form.LIST}):
        return pa.list_(_needed(field, summary.item or NOTHING, (*place, ITEM)))
    if given == UNKNOWN:
        return _guessed(summary)
    if strict != UNKNOWN:
        return _with_digits(common_type(strict, _json_number(field, place)), summary)
    return _of_json_schema(given, summary)


def _json_number(field: Field, place: Place) -> Type:
    kind = type_at(field.json_schema, place)
    return kind if is_number(kind) and is_number(type_at(field.schema, place)) else UNKNOWN


def _guessed(summary: Summary) -> Type:
    forms = summary.forms
    if not forms:
        return UNKNOWN
    if forms & NESTED:
        return JSON
    if forms - {Form.NULL_WORD} == {Form.BOOLEAN}:
        return pa.bool_()
    if forms & NUMBERS and forms <= AMONG_NUMBERS:
        return number_type(summary) or pa.string()
    return pa.string()


def _with_digits(kind: Type, summary: Summary) -> Type:
    """A schema's type stays, but its numbers gain the digits of the values."""
    if not is_number(kind) or not summary.forms & (NUMBERS | QUOTED_NUMBERS):
        return kind
    if types.is_decimal(kind):
        return decimal_for(
            whole_digits=max(kind.precision - kind.scale, summary.whole_digits),
            scale=max(kind.scale, summary.scale),
        )
    return common_type(kind, number_type(summary) or kind)


def _of_json_schema(kind: Type, summary: Summary) -> Type:
    """A JSON Schema does not limit digits, and validators ignore its formats."""
    strings = summary.forms & STRINGS
    if kind == pa.float64():
        return number_type(summary | Summary.of_type(kind)) or kind
    if kind == pa.int64():  # 1.0 is an integer there.
        is_wide = summary.exceeds_long and summary.whole_digits <= DECIMAL_DIGITS_MAX
        return pa.decimal128(DECIMAL_DIGITS_MAX, 0) if is_wide else kind
    if types.is_timestamp(kind) and strings <= TIMES:
        return pa.timestamp("ns", "UTC") if Form.FINE_TIME in strings else kind
    if types.is_timestamp(kind) or (types.is_date(kind) and strings - {Form.DATE}):
        return pa.string()
    return kind
