"""Finds the columns that a query compares by size or computes with.

If such a column holds numbers as text, the query gives wrong results.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from pathlib import PurePath
from typing import Any, Final, NamedTuple

from raftlog.clients.records.formats.values import is_null_word
from raftlog.clients.records.schemas.declared_types import ITEM, Place

from .columns import OF_RECORD, RAW_VALUE
from .formats.simple_values import PLAIN_NUMBER

type Node = dict[str, Any]  # A part of a query that DuckDB has parsed.

NUMBER_FUNCTION: Final = re.compile(
    r"[-+*/%^]|//|\*\*|min|max|least|greatest|sum|avg|mean|median|abs|round|floor|ceil"
    r"|(approx_)?quantile\w*|stddev\w*|var_\w+|variance"
)
ARITHMETIC: Final = re.compile(r"[-+*]|abs|stddev\w*|var_\w+|variance")  # These may overflow.
STRING_FUNCTION: Final = re.compile(
    r"!?~~.?|regexp_\w+|lower|upper|[lr]?trim|replace|contains|(starts|ends)_with|len(gth)?"
    r"|substr(ing)?|left|right|split_part"
)
OTHER_NUMBER_FUNCTION: Final = re.compile(r"sqrt|ln|log\d*|exp|pow(er)?|product|corr|covar_\w+")
OF_PARTS: Final = re.compile(r"(list|array|struct|map)_(?!value|pack|agg)\w+|unnest|flatten|len")
SAME_VALUE: Final = ("nullif", "ifnull", "trim")
BY_SECOND_ARGUMENT: Final = ("arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by")
PICKING_FUNCTIONS: Final = (
    "first",
    "last",
    "any_value",
    "list",
    "lag",
    "lead",
    *BY_SECOND_ARGUMENT,
)
ANY_TYPE_FUNCTIONS: Final = ("count", "typeof", *PICKING_FUNCTIONS)
CHOICES: Final = ("OPERATOR_COALESCE", "CASE_EXPR")
ANY_NAME: Final = "*"  # It stands for columns that a query does not name.
BY_SIZE: Final = re.compile(r"COMPARE_(LESSTHAN|GREATERTHAN|BETWEEN|NOT_BETWEEN)\w*")


class Reference(NamedTuple):
    """A column as a query names it, in lower case. `table` is empty if the query does not say."""

    table: str
    name: str


class TableUses(NamedTuple):
    """How a query may use the columns of one table, by their names in lower case."""

    # The query sorts these, compares them by size, or computes with them.
    compared: frozenset[str] = frozenset()
    # True if the query also compares columns that it does not name, as SUMMARIZE does.
    has_unnamed: bool = False
    qualifiers: frozenset[str] = frozenset()  # The query takes fields or items out of these.
    # These go to a function of strings, or stand next to a word such as 'n/a'.
    texts: frozenset[str] = frozenset()
    # These go to `::varchar`, `->>` or `json_type`, or are selected for an IN.
    as_written: frozenset[str] = frozenset()
    operands: frozenset[str] = frozenset()  # These go to any function or operator.

    def needs_nulls(self, name: str) -> bool:
        """False if the query only passes a column on, or asks for its text."""
        is_operand = self.has_unnamed or not self.operands.isdisjoint([ANY_NAME, name])
        return is_operand and name not in self.texts | self.as_written

    def may_look_into(self, place: Place) -> bool:
        """True if the query may use the fields or the items of an object or a list."""
        return not self.qualifiers.isdisjoint([ANY_NAME, name_in_query(place)])

    def may_compare(self, name: str) -> bool:
        return self.has_unnamed or name in self.compared


def name_in_query(place: Place) -> str:
    """Return the name by which a query refers to a field. List items have their list's name."""
    names = [step for step in place if step != ITEM]
    return names[-1].lower() if names else ""


class ColumnUses:
    """How a query uses its columns. Columns are identified by name only; scopes are ignored."""

    def __init__(self, topics: Iterable[str]) -> None:
        self._topics = {topic.lower() for topic in topics}
        self._compared: set[Reference] = set()  # These include the results of CASE.
        self._in_arithmetic: set[str] = set()
        self._has_unnamed = False
        self._hides_fields = False
        self._names_bytes = False
        self._qualifiers: set[str] = set()
        self._texts: set[str] = set()
        self._as_written: set[str] = set()
        self._operands: set[str] = set()
        # For each alias: the columns whose shape it may have.
        self._shapes: defaultdict[str, set[str]] = defaultdict(set)
        # For each alias: the columns that it renames.
        self._originals: defaultdict[str, set[str]] = defaultdict(set)
        # For each alias: the columns whose values it may have, as through CASE.
        self._choices: defaultdict[str, set[str]] = defaultdict(set)
        # For each alias: the columns from which it is computed.
        self._inputs: defaultdict[str, set[str]] = defaultdict(set)
        # For each table alias: the topics and files that it stands for.
        self._tables: defaultdict[str, set[str]] = defaultdict(set)
        self._references: dict[int, Reference] = {}  # By their starts in the text.
        # The starts of the columns that are only selected, grouped, sorted or cast.
        self._bare_starts: set[int] = set()

    def of_table(self, table: str) -> TableUses:
        """Return how the query uses the columns of one table."""
        compared = _followed(set(self._names(self._compared, table)), self._choices)
        return TableUses(
            compared=compared,
            has_unnamed=self._has_unnamed,
            qualifiers=_followed(self._qualifiers, self._shapes),
            texts=_followed(self._texts, self._shapes),
            as_written=_followed(self._as_written, self._shapes),
            operands=_followed(self._operands, self._shapes),
        )

    @property
    def hides_bytes(self) -> bool:
        """True if a star would show, in the bytes of a record, a field that it masks or omits."""
        return self._hides_fields and not self._names_bytes

    def is_in_arithmetic(self, name: str) -> bool:
        return name in _followed(self._in_arithmetic, self._inputs)

    def starts_in_expressions(self, name: str, table: str) -> list[int]:
        """Return where the text has a column, unless it only selects, groups, sorts or casts it."""
        return [
            start
            for start, reference in self._references.items()
            if start not in self._bare_starts and name in self._names([reference], table)
        ]

    def _names(self, references: Iterable[Reference], table: str) -> frozenset[str]:
        """Return the names of the columns, except those that come from other topics and files."""
        own = {table.lower()}
        return _followed(
            {each.name for each in references if own <= self._tables.get(each.table, own)},
            self._originals,
        )

    def add(self, node: Node) -> None:
        """Record the uses in one node. Call it for each node of the query, in any order."""
        self._add_names(node)
        self._add_starts(node)
        self._add_shapes(node)
        self._add_compared(list(_sorted_by(node)))
        self._has_unnamed |= _hides_names(node)
        self._hides_fields |= _hides_fields(node)
        self._names_bytes |= "column_names" in node and _reference_of(node).name == RAW_VALUE
        operands = operands_of(node)
        function = function_of(node)
        is_numeric = NUMBER_FUNCTION.fullmatch(function) or BY_SIZE.fullmatch(str(node.get("type")))
        if ARITHMETIC.fullmatch(function):
            self._in_arithmetic.update(names_within(operands))
        has_word = any(is_null_word(constant_of(each, "STRING")) for each in operands)
        if has_word or STRING_FUNCTION.fullmatch(function):
            self._texts.update(names_within(operands))
        if node.get("subquery_type") == "ANY":  # A null would leave no row after NOT IN.
            for selected in select_lists(node["subquery"]["node"]):
                self._as_written.update(names_within(selected))
        if is_cast_to_text(node) or function in ("->>", "json_type"):
            self._as_written.update(each.name for each in _references_of(operands))
        if function in BY_SECOND_ARGUMENT:
            self._add_compared(operands[1:2])
        elif OTHER_NUMBER_FUNCTION.fullmatch(function) or (
            is_numeric and not any(map(is_word, operands))
        ):
            self._add_compared(operands)

    def _add_compared(self, expressions: list[Node]) -> None:
        self._compared.update(_references_of(expressions))

    def _add_names(self, node: Node) -> None:
        alias = str(node.get("alias") or "").lower()
        if node.get("type") == "BASE_TABLE":
            table = node["table_name"].lower()
            if table in self._topics:  # Another table may be a query of any topic.
                self._tables[alias or table].add(table)
            elif "." in table:  # This is a file, and DuckDB names it without its suffixes.
                self._tables[alias or PurePath(table).name.partition(".")[0]].add(table)
        elif alias:
            if node.get("class") == "COLUMN_REF":
                self._originals[alias].add(_reference_of(node).name)
            self._choices[alias].update(each.name for each in _references_of([node]))
            self._inputs[alias].update(names_within([node]))

    def _add_shapes(self, node: Node) -> None:
        qualifiers = [*node.get("column_names", ())[:-1], node.get("relation_name")]
        self._qualifiers.update(name.lower() for name in qualifiers if name)
        if "class" in node:
            self._operands.update(_shapes_of(operands_of(node)))
        is_subscript = node.get("type") in ("ARRAY_EXTRACT", "STRUCT_EXTRACT")
        if is_subscript or OF_PARTS.fullmatch(function_of(node)):
            self._qualifiers.update(_shapes_of(operands_of(node)[:1]))
        if "class" in node and node.get("alias"):
            self._shapes[node["alias"].lower()].update(_shapes_of([node]))
        if node.get("type") == "SET_OPERATION_NODE":
            # The first part names each column, and all parts decide its type.
            for first, *others in zip(*select_lists(node), strict=False):
                for name in filter(None, [first.get("alias"), *_shapes_of([first])]):
                    self._shapes[name.lower()].update(_shapes_of(others))
        if node.get("type") != "TABLE_FUNCTION":
            renamed = [each["value"] for each in node.get("rename_list") or ()]
            for name in node.get("column_name_alias") or node.get("aliases") or renamed:
                self._shapes[name.lower()].add(ANY_NAME)

    def _add_starts(self, node: Node) -> None:
        if node.get("class") == "COLUMN_REF" and "query_location" in node:
            self._references[node["query_location"]] = _reference_of(node)
        bare = [
            *(node.get("select_list") or ()),
            *(node.get("group_expressions") or ()),
            *_sorted_by(node),
        ]
        if node.get("class") == "CAST" or function_of(node) in ANY_TYPE_FUNCTIONS:
            bare += operands_of(node)
        columns = [each for each in bare if each.get("class") == "COLUMN_REF"]
        self._bare_starts.update(column.get("query_location", -1) for column in columns)


def _followed(names: set[str], aliases: Mapping[str, set[str]]) -> frozenset[str]:
    """Return the names, and all that they stand for. An alias may stand for another alias."""
    found = set(names)
    while names:
        names = {each for name in names for each in aliases.get(name, ())} - found
        found |= names
    return frozenset(found)


def function_of(node: Node) -> str:
    return str(node.get("function_name", "")).lower()


def is_cast_to_text(node: Node) -> bool:
    name = node["type_expr"].get("type_name", "") if node.get("class") == "CAST" else ""
    return name.upper() in ("VARCHAR", "TEXT", "STRING")


def operands_of(node: Node) -> list[Node]:
    operands = [node.get(name) for name in ("child", "left", "right", "input", "lower", "upper")]
    operands += [check["then_expr"] for check in node.get("case_checks") or ()]
    operands.append(node.get("else_expr"))
    operands += node.get("children") or ()
    operands += [argument.get("expression") for argument in node.get("arguments") or ()]
    return [operand for operand in operands if isinstance(operand, dict)]


def _sorted_by(node: Node) -> Iterator[Node]:
    """Yield the expressions of ORDER BY. A SELECT yields those that it names by their positions."""
    yield from (order["expression"] for order in node.get("orders") or ())
    for modifier in node.get("modifiers") or ():
        for expression in _sorted_by(modifier):
            position = constant_of(expression, "INTEGER") or ""
            for selected in select_lists(node):
                if _is_star(expression):  # This is ORDER BY ALL.
                    yield from selected
                elif position.isdecimal():
                    yield from _at_position(selected, int(position))


def select_lists(node: Node) -> Iterator[list[Node]]:
    """Yield what a SELECT selects. A UNION has a list for each of its parts."""
    if "select_list" in node:
        yield node["select_list"]
    elif node.get("type") == "SET_OPERATION_NODE":
        for part in operands_of(node):
            yield from select_lists(part)


def _at_position(selected: list[Node], position: int) -> list[Node]:
    """Return the expression at a position, or the stars before it, whose widths are unknown."""
    return list(filter(_is_star, selected[:position])) or selected[position - 1 : position]


def _is_star(expression: Node) -> bool:
    return expression.get("class") == "STAR"


def _hides_fields(node: Node) -> bool:
    """True for a star that leaves out or replaces a field, or chooses columns by a pattern."""
    if not _is_star(node):
        is_pattern = STRING_FUNCTION.fullmatch(function_of(node))
        return bool(is_pattern) and any(map(_is_star, operands_of(node)))
    names = [
        *node.get("exclude_list", ()),
        *(each["column"] for each in node.get("qualified_exclude_list", ())),
        *(each["key"] for each in node.get("replace_list", ())),
    ]
    return bool(node.get("expr")) or any(name.lower() not in OF_RECORD for name in names)


def _hides_names(node: Node) -> bool:
    """True if the query may compare a column here whose name it does not say."""
    is_positional = node.get("class") == "POSITIONAL_REFERENCE"
    is_summary = node.get("show_type") == "SUMMARY"
    new_names = node.get("column_name_alias") or node.get("aliases") or node.get("rename_list")
    source = node.get("subquery", {}).get("node", {}).get("from_table", {})
    is_literal = node.get("type") == "TABLE_FUNCTION" or source.get("type") == "EXPRESSION_LIST"
    renames = bool(new_names) and not is_literal
    compared = list(_sorted_by(node)) if "modifiers" in node else []
    if NUMBER_FUNCTION.fullmatch(function_of(node)) or BY_SIZE.fullmatch(str(node.get("type"))):
        compared += operands_of(node)
    return is_positional or is_summary or renames or any(map(_is_star, compared))


def _reference_of(column: Node) -> Reference:
    *outer, name = (part.lower() for part in column["column_names"])
    return Reference(outer[0] if outer else "", name)


def _references_of(expressions: Iterable[Node]) -> list[Reference]:
    return list(map(_reference_of, _columns_of(expressions)))


def _columns_of(expressions: Iterable[Node]) -> list[Node]:
    """Return the columns whose values these expressions may have, also through `coalesce`."""
    found = []
    for expression in expressions:
        if expression.get("class") == "COLUMN_REF":
            found.append(expression)
        elif expression.get("type") in CHOICES or function_of(expression) in SAME_VALUE:
            found += _columns_of(operands_of(expression))
    return found


def _shapes_of(expressions: list[Node]) -> Iterator[str]:
    """Yield the columns whose objects or lists these expressions may return."""
    for expression in expressions:
        if expression.get("class") == "COLUMN_REF":
            yield _reference_of(expression).name
        elif expression.get("class") in ("STAR", "POSITIONAL_REFERENCE"):
            yield ANY_NAME
        elif expression.get("subquery_type") == "SCALAR":
            for selected in select_lists(expression["subquery"]["node"]):
                yield from _shapes_of(selected)
        elif expression.get("type") in CHOICES or function_of(expression) in PICKING_FUNCTIONS:
            yield from _shapes_of(operands_of(expression))


def names_within(expressions: list[Node]) -> Iterator[str]:
    """Yield the columns in these expressions. Those in further arithmetic are known already."""
    for expression in expressions:
        if expression.get("class") == "COLUMN_REF":
            yield _reference_of(expression).name
        elif not ARITHMETIC.fullmatch(function_of(expression)):
            yield from names_within(operands_of(expression))


def nodes_in(part: Any) -> Iterator[Node]:
    if isinstance(part, dict):
        yield part
        part = list(part.values())
    for each in part if isinstance(part, list) else ():
        yield from nodes_in(each)


def constant_of(expression: Node, kind: str) -> str | None:
    literal = expression.get("literal") or {}
    return str(literal.get("text", "")) if literal.get("kind") == kind else None


def is_word(expression: Node) -> bool:
    """True for a string that is not a number."""
    text = constant_of(expression, "STRING")
    return text is not None and not PLAIN_NUMBER.fullmatch(text)
