"""SQL for the fields within the structs and lists of a column."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .text import quoted_name


def types_of(rows: Any) -> dict[str, str]:
    return dict(zip(rows.columns, map(str, rows.types), strict=True))


def fields_of(rows: Any) -> Iterator[tuple[Place, str]]:
    """Yield the place and the type of each simple value of a relation."""
    for column, kind in zip(rows.columns, rows.types, strict=True):
        yield from _fields_in((column,), kind)


def _fields_in(place: Place, kind: Any) -> Iterator[tuple[Place, str]]:
    if kind.id == "list":
        yield from _fields_in((*place, ITEM), kind.child)
    elif kind.id == "struct":
        for name, inner in kind.children:
            if name not in ("", ITEM):
                yield from _fields_in((*place, name), inner)
    else:
        yield place, str(kind)


def values_at(rows: Any, place: Place) -> Any:
    """Return a relation with the values of a field in the column `_0`, as conversions name it."""
    values = rows.project(f"{quoted_name(place[0])} as _0")
    for step in place[1:]:
        inner = "unnest(_0)" if step == ITEM else f"_0.{quoted_name(step)}"
        values = values.project(f"{inner} as _0")
    return values.filter("_0 is not null")


def places_where(rows: Any, places: Sequence[Place], condition: str) -> list[Place]:
    """Return the fields in which any value `_0` meets a condition. It reads the rows once."""

    def test(value: str, steps: Place) -> str:
        if not steps:
            return _replaced(value, {(): condition})
        if steps[0] != ITEM:
            return test(f"({value}).{quoted_name(steps[0])}", steps[1:])
        return f"list_bool_or(list_transform({value}, lambda _item: {test('_item', steps[1:])}))"

    tests = (f"bool_or({test(quoted_name(place[0]), place[1:])})" for place in places)
    (answers,) = rows.aggregate(", ".join(tests)).fetchall()
    return [place for place, is_met in zip(places, answers, strict=True) if is_met]


def with_replaced(query: str, conversions: dict[Place, str]) -> str:
    """Return a query whose fields are converted. Each conversion is SQL for the value `_0`."""
    return f"select {replacements(conversions)} from ({query})" if conversions else query


def replacements(conversions: dict[Place, str]) -> str:
    """Return the star that selects the converted fields."""
    items = [
        f"{_replaced(quoted_name(name), inner)} as {quoted_name(name)}"
        for name, inner in _by_first_step(conversions).items()
    ]
    return f"* replace ({', '.join(items)})"


def _replaced(value: str, conversions: dict[Place, str]) -> str:
    if () in conversions:
        return re.sub(r"\b_0\b", lambda _: value, conversions[()])
    steps = _by_first_step(conversions)
    if ITEM in steps:
        return f"list_transform({value}, lambda _item: {_replaced('_item', steps[ITEM])})"
    fields = [
        f"{quoted_name(name)} := {_replaced(f'({value}).{quoted_name(name)}', inner)}"
        for name, inner in steps.items()
    ]
    return f"if({value} is null, null, struct_update({value}, {', '.join(fields)}))"


def _by_first_step(conversions: dict[Place, str]) -> dict[str, dict[Place, str]]:
    found: dict[str, dict[Place, str]] = {}
    for place, conversion in conversions.items():
        found.setdefault(place[0], {})[place[1:]] = conversion
    return found
