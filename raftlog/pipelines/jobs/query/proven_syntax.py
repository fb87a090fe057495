"""The syntax that key_proof.py understands. With it, the same tables always give the same rows."""

from __future__ import annotations

from typing import Any, Final

from raftlog.pipelines.tables.query_uses import Node, nodes_in

EXPRESSIONS: Final = frozenset(
    {"BETWEEN", "CASE", "CAST", "COLUMN_REF", "COMPARISON", "CONJUNCTION", "CONSTANT"}
    | {"FUNCTION", "OPERATOR", "STAR", "SUBQUERY", "TYPE"}
)
CLAUSES: Final = frozenset(
    {"SELECT_NODE", "BASE_TABLE", "JOIN", "SUBQUERY", "EMPTY", "DISTINCT_MODIFIER"}
    | {"ORDER_MODIFIER", "ORDER_DEFAULT", "ASCENDING", "DESCENDING"}
)
OPTIONS: Final = {
    "sample": "a sample",
    "qualify": "QUALIFY",
    "distinct_on_targets": "DISTINCT ON",
    "columns": "COLUMNS",
}
# DuckDB's catalog does not say that these depend only on their arguments.
PLAIN_FUNCTIONS: Final = frozenset({"nullif", "split_part", "round_even", "date_add", "error"})
_functions: dict[str, bool] = {}  # For each deterministic function: True if it is an aggregate.


class Unproven(Exception):
    """Says why a change may touch any key."""


def aggregates_of_known_query(database: Any, query: Node) -> set[str]:
    """Return the aggregate functions that a query calls. Raises Unproven for unknown syntax."""
    for node in nodes_in(query):
        if unknown := _unknown_in(node):
            raise Unproven(f"it uses {unknown}")
    names = {node["function_name"].lower() for node in nodes_in(query) if "function_name" in node}
    names -= PLAIN_FUNCTIONS
    if names and not _functions:
        # Some overloads of `+` or `date_trunc` are consistent only within a query, because they use
        # the time zone. A view never changes that. `Query.uses_clock` finds `age` of one argument.
        catalog = database.sql(
            "select lower(function_name), bool_or(function_type = 'aggregate') "
            "from duckdb_functions() where function_type in ('scalar', 'aggregate', 'macro') "
            "group by 1 having bool_or(stability = 'CONSISTENT') "
            "and bool_and(coalesce(stability, '') like 'CONSISTENT%')"
        )
        _functions.update(catalog.fetchall())
    if others := names - _functions.keys():
        raise Unproven(f"it uses {min(others)}()")
    return {name for name in names if _functions[name]}


def _unknown_in(node: Node) -> str | None:
    kind = node.get("class", node.get("type"))
    if isinstance(kind, str) and kind not in (EXPRESSIONS if "class" in node else CLAUSES):
        return kind.removesuffix("_MODIFIER").removesuffix("_NODE").replace("_", " ")
    if len(node.get("group_sets", ())) > 1:
        return "grouping sets"
    return next((words for option, words in OPTIONS.items() if node.get(option)), None)
