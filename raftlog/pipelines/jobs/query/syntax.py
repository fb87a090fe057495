"""PURE: what the syntax tree of a query tells. The nodes are those of `json_serialize_sql`."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from typing import Any, Final

from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.tables.query_uses import Node, nodes_in, select_lists
from raftlog.pipelines.tables.sql.tree import expressions_in

type Nodes = Sequence[Node]

CLOCK_FUNCTIONS: Final = frozenset(
    {"now", "today", "ago", "transaction_timestamp", "get_current_time", "get_current_timestamp"}
    | {"current_localtime", "current_localtimestamp"}
)
# These need no parentheses, so the parser takes them for columns.
CLOCK_KEYWORDS: Final = frozenset(
    {"current_date", "current_time", "current_timestamp", "localtime", "localtimestamp"}
)


def has_star(nodes: Nodes) -> bool:
    return any(node.get("class") == "STAR" for node in nodes)


def has_union(nodes: Nodes) -> bool:
    return any(node.get("type") == "SET_OPERATION_NODE" for node in nodes)


def may_meet_others(nodes: Nodes, names: Set[str]) -> bool:
    """True if a union may put a column of these lower-case names under another column."""
    if not has_union(nodes):
        return False
    if any(alias in names for alias, _ in renamed_columns(nodes)):
        return True
    for union in (node for node in nodes if node.get("type") == "SET_OPERATION_NODE"):
        parts = list(select_lists(union))
        selected = [each for part in parts for each in part]
        if union["setop_type"] == "UNION_BY_NAME":
            continue
        if has_star(selected):  # Its width is unknown, so the parts must select the same.
            if len(set(map(_without_locations, parts))) > 1 or _has_other_tables(nodes):
                return True
            continue
        for column in zip(*parts, strict=True):
            found = {each.get("column_names", [""])[-1].lower() for each in column}
            if len(found) > 1 and found & names:
                return True
    return False


def _without_locations(selected: Nodes) -> str:
    return re.sub(r"'query_location\w*': \d+", "", str(selected))


def _has_other_tables(nodes: Nodes) -> bool:
    """True if a star may stand for more than the columns of one topic."""
    tables = [node["from_table"] for node in nodes if "from_table" in node]
    return len({each.get("table_name", id(each)) for each in tables}) > 1


def selected_names(nodes: Nodes) -> set[str]:
    """Return the columns of the result that the outermost SELECT names, without those of a star.

    Each part of a union counts as outermost.
    """
    (statement,) = nodes[-1]["statements"]  # The root is the last node.
    return _names_in(select_lists(statement["node"]))


def names_in_any_select(nodes: Nodes) -> set[str]:
    """Return the columns that the query or a subquery selects by name."""
    return _names_in(node.get("select_list", ()) for node in nodes)


def defines(nodes: Nodes, column: str) -> bool:
    """True if an alias, or the REPLACE or RENAME of a star, gives a value this name."""
    return any(
        node.get("alias") == column
        or any(each["key"] == column for each in node.get("replace_list", ()))
        or any(each["value"] == column for each in node.get("rename_list", ()))
        for node in nodes
    )


def _names_in(lists: Iterable[Nodes]) -> set[str]:
    return {
        each["alias"] or each.get("column_names", [""])[-1]
        for selected in lists
        for each in selected
    }


def renamed_columns(nodes: Nodes) -> list[tuple[str, str | None]]:
    """Return each alias in lower case, with the column that it renames, or None if computed."""
    aliases = [
        (node["alias"], node["column_names"][-1] if node["class"] == "COLUMN_REF" else None)
        for node in nodes
        if "class" in node and node.get("alias")
    ]
    for node in nodes:
        aliases += [(each["key"], None) for each in node.get("replace_list", ())]
        aliases += [(each["value"], each["key"]["column"]) for each in node.get("rename_list", ())]
    return [(alias.lower(), name and name.lower()) for alias, name in aliases]


def used_names(nodes: Nodes) -> set[str]:
    """Return the columns and fields whose types may matter, in lower case.

    Those that a query only selects are left out, unless it does so in a subquery.
    """
    selected = {id(each) for node in nodes for each in node.get("select_list") or ()}
    subqueries = [node for node in nodes if node.get("class") == "SUBQUERY"]
    selected -= set(map(id, nodes_in(subqueries)))
    names = set()
    for node in nodes:
        if node.get("class") == "COLUMN_REF" and id(node) not in selected:
            names.add(node["column_names"][-1].lower())
        names.update(map(str.lower, node.get("using_columns") or ()))
        names.update(filter(None, [_receiver_of(node)]))
    renamed = renamed_columns(nodes)
    while more := {name for alias, name in renamed if name and alias in names} - names:
        names |= more
    return names


def coalesced_names(nodes: Nodes) -> set[str]:
    """Return the columns that stand in for each other in a `coalesce`, in lower case."""
    return {each.get("column_names", [""])[-1].lower() for each in _alternatives(nodes)}


def names_within_coalesce(nodes: Nodes) -> set[str]:
    """Like `coalesced_names`, but also within expressions, as in `coalesce(eur, cents / 100)`."""
    return {name for each in _alternatives(nodes) for name in _columns_in(each)}


def _columns_in(node: Node) -> Iterator[str]:
    yield from map(str.lower, node.get("column_names", [])[-1:])
    for inner in expressions_in(node):
        yield from _columns_in(inner)


def _alternatives(nodes: Nodes) -> list[Node]:
    return [
        each
        for node in nodes
        if node.get("type") == "OPERATOR_COALESCE"
        if sum(each["class"] != "CONSTANT" for each in node["children"]) > 1
        for each in node["children"]
    ]


def aliases_of(nodes: Nodes, table: str) -> list[str]:
    """Return the names that the query has for a table."""
    return [
        node["alias"] or node["table_name"]
        for node in nodes
        if node.get("type") == "BASE_TABLE" and node["table_name"].lower() == table.lower()
    ]


def uses_unnamed_columns(nodes: Nodes) -> bool:
    """True if the query takes columns without a star or a name, as `to_json(clicks)` does."""
    tables = [node for node in nodes if node.get("type") == "BASE_TABLE"]
    aliases = {(table["alias"] or table["table_name"]).lower() for table in tables}
    if any(table.get("column_name_alias") for table in tables):  # from clicks c(a, b)
        return True
    return any(
        node.get("class") == "POSITIONAL_REFERENCE"
        or node.get("ref_type") == "NATURAL"
        or node.get("type") == "PIVOT"  # It groups by all other columns.
        or (node.get("class") == "COLUMN_REF" and node["column_names"][-1].lower() in aliases)
        or _receiver_of(node) in aliases
        for node in nodes
    )


def refuse_clock(nodes: Nodes) -> None:
    """Raise InvalidArgument if the query uses the current time."""
    if name := clock_among(nodes):
        raise InvalidArgument(
            f"the query uses {name}, so its answer would depend on when a step runs; "
            "use the records' _timestamp"
        )


def clock_among(nodes: Nodes) -> str | None:
    """Return the first function with which the query uses the current time."""
    return next(filter(None, map(_clock_in, nodes)), None)


def _clock_in(node: Mapping[str, Any]) -> str | None:
    if node.get("class") == "COLUMN_REF":
        name = str(node["column_names"][0]).lower()
        return name if name in CLOCK_KEYWORDS else None
    name = str(node.get("function_name")).lower()
    if name == "age" and len(node["arguments"]) + bool(_receiver_of(node)) == 1:
        return "age with one argument"  # It counts up to today.
    return name if name in CLOCK_FUNCTIONS | CLOCK_KEYWORDS else None


def _receiver_of(node: Mapping[str, Any]) -> str | None:
    """Return `user` for `user.to_json()`. The parser takes such a first argument for a schema."""
    name = str(node.get("schema", "")).lower() if "function_name" in node else ""
    return None if name in ("", "main") else name
