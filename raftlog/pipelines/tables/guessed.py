"""Decodes values whose types were guessed from a sample, and keeps those of other types."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from typing import Final

import pyarrow as pa

from raftlog.base.text.exact_json import text_of
from raftlog.clients.records.formats.problems import quoted
from raftlog.clients.records.schemas.declared_types import Place, text_of_place

from .decoding import Decoder, Reasons
from .formats.misfits import Misfit
from .formats.places import Places, simple_types, type_at, values_at, with_type_at
from .formats.types import JSON, MIXED, Type, is_number
from .text_numbers import TextNumber
from .usual_types import UsualType

DECODERS_MAX: Final = 8
LEFT_OUT: Final = "which is null where the query needs the type of the other values"


def left_out(field: str, value: object) -> str:
    """Return the reason for a value that only some uses of its column leave out."""
    return f"has {quoted(text_of(value))} in {field}, {LEFT_OUT}"


class GuessedColumns:
    """A decoder that tells apart what a column shows and what is reported as not fitting.

    A number in a column of strings is shown as text. It is also reported, so that its row keeps the
    bytes for `write`. A word among numbers is reported only if a query computes with the column.
    """

    def __init__(
        self,
        decoder_for: Callable[[Type], Decoder],
        kind: Type,
        *,
        guessed: Places,
        usual: Mapping[Place, Type],
        undecided: Places = frozenset(),
        numbers: Mapping[Place, TextNumber] = {},
    ) -> None:
        """`usual` has the type of most values, for the fields that `kind` has as text or JSON.

        The `undecided` fields have had only words such as `n/a`, so a number changes their type.
        The `numbers` stay strings here, because SQL converts them.
        """
        self._decoder_for = lru_cache(DECODERS_MAX)(decoder_for)
        self._whole_kind = self._kind = kind
        self._usual = usual
        leaves = {place: each for place, each in simple_types(kind) if place in guessed}
        self._texts = {place for place, each in leaves.items() if each == pa.string()}
        self._certain_texts = self._texts - undecided
        self.has_fields = self._decoder_for(kind).has_fields
        self.usual_types = {
            place: UsualType.of(each, is_json=type_at(kind, place) == JSON)
            for place, each in usual.items()
        }
        self.usual_types |= numbers
        self._numbers = numbers
        # It gets the records with a value that has no column, or that its column can't show.
        self.on_surprise: Callable[[pa.RecordBatch], None] = lambda raw: None

    @property
    def type(self) -> Type:
        return self._decoder_for(self._kind).type

    @property
    def computed_type(self) -> Type:
        """The type of the fields as a query computes with them."""
        return self._with_usual(at for at, usual in self.usual_types.items() if usual.is_computed)

    @property
    def usual_kind(self) -> Type:
        """The type for a `Decoder` that takes only the usual values of each field."""
        return self._with_usual(self.usual_types)

    @property
    def schema_count(self) -> int:
        """It grows when a record has a schema that was not used recently."""
        return self._decoder_for(self.computed_type).schema_count

    def narrow(self) -> None:
        """Give the fields of the form `number` their usual types, which hold no other values."""
        usual_types = self.usual_types.items()
        self._kind = self._with_usual(at for at, usual in usual_types if usual.form == "number")

    def _with_usual(self, places: Iterable[Place]) -> Type:
        kind = self._whole_kind
        for place in filter(self._usual.__contains__, places):
            kind = with_type_at(kind, place, self._usual[place])
        return kind

    def decode(self, raw: pa.RecordBatch) -> tuple[list[pa.Array], Reasons]:
        """Like `Decoder.decode`. It also raises what `on_surprise` raises."""
        checked = self.computed_type
        columns, reasons = self._decoder_for(checked).decode(raw)
        self._note_surprises(raw, reasons)
        for place, number in self._numbers.items():
            texts = values_at(columns[checked.get_field_index(place[0])], place[1:])
            if number.is_used and number.scale_for(texts) > number.scale:
                self.on_surprise(raw)

        # A record reports only its first misfit, so each round may find more of them. The rounds
        # only fill the columns: the reasons are those of the types that the query computes with.
        shown = self._kind
        left = reasons
        while True:
            for place in {each.place for each in left.values() if isinstance(each, Misfit)}:
                if place in self._texts:
                    shown = with_type_at(shown, place, MIXED)
            if shown == checked:
                return columns, {row: self._reworded(each) for row, each in reasons.items()}
            checked = shown
            columns, left = self._decoder_for(shown).decode(raw)
            self._note_surprises(raw, left)

    def _reworded(self, reason: str) -> str:
        """Drop the advice to declare text, which a query can't compute with."""
        if not isinstance(reason, Misfit) or reason.place not in self._usual:
            return reason
        if is_number(reason.needed) or not self.usual_types[reason.place].is_json:
            return reason
        return left_out(text_of_place(reason.place), reason.value)

    def _note_surprises(self, raw: pa.RecordBatch, reasons: Reasons) -> None:
        # A misfit of a declared type counts too, because it hides the others of its record.
        rows = sorted(
            row
            for row, reason in reasons.items()
            if isinstance(reason, Misfit) and reason.place not in self._certain_texts
        )
        if rows:
            self.on_surprise(raw.take(rows))
