"""Gives the numbers of an Avro file a form that a column of the type JSON can hold."""

from __future__ import annotations

from typing import Any, Final

from msgspec import Raw

from raftlog.clients.records.formats.avro_logical import ExactNumber
from raftlog.clients.records.formats.avro_unions import Types, Union
from raftlog.clients.records.formats.problems import VALUES_MAX, Budget, Mismatch
from raftlog.clients.records.formats.values import NOT_FINITE_NAMES
from raftlog.clients.registry.formats.avro_types import AvroType

from .formats.types import WIDE_DECIMAL_DIGITS_MAX

FLOATS: Final = ("float", "double")


def is_beyond_arrow(avro: AvroType, known: Types) -> bool:
    """True for a decimal with more digits than any type of Arrow has."""
    is_decimal = isinstance(known.logical[avro], ExactNumber)
    return is_decimal and avro.properties["precision"] > WIDE_DECIMAL_DIGITS_MAX


def with_json_numbers(
    avro: AvroType, value: Any, known: Types, *, is_in_union: bool = False
) -> Any:
    """Return the codec's JSON with names for NaN and infinity, and with long decimals as numbers.

    In a union of several types, a decimal stays the string by which the codec finds its branch.
    Raises Mismatch.
    """

    def inner(kind: AvroType, each: Any) -> Any:
        return with_json_numbers(kind, each, known, is_in_union=is_in_union)

    if value is None:
        return None
    if avro.kind == "union":
        return _of_union(known.unions[avro], value, known, is_in_union=is_in_union)
    if avro.kind == "record":
        return {field.name: inner(field.type, value[field.name]) for field in avro.fields}
    if avro.kind == "map":
        return {key: inner(avro.items, item) for key, item in value.items()}
    if avro.kind == "array":
        return [inner(avro.items, item) for item in value]
    if avro.kind in FLOATS and (name := bytes(value).decode()) in NOT_FINITE_NAMES:
        return name
    if not is_in_union and is_beyond_arrow(avro, known):
        return Raw(value.encode())
    return value


def _of_union(union: Union, value: Any, known: Types, *, is_in_union: bool) -> Any:
    meant = union.meant(value, Budget(VALUES_MAX))
    if meant is None:
        raise Mismatch("a value has no branch of its union")
    index, given = meant
    is_in_union = is_in_union or not union.is_simple
    found = with_json_numbers(union.branches[index], given, known, is_in_union=is_in_union)
    if found == given:
        return value
    if given is value and not _has_rival(union, index, found, known):
        return found
    named = {union.names[index]: found}
    other, _ = union.meant(named, Budget(VALUES_MAX)) or meant
    if other != index:
        raise Mismatch(f"NaN or infinity in a union would be taken for its {union.names[other]}")
    return named


def _has_rival(union: Union, index: int, value: Any, known: Types) -> bool:
    """True if another branch of the union could also match the converted value.

    NaN and infinity have become strings, which can change the branch that a value matches.
    """
    others = [branch for place, branch in enumerate(union.branches) if place != index]
    takes_name = type(value) is str and any(branch.kind in FLOATS for branch in others)
    return takes_name or any(type(value) in known.forms[branch] for branch in others)
