"""Applies the rule of formats/rule.py to the fields of changes that have no schema.

Such a column is flat: objects and lists are JSON. A change event never keeps its bytes, because its
values must be erasable. So each of its strings counts as a word, and none becomes null or a number.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.clients.records.formats.values import NOT_FINITE_NAMES

from ..formats import rule
from ..formats.json_values import json_shape
from ..formats.misfits import null_word_reason
from ..formats.respelling import respeller
from ..formats.simple_values import SAFE_DIGITS
from ..formats.summary import NOTHING, Form, Summary
from ..formats.types import JSON, UNKNOWN, Type, is_number
from .arrow_rows import arrow_type
from .change import PLAIN, Change
from .kinds import BIGINT, JSONB, NUMBER, NUMERIC, TEXT, declared_kind
from .layout import ChangeLayout, Column, Naming

GUESSED_KINDS: Final = ("boolean", BIGINT, NUMBER, NUMERIC, TEXT, JSONB)
WORDS: Final = Summary.of_type(pa.string())
NESTED: Final = Summary.of_type(JSON)


class Need(NamedTuple):
    """A column needs another type, first for this value."""

    column: Column
    change: rule.Change
    value: Any


class Adapted(NamedTuple):
    """A layout for some changes. It lacks the types of the `refused` columns."""

    layout: ChangeLayout
    widened: list[Need]
    refused: list[Need]
    mixed: list[str]  # The fields that begin to have numbers or booleans among other values.


def least_summary(column: Column) -> Summary:
    return Summary.of_type(type_of(column))


def adapted(
    layout: ChangeLayout,
    changes: Sequence[Change],
    naming: Naming,
    *,
    has_rows: bool = True,
    converts_cells: bool = False,
    stored: Callable[[Column], Summary] = least_summary,
    keeps_words: Callable[[str], bool] = lambda _: False,
) -> Adapted:
    """Return the layout that these changes need. Set the error of those that can't fit.

    `stored` summarises the numbers in a column that has no summary. A field for which `keeps_words`
    is true stays text if it has words such as `n/a`. With `converts_cells`, numbers and booleans
    become text even if the rows can't give back their values.
    """
    grown = layout.grown(changes, naming)
    good = [change for change in changes if change.error is None]
    forms = {change.form for change in good}
    guessed = {field for form in forms for field in form.guessed}
    described = {field for form in forms for field in form.kinds.keys() - form.guessed}
    of_events = {
        field for form in {each.form for each in good if each.op != PLAIN} for field in form.guessed
    }
    is_old = {column.field for column in layout.columns}.__contains__
    summaries = dict(layout.summaries or {})
    for field in described - layout.declared.keys():
        summaries.pop(field, None)

    result = Adapted(grown, [], [], [])
    replaced = {}
    for column in grown.columns:
        field = column.field
        if field not in guessed or column.is_declared or column.kind not in GUESSED_KINDS:
            continue
        having = (
            [each for each in good if field in each.form.guessed] if field in described else good
        )
        values = [change.row.get(field) for change in having]
        is_new = not is_old(field) and field not in described
        old = UNKNOWN if is_new else type_of(column)
        known = summaries.get(field) or Summary.of_type(old)
        summarise = partial(_summary_of, known=known, is_of_events=field in of_events)
        seen = summarise(values)
        if Form.NULL_WORD in seen.forms and keeps_words(field):
            seen |= WORDS

        has_summary = field in summaries
        if not has_summary and is_number(old) and rule.type_for(known | seen) != old:
            known = stored(column)
        can_decode = is_new or not has_rows or (has_summary and layout.keeps_bytes)
        allows = partial(
            _allows, can_decode=can_decode, converts_cells=converts_cells or field in of_events
        )
        decision = rule.decide(rule.Field(old, known), seen, allows=allows)
        if has_summary or (is_new and field not in of_events):
            summaries[field] = decision.field.summary
        if decision.widened:
            replaced[column] = _with_type(column, decision.field.type)
        if is_newly_mixed(known, decision.field.summary, decision.field.type):
            result.mixed.append(field)
        # Text and JSON hold any value, so a refusal leaves nothing out there.
        for change in decision.widened or (() if old in (pa.string(), JSON) else decision.refused):
            if not is_new:
                odd = (each for each in values if rule.type_for(known | summarise([each])) != old)
                needs = result.widened if decision.widened else result.refused
                needs.append(Need(column, change._replace(place=(field,)), next(odd, None)))

    grown = grown.replacing(replaced)
    has_summaries = layout.summaries is not None
    return result._replace(layout=grown._replace(summaries=summaries if has_summaries else None))


def is_newly_mixed(before: Summary, after: Summary, kind: Type) -> bool:
    """True if a column of text or JSON begins to have values of several types."""
    return kind in (pa.string(), JSON) and after.is_mixed and not before.is_mixed


def _allows(change: rule.Change, *, can_decode: bool, converts_cells: bool) -> bool:
    """Without its bytes, a row has lost its words for no value, and the quotes of its numbers."""
    if can_decode or (is_number(change.old) and is_number(change.new)):
        return True
    return converts_cells and change.old != pa.string()


def _summary_of(values: list[Any], *, known: Summary, is_of_events: bool) -> Summary:
    """Summarise the values of a flat column. Those that can't change its type are skipped."""
    classes = set(map(type, values))
    found = NESTED if classes & {dict, list} else NOTHING
    skipped: set[type] = {dict, list, bytes}
    if str in classes and (is_of_events or known.stays_text):
        skipped.add(str)
        is_word = any(type(each) is str and each not in NOT_FINITE_NAMES for each in values)
        found |= WORDS if is_word else Summary.of(["NaN"])
    if classes <= {*skipped, type(None)}:
        return found
    simple = [each for each in values if type(each) not in skipped] if classes & skipped else values
    return found | Summary.of(simple)


def type_of(column: Column) -> Type:
    """Return the type that the rule has for a column."""
    return JSON if column.kind == JSONB else arrow_type(column.arrow_kind)


def _with_type(column: Column, kind: Type) -> Column:
    """In PostgreSQL, `numeric` holds doubles and all decimals."""
    if types.is_decimal(kind):
        return column._replace(kind=NUMERIC, held_as=declared_kind(kind))
    return column._replace(kind=NUMBER if kind == pa.float64() else declared_kind(kind), held_as="")


def respell(
    changes: Sequence[Change],
    layout: ChangeLayout,
    on_null_word: Callable[[str], None] = lambda _: None,
) -> None:
    """Give values the form of their columns, and mark the rows that must keep their bytes."""
    good = [change for change in changes if change.error is None]
    guessed = {field for form in {change.form for change in good} for field in form.guessed}
    for column in layout.columns:
        field = column.field
        if not column.is_declared and (field not in guessed or column.kind not in GUESSED_KINDS):
            continue
        kind = type_of(column)
        odd_classes = {int, Raw, bool} if kind == pa.string() else {str}
        values: list[Any] = [change.row.get(field) for change in good]
        if column.kind == NUMBER:
            _mark_long_doubles(good, values)
        if odd_classes.isdisjoint(map(type, values)):
            continue
        convert = _as_json if kind == JSON else _respeller(kind, is_declared=column.is_declared)
        words: dict[str, None] = {}
        for change, value in zip(good, values, strict=True):
            # A string of a schema, or one for a declared column of JSON, is JSON text already.
            may_change = field in change.form.guessed or (column.is_declared and kind != JSON)
            if type(value) in odd_classes and may_change and (change.op == PLAIN or kind == JSON):
                change.row[field] = other = convert(value)
                change.is_respelled |= kind != JSON and other != value
                if other is None:
                    words[value] = None
        for word in words:
            on_null_word(null_word_reason(word, (field,), kind))


def _as_json(text: str) -> str:
    return exact_json.dumps(text).decode()


def _mark_long_doubles(changes: Sequence[Change], values: list[Any]) -> None:
    """A double gives back only its shortest digits."""
    parse = json_shape(pa.float64()).parse
    for change, value in zip(changes, values, strict=True):
        if type(value) is Raw and len(value) > SAFE_DIGITS:
            try:
                parse(value)
            except Mismatch:
                change.is_respelled = True


@lru_cache(1024)
def _respeller(kind: Type, *, is_declared: bool) -> Callable[[Any], Any]:
    return respeller(kind, frozenset({()} if is_declared else ()))
