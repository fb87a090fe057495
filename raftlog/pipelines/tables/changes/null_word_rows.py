"""Makes words such as `n/a` null among the numbers and booleans of changed rows of plain JSON."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import lru_cache

import pyarrow as pa

from raftlog.clients.records.formats.values import NOT_FINITE_NAMES, is_null_word

from ..formats.misfits import null_word_reason
from ..formats.null_words import has_null_words
from ..formats.rule import type_for
from ..formats.summary import Summary
from ..formats.types import UNKNOWN, is_number
from .arrow_rows import arrow_type
from .change import PLAIN, Change, Form
from .kinds import BIGINT, NUMBER, TEXT
from .layout import ChangeLayout, Column


class UndecidedColumns:
    """Finds a new table's columns that are text only because such words precede their numbers."""

    def __init__(self) -> None:
        self._guesses: defaultdict[str, Summary] = defaultdict(Summary)
        self.texts: set[str] = set()  # The fields that have had another value.

    def among(self, layout: ChangeLayout) -> list[Column]:
        """Return the columns of text that may still become numbers."""
        texts = (each for each in layout.columns if each.kind == TEXT and not each.is_declared)
        return [column for column in texts if column.field not in self.texts]

    def add(self, changes: Sequence[Change], layout: ChangeLayout) -> None:
        for column in self.among(layout):
            having = [each for each in changes if column.field in each.form.kinds]
            guess = self._guesses[column.field]
            if all(each.op == PLAIN and column.field in each.form.guessed for each in having):
                guess.add([each.row.get(column.field) for each in having])
                if guess.has_gaps(()) or is_number(guess.type()) or guess.type() == UNKNOWN:
                    continue
            self.texts.add(column.field)

    def as_numbers(self, layout: ChangeLayout) -> dict[Column, Column]:
        """Return a replacement for each column that has had numbers by now."""
        kinds = {column: self._guesses[column.field].type() for column in self.among(layout)}
        return {
            column: column._replace(kind=BIGINT if kind == pa.int64() else NUMBER)
            for column, kind in kinds.items()
            if is_number(kind)
        }


def clear_null_words(
    changes: Sequence[Change],
    layout: ChangeLayout,
    report: Callable[[str], None] = lambda _: None,
    *,
    is_needed: Callable[[str], bool] = lambda _: False,
) -> None:
    """Set such words to None in the columns and the new fields of numbers or booleans.

    The words stay in a field for which `is_needed` is true, but they do not decide its kind.
    """
    plain = [change for change in changes if change.op == PLAIN and not change.error]
    kinds = {column.field: column.kind for column in layout.columns}
    guessed = {field for form in {each.form for each in plain} for field in form.guessed}
    for field in sorted(guessed | layout.declared.keys()):
        if field in kinds and not has_null_words(arrow_type(kinds[field])):
            continue
        gaps = [change for change in plain if _is_gap(change.row.get(field))]
        if not gaps:
            continue
        kind = kinds.get(field) or _kind_beside_gaps(plain, field)
        if kind == TEXT:
            continue
        for change in gaps:
            change.form = _with_kind(change.form, field, kind)
            if not is_needed(field):
                report(null_word_reason(change.row[field], (field,), arrow_type(kind)))
                change.row[field] = None


def _is_gap(value: object) -> bool:
    return is_null_word(value) and value not in NOT_FINITE_NAMES


def _kind_beside_gaps(changes: Sequence[Change], field: str) -> str:
    """Return the narrowest kind for a new field, or TEXT if the field must keep its words."""
    values = [change.row.get(field) for change in changes]
    if {type(each) for each in values if each is not None and not _is_gap(each)} == {bool}:
        return "boolean"
    return BIGINT if is_number(type_for(Summary.of(values))) else TEXT


@lru_cache(1024)  # Rows with the same fields share one form.
def _with_kind(form: Form, field: str, kind: str) -> Form:
    return Form({**form.kinds, field: kind}, form.guessed) if field in form.guessed else form
