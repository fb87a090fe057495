"""Makes words such as `n/a` null among the numbers of changed rows that have no schema."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import lru_cache

import pyarrow as pa

from raftlog.records.formats.values import NOT_FINITE_NAMES, is_null_word

from ..changes.arrow_rows import arrow_type
from ..changes.change import PLAIN, Change, Form
from ..changes.kinds import BIGINT, NUMBER, TEXT
from ..changes.layout import ChangeLayout, Column
from ..formats.inference import Guess
from ..formats.misfits import null_word_reason
from ..formats.types import UNKNOWN, is_number


class UndecidedColumns:
    """Finds the columns that are text only because such words came before their numbers."""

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
            if all(each.op == PLAIN and column.field in each.form.guessed for each in having):
                self.add_values(column, [each.row.get(column.field) for each in having])
            else:
                self.keep_text(column)

    def add_values(self, column: Column, values: Sequence[object]) -> None:
        guess = self._guesses[column.field]
        guess.add(values)
        kind = guess.type()
        if not (guess.has_gaps(()) or is_number(kind) or kind == UNKNOWN):
            self.keep_text(column)

    def keep_text(self, column: Column) -> None:
        self._texts.add(column.field)

    def as_numbers(self, layout: ChangeLayout) -> dict[Column, Column]:
        """Return a replacement for each column that has had numbers by now."""
        kinds = {column: self._guesses[column.field].type() for column in self.among(layout)}
        return {
            column: column._replace(kind=BIGINT if kind == pa.int64() else NUMBER)
            for column, kind in kinds.items()
            if kind in (pa.int64(), pa.float64())
        }


def clear_null_words(
    changes: Sequence[Change], layout: ChangeLayout, report: Callable[[str], None] = lambda _: None
) -> None:
    """Set such words to None in the columns of numbers, and in the new fields of numbers."""
    plain = [change for change in changes if change.op == PLAIN and not change.error]
    kinds = {column.field: column.kind for column in layout.columns}
    guessed = {field for form in {each.form for each in plain} for field in form.guessed}
    for field in sorted(guessed | layout.declared.keys()):
        if field in kinds and not is_number(arrow_type(kinds[field])):
            continue
        gaps = [change for change in plain if _is_gap(change.row.get(field))]
        if gaps and (field in kinds or _has_numbers(plain, field)):
            for change in gaps:
                report(null_word_reason(change.row[field], (field,)))
                change.row[field] = None
                change.form = _with_number(change.form, field)


def _is_gap(value: object) -> bool:
    return is_null_word(value) and value not in NOT_FINITE_NAMES


def _has_numbers(changes: Sequence[Change], field: str) -> bool:
    guess = Guess()
    guess.add([change.row.get(field) for change in changes])
    return is_number(guess.type())


@lru_cache(1024)  # Rows with the same fields share one form.
def _with_number(form: Form, field: str) -> Form:
    return Form({**form.kinds, field: BIGINT}, form.guessed) if field in form.guessed else form
