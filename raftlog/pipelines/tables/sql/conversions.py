"""Converts mixed values, such as `101, 102, "12B"`, for each expression that uses them.

The whole value goes only to the uses that are listed here: those that pass it on, string functions
and equality. Every other use gets the number:

    select room, lower(room),       sqrt(room)          becomes, in short,
    select room, lower(text(room)), sqrt(number(room))

If that is not possible in the expression itself, Untraceable gives the whole column one type.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import cache
from typing import Any, Final

from raftlog.clients.records.schemas.declared_types import ITEM

from ..formats.simple_values import PLAIN_NUMBER
from ..query_uses import (
    BY_SECOND_ARGUMENT,
    BY_SIZE,
    NUMBER_FUNCTION,
    Node,
    constant_of,
    function_of,
    is_cast_to_text,
    is_word,
    operands_of,
)
from ..text_numbers import DOUBLE
from ..traced_types import TracedType
from .scopes import (
    Column,
    Scope,
    Traced,
    Untraceable,
    below,
    inside,
    is_mixed,
    of_struct,
    sources_of,
    stop_tracing,
)
from .tree import Trees, expressions_in

# These return values of their first argument.
PICKING: Final = re.compile(
    r"first|last|(any|first|last|nth)_value|arbitrary|lag|lead|mode|arg_?m(in|ax)|m(in|ax)_by"
)
EXTREMES: Final = ("min", "max")
# DuckDB's catalog does not say that these take numbers.
NUMBER_MACRO: Final = re.compile(
    r"raftlog_(double|hugeint)|geo\w*mean|wavg|weighted_avg|fdiv|fmod|round\w+|percentile_\w+"
)
TEXT_FUNCTION: Final = re.compile(r"\|\||\w*concat\w*|string_agg|listagg|split_part")
OF_WHOLE_VALUE: Final = re.compile(r"\w*json\w*|->>?|count|approx_count_distinct|typeof")
OF_WHOLE_LIST: Final = ("len", "length", "array_length")
PLAIN_FORMAT: Final = re.compile(r"([^%{]|%s|\{[0-9]*\})*")  # It formats nothing as a number.
ANY_TYPES: Final = frozenset({"ANY", "T", "K"})
OF_NUMBER_LIST: Final = re.compile(rf"(list|array)_({NUMBER_FUNCTION.pattern}|product|contains)")
NUMBER_TYPES: Final = frozenset({"DOUBLE", "BIGINT", "INTEGER", "DECIMAL", "BOOLEAN"})
EQUAL: Final = ("COMPARE_EQUAL", "COMPARE_IN")
UNEQUAL: Final = ("COMPARE_NOTEQUAL", "COMPARE_NOT_IN")
LOGICAL: Final = ("CONJUNCTION_AND", "CONJUNCTION_OR", "OPERATOR_NOT")
# It chooses the form of a value that can be compared with another expression. Only
# DuckDB knows the type of that one, and it takes the first overload for text and for JSON.
COMPARABLE_MACRO: Final = """
    create or replace macro raftlog_comparable(other varchar, own, words, as_number)
    as case when typeof(other) = 'JSON' then own::varchar else words end,
    (other, own, words, as_number) as as_number
"""


def combined(sources: Sequence[TracedType]) -> TracedType:
    """Return the type for values from all these fields. Raises Untraceable if they differ."""
    if len({(source.name, source.is_json) for source in sources}) > 1:
        raise Untraceable({(): tuple(sources)})
    return max(sources, key=lambda source: source.has_words)


def has_json(traced: Traced) -> bool:
    return any(sources[0].is_json for sources in traced.values())


def has_picking_call(node: Node) -> bool:
    """True if an expression has an aggregate or a window that passes its values on."""
    is_picking = PICKING.fullmatch(function_of(node)) or function_of(node) in EXTREMES
    return bool(is_picking) or any(map(has_picking_call, expressions_in(node)))


class Conversions:
    """Edits expressions in place. The methods return the traced types of the edited expression."""

    def __init__(
        self, database: Any, trees: Trees, visit_query: Callable[[Node, Scope], list[Column]]
    ) -> None:
        self._database = database
        self._trees = trees
        self._visit_query = visit_query
        self._signatures = cache(self._find_signatures)
        database.execute(COMPARABLE_MACRO).fetchall()

    def visit(self, node: Node, scope: Scope) -> Traced:
        """Edit an expression whose own value is kept. Raises Untraceable."""
        kind = str(node.get("type"))
        if kind == "COLUMN_REF":
            return scope.resolve(node["column_names"])
        if kind == "SUBQUERY":
            return self._subquery(node, scope)
        if node["class"] in ("STAR", "POSITIONAL_REFERENCE"):
            stop_tracing(scope.columns)
            return {}
        if branches := self._branches(node, scope):
            traced = self._choice(branches, [self.visit(each, scope) for each in branches])
            if is_mixed(traced) and (kind == "OPERATOR_COALESCE" or function_of(node) == "ifnull"):
                return {(): (*traced[()], replace(traced[()][0], is_filled=True))}
            return traced
        if function_of(node):
            return self._call(node, scope)

        operands = operands_of(node) or list(expressions_in(node))
        if kind in LOGICAL or (BY_SIZE.fullmatch(kind) and not any(map(_is_text, operands))):
            if kind not in LOGICAL:
                self._unquote_numbers(operands, scope)
            for operand in operands:
                self.compute(operand, scope, is_condition=kind in LOGICAL)
            return {}
        found = [self.visit(operand, scope) for operand in operands]
        is_json_arrow = kind == "LAMBDA" and operands[-1]["class"] == "CONSTANT"
        if not any(found) or is_json_arrow or kind in ("OPERATOR_IS_NULL", "OPERATOR_IS_NOT_NULL"):
            return {}
        if kind in ("ARRAY_EXTRACT", "STRUCT_EXTRACT", "ARRAY_SLICE"):
            return self._part(operands, found, is_slice=kind == "ARRAY_SLICE")
        if kind == "OPERATOR_TRY":
            return found[0]
        if kind.startswith("COMPARE_"):
            self._comparison(node, operands, found)
        elif node["class"] == "CAST":
            self._cast(node, found[0])
        else:
            raise Untraceable(*found)
        return {}

    def _unquote_numbers(self, operands: list[Node], scope: Scope) -> None:
        """DuckDB would round the string in `price > '9.5'` to the type of the converted column."""
        columns = (each for each in operands if each["class"] == "COLUMN_REF")
        if any(is_mixed(scope.resolve(each["column_names"])) for each in columns):
            for operand in operands:
                if PLAIN_NUMBER.fullmatch(text := constant_of(operand, "STRING") or ""):
                    self._trees.replace(operand, text)

    def compute(self, node: Node, scope: Scope, *, is_condition: bool = True) -> None:
        """Edit an expression whose value must be a boolean, or else a number."""
        if not any(map(is_word, operands_of(node))) and (branches := self._branches(node, scope)):
            for branch in branches:
                self.compute(branch, scope, is_condition=is_condition)
        else:
            self._to_number(node, self.visit(node, scope), is_condition=is_condition)

    def sort_keys(self, order: Node, expression: Node, traced: Traced) -> list[Node]:
        """Return the keys that sort the numbers by size, and then the other values."""
        if not traced:
            return [order]
        own = _type_of(traced)
        for source in traced[()]:
            source.is_sorted = True
        if own.name == "varchar":
            return [order]
        self._trees.edit_count += 1
        keys = _sort_keys(own)
        return [order | {"expression": self._trees.expression(key, expression)} for key in keys]

    def _extreme(self, call: Node, operand: Node, scope: Scope) -> Traced:
        """Edit `min` or `max`. Of text, they return the first or the last value of ORDER BY."""
        if self._branches(deepcopy(operand), scope) and not _has_text(
            self.visit(deepcopy(operand), scope)
        ):
            self.compute(operand, scope, is_condition=False)
            return {}
        traced = self.visit(operand, scope)
        if not _has_text(traced):
            self._to_number(operand, traced)
            return {}
        own = _type_of(traced)
        for source in traced[()]:
            source.is_sorted = True
        keys = ", ".join(f"'k{index}': {key}" for index, key in enumerate(_sort_keys(own)))
        present = "_0" if own.has_words else own.as_number
        self._trees.wrap(operand, f"case when {present} is not null then {{{keys}, 'own': _0}} end")
        self._trees.wrap(call, "struct_extract(_0, 'own')")
        return traced

    def _to_number(self, node: Node, traced: Traced, *, is_condition: bool = False) -> None:
        if not traced:
            return
        _mark_computed(traced)
        own = _type_of(traced)
        number = own.as_computed
        if is_condition and own.has_words:
            number = f"case {own.as_text} when 'true' then 1 when 'false' then 0 else {number} end"
        self._trees.wrap(node, number)

    def _to_text(self, node: Node, traced: Traced) -> None:
        if traced:
            self._trees.wrap(node, _type_of(traced).as_text)

    def _other_uses(self, nodes: Sequence[Node], found: Sequence[Traced]) -> Traced:
        """Edit uses that are not listed. For text, only the rest of the query tells the type."""
        for node, traced in zip(nodes, found, strict=True):
            if traced and (not has_json(traced) or _type_of(traced).has_words):
                raise Untraceable(traced)
            self._to_number(node, traced)
        return {}

    def _part(self, operands: list[Node], found: list[Traced], *, is_slice: bool = False) -> Traced:
        """Edit a subscript of a string, a list or a struct."""
        self._other_uses(operands[1:], found[1:])
        field = constant_of(operands[-1], "STRING")
        if not is_mixed(found[0]):
            if is_slice:
                return found[0]
            return inside(found[0], field.lower() if field else ITEM)
        if is_slice:
            self._to_text(operands[0], found[0])
        return {}

    def _branches(self, node: Node, scope: Scope) -> list[Node]:
        """Return the possible results of CASE or the like, and edit its conditions."""
        operands = operands_of(node)
        if function_of(node) == "if" and operands:
            self.compute(operands[0], scope)
            return operands[1:]
        for check in node.get("case_checks") or ():
            self.compute(check["when_expr"], scope)
        is_choice = node.get("type") in ("CASE_EXPR", "OPERATOR_COALESCE")
        return operands if is_choice or function_of(node) == "ifnull" else []

    def _choice(self, branches: Sequence[Node], found: Sequence[Traced]) -> Traced:
        """Keep the whole values if the ordinary branches would not change the type of numbers."""
        if len(found) == 1 or not any(found):
            return found[0]
        own = combined([_type_of(traced) for traced in found if traced])
        others = [branch for branch, traced in zip(branches, found, strict=True) if not traced]
        literal = r"-?[0-9.]+" if own.name == "double" else r"-?[0-9]{1,18}"
        numbers = [each for each in others if not is_word(each) and not is_cast_to_text(each)]
        if not all(re.fullmatch(f"NULL|{literal}", self._trees.text_of(each)) for each in numbers):
            return self._other_uses(branches, found)
        for branch in others:
            as_json = f"to_json(_0::{own.name})" if branch in numbers else "to_json(_0)"
            self._trees.wrap(branch, as_json if own.is_json else "_0::varchar")
        return {(): tuple(sources_of(found))}

    def _cast(self, node: Node, traced: Traced) -> None:
        if is_mixed(traced) and is_cast_to_text(node):
            self._to_text(node["child"], traced)
        elif is_mixed(traced) and has_json(traced) and not _type_of(traced).has_words:
            is_json = node["type_expr"]["type_name"].upper() == "JSON"
            self._to_number(node["child"], {} if is_json else traced)

    def _comparison(self, node: Node, operands: list[Node], found: list[Traced]) -> None:
        """Edit a test for equality, or a comparison with a word."""
        others = [each for each, traced in zip(operands, found, strict=True) if not traced]
        own = [(each, traced) for each, traced in zip(operands, found, strict=True) if traced]
        is_plain = len(own) == 1 and (len(others) == 1 or bool(found[0]))
        are_constants = all(other["class"] == "CONSTANT" for other in others)
        if is_plain and are_constants and node["type"] in (*EQUAL, *UNEQUAL):
            ((operand, traced),) = own
            tests = [
                _equality(_type_of(traced), other, f"_{number}")
                for number, other in enumerate(others, 1)
            ]
            negation = "not" if node["type"] in UNEQUAL else ""
            self._trees.replace(node, f"{negation} ({' or '.join(tests)})", operand, *others)
        elif any(map(is_word, others)):
            for operand, traced in own:
                self._to_text(operand, traced)
        elif not others:
            self._to_keys(operands, found)
        elif len(operands) == 2:
            written = deepcopy(operands)
            self._make_comparable(*own[0], others[0], like=others[0])
            if node["type"] in UNEQUAL:  # A word differs from every number.
                are_known = "case when _1 is not null and _2 is not null then true end"
                self._trees.wrap(node, f"coalesce(_0, {are_known})", *written)
        else:
            self._other_uses(operands, found)

    def _to_keys(self, nodes: Sequence[Node], found: Sequence[Traced]) -> None:
        """Convert mixed values to text that is the same for equal numbers."""
        kinds = list(map(_type_of, found))
        if any(kind.has_words for kind in kinds):  # A number among words has one spelling.
            for node, traced in zip(nodes, found, strict=True):
                self._to_text(node, traced)
            return
        names = {kind.name for kind in kinds}
        may_be_codes = not any(kind.is_json or kind.is_compared for kind in kinds)
        if may_be_codes or (len(names) > 1 and names != {"bigint", "double"}):
            raise Untraceable(*found)
        name = "double" if len(names) > 1 else kinds[0].name
        for node, kind in zip(nodes, kinds, strict=True):
            self._trees.wrap(node, f"coalesce(({kind.as_number})::{name}::varchar, {kind.as_text})")

    def _make_comparable(self, node: Node, traced: Traced, other: Node, *, like: Node) -> None:
        """Edit a mixed value and an ordinary one, which has the type of `like`, for equality."""
        own = _type_of(traced)
        if not own.is_json:
            number = f"try_cast(_0 as {own.name})"
            self._trees.wrap(node, f"raftlog_comparable(_1, _0, _0, {number})", like)
            return
        key = _key_of_text(own.as_text, own)
        self._trees.wrap(node, f"raftlog_comparable(_1, _0, {key}, {own.as_number})", like)
        self._trees.wrap(
            other, f"raftlog_comparable(_0, _0, {_key_of_text('_0::varchar', own)}, _0)"
        )

    def _subquery(self, node: Node, scope: Scope) -> Traced:
        query = node["subquery"]["node"]
        columns = self._visit_query(query, scope)
        if node["subquery_type"].endswith("EXISTS"):
            return {}
        if len(columns) != 1:
            stop_tracing(columns)
        inner = columns[0].traced if columns else {}
        if not (child := node.get("child")):
            return inner

        # This is IN, ANY or ALL.
        outer = self.visit(child, scope)
        if not inner and not outer:
            return {}
        selected = self._trees.query("select item from (select 1) items(item)")
        selected["from_table"]["subquery"]["node"] = query
        node["subquery"]["node"] = selected
        (item,) = selected["select_list"]
        if node["comparison_type"] not in EQUAL:
            self._to_number(child, outer)
            self._to_number(item, inner)
        elif inner and outer:
            self._to_keys([child, item], [outer, inner])
        elif inner:
            self._make_comparable(item, inner, child, like=child)
            # A word that has become null would leave no row after NOT IN.
            is_kept = "_0 is not null or items.item is null"
            selected["where_clause"] = self._trees.expression(is_kept, item)
        else:
            scalar = self._trees.expression("(select 1)")
            scalar["subquery"]["node"] = query
            written = deepcopy(child)
            self._make_comparable(child, outer, item, like=scalar)
            is_other = f"_0 is not null and {_type_of(outer).as_number} is null"
            self._trees.replace(node, f"coalesce(_1, if({is_other}, false, null))", written, node)
        return {}

    def _call(self, node: Node, scope: Scope) -> Traced:
        function = function_of(node)
        operands = operands_of(node)
        receiver = [name for name in (node.get("catalog"), node.get("schema")) if name]
        if receiver and (traced := scope.find(receiver)):  # This is a call such as `room.abs()`.
            raise Untraceable(traced)
        is_numeric = bool(NUMBER_FUNCTION.fullmatch(function) or NUMBER_MACRO.fullmatch(function))
        self._clauses_of_call(node, scope, is_numeric=is_numeric or not operands)
        if function in EXTREMES and len(operands) == 1:
            return self._extreme(node, operands[0], scope)
        if is_numeric and not any(map(is_word, operands)):
            for operand in operands:
                self.compute(operand, scope, is_condition=False)
            return {}

        found = [self.visit(operand, scope) for operand in operands]
        if not any(found) or OF_WHOLE_VALUE.fullmatch(function):
            return {}
        if function in BY_SECOND_ARGUMENT and len(found) > 1:
            self._to_number(operands[1], found[1])
            return found[0] if len(found) == 2 else below(ITEM, found[0])
        if function == "nullif" and len(found) == 2:
            test = self._trees.expression("_0 = _1", *operands)
            self._comparison(test, operands_of(test), found)
            self._trees.replace(node, "case when _1 then null else _0 end", operands[0], test)
            return found[0]
        if PICKING.fullmatch(function):  # The third argument of `lag` is its default.
            self._other_uses(operands[1:2], found[1:2])
            return self._choice(operands[::2], found[::2])
        if function == "trim" and not any(map(has_json, found)):
            return found[0]
        if function in ("list", "array_agg", "list_value"):
            return below(ITEM, self._choice(operands, found))
        if function == "unnest" and len(found) == 1 and (items := inside(found[0], ITEM)):
            return items
        if function == "struct_pack":
            names = (
                argument.get("name") or operand.get("column_names", [""])[-1]
                for argument, operand in zip(node["arguments"], operands, strict=True)
            )
            return of_struct(zip(names, found, strict=True))
        if function in ("list_extract", "array_extract", "list_element", "struct_extract"):
            return self._part(operands, found)
        for position, traced in enumerate(found):
            if is_mixed(traced):
                self._argument(function, operands, position, traced)
            elif traced and function not in OF_WHOLE_LIST:
                self._list_argument(function, operands, position, traced)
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
                    self.compute(key, scope, is_condition=False)
                elif node.get("distinct"):  # DuckDB sorts these only by the argument itself.
                    if traced := self.visit(key, scope):
                        raise Untraceable(traced)
                elif orders:
                    orders[index : index + 1] = self.sort_keys(order, key, self.visit(key, scope))

    def _list_argument(
        self, function: str, operands: list[Node], position: int, traced: Traced
    ) -> None:
        items = inside(traced, ITEM)
        is_joined = function == "array_to_string"
        if not items or not (is_joined or OF_NUMBER_LIST.fullmatch(function)):
            raise Untraceable(traced)
        item = self._trees.expression("item")
        convert = self._to_text if is_joined or any(map(is_word, operands)) else self._to_number
        convert(item, items)
        self._trees.wrap(operands[position], "list_transform(_0, lambda item: _1)", item)

    def _argument(self, function: str, operands: list[Node], position: int, traced: Traced) -> None:
        """Convert an argument to a type that the function takes."""
        node = operands[position]
        taken = {each[position] for each in self._signatures(function) if position < len(each)}
        is_text = "VARCHAR" in taken and not (
            has_json(traced) and taken & (NUMBER_TYPES | ANY_TYPES)
        )
        if function in ("printf", "format"):
            is_text = bool(PLAIN_FORMAT.fullmatch(constant_of(operands[0], "STRING") or "%"))
        if is_text or TEXT_FUNCTION.fullmatch(function):
            self._to_text(node, traced)
        elif taken & NUMBER_TYPES and not taken & ANY_TYPES:
            self._to_number(node, traced)
        else:
            self._other_uses([node], [traced])

    def _find_signatures(self, function: str) -> list[list[str]]:
        query = "select parameter_types from duckdb_functions() where function_name = ?"
        return [kinds for (kinds,) in self._database.execute(query, [function]).fetchall()]


def _has_text(traced: Traced) -> bool:
    return any(source.is_text for source in traced.get((), ()))


def _sort_keys(own: TracedType) -> list[str]:
    """Return SQL that sorts the numbers by size, and then the other values."""
    # A double also holds the numbers that the type lacks, but not the longest integers.
    size = replace(own, name="double", pattern=own.pattern and DOUBLE).as_number
    keys = [size, own.as_number, f"case when {size} is null then {own.as_text} end"]
    if own.is_text and own.has_words:  # Descending, the words come first.
        keys.insert(0, f"case when _0 is not null then {size} is null end")
    return keys


def _is_text(node: Node) -> bool:
    """True for a word or a code such as '+49', unless it is the name of a double."""
    name = constant_of(node, "STRING") or ""
    is_double = re.fullmatch(r"(?i)[+-]?(inf(inity)?|nan)", name)
    return (is_word(node) or name.startswith("+")) and not is_double


def _type_of(traced: Traced) -> TracedType:
    """Return the traced type of a value. Raises Untraceable for a list or a struct."""
    if not is_mixed(traced):
        raise Untraceable(traced)
    return combined(traced[()])


def _mark_computed(traced: Traced) -> None:
    """Note that the query computes with these fields. Raises Untraceable."""
    for source in sources_of([traced]):
        if source.is_filled:  # The default would have to replace words such as `n/a`.
            raise Untraceable(traced)
        source.is_computed = True


def _key_of_text(text: str, own: TracedType) -> str:
    """Return SQL that gives a number in a text one spelling, unless that would round it."""
    number = f"try_cast({text} as {own.name})"
    is_exact = f"{number}::double = try_cast({text} as double)"
    return f"case when {is_exact} then {number}::varchar else {text} end"


def _equality(own: TracedType, constant: Node, name: str) -> str:
    """Return SQL that compares `_0` with a constant. It is false for a value of another type."""
    text = constant_of(constant, "STRING")
    if text is not None and not own.is_json:
        return f"_0 = {name}"
    if is_word(constant):
        return f"{name} in ({own.as_text}, _0::varchar)"
    return (
        f"coalesce({own.as_number} = {name}, try_cast({own.as_text} as double) = {name}, "
        f"{own.as_text} = {name}::varchar)"
    )
