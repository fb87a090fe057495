"""Converts a column of text or JSON to its usual type in the expressions that need that type."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache
from typing import Any, Final

from raftlog.records.schemas.declared_types import ITEM

from .sql_scopes import Column, Scope, Usual, below, inside
from .sql_tree import Trees, expressions_in
from .sql_uses import (
    BY_SECOND_ARGUMENT,
    BY_SIZE,
    NUMBER_FUNCTION,
    Node,
    constant_of,
    function_of,
    is_word,
    operands_of,
)
from .usual_types import JSON_NUMBER, UsualType

# These return values of their first argument.
PICKING: Final = re.compile(
    r"first|last|(any|first|last|nth)_value|arbitrary|lag|lead|mode|nullif|arg_?m(in|ax)|m(in|ax)_by"
)
# DuckDB's catalog does not say that these take numbers.
NUMBER_MACRO: Final = re.compile(
    r"raftlog_(double|hugeint)|geo\w*mean|wavg|weighted_avg|fdiv|fmod|round\w+|percentile_\w+"
)
TEXT_FUNCTION: Final = re.compile(r"\|\||\w*concat\w*|string_agg|listagg")
OF_NUMBER_LIST: Final = re.compile(rf"(list|array)_({NUMBER_FUNCTION.pattern}|product|contains)")
NUMBER_TYPES: Final = frozenset({"DOUBLE", "BIGINT", "INTEGER", "DECIMAL", "BOOLEAN"})
EQUAL: Final = ("COMPARE_EQUAL", "COMPARE_IN")
UNEQUAL: Final = ("COMPARE_NOTEQUAL", "COMPARE_NOT_IN")
LOGICAL: Final = ("CONJUNCTION_AND", "CONJUNCTION_OR", "OPERATOR_NOT")
# It chooses the form of a value that can be compared with another expression.
COMPARABLE_MACRO: Final = """
    create or replace macro raftlog_comparable(other varchar, own, words, usual)
    as case when typeof(other) = 'JSON' then own::varchar else words end,
    (other, own, words, usual) as usual
"""


class Untraceable(Exception):
    """The query may compute with a column of JSON in a place where it can't be converted."""


def combined(sources: Sequence[UsualType]) -> UsualType:
    """Return the type for values from all these fields."""
    if len({source.name for source in sources}) == 1:
        return sources[0]
    return replace(sources[0], name="double", pattern=sources[0].pattern and JSON_NUMBER)


def has_json(usual: Usual) -> bool:
    return any(sources[0].is_json for sources in usual.values())


def has_picking_call(node: Node) -> bool:
    """True if an expression has an aggregate or a window that passes its values on."""
    function = function_of(node)
    is_picking = function != "nullif" and PICKING.fullmatch(function) is not None
    return is_picking or any(map(has_picking_call, expressions_in(node)))


class Conversions:
    """Edits expressions in place. The methods return the usual types of the edited expression."""

    def __init__(
        self, database: Any, trees: Trees, visit_query: Callable[[Node, Scope], list[Column]]
    ) -> None:
        self._database = database
        self._trees = trees
        self._visit_query = visit_query
        self._signatures = cache(self._find_signatures)
        database.execute(COMPARABLE_MACRO).fetchall()

    def visit(self, node: Node, scope: Scope) -> Usual:
        """Edit an expression whose own value is kept. Raises Untraceable."""
        kind = str(node.get("type"))
        if kind == "COLUMN_REF":
            return scope.find(node["column_names"])
        if kind == "SUBQUERY":
            return self._subquery(node, scope)
        if branches := self._branches(node, scope):
            return self._choice(branches, [self.visit(each, scope) for each in branches])
        if function_of(node):
            return self._call(node, scope)

        operands = operands_of(node)
        if kind in LOGICAL or (BY_SIZE.fullmatch(kind) and not any(map(is_word, operands))):
            for operand in operands:
                self.compute(operand, scope)
            return {}
        found = [self.visit(operand, scope) for operand in operands]
        if not any(found):
            return {}
        if kind in ("ARRAY_EXTRACT", "STRUCT_EXTRACT"):
            return _extracted(found[0], operands[-1])
        if kind in ("ARRAY_SLICE", "OPERATOR_TRY"):
            return found[0]
        if kind.startswith("COMPARE_"):
            self._comparison(node, operands, found)
        elif node["class"] == "CAST":
            self._cast(node, found[0])
        return {}

    def compute(self, node: Node, scope: Scope) -> None:
        """Edit an expression whose value must be a number or a boolean."""
        if node.get("class") in ("STAR", "POSITIONAL_REFERENCE"):
            if any(has_json(column.usual) for level in scope.levels for column in level):
                raise Untraceable
        elif not any(map(is_word, operands_of(node))) and (branches := self._branches(node, scope)):
            for branch in branches:
                self.compute(branch, scope)
        else:
            self._to_usual(node, self.visit(node, scope))

    def sort_keys(self, order: Node, expression: Node, usual: Usual) -> list[Node]:
        """Return the keys that sort the numbers by size. The value itself must be the next key."""
        if () not in usual:
            return []
        for source in usual[()]:
            source.is_sorted = True
        own = combined(usual[()])
        if own.name == "varchar":
            return []
        self._trees.edit_count += 1
        # A double also holds the fractions that the sample lacks, but not the longest integers.
        keys = (f"try_cast({own.as_text} as double)", own.as_usual)
        return [order | {"expression": self._trees.expression(key, expression)} for key in keys]

    def _to_usual(self, node: Node, usual: Usual) -> None:
        if () in usual:
            self._trees.wrap(node, _computed(usual).as_usual)

    def _to_text(self, node: Node, usual: Usual) -> None:
        if () in usual:
            self._trees.wrap(node, combined(usual[()]).as_text)

    def _branches(self, node: Node, scope: Scope) -> list[Node]:
        """Return the possible results of CASE or the like, and edit its conditions."""
        for check in node.get("case_checks") or ():
            self.compute(check["when_expr"], scope)
        is_choice = node.get("type") in ("CASE_EXPR", "OPERATOR_COALESCE")
        return operands_of(node) if is_choice or function_of(node) == "ifnull" else []

    def _choice(self, branches: Sequence[Node], found: Sequence[Usual]) -> Usual:
        """Give all branches the type that keeps their values."""
        sources = [source for usual in found for source in usual.get((), ())]
        if not sources:
            return next(filter(None, found), {})
        is_json = all(source.is_json for source in sources)
        sources.sort(key=lambda source: source.is_json)
        for branch, usual in zip(branches, found, strict=True):
            if () not in usual:
                is_whole = re.fullmatch(r"-?[0-9]+|NULL|'\D*'", self._trees.text_of(branch))
                if not is_whole and sources[0].name != "boolean":
                    sources.append(UsualType("double", is_json))
                self._trees.wrap(branch, "to_json(_0)" if is_json else "_0::varchar")
            elif not is_json:
                self._to_text(branch, usual)
        return {(): tuple(sources)}

    def _cast(self, node: Node, usual: Usual) -> None:
        if not has_json(usual):
            return
        target = node["type_expr"]["type_name"].upper()
        if target in ("VARCHAR", "TEXT", "STRING"):
            self._to_text(node["child"], usual)
        elif target != "JSON" and not node["try_cast"]:
            node["try_cast"] = True
            self._trees.edit_count += 1
            for place in usual:
                _computed(inside(usual, *place))

    def _comparison(self, node: Node, operands: list[Node], found: list[Usual]) -> None:
        """Edit a test for equality, or a comparison with a word."""
        others = [each for each, usual in zip(operands, found, strict=True) if () not in usual]
        own = [(each, usual) for each, usual in zip(operands, found, strict=True) if () in usual]
        is_plain = len(own) == 1 and (len(others) == 1 or () in found[0])
        are_constants = all(other["class"] == "CONSTANT" for other in others)
        if is_plain and are_constants and node["type"] in (*EQUAL, *UNEQUAL):
            ((operand, usual),) = own
            tests = [
                _equality(combined(usual[()]), other, f"_{number}")
                for number, other in enumerate(others, 1)
            ]
            negation = "not" if node["type"] in UNEQUAL else ""
            self._trees.replace(node, f"{negation} ({' or '.join(tests)})", operand, *others)
            return
        for operand, usual in own:
            if not others or any(map(is_word, others)):
                self._to_text(operand, usual)
            else:
                self._make_comparable(operand, usual, others[0])

    def _make_comparable(self, node: Node, usual: Usual, other: Node) -> None:
        own = combined(usual[()])
        if own.is_json:  # The other expression may be a number, so report what that leaves out.
            _computed(usual)
        number = own.as_usual if own.is_json else f"try_cast(_0 as {own.name})"
        self._trees.wrap(node, f"raftlog_comparable(_1, _0, {own.as_text}, {number})", other)

    def _subquery(self, node: Node, scope: Scope) -> Usual:
        query = node["subquery"]["node"]
        inner = self._visit_query(query, scope)[0].usual
        if not (child := node.get("child")):
            return inner if node["subquery_type"] == "SCALAR" else {}

        # This is IN, ANY or ALL.
        outer = self.visit(child, scope)
        selected = self._trees.query("select item from (select 1) items(item)")
        selected["from_table"]["subquery"]["node"] = query
        (item,) = selected["select_list"]
        if BY_SIZE.fullmatch(node["comparison_type"]):
            self._to_usual(child, outer)
            self._to_usual(item, inner)
        elif () in inner and () in outer:
            self._to_text(child, outer)
            self._to_text(item, inner)
        elif () in inner:
            self._make_comparable(item, inner, child)
        elif () in outer:
            scalar = self._trees.expression("(select 1)")
            scalar["subquery"]["node"] = query
            self._make_comparable(child, outer, scalar)
        if () in inner:
            node["subquery"]["node"] = selected
        return {}

    def _call(self, node: Node, scope: Scope) -> Usual:
        function = function_of(node)
        operands = operands_of(node)
        is_numeric = bool(NUMBER_FUNCTION.fullmatch(function) or NUMBER_MACRO.fullmatch(function))
        self._clauses_of_call(node, scope, is_numeric=is_numeric)
        if is_numeric and not any(map(is_word, operands)):
            for operand in operands:
                self.compute(operand, scope)
            return {}

        found = [self.visit(operand, scope) for operand in operands]
        if not any(found):
            return {}
        if function in BY_SECOND_ARGUMENT and len(found) > 1:
            self._to_usual(operands[1], found[1])
            return found[0] if len(found) == 2 else below(ITEM, found[0])
        if function == "nullif":
            return self._choice(operands, found)
        if PICKING.fullmatch(function) or (function == "trim" and not has_json(found[0])):
            return found[0]
        if function in ("list", "array_agg", "list_value"):
            return below(ITEM, self._choice(operands, found))
        if function == "unnest":
            items = inside(found[0], ITEM)
            if has_json(found[0]) and (not items or len(operands) > 1):  # Fields become columns.
                raise Untraceable
            return items
        if function == "struct_pack":
            names = (argument["name"].lower() for argument in node["arguments"])
            return {at: each for own in map(below, names, found) for at, each in own.items()}
        if function in ("list_extract", "array_extract", "list_element", "struct_extract"):
            return _extracted(found[0], operands[-1])
        if (ITEM,) in found[0]:
            self._list_argument(function, operands, inside(found[0], ITEM))
        for position, (operand, usual) in enumerate(zip(operands, found, strict=True)):
            if () in usual:
                self._argument(function, position, operand, usual)
        return {}

    def _clauses_of_call(self, node: Node, scope: Scope, *, is_numeric: bool) -> None:
        """Edit the FILTER, PARTITION BY and ORDER BY of an aggregate or a window."""
        for condition in expressions_in([node.get("filter"), node.get("filter_expr")]):
            self.compute(condition, scope)
        for partition in node.get("partitions") or ():
            self.visit(partition, scope)
        has_range = any(
            re.fullmatch(r"EXPR_\w+_RANGE", str(node.get(end))) for end in ("start", "end")
        )
        for orders, is_computed in (
            (node.get("orders"), has_range),
            (node.get("arg_orders"), False),
            ((node.get("order_bys") or {}).get("orders"), is_numeric),
        ):
            for index, order in reversed(list(enumerate(orders or ()))):
                key = order["expression"]
                if is_computed:
                    self.compute(key, scope)
                elif node.get("distinct"):  # DuckDB sorts these only by the argument itself.
                    usual = self.visit(key, scope)
                    if TEXT_FUNCTION.fullmatch(function_of(node)):
                        self._to_text(key, usual)
                elif orders:
                    orders[index:index] = self.sort_keys(order, key, self.visit(key, scope))

    def _list_argument(self, function: str, operands: list[Node], items: Usual) -> None:
        if OF_NUMBER_LIST.fullmatch(function):
            has_word = any(map(is_word, operands))
            item = combined(items[()]).as_text if has_word else _computed(items).as_usual
            body = item.replace("_0", "item")
            self._trees.wrap(operands[0], f"list_transform(_0, lambda item: {body})")
        elif has_json(items) and re.search("sort|aggr|filter|transform|apply|reduce", function):
            raise Untraceable

    def _argument(self, function: str, position: int, node: Node, usual: Usual) -> None:
        """Convert an argument to a type that the function takes."""
        if "json" in function or function in ("count", "->>"):
            return
        taken = {each[position] for each in self._signatures(function) if position < len(each)}
        if function in ("printf", "format") and has_json(usual):
            self._to_usual(node, usual)
        elif "VARCHAR" in taken or TEXT_FUNCTION.fullmatch(function):
            self._to_text(node, usual)
        elif taken & NUMBER_TYPES and "ANY" not in taken:
            self._to_usual(node, usual)

    def _find_signatures(self, function: str) -> list[list[str]]:
        query = "select parameter_types from duckdb_functions() where function_name = ?"
        return [kinds for (kinds,) in self._database.execute(query, [function]).fetchall()]


def _extracted(usual: Usual, subscript: Node) -> Usual:
    field = constant_of(subscript, "STRING")
    return inside(usual, ITEM if field is None else field.lower())


def _computed(usual: Usual) -> UsualType:
    """Return the usual type of a value, and note that the query leaves out values of others."""
    for source in usual[()]:
        source.is_computed = True
    return combined(usual[()])


def _equality(own: UsualType, constant: Node, name: str) -> str:
    """Return SQL that compares `_0` with a constant. It is false for a value of another type."""
    text = constant_of(constant, "STRING")
    if text is not None and not own.is_json:
        return f"_0 = {name}"
    if is_word(constant):
        return f"{name} in ({own.as_text}, _0::varchar)"
    wide = "boolean" if own.name == "boolean" else "double"
    return (
        f"coalesce({own.as_usual} = {name}, try_cast({own.as_text} as {wide}) = {name}, "
        f"{own.as_text} = {name}::varchar)"
    )
