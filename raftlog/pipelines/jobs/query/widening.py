"""Finds the types that hold both the earlier records of a source and some new ones.

Types only get wider, so a window can always be read again. A change with which the query would not
work is left out, and the records that need it are set aside.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import reduce
from typing import Final

import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from raftlog.clients.records.schemas.declared_types import Place, text_of_place
from raftlog.pipelines.jobs.runtime.work import Obstacle
from raftlog.pipelines.tables.declared import as_option
from raftlog.pipelines.tables.formats.evolution import Renaming
from raftlog.pipelines.tables.formats.misfits import (
    Misfit,
    decimal_with,
    declaration_of,
    wider_type,
)
from raftlog.pipelines.tables.formats.places import (
    Places,
    covers,
    new_places,
    parts_of,
    simple_types,
    type_at,
    with_name_at,
    with_type_at,
)
from raftlog.pipelines.tables.formats.shapes import Skips
from raftlog.pipelines.tables.formats.types import (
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
from raftlog.pipelines.tables.sampling import Survey

from .options import Options
from .source_types import Form, SourceTypes, undecided_in
from .uses import Uses

ANY_OBJECT: Final = pa.map_(pa.string(), JSON)  # For an object whose names are data.


class Widening:
    """Each method may change `types`, and raises Obstacle if the query must stop."""

    def __init__(self, known: SourceTypes, uses: Uses, declared: Places, options: Options) -> None:
        self.types = known
        self._uses = uses
        self._declared = declared
        self._options = options

    def add_keys(self, survey: Survey, *, is_named: bool) -> None:
        """Follow the schema of the keys. Text becomes bytes only if the query just passes it on."""
        has_schemas = self.types.forms["key"].has_schemas
        if (
            not survey.is_empty
            and survey.has_schemas == has_schemas
            and (has_schemas or not is_named)
        ):
            key = common_type(self.types.key, survey.decoder().usual_kind[0].type)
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
        usual = survey.usual_types(found)
        for place in sorted(self.types.undecided - undecided):
            if (kind := usual.get(place, type_at(found, place))) != UNKNOWN:
                self.types = self.types._replace(undecided=self.types.undecided - {place})
                self._try_type(place, finished(kind, unknown=pa.string()))
        self._add_fields(found, skips)
        fresh = {place for place in undecided if type_at(known, place) == UNKNOWN}
        self.types = self.types._replace(undecided=self.types.undecided | fresh)
        self._adopt(self.types.fields)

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

    def add_misfits(self, reasons: Iterable[str]) -> None:
        """Widen each field at most once. The caller must then decode the records again."""
        alike = {
            (each.place, each.needed, type(each.value)): each
            for each in reasons
            if isinstance(each, Misfit) and not covers(self._declared, each.place)
        }
        changed: Places = frozenset()
        for misfit in alike.values():
            for place, kind in () if covers(changed, misfit.place) else self._choices(misfit):
                if self._try_type(place, kind):
                    changed |= {place}
                    break

    def _choices(self, misfit: Misfit) -> Iterator[tuple[Place, Type]]:
        """Yield the changes that would hold a value, the best first."""
        fields = self.types.fields
        place = misfit.place
        current = type_at(fields, place)
        if current == UNKNOWN:  # The object can't get this field.
            outer = place[:-1]
            siblings = parts_of(type_at(fields, outer))
            if outer and not any(self._uses.names(fields, (*outer, each)) for each in siblings):
                yield outer, ANY_OBJECT
            return

        is_key = place[-1] in self._options.key and not self._options.window_ms
        if is_key and types.is_integer(current) and type(misfit.value) is Raw:
            return  # One stray fraction must not turn the key 7 into 7.0 from then on.

        wider = wider_type(current, misfit)
        is_number_in_json = type(misfit.value) in (int, Raw)
        is_decimal = types.is_decimal(current)
        if is_number_in_json and (is_decimal or types.is_floating(current)):
            wider = decimal_with(current, misfit.value)
        elif (
            current == pa.string() and type(misfit.value) in (dict, list) and not misfit.is_evolved
        ):
            wider = MIXED
        needs_type = self._uses.needs_type(fields, place)
        if wider is not None and (needs_type or wider != MIXED):
            yield place, wider
        if not needs_type:
            yield place, JSON
        elif is_decimal and is_number_in_json and self._options.window_ms:
            # It may have been counted while the field was a double.
            option = as_option(declaration_of(place, pa.float64()))
            raise Obstacle(
                f"no type holds all numbers of {text_of_place(place)} exactly; "
                f"choose one, as with {self._options.with_new(option)}"
            )

    def _try_type(self, place: Place, kind: Type) -> bool:
        is_declared = covers(self._declared, place)
        is_same = kind == type_at(self.types.fields, place)
        return not (is_declared or is_same) and self._adopt(
            with_type_at(self.types.fields, place, kind)
        )

    def _adopt(self, fields: Type) -> bool:
        """Take these fields if the query works with them."""
        for place, kind in simple_types(fields):
            becomes_text = kind == MIXED and type_at(self.types.fields, place) != MIXED
            if becomes_text and not self._uses.needs_type(fields, place):
                fields = with_type_at(fields, place, JSON)  # A 3 beside a word stays a number.
        if not self._uses.accepts(self.types.fields, fields):
            return False
        undecided = (at for at in self.types.undecided if type_at(fields, at) == pa.string())
        self.types = self.types._replace(fields=fields, undecided=frozenset(undecided))
        return True
