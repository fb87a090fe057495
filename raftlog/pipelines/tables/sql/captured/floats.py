"""Converts arithmetic on a `real`, casts of floats to `numeric`, and divisions of doubles."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ...changes.meanings import Meaning
from ...query_uses import Node
from .editor import Editor, Value, columns_in, derived

OPERATORS: Final = ("+", "-", "*", "/")
WIDENING: Final = re.compile(
    r"avg|pow(er)?|\^|sqrt|cbrt|exp|ln|log(10)?|stddev\w*|var(iance|_pop|_samp)|corr|covar_\w+"
    r"|regr_(?!count)\w+|a?(sin|cos|tan)[h2]?|radians|degrees"
)
WIDENED: Final = "::real::double precision"
# PostgreSQL fails for a divisor of zero. DuckDB would give infinity or NaN.
CHECKED_QUOTIENT: Final = (
    "case when _1 = 0 and _0 is not null then error('division by zero') else _0 / _1 end"
)


def with_reals(editor: Editor, function: str, values: list[Value]) -> list[Value]:
    """Give each `real` among the arguments of a call the digits that it has in PostgreSQL."""
    reals = [each for each in values if each.meaning.is_real]
    is_operator = function in OPERATORS and len(values) == 2
    if reals and function == "sum":
        spelling = f"sum({editor.trees.text_of(reals[0].node)}{WIDENED})"
        editor.refuse(reals, "PostgreSQL rounds a sum of reals after each row", spelling)
    elif is_operator and len(reals) == 2:
        editor.settle()
        for value in reals:
            editor.wrap(value, "_0::real")
    elif reals and (is_operator or WIDENING.fullmatch(function)):
        editor.settle()
        return [widened(editor, each) if each.meaning.is_real else each for each in values]
    return values


def widened(editor: Editor, real: Value) -> Value:
    editor.wrap(real, f"_0{WIDENED}")
    return Value(real.node, derived(Meaning("double"), [real]))


def round_to_digits(editor: Editor, value: Value) -> None:
    """Edit the operand of `::numeric`, which takes 6 digits of a real and 15 of a double."""
    form = "'%.6g', _0::real" if value.meaning.is_real else "'%.15g', _0::double"
    editor.wrap(value, f"printf({form})")
    editor.settle()


def completed(result: Meaning, function: str, values: Sequence[Value]) -> Meaning:
    """Add to the meaning of a call whether it stays a `real`."""
    if function in (*OPERATORS, "abs") and all(each.meaning.is_real for each in values):
        is_narrowed = len(values) == 2 or values[0].meaning.is_narrowed
        return replace(result, is_real=True, is_narrowed=is_narrowed)
    return result


def divide(editor: Editor, node: Node, values: Sequence[Value]) -> None:
    if columns_in(each.traced for each in values):
        editor.replace(node, CHECKED_QUOTIENT, *values)
