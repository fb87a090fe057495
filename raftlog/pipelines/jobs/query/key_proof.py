"""Proves which keys of a view a changed row can touch. It accepts only syntax that it knows.

The *anchor* is the table whose rows alone decide some columns of the key. Each row of the result
then depends only on the anchor's rows with those values, and on the rows that they are joined with.
So a changed row of the anchor touches its old and its new values. A changed row of another table
touches the values of the anchor's rows that the equalities of the joins lead to.

That also holds if several tables change at once. On a path to the anchor, the last changed row is
among the changes, and all rows after it are still in their tables.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from copy import deepcopy
from typing import Any, Final, NamedTuple

import duckdb

from raftlog.pipelines.tables.query_uses import Node, nodes_in
from raftlog.pipelines.tables.sql.text import quoted_name
from raftlog.pipelines.tables.sql.tree import Trees

from .proven_syntax import Unproven, aggregates_of_known_query

STAR_OPTIONS: Final = ("exclude_list", "qualified_exclude_list", "replace_list", "rename_list")
# Equal values of these types can differ, as 0.0 and -0.0 do, or 1 day and 24 hours.
LOOSE_TYPES: Final = ("FLOAT", "DOUBLE", "INTERVAL")


class Proof(NamedTuple):
    columns: list[str]  # The columns of the key that the anchor decides.
    # By table: the queries for the values of these columns that its changes touch, as strings.
    queries: dict[str, list[str]]


class Source(NamedTuple):
    """One item of the FROM clause."""

    node: Node
    alias: str
    columns: list[str]
    table: str | None  # The table of which each row gives at most one row here, if there is one.
    join: Node  # The join that adds it. The first source has an empty one.

    @property
    def is_optional(self) -> bool:
        return self.join.get("join_type") == "LEFT"


class Equality(NamedTuple):
    """A row of the source `start` matters only beside rows of `end` that meet the condition."""

    start: int
    end: int
    condition: str


def changes_name(table: str) -> str:
    """Return the name under which the queries of a proof read the changed rows of a table."""
    return f"raftlog changes of {table}"


def prove(
    database: duckdb.DuckDBPyConnection, text: str, key: Sequence[str], tables: Sequence[str]
) -> Proof:
    """Return the proof that covers the most tables. Raises Unproven and duckdb.Error."""
    select = _Select(database, text, tables)
    by_anchor: dict[int, dict[str, Node]] = {}
    for name in key:
        if (expression := select.expression_of(name.lower())) is None:
            continue
        anchor = select.source_of(expression)
        if anchor is None or select.sources[anchor].is_optional:
            continue
        if not select.may_differ_within_group(expression, anchor):
            by_anchor.setdefault(anchor, {})[name] = expression
    proofs = [select.proof_for(anchor, columns) for anchor, columns in by_anchor.items()]
    if not any(each.queries for each in proofs):
        raise Unproven("its key does not follow from single rows of one table")
    return max(proofs, key=lambda each: len(each.queries))


class _Select:
    """The outermost SELECT of a query."""

    def __init__(self, database: Any, text: str, tables: Sequence[str]) -> None:
        self._database = database
        self._trees = Trees(database)
        self._root = self._trees.query(text)
        self._aggregates = aggregates_of_known_query(database, self._root)
        ctes = {
            entry["key"].lower()
            for node in nodes_in(self._root)
            for entry in node.get("cte_map", {}).get("map", ())
        }
        self._tables = {name.lower(): name for name in tables}
        if not ctes.isdisjoint(self._tables):
            raise Unproven("a part of its WITH is named like a table")
        self.sources = list(self._sources_in(self._root["from_table"]))

    def _sources_in(self, node: Node) -> Iterator[Source]:
        join: Node = {}
        if node["type"] == "JOIN":
            is_plain = node["ref_type"] in ("REGULAR", "CROSS") and not node["alias"]
            is_nested = node["right"]["type"] == "JOIN"
            if not is_plain or is_nested or node["join_type"] not in ("INNER", "LEFT"):
                raise Unproven("it has a join other than a plain inner or left one")
            yield from self._sources_in(node["left"])
            join = node
            node = node["right"]
        alone = self._selecting_from(node) | {"cte_map": self._root["cte_map"]}
        names = self._database.sql(self._trees.text_of_query(alone)).columns
        alias = node["alias"] or node.get("table_name", "")
        columns = [name.lower() for name in names]
        yield Source(node, alias.lower(), columns, self._table_of(node) if alias else None, join)

    def _selecting_from(self, node: Node) -> Node:
        return self._trees.query("select * from t") | {"from_table": node}

    def _table_of(self, node: Node) -> str | None:
        if node["type"] == "BASE_TABLE" and not node["schema_name"]:
            return self._tables.get(node["table_name"].lower())
        if node["type"] != "SUBQUERY":
            return None
        query = node["subquery"]["node"]
        is_grouped = query["group_sets"] or query["aggregate_handling"] != "STANDARD_HANDLING"
        if is_grouped or query["having"] or query["modifiers"] or query["cte_map"]["map"]:
            return None
        return self._table_of(query["from_table"]) if self._is_per_row(query) else None

    def _is_per_row(self, part: Node) -> bool:
        return not any(
            node.get("class") == "SUBQUERY"
            or node.get("function_name", "").lower() in self._aggregates
            for node in nodes_in(part)
        )

    def expression_of(self, name: str) -> Node | None:
        """Return the expression of the result's first column with this name, if it is certain."""
        items: list[Node] = self._root["select_list"]
        for item in items:
            if item["class"] != "STAR":
                if (item["alias"] or item.get("column_names", [""])[-1]).lower() == name:
                    return item
            elif any(item[option] for option in STAR_OPTIONS):
                return None
            else:
                alias = item["relation_name"].lower()
                starred = [each for each in self.sources if alias in ("", each.alias)]
                if not starred:  # The star unpacks a struct.
                    return None
                for source in starred:
                    if name in source.columns:
                        return self._column(source, name)
        return None

    def _column(self, source: Source, name: str) -> Node:
        return self._trees.expression("a.b") | {"column_names": [source.alias, name]}

    def source_of(self, expression: Node) -> int | None:
        """Return the index of the source whose row alone decides an expression, or None."""
        found = {self._source_with(*node["column_names"]) for node in _columns_in(expression)}
        return found.pop() if len(found) == 1 and self._is_per_row(expression) else None

    def may_differ_within_group(self, expression: Node, index: int) -> bool:
        """True if the rows of one group may give different values for an expression of a source."""
        if not self._root["group_sets"]:
            return False
        parts = (node for node in nodes_in(expression) if "class" in node and _columns_in(node))
        query = self._selecting_from(self.sources[index].node) | {"select_list": list(parts)}
        kinds = self._database.sql(self._trees.text_of_query(query)).types
        return any(name in str(kind) for kind in kinds for name in LOOSE_TYPES)

    def _source_with(self, *path: str) -> int | None:
        """Return the index of a column's source. A column of USING belongs to the first one."""
        *prefix, name = map(str.lower, path)
        for index, source in enumerate(self.sources):
            if name in source.columns and prefix in ([], [source.alias]):
                return index if source.table else None
        return None

    def _qualified(self, expression: Node, index: int) -> str:
        expression = deepcopy(expression)
        for node in _columns_in(expression):
            node["column_names"] = [self.sources[index].alias, node["column_names"][-1]]
        return self._trees.text_of(expression)

    def _equalities(self) -> Iterator[Equality]:
        """Yield the equalities that a row must meet to affect the result.

        The right side of a left join has only those of that join. Its left side has none of them.
        """
        required = [index for index, each in enumerate(self.sources) if not each.is_optional]
        yield from self._equalities_of(list(_equal_pairs(self._root["where_clause"])), required)
        for index, source in enumerate(self.sources):
            pairs = list(_equal_pairs(source.join.get("condition")))
            for name in source.join.get("using_columns", ()):
                left = self._trees.expression(quoted_name(name))
                pairs.append((left, self._column(source, name)))
            yield from self._equalities_of(pairs, [index] if source.is_optional else required)

    def _equalities_of(
        self, pairs: list[tuple[Node, Node]], starts: list[int]
    ) -> Iterator[Equality]:
        for near, far in (*pairs, *(pair[::-1] for pair in pairs)):
            start = self.source_of(near)
            end = self.source_of(far)
            if start is None or end is None or start not in starts:
                continue
            # An expression such as coalesce() has a value even where a left join has found no row.
            if far["class"] == "COLUMN_REF" or not self.sources[end].is_optional:
                condition = f"({self._qualified(near, start)}) = ({self._qualified(far, end)})"
                yield Equality(start, end, condition)

    def _paths_to(self, anchor: int) -> dict[int, list[Equality]]:
        """Return the shortest path from each source that has one."""
        conditions: dict[tuple[int, int], list[str]] = {}
        for start, end, condition in self._equalities():
            conditions.setdefault((start, end), []).append(condition)
        paths: dict[int, list[Equality]] = {anchor: []}
        queue = [anchor]
        while queue:
            reached = queue.pop(0)
            for (start, end), parts in conditions.items():
                if end == reached and start not in paths:
                    paths[start] = [Equality(start, end, " and ".join(parts)), *paths[end]]
                    queue.append(start)
        return paths

    def proof_for(self, anchor: int, columns: Mapping[str, Node]) -> Proof:
        values = ", ".join(
            f"({self._qualified(each, anchor)})::varchar" for each in columns.values()
        )
        queries: dict[str, list[str]] = {}
        for index, path in self._paths_to(anchor).items():
            source = self.sources[index]
            assert source.table
            rows = self._changes_of(source.node, source.table)
            for step in path:
                end = self.sources[step.end]
                whole = self._trees.text_of_query(self._selecting_from(end.node))
                alias = quoted_name(self.sources[step.start].alias)
                rows = f"{whole} semi join ({rows}) {alias} on {step.condition}"
            alias = quoted_name(self.sources[anchor].alias)
            queries.setdefault(source.table, []).append(f"select {values} from ({rows}) {alias}")
        # A table that is also read elsewhere, as in a subquery, may touch any key.
        uses = Counter(node["table_name"].lower() for node in _tables_in(self._root))
        covered = {name: each for name, each in queries.items() if len(each) == uses[name.lower()]}
        return Proof(list(columns), covered)

    def _changes_of(self, node: Node, table: str) -> str:
        node = deepcopy(node)
        (base,) = _tables_in(node)
        changes = self._trees.query(f"from {quoted_name(changes_name(table))}")["from_table"]
        alias = base["alias"] or base["table_name"]
        base.update(changes, alias=alias, column_name_alias=base["column_name_alias"])
        return self._trees.text_of_query(self._selecting_from(node))


def _equal_pairs(condition: Node | None) -> Iterator[tuple[Node, Node]]:
    """Yield the two sides of each equality that a condition requires."""
    if condition and condition["type"] == "COMPARE_EQUAL":
        yield condition["left"], condition["right"]
    elif condition and condition["type"] == "CONJUNCTION_AND":
        for child in condition["children"]:
            yield from _equal_pairs(child)


def _columns_in(part: Node) -> list[Node]:
    return [node for node in nodes_in(part) if node.get("class") == "COLUMN_REF"]


def _tables_in(part: Node) -> list[Node]:
    return [node for node in nodes_in(part) if node.get("type") == "BASE_TABLE"]
