"""Finds the places in a query at which DuckDB casts several values to one type."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from ...query_uses import Node, function_of, nodes_in, operands_of

COMMON: Final = re.compile(
    r"CASE_EXPR|OPERATOR_COALESCE|ARRAY_CONSTRUCTOR|COMPARE_\w+"
    r"|greatest|least|ifnull|nullif|%|mod|\|\||&&|@>|<@|contains|map_concat"
    r"|(list|array)_(value|pack|cat|concat|append|prepend|push_\w+|contains|has\w*|position"
    r"|indexof|intersect)"
)
IGNORED: Final = ("query_location", "query_location_length", "alias")

# A row of expressions, or else a query or a table.
type Side = list[Node] | Node


class Meeting(NamedTuple):
    """The sides meet column by column."""

    key: str  # Equal expressions need equal casts, or SELECT would not match its GROUP BY.
    sides: list[Side]
    takes_first: bool = False  # The first side decides the type.
    is_by_name: bool = False
    names: tuple[str, ...] = ()  # If there are any, only the columns of these names meet.


def meetings_in(query: Node) -> list[Meeting]:
    """Return the meetings of a query, each before those that contain it."""
    found = (_meeting_at(node, str(place)) for place, node in enumerate(nodes_in(query)))
    return [each for each in found if each][::-1]


def _meeting_at(node: Node, place: str) -> Meeting | None:
    kind = node.get("type")
    if kind == "SET_OPERATION_NODE":
        is_by_name = node["setop_type"] == "UNION_BY_NAME"
        return Meeting(place, [*operands_of(node)], is_by_name=is_by_name)
    if kind == "EXPRESSION_LIST":
        return Meeting(place, node["values"])
    if kind == "JOIN" and node["join_type"] in ("FULL", "OUTER") and not node["condition"]:
        names = tuple(name.lower() for name in node["using_columns"])
        return Meeting(place, [*_tables_of(node)], is_by_name=True, names=names)
    if "class" not in node:
        return None
    function = function_of(node)
    operands = operands_of(node)
    if node.get("subquery_type") == "ANY":
        return Meeting(_key_of(node), [_row_of(node["child"]), node["subquery"]["node"]])
    if function in ("lag", "lead") and len(operands) == 3:
        return Meeting(_key_of(node), [[operands[0]], [operands[2]]], takes_first=True)
    if function == "if":
        return Meeting(_key_of(node), [_row_of(each) for each in operands[1:]])
    if len(operands) > 1 and COMMON.fullmatch(function or str(kind)):
        return Meeting(_key_of(node), [_row_of(each) for each in operands])
    return None


def _row_of(expression: Node) -> list[Node]:
    return operands_of(expression) if function_of(expression) == "row" else [expression]


def _tables_of(table: Node) -> Iterator[Node]:
    if table["type"] == "JOIN":
        yield from _tables_of(table["left"])
        yield from _tables_of(table["right"])
    else:
        yield table


def _key_of(expression: Node) -> str:
    return json.dumps(_essence(expression)).lower()


def _essence(part: Any) -> Any:
    if isinstance(part, list):
        return [_essence(each) for each in part]
    if not isinstance(part, dict):
        return part
    if "column_names" in part:  # DuckDB matches `total` with `orders.total`.
        return part["column_names"][-1]
    return {name: _essence(each) for name, each in part.items() if name not in IGNORED}
