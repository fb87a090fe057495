"""Finds the types that hold both the earlier records of a source and some new ones.

The one rule of formats/rule.py decides, and the stored types stand for the earlier values. If an
earlier value needs more digits, reading its window again adds them. If a word for no value was
null, and its field becomes text, all windows are computed again. Without windows, rows that are
written can't be decoded again. So there are two additions:

- A field that the query only copies becomes JSON as soon as its type would change a value. The
  target then has the original values, and its readers apply the rule. They would not if its header
  has named a type, so such a field only follows the rule here.
- A field that the query computes with keeps its numbers. A word there fails the computation, and
  its record is set aside.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import reduce
from typing import Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.declared import Declared, as_option
from raftlog.pipelines.tables.formats.evolution import Renaming
from raftlog.pipelines.tables.formats.misfits import Misfit, declaration_of
from raftlog.pipelines.tables.formats.places import (
    covers,
    new_places,
    simple_types,
    type_at,
    with_name_at,
    with_type_at,
)
from raftlog.pipelines.tables.formats.rule import (
    AMONG_NUMBERS,
    Change,
    Field,
    changes_forms,
    decide,
    number_type,
    type_for,
    with_shapes,
)
from raftlog.pipelines.tables.formats.shapes import Skips
from raftlog.pipelines.tables.formats.summary import NO_VALUES, Summary
from raftlog.pipelines.tables.formats.types import (
    DECIMAL_DIGITS_MAX,
    FIELDS_MAX,
    JSON,
    MIXED,
    NESTED_FIELDS_MAX,
    UNKNOWN,
    Type,
    common_type,
    finished,
    is_number,
)
from raftlog.pipelines.tables.query_uses import name_in_query
from raftlog.pipelines.tables.sampling import Survey
from raftlog.pipelines.tables.text_numbers import is_traced

from .options import Options
from .source_types import Form, SourceTypes, typed_in, undecided_in
from .uses import Uses

WHOLE_DECIMAL: Final = pa.decimal128(DECIMAL_DIGITS_MAX, 0)


class Widening:
    """Each method may change `types`, and raises Obstacle if the query must stop."""

    def __init__(
        self, known: SourceTypes, uses: Uses, declared: Declared, options: Options
    ) -> None:
        self.types = known
        self._uses = uses
        self._declared = declared.places
        self._by_name = declared.uses
        self._options = options

    def add_keys(self, survey: Survey, *, is_named: bool) -> None:
        """Follow the schema of the keys. Text becomes bytes only if the query just passes it on."""
        has_schemas = self.types.forms["key"].has_schemas
        if (
            not survey.is_empty
            and survey.has_schemas == has_schemas
            and (has_schemas or not is_named)
        ):
            key = common_type(self.types.key, survey.decoder().type[0].type)
            self.types = self.types._replace(key=key)

    def add_survey(self, survey: Survey, skips: Skips) -> None:
        """Take the new fields, the first values of others, and what later schemas have changed."""
        if survey.has_schemas:
            forms = {**self.types.forms, "value": Form(is_whole=False, has_schemas=True)}
            self.types = self.types._replace(forms=forms)
        given = survey.declared()
        for renaming in survey.renamings():
            self._rename(renaming, given)

        known = self.types.fields
        for place in self.types.undecided:
            known = with_type_at(known, place, UNKNOWN)
        found = survey.fields(known)
        undecided = undecided_in(found, survey)
        for place in sorted(self.types.undecided - undecided):
            if (kind := type_at(found, place)) != UNKNOWN:
                self.types = self.types._replace(undecided=self.types.undecided - {place})
                self._try_type(place, finished(kind, unknown=pa.string()))
        self._add_fields(found, skips)
        added = (place for place in undecided if type_at(known, place) == UNKNOWN)
        fresh = {place for place in added if type_at(self.types.fields, place) != UNKNOWN}
        self.types = self.types._replace(undecided=self.types.undecided | fresh)
        for place, summary in survey.traced(self.types.fields).items():
            if type_at(known, place) == UNKNOWN:
                self._trace(place, summary)
        typed = self.types.typed | typed_in(self.types.fields, survey)
        self.types = self.types._replace(typed=typed)
        self._add_values(survey.summary)

        # Small values of a wider schema fit the old type, but a product of them could overflow.
        for place, kind in simple_types(given):
            current = type_at(self.types.fields, place)
            if is_number(kind) and (types.is_integer(current) or types.is_float32(current)):
                self._try_type(place, common_type(current, kind))

    def _rename(self, renaming: Renaming, given: Type) -> None:
        fields = self.types.fields
        old = (*renaming.outer, renaming.old)
        new = (*renaming.outer, renaming.new)
        is_gone = type_at(fields, old) != UNKNOWN and type_at(given, old) == UNKNOWN
        if not is_gone or old in (self.types.gone or ()):
            return
        if self._uses.names(fields, old):
            raise Obstacle(
                f"the schema has renamed {text_of_place(old)} to {renaming.new}. "
                f"Write the new name in the query{self._options.after_edit}"
            )
        if type_at(fields, new) == UNKNOWN:
            self._adopt(with_name_at(fields, old, renaming.new))

    def _add_fields(self, found: Type, skips: Skips) -> None:
        def with_field(fields: Type, place: Place) -> Type:
            is_inner = len(place) > 1
            is_skipped = skips.inner if is_inner else skips.outer
            limit = NESTED_FIELDS_MAX if is_inner else FIELDS_MAX
            if is_skipped or type_at(fields, place[:-1]).num_fields >= limit:
                return fields
            wider = with_type_at(
                fields, place, finished(type_at(found, place), unknown=pa.string())
            )
            # If the query has this name already, it means an alias or the column of a lookup.
            return fields if self._uses.names(wider, place) else wider

        places = list(new_places(self.types.fields, found))
        if not self._adopt(reduce(with_field, places, self.types.fields)):
            for place in places:
                self._adopt(with_field(self.types.fields, place))

    def _add_values(self, seen: Summary) -> None:
        fields = self.types.fields
        for place in self.types.undecided:
            fields = with_type_at(fields, place, UNKNOWN)
        summary = with_shapes(Summary.of_type(fields) | seen, self._by_name.may_look_into)
        schema = fields if self.types.forms["value"].has_schemas else _not_guessed(fields)
        decision = decide(Field(fields, declared=self._declared, schema=schema), summary)
        for change in decision.widened:
            if change.old != UNKNOWN:
                self._widen(change, summary.at(change.place))
        for place, kind in simple_types(self.types.fields):
            if changes_forms(kind, summary.at(place)) and self._is_left_to_readers(place):
                self._try_type(place, JSON)
        if self._options.window_ms and self._options.target:
            self._note_null_words(summary)

    def _note_null_words(self, summary: Summary) -> None:
        nulled = frozenset(
            place
            for place, kind in simple_types(self.types.fields)
            if (is_number(kind) or kind == pa.bool_()) and not covers(self._declared, place)
            if place in self.types.nulled or summary.at(place).forms & NO_VALUES
        )
        self.types = self.types._replace(nulled=nulled)

    def _is_left_to_readers(self, place: Place) -> bool:
        """True if the target gets a field without a type. A header would name it as JSON."""
        has_type = self.types.forms["value"].has_schemas or self._uses.is_in_header(place)
        return self._uses.copies(place) and not has_type

    def _widen(self, change: Change, summary: Summary) -> None:
        place, old, new = change
        name = name_in_query(place)
        fields = self.types.fields
        # One stray word must not turn the key 7 into "7" from then on.
        is_key = self._uses.is_key(place) and self._uses.accepts(
            fields, with_type_at(fields, place, JSON)
        )
        is_operand = name in self._by_name.operands or self._by_name.has_unnamed
        is_computed = is_number(old) and is_operand and self._by_name.may_compare(name)
        if is_key and types.is_integer(old) and new != WHOLE_DECIMAL:
            new = JSON
        elif old == pa.string() and self._uses.needs_type(self.types.fields, place):
            new = MIXED  # It also holds objects as text.
        if is_number(new) or is_key or not is_computed:
            is_used = self._try_type(place, new) and not self._uses.copies(place)
            if is_used and is_traced(place, new, summary, self._by_name):
                self._trace(place, summary)
        elif (numbers := number_type(summary)) is not None:
            self._try_type(place, numbers)  # Only the words fail.
        elif types.is_decimal(old) and summary.forms <= AMONG_NUMBERS and self._options.window_ms:
            # It may have been counted while the field was a double.
            option = as_option(declaration_of(place, pa.float64()))
            raise Obstacle(
                f"no type holds all numbers of {text_of_place(place)} exactly; "
                f"choose one, as with {self._options.with_new(option)}"
            )

    def _trace(self, place: Place, summary: Summary) -> None:
        self.types = self.types._replace(summaries={**(self.types.summaries or {}), place: summary})

    def add_schemas(self, reasons: Iterable[str]) -> None:
        """Widen the fields to which the schemas of these records give wider types."""
        misfits = (each for each in reasons if isinstance(each, Misfit) and each.is_evolved)
        for place, needed in {each.place: each.needed for each in misfits}.items():
            current = type_at(self.types.fields, place)
            if not self._uses.needs_type(self.types.fields, place) and needed == MIXED:
                self._try_type(place, JSON)
            elif current != UNKNOWN and (is_number(needed) or not is_number(current)):
                self._try_type(place, needed)

    def _try_type(self, place: Place, kind: Type) -> bool:
        is_declared = covers(self._declared, place)
        is_same = kind == type_at(self.types.fields, place)
        return not (is_declared or is_same) and self._adopt(
            with_type_at(self.types.fields, place, kind)
        )

    def _adopt(self, fields: Type) -> bool:
        """Take these fields if the query works with them."""
        if not self._uses.accepts(self.types.fields, fields):
            return False
        undecided = (at for at in self.types.undecided if type_at(fields, at) == pa.string())
        self.types = self.types._replace(fields=fields, undecided=frozenset(undecided))
        return True


def _not_guessed(kind: Type) -> Type:
    """Return the parts whose types no values would give, such as those that a header has named."""
    if types.is_struct(kind):
        parts = {field.name: _not_guessed(field.type) for field in kind}
        return pa.struct({name: part for name, part in parts.items() if part != UNKNOWN}) or UNKNOWN
    if types.is_list(kind):
        item = _not_guessed(kind.value_type)
        return UNKNOWN if item == UNKNOWN else pa.list_(item)
    return UNKNOWN if type_for(Summary.of_type(kind)) == kind else kind
