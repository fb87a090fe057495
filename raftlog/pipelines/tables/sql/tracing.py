"""Follows columns with a traced type through the joins, subqueries and unions of a query.

A column such as `101, 102, "12B"` has a type that keeps all its values, whatever the query is. So
selecting and grouping need no care. A part that this module does not know raises Untraceable.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from itertools import takewhile
from pathlib import PurePath
from typing import Any, Final, Protocol

import duckdb

from ..query_uses import Node, constant_of, function_of, operands_of
from .conversions import Conversions, combined, has_json, has_picking_call
from .scopes import (
    UNKNOWN_COLUMNS,
    Column,
    Scope,
    Traced,
    Untraceable,
    has_unknown,
    inside,
    is_mixed,
    named,
    renamed,
    sources_of,
    stop_tracing,
)
from .text import quoted_name
from .tree import Trees, expressions_in, overwrite

# Only in these joins is the key of USING that of the left table.
LEFT_JOINS: Final = ("INNER", "LEFT", "SEMI", "ANTI")


def with_conversions(
    database: Any, text: str, tables: Mapping[str, Sequence[Column]], *, may_bind: bool
) -> str:
    """Return the query with its conversions, and note them in the traced types of the columns.

    The names of the tables are in lower case. Raises Untraceable.
    """
    if not any(column.traced for columns in tables.values() for column in columns):
        return text
    trees = Trees(database)
    query = trees.query(text)
    result = Tracer(database, trees, may_bind=may_bind).query(query, Scope(tables))
    for source in sources_of(column.traced for column in result):
        source.is_in_result = True
    return trees.text_of_query(query) if trees.edit_count else text


class Converter(Protocol):
    """Edits the expressions that a tracer finds. See `Conversions`."""

    def visit(self, node: Node, scope: Scope) -> Traced: ...
    def compute(self, node: Node, scope: Scope) -> None: ...
    def sort_keys(self, order: Node, expression: Node, traced: Traced) -> list[Node]: ...


class Tracer:
    """Edits the parts of a query in place. The methods return the columns of their part."""

    def __init__(self, database: Any, trees: Trees, *, may_bind: bool) -> None:
        self._database = database
        self._may_bind = may_bind  # True if DuckDB can be asked for the types of a part.
        self._trees = trees
        self._conversions: Converter = Conversions(database, trees, self.query)

    def query(self, node: Node, scope: Scope) -> list[Column]:
        if node["type"] == "SET_OPERATION_NODE" and node["modifiers"]:
            # Only a SELECT can sort by an expression.
            outer = self._trees.query("from (select 1)") | {"modifiers": node["modifiers"]}
            outer["from_table"]["subquery"]["node"] = node | {"modifiers": []}
            overwrite(node, outer)
        for entry in node["cte_map"]["map"]:
            common = entry["value"]
            self._may_bind &= entry["key"].lower() not in scope.tables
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
            own = {node["cte_name"].lower(): renamed(self._recursive(columns), node["aliases"])}
            scope = scope._replace(tables={**scope.tables, **own})
        return self._unite(node, [columns, *(self.query(part, scope) for part in others)])

    def _recursive(self, columns: list[Column]) -> list[Column]:
        """Return the columns of a recursive query as its later rounds see them."""
        return columns

    def _unite(self, node: Node, results: list[list[Column]]) -> list[Column]:
        every = [column for result in results for column in result]
        kind = node.get("setop_type")
        if has_unknown(every):
            stop_tracing(every)
        if kind in ("EXCEPT", "INTERSECT"):  # Equal numbers in text may differ in spelling.
            stop_tracing(each for each in every if not has_json(each.traced))
        if kind == "UNION_BY_NAME":
            columns = [each for each in every if named(every, each.name) is each]
            alike = [[named(result, each.name) or each for result in results] for each in columns]
        else:
            alike = list(map(list, zip(*results, strict=False)))

        united = []
        for index, same in enumerate(alike):
            traced = _united(same)
            # Beside other values, text with words stays text.
            is_kept = is_mixed(traced) and not has_json(traced) and combined(traced[()]).has_words
            if traced and not is_kept and not all(each.traced for each in same):
                if kind == "UNION_BY_NAME" or not is_mixed(traced) or not has_json(traced):
                    raise Untraceable(traced)
                traced = self._with_ordinary(operands_of(node), same, index)
            united.append(same[0]._replace(traced=traced))
        return united

    def _with_ordinary(self, parts: list[Node], columns: list[Column], index: int) -> Traced:
        """Keep the values of a column that some parts of a UNION have as text or as integers."""
        traced = _united(columns)
        own = combined(traced[()])
        if not self._may_bind:
            raise Untraceable(traced)
        try:
            bound = [self._database.sql(self._trees.text_of_query(part)) for part in parts]
        except duckdb.Error:  # A part needs the query around it.
            raise Untraceable(traced) from None
        pairs = zip(bound, columns, strict=True)
        kinds = {str(rows.types[index]).lower() for rows, column in pairs if not column.traced}
        is_text = "varchar" in kinds
        holds_all = own.name != "boolean" and kinds <= {own.name, "integer", "bigint", '"null"'}
        if not is_text and not holds_all:
            raise Untraceable(traced)
        template = own.as_text if is_text else f"to_json(_0::{own.name})"
        for part, rows, column in zip(parts, bound, columns, strict=True):
            if bool(column.traced) == is_text:
                items = (f"#{at} as {quoted_name(name)}" for at, name in enumerate(rows.columns, 1))
                outer = self._trees.query(f"select {', '.join(items)} from (select 1)")
                outer["from_table"]["subquery"]["node"] = dict(part)
                self._trees.wrap(outer["select_list"][index], template)
                overwrite(part, outer)
        return {} if is_text else traced

    def _select(self, node: Node, scope: Scope) -> list[Column]:
        available = self._table(node["from_table"], scope)
        selected: list[Column] = []
        scope = scope.within(available, selected)
        grouped = scope  # What windows and ORDER BY see.
        if len(node["group_sets"]) > 1:  # ROLLUP and CUBE add rows without keys.
            grouped = scope._replace(levels=(self._optional(available), *scope.levels[1:]))
        for item in node["select_list"]:
            if item["class"] == "STAR":
                selected += self._star(item, available, scope)
            else:
                selected.append(self._item(item, grouped if item["class"] == "WINDOW" else scope))
        self._groups(node, selected, scope)
        for condition in expressions_in([node["where_clause"], node["having"], node["qualify"]]):
            self._conversions.compute(condition, scope)
        if node["aggregate_handling"] == "FORCE_AGGREGATES":
            selected[:] = map(self._as_aggregate, selected)
        for modifier in node["modifiers"]:
            if "orders" in modifier:
                orders = modifier["orders"]
                orders[:] = _by_position(orders, selected, self._trees)
                keys = [key for each in orders for key in self._keys(each, selected, grouped)]
                # The spelling of equal numbers decides last.
                orders[:] = [*keys, *(each for each in orders if each not in keys)]
            else:
                for expression in expressions_in(modifier):
                    self._conversions.visit(expression, scope)
        return selected

    def _groups(self, node: Node, selected: list[Column], scope: Scope) -> None:
        for group in node["group_expressions"]:
            self._conversions.visit(group, scope)

    def _grouped(self, node: Node, selected: list[Column], scope: Scope) -> list[Traced]:
        """Visit the keys of GROUP BY, and return them with those of DISTINCT."""
        keys = list(node["group_expressions"])
        takes_all = node["aggregate_handling"] == "FORCE_AGGREGATES"
        for modifier in node["modifiers"]:
            if modifier["type"] == "DISTINCT_MODIFIER":
                keys += deepcopy(modifier["distinct_on_targets"])  # They are edited later.
                takes_all |= not modifier["distinct_on_targets"]
        found = [each.traced for each in selected] if takes_all else []
        for key in keys:
            if position := int(constant_of(key, "INTEGER") or 0):
                found += [each.traced for each in selected[position - 1 : position]]
            else:
                found.append(self._conversions.visit(key, scope))
        return found

    def _as_aggregate(self, column: Column) -> Column:
        """After GROUP BY ALL, DuckDB sorts only by selected expressions and by aggregates."""
        if not column.traced or column.node is None or has_picking_call(column.node):
            return column
        return column._replace(node=self._trees.expression("any_value(_0)", column.node))

    def _item(self, item: Node, scope: Scope) -> Column:
        written = deepcopy(item)
        traced = self._conversions.visit(item, scope)
        if item != written and not item["alias"] and item["class"] != "COLUMN_REF":
            item["alias"] = self._trees.text_of(written)
        name = item["alias"] or item.get("column_names", [""])[-1]
        text = self._trees.text_of(written).lower() if traced else ""
        return Column(name or text, traced, node=item, written=text)

    def _star(self, star: Node, available: list[Column], scope: Scope) -> list[Column]:
        table = star["relation_name"].lower()
        if not table:
            columns = [each for each in available if not each.is_hidden]
            for key in (each for each in available if each.is_hidden and each.is_ambiguous):
                if any(_means(name, key) for name in star["exclude_list"]):
                    continue
                without = self._trees.expression(f"* exclude ({_full_name(key)})")
                star.setdefault("qualified_exclude_list", []).extend(
                    without["qualified_exclude_list"]
                )
        elif not (columns := [each for each in available if each.table == table]):  # A struct.
            traced = scope.find([table])
            fields = [Column(at[0], inside(traced, at[0]), table) for at in traced if at]
            columns = [UNKNOWN_COLUMNS, *fields]
        if star.get("expr"):  # COLUMNS chooses some of them, so their positions are unknown.
            stop_tracing(each for each in available if each.is_ambiguous)  # It would take both.
            if star["alias"] or star["expr"]["class"] == "STAR":  # So are their names.
                stop_tracing(columns)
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
            elif column.traced and column.name:
                own = own._replace(node=self._trees.expression(_full_name(column)))
            found.append(own)
        return found

    def _keys(self, order: Node, selected: list[Column], scope: Scope) -> list[Node]:
        """Return the keys that replace one key of ORDER BY."""
        key = order["expression"]
        placed = list(takewhile(lambda column: column.name != UNKNOWN_COLUMNS.name, selected))
        column = None
        position = int(constant_of(key, "INTEGER") or key.get("index") or 0)
        if 0 < position <= len(placed):
            column = placed[position - 1]
        elif position or key["class"] == "STAR":
            stop_tracing(selected)
            return [order]
        elif len(key.get("column_names", ())) == 1:
            column = named(selected, key["column_names"][0])
        if column is None:
            written = self._trees.text_of(key).lower()
            column = next((each for each in selected if each.written == written), None)
        if column is None:
            column = Column("", self._conversions.visit(key, scope))
        elif key["class"] != "COLUMN_REF" and not position:
            self._conversions.visit(key, scope)
        return self._conversions.sort_keys(order, column.node or key, column.traced)

    def _table(self, node: Node, scope: Scope) -> list[Column]:
        kind = node["type"]
        if kind == "JOIN":
            return self._join(node, scope)
        columns: Sequence[Column] = [] if kind == "EMPTY" else [UNKNOWN_COLUMNS]
        if kind == "BASE_TABLE":
            name = ".".join(filter(None, (node["schema_name"], node["table_name"])))
            columns = scope.tables.get(
                name.lower().removeprefix("main.").removeprefix("temp."), columns
            )
        elif kind == "SUBQUERY":
            columns = self.query(node["subquery"]["node"], scope)
        elif kind == "SHOW_REF" and node.get("query"):
            shown = self.query(node["query"], scope)
            if node["show_type"] == "SUMMARY":
                stop_tracing(shown)
        elif kind == "PIVOT":
            stop_tracing(self._table(node["source"], scope))
        elif kind == "TABLE_FUNCTION":
            call = node["function"]
            if traced := self._conversions.visit(call, scope):
                columns = [Column(call["function_name"], traced)]
            elif function_of(call) in ("query", "query_table"):
                names = [constant_of(each, "STRING") or "" for each in operands_of(call)]
                if len(names) == 1 and names[0].lower() in scope.tables:
                    columns = scope.tables[names[0].lower()]
                else:
                    stop_tracing(each for table in scope.tables.values() for each in table)
        else:
            for expression in expressions_in(node):
                self._conversions.compute(expression, scope)
        alias = (node["alias"] or node.get("table_name", "")).lower()
        columns = renamed(columns, node.get("column_name_alias", ()))
        return [Column(column.name, column.traced, alias, node) for column in columns]

    def _join(self, node: Node, scope: Scope) -> list[Column]:
        left = self._table(node["left"], scope)
        right = self._table(node["right"], scope.within(left))
        shared = node["using_columns"]
        if node["ref_type"] == "NATURAL":
            if has_unknown([*left, *right]):
                stop_tracing([*left, *right])
            shared = [column.name for column in left if named(right, column.name)]
        pairs = [[named(side, name) or Column(name) for side in (left, right)] for name in shared]
        keys = [key for pair in pairs for key in pair]
        if node["ref_type"] == "ASOF":
            stop_tracing(keys)
        if any(map(self._needs_conversion, pairs)):
            if node["join_type"] not in LEFT_JOINS:
                stop_tracing(keys)
            tests = [
                f"{self._key(name, left, keys)} = {self._key(name, right, keys)}" for name in shared
            ]
            condition = self._trees.expression(" and ".join(tests))
            node.update(condition=condition, using_columns=[], ref_type="REGULAR")
        if node["condition"]:
            self._conversions.compute(node["condition"], scope.within([*left, *right]))
        for name in shared:
            if key := named(right, name):
                right[right.index(key)] = key._replace(is_hidden=True)
            if node["join_type"] not in LEFT_JOINS:
                left = [one._replace(is_merged=True) if _means(name, one) else one for one in left]
        if node["join_type"] not in LEFT_JOINS:
            left = self._optional(left)
        if node["join_type"] not in ("INNER", "RIGHT"):
            right = self._optional(right)
        return left if node["join_type"] in ("SEMI", "ANTI") else [*left, *right]

    def _needs_conversion(self, keys: Sequence[Column]) -> bool:
        """True if the two keys of USING can't be compared as they are."""
        are_json = all(has_json(key.traced) for key in keys if key.traced)
        return _kinds_of(keys[0]) != _kinds_of(keys[1]) or not are_json

    def _optional(self, columns: list[Column]) -> list[Column]:
        """Return the columns of a table that an outer join or a total may fill with nulls."""
        return columns

    def _key(self, name: str, columns: list[Column], keys: list[Column]) -> str:
        """Return the full name of one side's key, so that USING can be written as ON."""
        if not named(columns, name) and len(columns) == 1 and has_unknown(columns):
            columns.append(columns[0]._replace(name=name))
        key = named(columns, name)
        if key is None or key.node is None or key.is_merged or key.is_hidden:
            raise Untraceable(*(each.traced for each in keys))
        self._trees.edit_count += 1
        table = key.table
        if not key.node["alias"] and (not table or has_unknown(columns)):
            # DuckDB names a file without its suffixes.
            table = PurePath(table).name.partition(".")[0] or f"raftlog_{self._trees.edit_count}"
            key.node["alias"] = table
        for index, each in enumerate(columns):
            if each.node is key.node:
                columns[index] = each._replace(
                    table=table, is_ambiguous=each.is_ambiguous or each is key
                )
        return _full_name(key._replace(table=table))


def keeps_duplicates(node: Node) -> bool:
    """True for UNION ALL, which compares no rows."""
    return bool(node.get("union_all") or (node.get("setop_all") and node["setop_type"] == "UNION"))


def _full_name(column: Column) -> str:
    return ".".join(map(quoted_name, filter(None, (column.table, column.name))))


def _by_position(orders: list[Node], selected: list[Column], trees: Trees) -> list[Node]:
    """Write ORDER BY ALL with positions, if they are known."""
    key = orders[0]["expression"]
    if len(orders) > 1 or key["class"] != "STAR" or key.get("expr") or has_unknown(selected):
        return orders
    positions = (trees.expression(str(index + 1)) for index in range(len(selected)))
    return [orders[0] | {"expression": position} for position in positions]


def _kinds_of(column: Column) -> object:
    return {place: (each[0].name, each[0].is_json) for place, each in column.traced.items()}


def _means(name: str | Node, column: Column) -> bool:
    """True if a name in EXCLUDE or RENAME is that of this column."""
    table, own = ("", name) if isinstance(name, str) else (name["table"], name["column"])
    return own.lower() == column.name.lower() and table.lower() in ("", column.table)


def _united(columns: Sequence[Column]) -> Traced:
    """Return the traced types of a column in a UNION. Raises Untraceable if they differ."""
    mixed = [column for column in columns if column.traced]
    if any(_kinds_of(column) != _kinds_of(mixed[0]) for column in mixed):
        stop_tracing(mixed)
    places = mixed[0].traced if mixed else ()
    return {at: tuple(each for column in mixed for each in column.traced[at]) for at in places}
