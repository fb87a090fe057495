"""Finds the columns that a query compares by size or computes with. Text that holds numbers would give it wrong answers."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final, TypeAlias

from .formats.simple_values import PLAIN_NUMBER

Node: TypeAlias = dict[str, Any]  # A part of a query that DuckDB has parsed.

NUMBER_FUNCTION: Final = re.compile(
    r"[-+*/%^]|//|\*\*|min|max|least|greatest|sum|avg|mean|median|abs|round|floor|ceil|(approx_)?quantile\w*|stddev\w*|var_\w+|variance"
)
BY_SECOND_ARGUMENT: Final = ("arg_min", "arg_max", "argmin", "argmax", "min_by", "max_by")
ANY_TYPE_FUNCTIONS: Final = ("count", "typeof", "first", "last", "any_value", "list", "lag", "lead", *BY_SECOND_ARGUMENT)
BY_SIZE: Final = re.compile(r"COMPARE_(LESSTHAN|GREATERTHAN|BETWEEN|NOT_BETWEEN)\w*")


class ColumnUses:
    """How a query uses its columns. They are known only by their names, in lower case, without their tables."""

    def __init__(self) -> None:
        self._as_numbers: set[str] = set()
        self._as_text: set[str] = set()
        self._aliases: dict[str, str] = {}

    @property
    def compared(self) -> frozenset[str]:
        """The columns that the query sorts, compares by size, or computes with."""
        return self._with_originals(self._as_numbers)

    @property
    def numbers(self) -> frozenset[str]:
        """Those of them that it does not also cast, or use as text."""
        return self.compared - self._with_originals(self._as_text)

    def _with_originals(self, names: set[str]) -> frozenset[str]:
        return frozenset(names | {self._aliases[name] for name in names if name in self._aliases})

    def add(self, node: Node) -> None:
        """Take each node of the query, in any order."""
        if node.get("class") == "COLUMN_REF" and node.get("alias"):
            self._aliases[node["alias"].lower()] = node["column_names"][-1].lower()
        self._as_numbers.update(_names_of(list(_sorted_by(node))))
        operands = _operands_of(node)
        function = str(node.get("function_name", "")).lower()
        if function in BY_SECOND_ARGUMENT:
            self._as_numbers.update(_names_of(operands[1:2]))
        elif any(map(_is_word, operands)) or node.get("class") == "CAST":
            self._as_text.update(_names_of(operands))
        elif NUMBER_FUNCTION.fullmatch(function) or BY_SIZE.fullmatch(str(node.get("type"))):
            self._as_numbers.update(_names_of(operands))
        elif function and function not in ANY_TYPE_FUNCTIONS:
            self._as_text.update(_names_of(operands))


def _operands_of(node: Node) -> list[Node]:
    operands = [node.get(name) for name in ("child", "left", "right", "input", "lower", "upper")]
    operands += node.get("children") or ()
    operands += [argument.get("expression") for argument in node.get("arguments") or ()]
    return [operand for operand in operands if isinstance(operand, dict)]


def _sorted_by(node: Node) -> Iterator[Node]:
    """Yield the expressions of ORDER BY. A SELECT yields those that it names by their positions."""
    yield from (order["expression"] for order in node.get("orders") or ())
    selected = dict(enumerate(node.get("select_list") or (), 1))
    for modifier in node.get("modifiers") or ():
        for expression in _sorted_by(modifier):
            position = _constant_of(expression, "INTEGER") or ""
            if position.isdecimal() and int(position) in selected:
                yield selected[int(position)]


def _names_of(expressions: list[Node]) -> list[str]:
    return [each["column_names"][-1].lower() for each in expressions if each.get("class") == "COLUMN_REF"]


def _constant_of(expression: Node, kind: str) -> str | None:
    literal = expression.get("literal") or {}
    return str(literal.get("text", "")) if literal.get("kind") == kind else None


def _is_word(expression: Node) -> bool:
    """True for a string that is not a number."""
    text = _constant_of(expression, "STRING")
    return text is not None and not PLAIN_NUMBER.fullmatch(text)
