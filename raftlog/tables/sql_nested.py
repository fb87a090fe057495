"""SQL for the fields within the structs and lists of a column."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from raftlog.records.schemas.declared_types import ITEM, Place

from .sql_text import quoted_name


def json_fields(rows: Any, value: str, place: Place) -> Iterator[tuple[Place, Any]]:
    """Yield each place of JSON within an expression, and a relation with its values as `_0`."""
    values = rows.project(f"{value} as _0")
    (kind,) = values.types
    if str(kind) == "JSON":
        yield place, values.filter("_0 is not null")
    elif kind.id == "list":
        yield from json_fields(values, "unnest(_0)", (*place, ITEM))
    elif kind.id == "struct":
        for name, inner in kind.children:
            if name not in ("", ITEM) and "JSON" in str(inner):
                yield from json_fields(values, f"_0.{quoted_name(name)}", (*place, name))


def with_replaced(query: str, conversions: dict[Place, str]) -> str:
    """Return a query whose fields are converted. Each conversion is SQL for the value `_0`."""
    if not conversions:
        return query
    items = [
        f"{_replaced(quoted_name(name), inner)} as {quoted_name(name)}"
        for name, inner in _by_first_step(conversions).items()
    ]
    return f"select * replace ({', '.join(items)}) from ({query})"


def _replaced(value: str, conversions: dict[Place, str]) -> str:
    if () in conversions:
        return conversions[()].replace("_0", value)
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
