"""Finds the numbers in the columns of text and JSON of a table of changes, for SQL."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from raftlog.clients.records.schemas.declared_types import Place

from ..formats.summary import NOTHING, Summary
from ..formats.types import JSON
from ..query_uses import TableUses
from ..text_numbers import TextNumber, is_traced
from .change import Change, guessed_fields
from .kinds import JSONB, TEXT
from .layout import ChangeLayout
from .plain_json import Need, type_of


class TextColumns:
    """Summarises the guessed columns of text and JSON that a query gives to an operator."""

    def __init__(self, topic: str, uses: TableUses, option: Callable[[str], str]) -> None:
        self._topic = topic
        self._uses = uses
        self._option = option
        self._summaries: dict[str, Summary] = {}

    def add(
        self, changes: Sequence[Change], layout: ChangeLayout, widened: Sequence[Need] = ()
    ) -> dict[Place, TextNumber]:
        """Return the columns that the query must convert. Call it before `respell`."""
        guessed = guessed_fields(changes)
        earlier = {need.column.field: Summary.of_type(need.change.old) for need in widened}
        found: dict[Place, TextNumber] = {}
        for column in layout.columns:
            field = column.field
            name = column.name.lower()
            is_used = self._uses.may_compare(name) or name in self._uses.operands
            if column.is_declared or column.kind not in (TEXT, JSONB) or not is_used:
                self._summaries.pop(field, None)
                continue
            values = [each.row.get(field) for each in changes] if field in guessed else []
            seen = Summary.of([each for each in values if type(each) is not bytes])
            summary = self._summaries.get(field, earlier.get(field, NOTHING)) | seen
            self._summaries[field] = summary
            place = (column.name,)
            kind = type_of(column)
            if is_traced(place, kind, summary, self._uses):
                found[place] = TextNumber.at(
                    self._topic, place, summary, self._option, is_json=kind == JSON
                )
        return found
