"""JSON records that name their types in a header, so that readers need no sample or registry.

The header's value has the syntax of `--types`, such as `day=date,n=long,user.id=string`. Unlike
there, `binary` means base64. The name of the header is its version: another form needs another.
"""

from __future__ import annotations

import base64
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.schemas.declared_types import ITEM, Place, parse_columns, text_of_place

from .columns import OF_RECORD, ORIGINAL_NAME
from .declared import arrow_type
from .formats.misfits import declaration_of
from .formats.nested_casts import cast_array
from .formats.places import parts_of, type_at, with_type_at
from .formats.types import LISTS, NO_FIELDS, UNKNOWN, VALUE, Type, is_one_of
from .query_uses import name_in_query

TYPES_HEADER: Final = "raftlog.types"
HEADERS_KEPT_MAX: Final = 100

type Guessed = frozenset[tuple[str, Type]]  # Fields by their names in lower case, and their types.


def with_header_types(rows: pa.Table) -> pa.Table:
    """Return the rows in types that the header can name. Raises InvalidArgument."""
    for index, field in enumerate(rows.schema):
        if field.name in OF_RECORD:
            continue
        kind = _nameable(field.type)
        # Without this mark, a single column `value` would be sent bare, and null as a tombstone.
        marks = {ORIGINAL_NAME: VALUE} if field.name == VALUE else None
        column = rows[index] if kind == field.type else cast_array(rows[index], kind)
        rows = rows.set_column(index, pa.field(field.name, kind, metadata=marks), column)
    return rows


def _nameable(kind: Type) -> Type:
    """Return the type with only plain lists, and with UTC for timestamps that have no zone."""
    if types.is_struct(kind):
        return pa.struct([field.with_type(_nameable(field.type)) for field in kind])
    if types.is_map(kind):
        return pa.map_(kind.key_type, _nameable(kind.item_type))
    if is_one_of(kind, LISTS):
        return pa.list_(_nameable(kind.value_type))
    if kind == pa.large_binary():
        return pa.binary()
    return pa.timestamp(kind.unit, "UTC") if types.is_timestamp(kind) else kind


def types_header(schema: pa.Schema, guessed: Guessed = frozenset()) -> tuple[str, bytes]:
    """Return the header for rows of `with_header_types`. Raises InvalidArgument.

    It leaves out the `guessed` fields.
    """
    fields = [field for field in schema if field.name not in OF_RECORD]
    text = ",".join(
        each for field in fields for each in _declarations((field.name,), field.type, guessed)
    )
    header = text.encode()
    if text and types_in(header) == NO_FIELDS:
        raise InvalidArgument(
            f"the header {TYPES_HEADER} can't name these columns; "
            f"rename them, or cast deeply nested ones to JSON: {text}"
        )
    return TYPES_HEADER, header


def _declarations(place: Place, kind: Type, guessed: Guessed) -> Iterator[str]:
    """Yield the declarations of a field. Outer places come first."""
    if (name_in_query(place), kind) in guessed:
        return
    if types.is_decimal(kind):
        yield f"{text_of_place(place)}=decimal({kind.precision},{kind.scale})"
    elif types.is_map(kind):  # Without this, its items would be those of a list.
        yield f"{text_of_place(place)}=map<json>"
    elif not parts_of(kind):
        yield declaration_of(place, kind)
    for step, part in parts_of(kind).items():
        yield from _declarations((*place, step), part, guessed)


@lru_cache(HEADERS_KEPT_MAX)
def types_in(header: bytes | None) -> Type:
    """Return the fields that a header names, in its order. A damaged header names none."""
    try:
        columns = parse_columns((header or b"").decode())
    except InvalidArgument, UnicodeError:
        return NO_FIELDS
    fields: dict[str, Type] = {}
    for place, kind in columns.items():
        fields[place[0]] = with_type_at(fields.get(place[0], UNKNOWN), place[1:], arrow_type(kind))
    return pa.struct(fields) if fields and ITEM not in fields else NO_FIELDS


def with_bytes(value: Any, named: Type, column: Type) -> Any:
    """Decode the base64 in a JSON value, wherever both its header and its column have bytes."""
    if type(value) is str and named == column == pa.binary():
        with suppress(ValueError):
            return base64.b64decode(value, validate=True)
    elif type(value) is list and types.is_list(named):
        return [with_bytes(each, named.value_type, type_at(column, (ITEM,))) for each in value]
    elif type(value) is dict:
        own = parts_of(named)
        wanted = parts_of(column)
        for name, each in value.items():
            step = ITEM if types.is_map(named) else name
            if step in own and step in wanted:
                value[name] = with_bytes(each, own[step], wanted[step])
    return value
