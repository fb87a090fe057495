"""Finds each use of a captured column that the list in known.py does not have.

This pass edits nothing. It has types of its own, which are finer than those that decide the
conversions: a better type here must not change the rows of a stored query.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftlog.clients.records.schemas.declared_types import ITEM

from ...changes import kinds
from ...changes.meanings import OTHER, Meaning, Meanings
from ...query_uses import Node, constant_of, function_of, operands_of
from ..scopes import Column, Scope, Traced, Untraceable, has_unknown, named, stop_tracing
from ..tracing import Tracer, keeps_duplicates
from ..tree import expressions_in
from ..zone_use import RANGE_ENDS
from .editor import Editor, columns_in, meaning_of, place_of
from .floats import WIDENING
from .known import APPROXIMATE, DAYS, FAMILIES, FIXED, ISO_TIME, PRODUCT, SIMPLE, TRUNCATED
from .matching import (
    UNKNOWN,
    UNTYPED,
    Matcher,
    arguments_of,
    cast_type,
    chosen_among,
    literal_of,
    operation_of,
)

NOT_KNOWN: Final = "is not known to give PostgreSQL's answer"
ADVICE: Final = "`raftlog docs postgres-sql` lists what to write"
UNFOLLOWED: Final = f"syntax such as PIVOT, COLUMNS or BY NAME {NOT_KNOWN}; {ADVICE}"
OF_ONE_UNIT: Final = re.compile(r"to_(year|month|week|day|hour|minute|second)s")  # `interval 7 day`
SIMPLE_INTERVAL: Final = re.compile(r"'-?[0-9]+ *([a-z]+)'")
DAY_OR_LONGER: Final = re.compile(r"(year|month|week|day)s?")
CLOCKS: Final = {"current_date": "date", "current_timestamp": "timestamptz", "now": "timestamptz"}
CONSTANTS: Final = {"INTEGER": "integer", "NUMERIC": FIXED, "BOOLEAN": "boolean"}
# By the type in the database, where the name of a `Meaning` does not tell it.
SOURCE_TYPES: Final = {
    kinds.TIMESTAMPTZ: "timestamptz",
    **{name: name for name in ("real", "json", "xml", "bit", "bit varying")},
}
# Messages show the operations that are no calls like this.
WRITTEN: Final = {
    "COMPARE_EQUAL": "=",
    "COMPARE_NOTEQUAL": "<>",
    "COMPARE_LESSTHAN": "<",
    "COMPARE_GREATERTHAN": ">",
    "COMPARE_LESSTHANOREQUALTO": "<=",
    "COMPARE_GREATERTHANOREQUALTO": ">=",
    "LAMBDA": "->",
    "~~": "like",
    "!~~": "not like",
    "~~*": "ilike",
    "!~~*": "not ilike",
    "regexp_full_match": "similar to",
}
# What these classes of a regular expression match depends on the locale of the database.
CLASSES: Final = {r"\d": "[0-9]", r"\D": "[^0-9]", r"\w": "[A-Za-z0-9_]", r"\s": "[ ]"}
TAKING_STRINGS: Final = (UNKNOWN, *FAMILIES["string"], "enum")  # These are text here, too.
LISTING: Final = ("string_agg", "array_agg", "list")
CALLED: Final = {"quantile_cont": "percentile_cont", "quantile_disc": "percentile_disc"}
# PostgreSQL has no such functions, so it has no other answer.
ONLY_IN_DUCKDB: Final = re.compile(
    r"median|mad|arg_?m(in|ax)|m(in|ax)_by|first|last|list|count_?if|if|ifnull|str[fp]time|len"
    r"|time_bucket|date_?diff|epoch(_[mun]s)?|year|month|day|hour|minute|(day|month)name|last_day"
    r"|contains|ends_with|printf|hash|typeof|approx_\w+|list_\w+|struct_\w+|regexp_extract"
    r"|raftlog_\w+"
)


class Unlisted(NamedTuple):
    problem: str
    is_harmless: bool = False  # True if at most the last digits of a double can differ.


def unlisted_uses(
    database: Any,
    text: str,
    meanings: Mapping[str, Meanings],
    tables: Mapping[str, Sequence[Column]],
    editor: Editor,
) -> list[Unlisted]:
    """Return these uses, except for those that `editor` has settled."""
    typed = {name.lower(): typed_columns(each) for name, each in meanings.items()}
    lost: set[str] = set()
    while True:
        columns = {}
        for name, table in tables.items():
            own = {at: traced for at, traced in typed.get(name, {}).items() if at not in lost}
            columns[name] = [Column(each.name, own.get(each.name, {})) for each in table]
        query = editor.trees.query(text)
        tracer = _Tracer(database, editor)
        is_whole = True
        try:
            tracer.query(query, Scope(columns))
        except Untraceable as problem:
            if names := set(columns_in([{(): tuple(problem.sources)}])) - lost:
                lost |= names
                continue
            is_whole = False
        found = list(tracer.uses.unlisted.values())
        if query.get("from_table", {}).get("show_type") == "SUMMARY":
            return found
        if lost:
            found.append(Unlisted(f"{', '.join(sorted(lost))}: {UNFOLLOWED}"))
        elif not is_whole:
            found.append(Unlisted(UNFOLLOWED))
        return found


def typed_columns(meanings: Meanings) -> dict[str, Traced]:
    return {
        place[0]: _usual(_type_of(meaning) + "[]" * (ITEM in place), meaning.columns)
        for place, meaning in meanings.items()
    }


def _type_of(column: Meaning) -> str:
    if not column.is_deterministic:
        return "text with a nondeterministic collation"
    if column.name == OTHER:
        return column.source_type
    if column.name == "numeric" and not (column.is_padded or column.is_text):
        return FIXED
    return SOURCE_TYPES.get(column.source_type, column.name.replace("varchar", "text"))


def _usual(name: str, columns: tuple[str, ...] = ()) -> Traced:
    return {(): (Meaning(name, columns=columns),)} if name or columns else {}


class Uses:
    """Gives each expression its type. It takes the place of a tracer's conversions."""

    def __init__(self, editor: Editor, visit_query: Callable[[Node, Scope], list[Column]]) -> None:
        self.unlisted: dict[int, Unlisted] = {}  # By the id of the node.
        self._editor = editor
        self._visit_query = visit_query
        self._seen: dict[int, tuple[Node, Traced]] = {}  # The node is kept, so that its id is.
        self._matcher = Matcher(editor.trees, self._type_of, is_utc=editor.is_utc)
        self._unlisted_constants: dict[int, str] = {}  # By the id of the node that has them.
        self._conditions: set[int] = set()  # The ids of the nodes for which null means false.

    def compute(self, node: Node, scope: Scope) -> None:
        self._visit_condition(node, scope)

    def _visit_condition(self, node: Node, scope: Scope) -> Traced:
        self._conditions.update(map(id, _terms_of(node)))
        return self.visit(node, scope)

    def visit(self, node: Node, scope: Scope) -> Traced:
        return self._note(node, self._visit(node, scope))

    def sort_keys(self, order: Node, expression: Node, traced: Traced) -> list[Node]:
        self._check_sorting(traced)
        return [order]

    def _check_sorting(self, traced: Traced) -> None:
        if meaning_of(traced).name != PRODUCT:  # Its last digit only decides between equal values.
            self.check_clause("sorting", "<", [traced])

    def check_clause(self, clause: str, operator: str, found: Sequence[Traced]) -> None:
        """Check a clause that compares these values with each other."""
        self._check_pair(clause, f"a {operator} b", found)

    def check_choice(self, clause: str, found: Sequence[Traced]) -> None:
        """Check a clause that gives these values one type."""
        self._check_pair(clause, "coalesce(a, b)", found)

    def _check_pair(self, clause: str, use: str, found: Sequence[Traced]) -> None:
        node = self._editor.trees.expression(use)
        for operand, traced in zip(operands_of(node), (found[0], found[-1]), strict=True):
            self._note(operand, traced)
        columns = columns_in(found)
        if self._matcher.match(node) is None:
            types = " with ".join(dict.fromkeys(meaning_of(each).name for each in found))
            self._add(node, columns, f"{clause} {types}")

    def _note(self, node: Node, traced: Traced) -> Traced:
        self._seen[id(node)] = node, traced
        return traced

    def _type_of(self, node: Node) -> str:
        return meaning_of(self._seen[id(node)][1]).name if id(node) in self._seen else UNKNOWN

    def _add(self, node: Node, columns: Sequence[str], use: str) -> None:
        self._seen.setdefault(id(node), (node, {}))
        if columns:
            problem = f"{', '.join(columns)}: {use} {NOT_KNOWN}; {_advice_for(node)}"
            self.unlisted[id(node)] = Unlisted(problem, self._is_approximation(node))

    def _is_approximation(self, node: Node) -> bool:
        """True for a function such as `sqrt` of numerics, and for rounding its result."""
        types = {self._type_of(each) for each in operands_of(node)}
        if function_of(node) == "round":
            return bool(types & {APPROXIMATE, PRODUCT})
        is_numeric = types <= {*FAMILIES["number"], PRODUCT, UNKNOWN}
        return is_numeric and bool(WIDENING.fullmatch(function_of(node)))

    def _visit(self, node: Node, scope: Scope) -> Traced:
        kind = node["class"]
        if kind == "COLUMN_REF":
            clock = CLOCKS.get(node["column_names"][0].lower(), UNKNOWN)
            traced = scope.find(node["column_names"])
            if traced and () not in traced:
                self._add(node, columns_in([traced]), "a whole row as a value")
            return traced or _usual(clock)
        if kind == "CONSTANT":
            if "e" in (constant_of(node, "NUMERIC") or "").lower():
                return _usual(APPROXIMATE)
            return _usual(CONSTANTS.get(node.get("literal", {}).get("kind"), UNTYPED))
        if kind == "SUBQUERY":
            return self._subquery(node, scope)
        if kind in ("STAR", "POSITIONAL_REFERENCE"):
            stop_tracing(scope.columns)
        if node["type"] == "OPERATOR_COALESCE" and _is_false(operands_of(node)[-1]):
            self._conditions.update(map(id, _terms_of(operands_of(node)[-2:][0])))
        found = [self.visit(each, scope) for each in arguments_of(node)]
        receiver = [name for name in (node.get("catalog"), node.get("schema")) if name]
        if receiver and (traced := scope.find(receiver)):  # This is a call such as `name.upper()`.
            self._add(node, columns_in([traced]), f"`.{function_of(node)}()`")
            return _usual(UNKNOWN, columns_in([traced, *found]))
        deciding = self._clauses(node, found, scope)
        # A CASE of constants and `rank()` have no columns as operands, but depend on them.
        columns = columns_in(found) or columns_in(deciding)
        if _counts_rows(node) and any(each.traced for each in scope.columns):
            columns = columns or ("count(*)",)
        if function_of(node) in LISTING and node.get("distinct") and not _orders_of(node):
            # PostgreSQL sorts the values to find the distinct ones, and queries rely on that.
            self._add(node, columns, f"`{function_of(node)}(distinct …)` without `order by`")
            return _usual(UNKNOWN, columns)
        if function_of(node) == "row":  # A comparison takes its values one by one.
            return _usual("row", columns)
        result = self._result(node, columns)
        self._pass_on_constants(node, columns)
        return _usual(result, columns)

    def _pass_on_constants(self, node: Node, columns: Sequence[str]) -> None:
        """Report a constant such as `power(1.05, 2)` once it meets a captured column."""
        for each in arguments_of(node):
            use = self._unlisted_constants.get(id(each))
            if use and columns:
                self._add(each, columns, use)
            elif use:
                self._unlisted_constants[id(node)] = use

    def _may_differ_alone(self, node: Node) -> bool:
        """True for a call with constants, and for a time that is not written as in ISO 8601."""
        if node["class"] == "CAST":
            string = constant_of(node["child"], "STRING")
            is_time = string is not None and cast_type(node) in FAMILIES["moment"]
            return is_time and not re.fullmatch(ISO_TIME, string or "")
        types = [self._type_of(each) for each in arguments_of(node)]
        return node["class"] == "FUNCTION" and bool(types) and UNKNOWN not in types

    def _result(self, node: Node, columns: Sequence[str]) -> str:
        arguments = arguments_of(node)
        if not columns and (unit := _only_unit(node)):
            return DAYS if DAY_OR_LONGER.fullmatch(unit) else SIMPLE
        if _counts_rows(node) or node["type"] == "GROUPING_FUNCTION":
            return "integer"
        if node["type"].startswith("COMPARE_") and all(map(_is_row, arguments)):
            for values in zip(*map(operands_of, arguments), strict=False):
                self._compare(node["type"], [self._seen[id(each)][1] for each in values])
            return "boolean"
        if match := self._matcher.match(node):
            for part in match.parts:
                self.unlisted.pop(id(part), None)
            if match.result == TRUNCATED and place_of(node) in self._editor.settled_places:
                return "timestamptz"  # The editor has given it its zone.
            if node["class"] != "CAST" or match.result:
                return match.result
        elif place_of(node) in self._editor.settled_places or _is_only_in_duckdb(node):
            pass
        elif not columns and self._may_differ_alone(node):
            self._unlisted_constants[id(node)] = f"`{self._written(node)}`"
        else:
            self._add(node, columns, f"`{self._written(node)}`")
        if node["class"] == "CAST":
            return cast_type(node)
        return CLOCKS.get(function_of(node), UNKNOWN)

    def _compare(self, comparison: str, found: Sequence[Traced]) -> None:
        self.check_clause("comparing", "<" if "THAN" in comparison else "=", found)

    def _clauses(self, node: Node, found: Sequence[Traced], scope: Scope) -> list[Traced]:
        """Check the conditions and the keys of an expression, and return them."""
        checks = [each["when_expr"] for each in node.get("case_checks") or ()]
        filters = expressions_in([checks, node.get("filter"), node.get("filter_expr")])
        conditions = [self._visit_condition(each, scope) for each in filters]
        keys = [self.visit(each, scope) for each in node.get("partitions") or ()]
        for traced in [*keys, *(found if node.get("distinct") else ())]:
            self.check_clause("grouping", "=", [traced])
        for order in _orders_of(node):
            if id(order["expression"]) not in self._seen:
                keys.append(self.visit(order["expression"], scope))
                self._check_sorting(keys[-1])
        for end in ("start", "end"):
            if node.get("orders") and node.get(end) in RANGE_ENDS:
                key = self._seen[id(node["orders"][0]["expression"])][1]
                offset = self.visit(node[f"{end}_expr"], scope)
                self.check_clause("a RANGE frame of", "-", [key, offset])
        return [*conditions, *keys]

    def _subquery(self, node: Node, scope: Scope) -> Traced:
        columns = self._visit_query(node["subquery"]["node"], scope)
        if node["subquery_type"].endswith("EXISTS") or not columns:
            return _usual("boolean" if columns else UNKNOWN)
        if not (child := node.get("child")):
            return columns[0].traced
        outer = self.visit(child, scope)
        if _is_over_array(node) and id(node) not in self._conditions:
            # For an array that is null, DuckDB gives false and not null.
            use = "`all` of an array, or `any` outside a condition or after `not`,"
            self._add(node, columns_in([columns[0].traced]), use)
        values = operands_of(child) if _is_row(child) else [child]
        for value, column in zip(values, columns, strict=False):
            self._compare(node["comparison_type"], [self._seen[id(value)][1], column.traced])
        return _usual("boolean", columns_in([outer, *(each.traced for each in columns)]))

    def _written(self, node: Node) -> str:
        """Return a use with its literals, and with the types of its other operands."""
        operation = operation_of(node)
        operands = [
            literal_of(each) or self._type_of(each).replace(UNTYPED, "null") or "…"
            for each in arguments_of(node)
        ]
        if node["class"] == "CAST":
            return operands[0] + operation
        if operation == "timezone":
            return " at time zone ".join(reversed(operands))
        if operation == "extract" and constant_of(operands_of(node)[0], "STRING"):
            return f"extract({operands[0][1:-1].lower()} from {operands[-1]})"
        if len(operands) == 2 and (operation in WRITTEN or not re.match(r"\w", operation)):
            return f" {WRITTEN.get(operation, operation)} ".join(operands)
        name = re.sub(r"^(COMPARE|OPERATOR)_|_EXPR$", "", CALLED.get(operation, operation))
        return f"{name.lower()}({', '.join(operands)})"


def _advice_for(node: Node) -> str:
    if function_of(node).startswith("regexp_"):
        patterns = "".join(map(literal_of, operands_of(node)[1:2]))
        for escape in re.findall(r"\\.", patterns):
            if escape in CLASSES:
                return f"write `{CLASSES[escape]}` for `{escape}`, which depends on the locale"
    return ADVICE


def _is_only_in_duckdb(node: Node) -> bool:
    return bool(ONLY_IN_DUCKDB.fullmatch(function_of(node)))


def _only_unit(node: Node) -> str:
    """Return the unit of an interval that is written with only one. Otherwise return ""."""
    if operation_of(node) == "::interval":
        found = SIMPLE_INTERVAL.fullmatch(literal_of(node["child"]).lower())
    else:
        found = OF_ONE_UNIT.fullmatch(function_of(node))
    return found[1] if found else ""


def _orders_of(call: Node) -> list[Node]:
    within = (call.get("order_bys") or {}).get("orders")
    clauses = (call.get("orders"), call.get("arg_orders"), within)
    return [order for orders in clauses for order in orders or ()]


def _terms_of(condition: Node) -> Iterator[Node]:
    """Yield what AND and OR connect."""
    if condition["class"] != "CONJUNCTION":
        yield condition
        return
    for each in operands_of(condition):
        yield from _terms_of(each)


def _is_false(node: Node) -> bool:
    return constant_of(node, "BOOLEAN") == "false"


def _is_over_array(comparison: Node) -> bool:
    """DuckDB parses `any(a)` as `any(select unnest(a))`, with a call that has no place."""
    items = comparison["subquery"]["node"].get("select_list", ())
    return any(
        function_of(each) == "unnest" and not each["query_location_length"] for each in items
    )


def _counts_rows(node: Node) -> bool:
    return function_of(node) in ("count_star", "count") and not operands_of(node)


def _is_row(node: Node) -> bool:
    return function_of(node) == "row"


def _typed_parts(parts: Sequence[Column]) -> list[Traced]:
    """Return the types that meet in one column of a UNION.

    In PostgreSQL a string takes the type of the other parts. In DuckDB it makes them text.
    """
    typed = [each.traced for each in parts if meaning_of(each.traced).name != UNTYPED]
    has_string = any(each.node and constant_of(each.node, "STRING") is not None for each in parts)
    if has_string and any(meaning_of(each).name not in TAKING_STRINGS for each in typed):
        typed.append(_usual("text"))
    return typed or [each.traced for each in parts]


class _Tracer(Tracer):
    def __init__(self, database: Any, editor: Editor) -> None:
        super().__init__(database, editor.trees, may_bind=False)
        self._conversions = self.uses = Uses(editor, self.query)

    def _groups(self, node: Node, selected: list[Column], scope: Scope) -> None:
        for traced in self._grouped(node, selected, scope):
            self.uses.check_clause("grouping", "=", [traced])

    def _table(self, node: Node, scope: Scope) -> list[Column]:
        if node["type"] != "EXPRESSION_LIST":
            return super()._table(node, scope)
        rows = [
            [Column(f"col{at}", self.uses.visit(each, scope)) for at, each in enumerate(row)]
            for row in node["values"]
        ]
        return self._unite({"union_all": True}, rows)

    def _unite(self, node: Node, results: list[list[Column]]) -> list[Column]:
        every = [column for result in results for column in result]
        if has_unknown(every) or node.get("setop_type") == "UNION_BY_NAME":
            stop_tracing(every)
            return [each for each in every if named(every, each.name) is each]
        united = []
        for same in zip(*results, strict=False):
            typed = _typed_parts(same)
            types = [meaning_of(each).name for each in typed]
            for other, name in zip(typed, types, strict=True):
                if name != types[0]:
                    self.uses.check_choice("combining", [typed[0], other])
                elif not keeps_duplicates(node):
                    self.uses.check_clause("combining", "=", [typed[0], other])
            traced = _usual(chosen_among(types), columns_in(each.traced for each in same))
            united.append(same[0]._replace(traced=traced))
        return united

    def _needs_conversion(self, keys: Sequence[Column]) -> bool:
        self.uses.check_clause("joining", "=", [each.traced for each in keys])
        return False
