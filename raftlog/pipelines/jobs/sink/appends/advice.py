"""Stops a sink at a guessed type that can't change, and names the declarations that continue."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.base.text.exact_json import text_of
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.schemas.declared_types import (
    ITEM,
    Place,
    parse_declaration,
    text_of_place,
)
from raftlog.pipelines.tables.changes.arrow_rows import arrow_type
from raftlog.pipelines.tables.changes.kinds import NUMBER, NUMERIC
from raftlog.pipelines.tables.declared import Declared, Wanted
from raftlog.pipelines.tables.formats.misfits import declaration_of, name_of
from raftlog.pipelines.tables.formats.places import simple_types, type_at
from raftlog.pipelines.tables.formats.rule import Change
from raftlog.pipelines.tables.formats.types import MIXED, NO_FIELDS, UNKNOWN, Type, is_number

from ..source.cursor import Cursor
from ..stores.layout import Layout
from .rewriting import changed_partition_column

NEW_TABLE: Final = "a new table (without the records that the topic has deleted)"


class WrongGuess(ClientError):
    """Some records need a type that a guessed column can't get. The text has the advice."""


def add_until(
    problem: WrongGuess, raw: pa.RecordBatch, add: Callable[[pa.RecordBatch], bool], cursor: Cursor
) -> bool:
    """Add the records before the first that has such a problem, and raise ClientError there.

    Return False if `add` does, because the records must be read again.
    """
    if len(raw) == 1:
        place = f"{cursor.topic.name}-{raw['partition'][0]}, offset {raw['offset'][0]}"
        raise ClientError(f"stopped before {place}, because {problem}")
    half = len(raw) // 2
    if not add(raw[:half]):
        return False
    cursor.advance(raw[:half])
    return add(raw[half:])


def cause_of(value: object) -> str:
    """Return the end of a sentence about a new type."""
    return "" if value is None else f", for the value {quoted(text_of(value))}"


def several_types(table: str, place: Place) -> str:
    return f"{table}: {text_of_place(place)} has values of several types, so it is stored as text"


def wrong_guess(
    layout: Layout,
    option: Callable[[str], str],
    change: Change,
    value: object,
    *,
    as_before: str | None,
    keeps_spelling: bool = False,
) -> WrongGuess:
    """Return the error for a value that needs a change which the table can't make by itself.

    The declaration `as_before` keeps the column as it is.
    """
    place, old, new = change
    if is_number(new) and any(each.column == place[0] for each in layout.partition_by):
        new = pa.string()  # No table is partitioned by fractions.
    is_text = old in (pa.string(), MIXED)
    declaration = declaration_of(place, new)
    advice = option(declaration) if keeps_spelling else advice_for(layout, option, declaration)
    if not types.is_nested(old) and not is_text and not layout.keeps_bytes:
        advice += " (an earlier word for no value, such as 'NA', stays null)"
    cause = (
        f"its value {quoted(text_of(value))} of {text_of_place(place)} does not fit the type that "
        f"was guessed from earlier ones. To make the column {name_of(new)}: {advice}"
    )
    if as_before is None:
        return WrongGuess(cause)
    effect = "make each record bad that does not fit it"
    if is_text:  # Declared text takes any value.
        effect = "store such values as text"
    elif old == pa.int64():
        effect += ", also one with a fraction"
    return WrongGuess(f"{cause}. To keep the type, and {effect}: {option(as_before)}")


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
