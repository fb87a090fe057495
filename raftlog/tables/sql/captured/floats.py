"""Warns of arithmetic on a `real`, of casts to `numeric`, and of dividing a double by zero."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ...changes.meanings import Meaning
from ...query_uses import Node, constant_of, function_of, operands_of
from .editor import Editor, Value, columns_in

OPERATORS: Final = ("+", "-", "*", "/")
WIDENING: Final = re.compile(
    r"avg|pow(er)?|\^|sqrt|cbrt|exp|ln|log(10)?|stddev\w*|var(iance|_pop|_samp)|corr|covar_\w+"
    r"|regr_(?!count)\w+|a?(sin|cos|tan)[h2]?|radians|degrees"
)
KEEPING_SIGN: Final = ("+", "*", "/", "sum", "avg", "abs", "sqrt", "pow", "power", "^")
WIDENED: Final = "::real::double precision"
OTHER_DIGITS: Final = "computing with a real gives other digits from the seventh on"


def warn_of_call(editor: Editor, function: str, values: Sequence[Value]) -> None:
    text_of = editor.trees.text_of
    reals = [each for each in values if each.meaning.is_real]
    if reals and function in OPERATORS and len(values) == 2:
        stays_real = len(reals) == 2
        if stays_real and all(each.meaning.is_narrowed for each in reals):
            return
        cast = "::real" if stays_real else WIDENED
        operands = (text_of(each.node) + cast * each.meaning.is_real for each in values)
        editor.warn(reals, OTHER_DIGITS, f" {function} ".join(operands))
    elif reals and function == "sum":
        problem = "PostgreSQL rounds a sum of reals after each row"
        advice = f"for the same answer in both, add up `{text_of(reals[0].node)}{WIDENED}`"
        editor.warn(reals, f"{problem}; {advice}")
    elif WIDENING.fullmatch(function):
        for value in reals:
            warn_of_cast(editor, value, "double")


def warn_of_cast(editor: Editor, real: Value, type_name: str) -> None:
    text = editor.trees.text_of(real.node)
    if type_name == "double" and not real.meaning.is_narrowed:
        editor.warn([real], OTHER_DIGITS, text + WIDENED)
    elif type_name == "numeric":
        problem = "a real keeps more than six digits as a numeric"
        editor.warn([real], problem, f"printf('%.6g', {text}::real)")


def warn_of_digits(editor: Editor, double: Value, *, has_scale: bool) -> None:
    """Warn of a cast to `numeric`. The binary digits beyond the 15th can decide a rounding."""
    spelling = f"printf('%.15g', {editor.trees.text_of(double.node)})"
    if not has_scale:
        spelling += "::numeric(38,12)"
    editor.warn([double], "a double keeps more than 15 digits as a numeric", spelling)


def completed(result: Meaning, function: str, values: Sequence[Value]) -> Meaning:
    """Add to the meaning of a call whether it stays a `real`, and whether it keeps its sign."""
    if function in (*OPERATORS, "abs") and all(each.meaning.is_real for each in values):
        is_narrowed = all(each.meaning.is_narrowed for each in values)
        result = replace(result, is_real=True, is_narrowed=is_narrowed)
    return replace(result, is_positive=function in KEEPING_SIGN)


class Divisions:
    """The divisions of a query. A comparison with 0 anywhere in it counts as a divisor's guard."""

    def __init__(self, editor: Editor) -> None:
        self._editor = editor
        self._divisions: list[Sequence[Value]] = []
        self._guarded: list[Node] = []

    def note_comparison(self, values: Sequence[Value]) -> None:
        if any(number_in(each.node) == 0 for each in values):
            self._guarded += [each.node for each in values if number_in(each.node) is None]

    def note_division(self, values: Sequence[Value]) -> None:
        has_double = any(each.meaning.name == "double" for each in values)
        is_safe = values[1].meaning.is_positive or _is_never_zero(values[1].node)
        if has_double and not is_safe and columns_in(each.usual for each in values):
            self._divisions.append(values)

    def warn(self) -> None:
        text_of = self._editor.trees.text_of
        for values in self._divisions:
            divisor = values[1].node
            if text_of(_uncast(divisor)) not in (text_of(_uncast(each)) for each in self._guarded):
                problem = "dividing by zero gives infinity or NaN, where PostgreSQL fails"
                advice = f"for null in both, divide by `nullif({text_of(divisor)}, 0)`"
                self._editor.warn(values, f"{problem}; {advice}")


def _uncast(node: Node) -> Node:
    return _uncast(node["child"]) if node["class"] == "CAST" else node


def number_in(node: Node) -> float | None:
    text = constant_of(node, "INTEGER") or constant_of(node, "NUMERIC") or ""
    return float(text) if re.fullmatch(r"-?[0-9.]+([eE][-+]?[0-9]+)?", text) else None


def _is_never_zero(divisor: Node) -> bool:
    node = _uncast(divisor)
    function = function_of(node)
    operands = operands_of(node)
    if function == "nullif":
        return number_in(operands[-1]) == 0
    if function == "greatest":
        return any((number_in(each) or 0) > 0 for each in operands)
    if function in ("count", "count_star"):  # Without rows, the sum above the line is null.
        return not (node.get("filter") or node.get("filter_expr"))
    if function == "*" or (function == "-" and len(operands) == 1):
        return all(map(_is_never_zero, operands))
    return function == "pi" or bool(number_in(node))
