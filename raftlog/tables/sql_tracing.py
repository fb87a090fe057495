"""Follows columns with a usual type through the joins, subqueries and unions of a query.

A column such as `101, 102, "12B"` has a type that keeps all its values, whatever the query is. So
selecting and grouping need no care. Only an expression that needs a number gets a conversion.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import takewhile
from typing import Any, Final

from .sql_conversions import Conversions, Untraceable, has_json, has_picking_call
from .sql_scopes import UNKNOWN_COLUMNS, Column, Scope, Usual, named, renamed
from .sql_text import quoted_name
from .sql_tree import Trees, expressions_in, overwrite
from .sql_uses import Node, constant_of, operands_of
from .usual_types import UsualType

# The JSON of a join key. The text `101` and the double 101.0 must match the number 101.
KEY_AS_JSON: Final = r"""
    case when typeof({0}) = 'VARCHAR' then coalesce(try_cast({0} as json), to_json({0}))
    else regexp_replace(to_json({0})::varchar, '\.0+$', '')::json end
"""


def with_conversions(database: Any, text: str, tables: Mapping[str, Sequence[Column]]) -> str:
    """Return the query with its conversions, and note them in the usual types of the columns.

    The names of the tables are in lower case. Raises Untraceable.
    """
    if not any(column.usual for columns in tables.values() for column in columns):
        return text
    trees = Trees(database)
    query = trees.query(text)
    Tracer(database, trees).query(query, Scope(tables))
    return trees.text_of_query(query) if trees.edit_count else text


class Tracer:
    """Edits the parts of a query in place. The methods return the columns of their part."""

    def __init__(self, database: Any, trees: Trees) -> None:
        self._trees = trees
        self._conversions = Conversions(database, trees, self.query)

    def query(self, node: Node, scope: Scope) -> list[Column]:
        if node["type"] == "SET_OPERATION_NODE" and node["modifiers"]:
            # Only a SELECT can sort by an expression.
            outer = self._trees.query("from (select 1)") | {"modifiers": node["modifiers"]}
            outer["from_table"]["subquery"]["node"] = node | {"modifiers": []}
            overwrite(node, outer)
        for entry in node["cte_map"]["map"]:
            common = entry["value"]
            columns = self.query(common.get("query_node") or common["query"]["node"], scope)
            own = {entry["key"].lower(): renamed(columns, common["aliases"])}
            scope = scope._replace(tables={**scope.tables, **own})
        if node["type"] == "SELECT_NODE":
            return self._select(node, scope)
        return self._union(node, scope)

    def _union(self, node: Node, scope: Scope) -> list[Column]:
        first, *others = operands_of(node)
        columns = self.query(first, scope)
        if "cte_name" in node:  # It is recursive.
            own = {node["cte_name"].lower(): renamed(columns, node["aliases"])}
            scope = scope._replace(tables={**scope.tables, **own})
        for part in others:
            more = self.query(part, scope)
            if node.get("setop_type") == "UNION_BY_NAME":
                columns += [each for each in more if not named(columns, each.name)]
                more = [named(more, each.name) or each for each in columns]
            for index, (column, other) in enumerate(zip(columns, more, strict=False)):
                columns[index] = column._replace(usual=_united(column.usual, other.usual))
        return columns

    def _select(self, node: Node, scope: Scope) -> list[Column]:
        available = self._table(node["from_table"], scope)
        selected: list[Column] = []
        scope = scope.within(available, selected)
        for item in node["select_list"]:
            if item["class"] == "STAR":
                selected += self._star(item, available, scope)
            else:
                selected.append(self._item(item, scope))
        for group in node["group_expressions"]:
            self._conversions.visit(group, scope)
        for condition in expressions_in([node["where_clause"], node["having"], node["qualify"]]):
            self._conversions.compute(condition, scope)
        if node["aggregate_handling"] == "FORCE_AGGREGATES":
            selected[:] = map(self._as_aggregate, selected)
        for modifier in node["modifiers"]:
            if "orders" in modifier:
                orders = modifier["orders"]
                orders[:] = [key for each in orders for key in self._keys(each, selected, scope)]
            else:
                for expression in expressions_in(modifier):
                    self._conversions.visit(expression, scope)
        return selected

    def _as_aggregate(self, column: Column) -> Column:
        """After GROUP BY ALL, DuckDB sorts only by selected expressions and by aggregates."""
        if not column.usual or column.node is None or has_picking_call(column.node):
            return column
        return column._replace(node=self._trees.expression("any_value(_0)", column.node))

    def _item(self, item: Node, scope: Scope) -> Column:
        written = deepcopy(item)
        usual = self._conversions.visit(item, scope)
        if item != written and not item["alias"]:
            item["alias"] = self._trees.text_of(written)
        name = item["alias"] or item.get("column_names", [""])[-1]
        text = self._trees.text_of(written).lower() if usual else ""
        return Column(name, usual, node=item, written=text)

    def _star(self, star: Node, available: list[Column], scope: Scope) -> list[Column]:
        table = star["relation_name"].lower()
        if not table:
            columns = [each for each in available if not each.is_hidden]
        elif not (columns := [each for each in available if each.table == table]):  # A struct.
            usual = scope.find([table]).items()
            fields = [Column(at[0], {at[1:]: each}, table) for at, each in usual if at]
            columns = [UNKNOWN_COLUMNS, *fields]
        if star.get("expr"):  # COLUMNS chooses some of them, so their positions are unknown.
            columns = [UNKNOWN_COLUMNS, *columns]

        excluded = [*star["exclude_list"], *star.get("qualified_exclude_list", ())]
        replaced = {each["key"].lower(): each["value"] for each in star["replace_list"]}
        found = []
        for column in columns:
            if any(_means(each, column) for each in excluded):
                continue
            names = [new["value"] for new in star["rename_list"] if _means(new["key"], column)]
            own = column._replace(name=names[0] if names else column.name, node=None)
            if expression := replaced.get(column.name.lower()):
                own = Column(own.name, self._conversions.visit(expression, scope), node=expression)
            elif column.usual and column.name:
                parts = map(quoted_name, filter(None, (column.table, column.name)))
                own = own._replace(node=self._trees.expression(".".join(parts)))
            found.append(own)
        return found

    def _keys(self, order: Node, selected: list[Column], scope: Scope) -> list[Node]:
        """Return the keys that replace one key of ORDER BY."""
        key = order["expression"]
        placed = list(takewhile(lambda column: column.name != UNKNOWN_COLUMNS.name, selected))
        if key["class"] == "STAR" and not key.get("expr") and len(placed) == len(selected):
            positions = (self._trees.expression(str(index + 1)) for index in range(len(placed)))
            orders = (order | {"expression": position} for position in positions)
            return [found for each in orders for found in self._keys(each, selected, scope)]

        column = None
        position = int(constant_of(key, "INTEGER") or key.get("index") or 0)
        if 0 < position <= len(placed):
            column = placed[position - 1]
        elif len(key.get("column_names", ())) == 1:
            column = named(selected, key["column_names"][0])
        if column is None:
            written = self._trees.text_of(key).lower()
            column = next((each for each in selected if each.written == written), None)
        if column is None:
            column = Column("", self._conversions.visit(key, scope))
        elif key["class"] != "COLUMN_REF":
            self._conversions.visit(key, scope)
        return [*self._conversions.sort_keys(order, column.node or key, column.usual), order]

    def _table(self, node: Node, scope: Scope) -> list[Column]:
        kind = node["type"]
        if kind == "JOIN":
            return self._join(node, scope)
        columns: Sequence[Column] = [] if kind == "EMPTY" else [UNKNOWN_COLUMNS]
        if kind == "BASE_TABLE":
            name = ".".join(filter(None, (node["schema_name"], node["table_name"])))
            columns = scope.tables.get(name.lower(), columns)
        elif kind == "SUBQUERY":
            columns = self.query(node["subquery"]["node"], scope)
        elif kind == "SHOW_REF" and node.get("query"):
            shown = self.query(node["query"], scope)
            if node["show_type"] == "SUMMARY" and any(has_json(each.usual) for each in shown):
                raise Untraceable
        elif kind == "PIVOT":
            columns = [UNKNOWN_COLUMNS, *self._table(node["source"], scope)]
            for aggregate in node["aggregates"]:
                self._conversions.visit(aggregate, scope.within(columns))
        elif kind == "TABLE_FUNCTION":
            call = node["function"]
            if usual := self._conversions.visit(call, scope):
                columns = [Column(call["function_name"], usual)]
            elif call["function_name"].lower() == "query_table":
                names = (constant_of(each, "STRING") or "" for each in operands_of(call))
                columns = scope.tables.get(next(names, "").lower(), columns)
        alias = (node["alias"] or node.get("table_name", "")).lower()
        columns = renamed(columns, node.get("column_name_alias", ()))
        return [Column(column.name, column.usual, alias, node) for column in columns]

    def _join(self, node: Node, scope: Scope) -> list[Column]:
        left = self._table(node["left"], scope)
        right = self._table(node["right"], scope.within(left))
        if node["condition"]:
            self._conversions.compute(node["condition"], scope.within([*left, *right]))
        shared = node["using_columns"]
        if node["ref_type"] == "NATURAL":
            shared = [column.name for column in left if named(right, column.name)]
        for name in shared:
            self._match_key(name, left, right)
            self._match_key(name, right, left)
            if key := named(right, name):
                right[right.index(key)] = key._replace(is_hidden=True)
        return left if node["join_type"] in ("SEMI", "ANTI") else [*left, *right]

    def _match_key(self, name: str, own: list[Column], others: list[Column]) -> None:
        """If a key of USING is JSON in one table, make it JSON in the other one too."""
        key = named(own, name)
        other = named(others, name) or named(others, UNKNOWN_COLUMNS.name)
        if not (key and other and other.node) or () not in key.usual:
            return
        if not has_json(key.usual) or has_json(other.usual):
            return
        column = quoted_name(name)
        query = f"from (select * replace ({KEY_AS_JSON.format(column)} as {column}) from other)"
        table = self._trees.query(query)["from_table"] | {"alias": other.table}
        table["subquery"]["node"]["from_table"] = dict(other.node)
        overwrite(other.node, table)
        self._trees.edit_count += 1
        if other.name != UNKNOWN_COLUMNS.name:
            others[others.index(other)] = other._replace(usual=key.usual)


def _means(name: str | Node, column: Column) -> bool:
    """True if a name in EXCLUDE or RENAME is that of this column."""
    table, own = ("", name) if isinstance(name, str) else (name["table"], name["column"])
    return own.lower() == column.name.lower() and table.lower() in ("", column.table)


def _united(first: Usual, second: Usual) -> Usual:
    """Return the usual types of a column in a UNION. An ordinary column may add any number."""
    united = {}
    for place in {*first, *second}:
        sources = (*first.get(place, ()), *second.get(place, ()))
        if (place not in first or place not in second) and sources[0].name != "boolean":
            sources += (UsualType("double"),)
        united[place] = sources
    return united
