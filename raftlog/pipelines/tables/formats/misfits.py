"""Says why a value does not fit its column, and which declared type would hold it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch, quoted
from raftlog.clients.records.schemas.declared_types import ITEM, Place, text_of_place

from .evolution import evolved_type
from .places import type_at
from .rule import number_type, type_for
from .shapes import NullWord, UnfitValue
from .simple_values import lenient_parser
from .summary import Summary
from .types import DECIMAL_DIGITS_MAX, JSON, MIXED, UNKNOWN, Type, is_number

TIMESTAMPS: Final = [pa.timestamp(unit, "UTC") for unit in ("us", "ms", "s", "ns")]
# This decimal holds every long, and most doubles.
ROOMY_DECIMAL: Final = pa.decimal128(DECIMAL_DIGITS_MAX, 18)
NAMES: Final = {pa.bool_(): "boolean", pa.binary(): "binary", pa.date32(): "date"}


class Misfit(str):
    """The reason why a field does not fit, with the type that it needs.

    It is a string, so readers treat it like any other reason. The sink uses its attributes to widen
    a column.
    """

    __slots__ = ("is_evolved", "needed", "place", "value")

    place: Place
    value: Any
    needed: Type
    is_evolved: bool  # True if the record's schema has a type that the column can't hold.

    @classmethod
    def of(cls, reason: str, place: Place, value: Any, needed: Type, *, is_evolved: bool) -> Misfit:
        misfit = cls(reason)
        misfit.place = place
        misfit.value = value
        misfit.needed = needed
        misfit.is_evolved = is_evolved
        return misfit


def explained(
    problem: Mismatch, *, columns: Type, schema: Type, option: Callable[[str], str] | None
) -> str:
    """Return the reason why one record does not fit. It is a Misfit if a value is the cause.

    `schema` is the type of the record's fields. `option` turns a declaration into the option that
    the reason suggests.
    """
    reason = f"does not fit the columns: {problem}"
    if not isinstance(problem, UnfitValue):
        return reason
    place = _place_of(problem, columns, schema)
    current = type_at(columns, place)
    if isinstance(problem, NullWord):
        return null_word_reason(problem.value, place, current)
    given = type_at(schema, place)
    needed = current if given == UNKNOWN else _type_for_schema(current, given)
    is_evolved = needed != current
    if not is_evolved:
        needed = _type_for_value(current, problem.value)
        is_evolved = given != UNKNOWN and needed != current and types.is_timestamp(needed)
    if option is not None:
        reason += f"; {option(declaration_of(place, needed))} would hold it"
        if is_number(current) and needed in (pa.string(), MIXED):
            reason += ", but then its numbers are compared as text"
            if re.fullmatch(r"-?[0-9.]+,[0-9]+", str(problem.value)):
                reason += "; `produce --csv --types` and SQL's replace() convert a decimal comma"
    return Misfit.of(reason, place, problem.value, needed, is_evolved=is_evolved)


def null_word_reason(word: str, place: Place, kind: Type) -> str:
    others = "booleans" if types.is_boolean(kind) else "numbers"
    return f"has {quoted(word)} in {text_of_place(place)}, which is null among {others}"


def _place_of(problem: Mismatch, columns: Type, schema: Type) -> Place:
    """Follow the path of the problem, but not into a value that the schema has as JSON."""
    place: Place = ()
    for step in problem.path:
        if type_at(schema, place) == JSON:
            break
        place = (*place, str(step) if types.is_struct(type_at(columns, place)) else ITEM)
    return place


def _type_for_schema(current: Type, given: Type) -> Type:
    if types.is_integer(given) and types.is_temporal(current):
        return current
    if is_number(given) and types.is_temporal(current):
        return given
    return evolved_type(current, given, may_repeat=True)


def _type_for_value(current: Type, value: Any) -> Type:
    if type(value) is bytes:
        return pa.binary()
    own = type_for(Summary.of([value]))
    if types.is_nested(own):
        return own if current == UNKNOWN else JSON
    for candidate in _candidates(current, own, value):
        if holds(candidate, value):
            return candidate
    return JSON if types.is_nested(current) else pa.string()


def holds(kind: Type, value: Any) -> bool:
    """True if a column that is declared with this type takes the value."""
    try:
        lenient_parser(kind)(value)
    except Mismatch:
        return False
    return True


def _candidates(current: Type, own: Type, value: Any) -> Iterator[Type]:
    """Yield types that hold the values of a column, the closest first."""
    if current == UNKNOWN:
        yield own
    elif types.is_timestamp(current):
        yield from TIMESTAMPS
    elif is_number(current):
        # A declared type also takes a number in a string.
        yield current
        if not types.is_floating(current):  # The scale of doubles is not known here.
            yield number_type(Summary.of_type(current) | Summary.of([value])) or current
        yield from (pa.float64(), ROOMY_DECIMAL)
    elif current == pa.bool_():
        yield current


def declaration_of(place: Place, kind: Type) -> str:
    """Return a value for --types."""
    return f"{text_of_place(place)}={name_of(kind)}"


def name_of(kind: Type) -> str:
    """Return the name of the closest type that can be declared."""
    if types.is_integer(kind):
        return "decimal(20,0)" if kind == pa.uint64() else "long"
    if types.is_floating(kind):
        return "double"
    if types.is_decimal(kind):
        return f"decimal({DECIMAL_DIGITS_MAX},{kind.scale})"
    if types.is_timestamp(kind) and kind.tz:
        return "timestamp" if kind.unit == "us" else f"timestamp({kind.unit})"
    if types.is_list(kind):
        return f"list<{name_of(kind.value_type)}>"
    if types.is_map(kind):
        return f"map<{name_of(kind.item_type)}>"
    if types.is_struct(kind) or kind == JSON:
        return "json"
    return "string" if kind == MIXED else NAMES.get(kind, "string")
