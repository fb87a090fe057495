"""Leaves out the nulls that stand for absent fields, so that a row fits a schema.

A table has null where a record had no field. Only the fields of structs can be absent. A null in a
list, in a map or in a JSON column is a value, and stays. In Avro, a record that is older than a
field has the field's default in place of null.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, NamedTuple

from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.avro_writer import Writer
from raftlog.clients.records.formats.problems import VALUES_MAX, BeyondLimit, Mismatch
from raftlog.clients.records.formats.values import parsed
from raftlog.clients.registry.formats.avro_types import AvroField, AvroType

from .formats.types import LISTS, Type, is_one_of
from .origin import kind_of

type Place = tuple[str | int, ...]  # The names and indexes that lead to a field.
# The arguments are the place of a field, and the object that has the field.
type IsAbsent = Callable[[Place, dict[str, Any]], bool]

SCHEMAS_KEPT_MAX: Final = 16


class Cell(NamedTuple):
    """A key or a value as JSON, and its type in the table."""

    text: bytes
    type: Type

    def without(self, is_absent: IsAbsent) -> bytes:
        """Return the JSON without the null fields for which `is_absent` is true."""
        return self.without_fields(
            lambda place, fields: fields[str(place[-1])] is None and is_absent(place, fields)
        )

    def without_fields(self, is_absent: IsAbsent) -> bytes:
        """Return the JSON without the fields for which `is_absent` is true, null or not."""
        return exact_json.dumps(_without(parsed(self.text), self.type, is_absent, ()))


def as_absent(cell: Cell, schema: Any) -> Iterator[bytes]:
    """Yield forms of a cell without the nulls that the schema does not allow.

    The forms that keep the most nulls come first.
    """
    if kind_of(schema) == "Avro":
        yield cell.without(lambda place, _: _avro_field(schema.root, place) is None)
        return
    if kind_of(schema) == "JsonSchema":
        with suppress(ValueError):  # The codec has already reported this error.
            refused = schema.places_of_problems(cell.text)
            yield cell.without(lambda place, _: place in refused)
        # A problem with `oneOf` or `additionalProperties` has the place of the object, and not of
        # the field.
        required = _required_names(schema)
        yield cell.without(lambda place, _: not any(place[-1] in names for names in required))
        yield cell.without(lambda place, fields: place[-1] not in _most_filled(required, fields))
    yield cell.without(lambda place, _: True)


def with_defaults(cell: Cell, schema: Any) -> bytes:
    """Return the JSON without the null fields that are not nullable in Avro and have a default.

    The encoder then writes the default, which is also what older records are read with. Null fields
    that the schema lacks are left out too.
    """

    def is_absent(place: Place, _: object) -> bool:
        field = _avro_field(schema.root, place)
        if field is None:
            return True
        is_nullable = any(kind.kind == "null" for kind in (field.type, *field.type.branches))
        return field.has_default and not is_nullable

    return cell.without(is_absent)


def without_later_fields(cell: Cell, older: Any, newest: Any) -> bytes:
    """Return the JSON for an older version of an Avro schema.

    Fields that the older version lacks are left out if they are null or have their default.
    """

    def is_absent(place: Place, fields: dict[str, Any]) -> bool:
        if _avro_field(older.root, place) is not None:
            return False
        value = fields[str(place[-1])]
        return value is None or _is_default(value, _avro_field(newest.root, place), newest)

    return cell.without_fields(is_absent)


def _is_default(value: Any, field: AvroField | None, schema: Any) -> bool:
    # With an alias, the older schema may have the field under another name.
    if field is None or not field.has_default or field.aliases:
        return False
    # Avro writes defaults in another JSON form than values, so compare the encoded bytes.
    holder = AvroType("record", {}, fields=[field])
    try:
        default = Writer(schema.types, VALUES_MAX).whole(holder, {})
        return Writer(schema.types, VALUES_MAX).whole(holder, {field.name: value}) == default
    except Mismatch, BeyondLimit:
        return False


def _without(value: Any, kind: Type, is_absent: IsAbsent, place: Place) -> Any:
    if isinstance(value, dict) and types.is_struct(kind):
        kept = (name for name in value if not is_absent((*place, name), value))
        return {
            name: _without(value[name], kind.field(name).type, is_absent, (*place, name))
            for name in kept
        }
    if isinstance(value, dict) and types.is_map(kind):
        return {
            name: _without(item, kind.item_type, is_absent, (*place, name))
            for name, item in value.items()
        }
    if isinstance(value, list) and is_one_of(kind, LISTS):
        return [
            _without(item, kind.value_type, is_absent, (*place, index))
            for index, item in enumerate(value)
        ]
    return value


def _avro_field(avro: AvroType, place: Place) -> AvroField | None:
    """Return the field at a place. In a union, use the first branch that has the field."""
    if avro.kind == "union":
        return next(filter(None, (_avro_field(branch, place) for branch in avro.branches)), None)
    name = place[0]
    rest = place[1:]
    if avro.kind in ("array", "map"):
        return _avro_field(avro.items, rest) if rest else None
    field = next((field for field in avro.fields if field.name == name), None)
    return _avro_field(field.type, rest) if field is not None and rest else field


@lru_cache(SCHEMAS_KEPT_MAX)
def _required_names(schema: Any) -> list[frozenset[str]]:
    """Return the names that each object of a JSON Schema requires."""
    found = []
    waiting = [schema.root]
    while waiting:
        part = waiting.pop()
        if isinstance(part, dict):
            if isinstance(part.get("required"), list):
                found.append(frozenset(map(str, part["required"])))
            waiting += part.values()
        elif isinstance(part, list):
            waiting += part
    return found


def _most_filled(required: list[frozenset[str]], fields: dict[str, Any]) -> frozenset[str]:
    """Return the required names of the schema alternative that best matches an object."""
    filled = {name for name, value in fields.items() if value is not None}
    possible = [names for names in required if names <= fields.keys()]
    return max(possible, key=lambda names: (len(names & filled), -len(names)), default=frozenset())
