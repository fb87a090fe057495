"""Makes words such as `n/a` null among the numbers of changed rows that have no schema."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache

from raftlog.records.formats.values import NOT_FINITE_NAMES, is_null_word

from ..changes.arrow_rows import arrow_type
from ..changes.change import PLAIN, Change, Form
from ..changes.kinds import BIGINT
from ..changes.layout import ChangeLayout
from ..formats.inference import Guess
from ..formats.misfits import null_word_reason
from ..formats.types import is_number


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
