"""Keeps a query from comparing numbers as text.

A column of text with quantities becomes a column of numbers in a query that compares it by size.
If that could lose something, the query stops. Codes, such as zip codes, stay text.
"""

from __future__ import annotations

from collections.abc import Callable

import pyarrow as pa

from raftlog.client.errors import InvalidArgument
from raftlog.records.declared_types import ITEM, Place, text_of_place
from raftlog.records.formats.problems import quoted

from .formats.inference import Guess
from .formats.misfits import declaration_of
from .formats.number_strings import NumberStrings
from .formats.places import values_at
from .formats.types import Type
from .sql_uses import TableUses, name_in_query


class ComparedText:
    """The columns of text that one query compares in one topic. `option` spells a declaration."""

    def __init__(self, topic: str, uses: TableUses, option: Callable[[str], str], warn: Callable[[str], None]) -> None:
        self._topic = topic
        self._uses = uses
        self._option = option
        self._warn = warn
        self._watched: dict[Place, NumberStrings] = {}

    def number_type(self, place: Place, sample: Guess) -> Type | None:
        """Return the type for a field of text, or None if it stays text. Raises InvalidArgument."""
        name = name_in_query(place)
        if name not in self._uses.compared:
            return None
        strings = sample.strings_at(place)
        # DuckDB refuses to compute with text, so no such query has relied on it.
        is_computed = name in self._uses.computed and strings.are_numbers and not strings.are_padded
        is_wanted = strings.are_quantities or is_computed
        if is_wanted and name in self._uses.numbers and strings.other_text is None:
            fix = self._option(declaration_of(place, pa.string()))
            self._warn(f"{self._column(place)} has numbers in strings, which this query takes as numbers; {fix} keeps the text")
            return sample.type_of_numbers(place)
        if name in self._uses.surely_compared:
            self.refuse_quantities(place, strings)
            self._watched[place] = strings
        is_doubtful = is_wanted or name in self._uses.compared_with_strings
        if is_doubtful and strings.are_numbers and not strings.are_padded:
            self.warn_of_text(place)
        return None

    def check(self, rows: pa.StructArray) -> None:
        """Raise InvalidArgument if these records show quantities that the sample did not have."""
        for place, strings in self._watched.items():
            strings.add(values_at(rows, place).drop_null().to_pylist())
            self.refuse_quantities(place, strings)

    def refuse_quantities(self, place: Place, strings: NumberStrings) -> None:
        """Raises InvalidArgument."""
        if not strings.are_quantities:
            return
        problem = f"{self._column(place)} has numbers that this query would compare as text"
        if strings.other_text is not None:
            problem += f", and text such as {quoted(strings.other_text)}"
        as_number = self._option(declaration_of(place, pa.float64()))
        if ITEM not in place:
            as_number += f" or try_cast({text_of_place(place)} as double)"
        as_text = self._option(declaration_of(place, pa.string()))
        raise InvalidArgument(f"{problem}; {as_number} compares numbers, and {as_text} compares text")

    def warn_of_text(self, place: Place) -> None:
        fix = self._option(declaration_of(place, pa.float64()))
        self._warn(f"{self._column(place)} has numbers in strings, which are compared as text; {fix} makes numbers")

    def _column(self, place: Place) -> str:
        return f"{self._topic}: {text_of_place(place)}"
