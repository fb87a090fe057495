"""Makes words such as `n/a` null among the numbers of changed rows that have no schema."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import lru_cache

import pyarrow as pa

from raftlog.clients.records.formats.values import NOT_FINITE_NAMES, is_null_word

from ..formats.inference import Guess
from ..formats.misfits import null_word_reason
from ..formats.null_words import has_null_words
from ..formats.types import UNKNOWN, is_number
from .arrow_rows import arrow_type
from .change import PLAIN, Change, Form
from .kinds import BIGINT, NUMBER, TEXT
from .layout import ChangeLayout, Column


class UndecidedColumns:
    """Finds a new table's columns that are text only because such words precede their numbers."""

    def __init__(self) -> None:
        self._guesses: defaultdict[str, Guess] = defaultdict(Guess)
        self._texts: set[str] = set()  # The fields that have had another value.

    def among(self, layout: ChangeLayout) -> list[Column]:
        """Return the columns of text that may still become numbers."""
        texts = (each for each in layout.columns if each.kind == TEXT and not each.is_declared)
        return [column for column in texts if column.field not in self._texts]

    def add(self, changes: Sequence[Change], layout: ChangeLayout) -> None:
        for column in self.among(layout):
            having = [each for each in changes if column.field in each.form.kinds]
            guess = self._guesses[column.field]
            if all(each.op == PLAIN and column.field in each.form.guessed for each in having):
                guess.add([each.row.get(column.field) for each in having])
                if guess.has_gaps(()) or is_number(guess.type()) or guess.type() == UNKNOWN:
                    continue
            self._texts.add(column.field)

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
    """Set such words to None in the columns of numbers or booleans, and in new fields of numbers.

    The words stay in a field for which `is_needed` is true, but they do not decide its kind.
    """
    plain = [change for change in changes if change.op == PLAIN and not change.error]
    kinds = {column.field: column.kind for column in layout.columns}
    guessed = {field for form in {each.form for each in plain} for field in form.guessed}
    for field in sorted(guessed | layout.declared.keys()):
        kind = arrow_type(kinds.get(field, BIGINT))
        if not has_null_words(kind):
            continue
        gaps = [change for change in plain if _is_gap(change.row.get(field))]
        if gaps and (field in kinds or _has_numbers(plain, field)):
            for change in gaps:
                change.form = _with_number(change.form, field)
                if not is_needed(field):
                    report(null_word_reason(change.row[field], (field,), kind))
                    change.row[field] = None


def _is_gap(value: object) -> bool:
    return is_null_word(value) and value not in NOT_FINITE_NAMES


def _has_numbers(changes: Sequence[Change], field: str) -> bool:
    guess = Guess()
    guess.add([change.row.get(field) for change in changes])
    return is_number(guess.type())


@lru_cache(1024)  # Rows with the same fields share one form.
def _with_number(form: Form, field: str) -> Form:
    return Form({**form.kinds, field: BIGINT}, form.guessed) if field in form.guessed else form
