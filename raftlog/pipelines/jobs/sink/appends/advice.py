"""PURE: why a sink stops at a guessed type, and which declarations let it continue."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.schemas.declared_types import (
    ITEM,
    Place,
    parse_declaration,
    text_of_place,
)
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.kinds import NUMBER, NUMERIC
from raftlog.pipelines.tables.declared import Declared, Wanted
from raftlog.pipelines.tables.formats.misfits import ROOMY_DECIMAL, declaration_of, holds, name_of
from raftlog.pipelines.tables.formats.places import simple_types, type_at
from raftlog.pipelines.tables.formats.types import JSON, NO_FIELDS, UNKNOWN, Type

from ..stores.layout import Layout
from .retyping import changed_partition_column

NEW_TABLE: Final = "a new table (without the records that the topic has deleted)"


def several_types(table: str, field: str, stored_as: str, fix: str) -> str:
    """Return the warning for numbers or booleans that are stored with their other values."""
    return (
        f"{table}: {field} has values of several types, so it is stored as {stored_as}; "
        f"a new table with {fix} would have that type, and the other records would be bad"
    )


def wrong_guess(
    layout: Layout,
    option: Callable[[str], str],
    place: Place,
    *,
    for_all: Type,
    as_before: str | None,
    keeps_spelling: bool = False,
) -> str:
    """Return why a sink stops at a value that a guessed type can't hold, and how to continue.

    The type `for_all` holds all values. The declaration `as_before` keeps the column as it is.
    """
    declaration = declaration_of(place, for_all)
    advice = option(declaration) if keeps_spelling else advice_for(layout, option, declaration)
    cause = (
        f"its value of {text_of_place(place)} does not fit the type that was guessed from "
        f"earlier ones. To keep all values as {'JSON' if for_all == JSON else 'text'}: {advice}"
    )
    if as_before is None:
        return cause
    effect = "make each record bad that does not fit it"
    if as_before == declaration_of(place, pa.string()):  # Declared text takes any value.
        effect = "store such values as text"
    elif as_before == declaration_of(place, pa.int64()):
        effect += ", also one with a fraction"
    return f"{cause}. To keep the type, and {effect}: {option(as_before)}"


def numbers_after_words(
    layout: Layout,
    option: Callable[[str], str],
    place: Place,
    numbers: Iterable[object],
    *,
    type_name: str = "double",
) -> str:
    """Return why a sink stops at the first numbers of a column that has only words like `n/a`."""
    if type_name == "double" and not all(holds(pa.float64(), each) for each in numbers):
        type_name = name_of(ROOMY_DECIMAL)
    field = text_of_place(place)
    return (
        f"its value of {field} is a number, but the column is text, in which 9 is larger than 10. "
        "It has no values now, or only words such as 'n/a'. To make such words null, and each "
        "record bad that does not fit the type: "
        f"{advice_for(layout, option, f'{field}={type_name}')}. "
        f"To keep all values as text: {option(declaration_of(place, pa.string()))}"
    )


def advice_for(layout: Layout, option: Callable[[str], str], declaration: str) -> str:
    """Return the option for a declaration, with a note if only a new table could take it."""
    advice = option(declaration)
    with suppress(InvalidArgument):
        declared = Wanted(parse_declaration([declaration])).resolve(lambda: None)
        if layout.partition_by and (
            column := changed_partition_column(layout, layout.declaring(declared))
        ):
            return f"the table is partitioned by {column}, so only {NEW_TABLE} with {advice}"
        if fractions_becoming_text(layout, declared):
            return f"stored numbers have lost their spelling, so only {NEW_TABLE} with {advice}"
    return advice


def lost_spelling(table: str, place: Place) -> ClientError:
    """Return the refusal for a field of `fractions_becoming_text` that has stored values."""
    return ClientError(
        f"{table}: {text_of_place(place)} can't become text, because its stored numbers have lost "
        f"their spelling, such as 101 or 101.0; declare another type, or fill {NEW_TABLE}"
    )


def fractions_becoming_text(layout: Layout, declared: Declared) -> list[Place]:
    """Return the fields of plain JSON whose doubles or decimals a declaration turns into text.

    A stored row would then have another text than a later record with the same value.
    """
    leaves = simple_types(declared.of_values().over(NO_FIELDS))
    return [
        place
        for text in (place for place, kind in leaves if kind == pa.string())
        for place, kind in simple_types(_type_of_plain_field(layout, text[0]), text[:1])
        if _has_fractions(kind) and _overlap(place, text)
    ]


def _type_of_plain_field(layout: Layout, field: str) -> Type:
    """Return UNKNOWN if the field's values have a schema, which also decides their text."""
    if layout.origin is not None or layout.values.has_schemas or layout.values.schema is not None:
        return UNKNOWN
    if layout.changes is None:
        return type_at(layout.values.type, (field,))
    for column in layout.changes.columns:
        # No other kind with fractions is guessed from a value.
        if column.field == field and (column.is_declared or column.kind in (NUMBER, NUMERIC)):
            return arrow_type(column.kind)
    return UNKNOWN


def _has_fractions(kind: Type) -> bool:
    return bool(types.is_floating(kind) or (types.is_decimal(kind) and kind.scale > 0))


def _overlap(old: Place, new: Place) -> bool:
    """True if one place is within the other. An object may have become a map."""
    return all(after in (before, ITEM) for before, after in zip(old, new, strict=False))
