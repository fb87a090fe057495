"""Chooses the columns that get DuckDB's collation, and refuses all other sorting of collated text.

The query stays as it is: the collation becomes a part of the column's type when its table is
registered. A value `is_collatable` if DuckDB passes that type on to it, and if it has only the
characters of ../../changes/text_order.py.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from ...changes.text_order import OTHER_CHARACTER
from ...query_uses import constant_of
from ..scopes import Traced
from .editor import Editor, Value, columns_in, meaning_of, meanings_in

# The results of these functions have the collation of their arguments in DuckDB.
PASSING_ON: Final = re.compile(
    r"lower|upper|[lr]?trim|substr(ing)?|left|right|concat|\|\||replace|nullif"
)


def sort(editor: Editor, values: Sequence[Value]) -> None:
    """Give the collation to the columns of values that are sorted or compared by their order."""
    traced = [each.traced for each in values]
    collation = max((each.collation for each in meanings_in(traced)), default="")
    if not collation or editor.is_order_ignored:
        return
    if editor.can_collate and _are_collatable(values):
        editor.collated.update(columns_in(traced))
        return
    problem = f"text can't be sorted here by the collation {collation}{_reason(editor, values)}"
    advice = 'add `collate "C"` to sort by code points, as PostgreSQL then does'
    editor.refuse(values, f"{problem}; {advice}")


def mix(editor: Editor, values: Sequence[Value]) -> None:
    """Note values that are compared or combined, so that the collation of one applies to all."""
    if not _are_collatable(values):
        editor.mixed_texts.append(values)


def result_of(editor: Editor, traced: Traced, operands: Sequence[Value]) -> Traced:
    """Return the meaning of a result to which DuckDB passes on the collation of its operands."""
    mix(editor, operands)
    if () not in traced:
        return traced
    return {(): (replace(meaning_of(traced), is_collatable=_are_collatable(operands)),)}


def ignored(traced: Traced) -> Traced:
    """Return the meaning of a value for a use in which DuckDB ignores its collation."""
    meaning = meaning_of(traced)
    return {(): (replace(meaning, is_collatable=False),)} if meaning.is_collatable else traced


def check_mixed(editor: Editor) -> None:
    """Refuse a collated column that meets other text, which it could wrongly take as equal."""
    for values in editor.mixed_texts:
        columns = columns_in(each.traced for each in values if each.meaning.is_collatable)
        if not editor.collated.isdisjoint(columns):
            problem = "text that the query sorts by its collation can't be combined with this text"
            advice = 'add `collate "C"` where it is sorted, to sort by code points'
            editor.refuse(values, f"{problem}{_reason(editor, values)}; {advice}")


def _are_collatable(values: Sequence[Value]) -> bool:
    return any(each.meaning.is_collatable for each in values) and all(map(_is_listed, values))


def _is_listed(value: Value) -> bool:
    """True if the text of a value has only listed characters."""
    if (literal := constant_of(value.node, "STRING")) is not None:
        return not OTHER_CHARACTER.search(literal)
    is_null = constant_of(value.node, "NULL_LITERAL") is not None
    return is_null or value.meaning.is_collatable or value.meaning.name == "integer"


def _reason(editor: Editor, values: Sequence[Value]) -> str:
    if not editor.can_collate:
        return " in a continuous query"
    texts = [each.meaning.other_character or constant_of(each.node, "STRING") for each in values]
    found = OTHER_CHARACTER.search("".join(filter(None, texts)))
    return f", because it has the character U+{ord(found[0]):04X}" if found else ""
