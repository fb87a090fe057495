"""JSON with a JSON Schema.

A value is validated when it is written, and its numbers keep their digits. With a schema for plain
strings, the text itself is converted, without quotes.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

from raftlog.base.text import exact_json
from raftlog.clients.registry.formats.json_schema import JsonSchema as Schema

from .problems import Mismatch, UnclearNumber, is_not
from .values import TRUTH, Cell, decimal_of, json_of, parsed, string_of, utf_8_of

LEFT_OUT: Final = object()  # The meaning of a cell whose field is omitted.
WHOLE_DIGITS_MAX: Final = 40


class JsonSchema:
    """One JSON Schema, as a `Format` of the codec."""

    def __init__(self, schema: str, references: Mapping[str, str]) -> None:
        """Raises ValueError if the schema is not valid."""
        self._schema = Schema(schema, references, is_new=False)
        self.root = root = self._schema.root.schema
        self.is_text = isinstance(root, dict) and root.get("type") == "string"

    def to_json(self, data: bytes) -> bytes:
        value = parsed(data)
        if self.is_text and not isinstance(value, str):
            raise is_not(value, "string")
        return utf_8_of(value) if self.is_text else data

    def from_json(self, text: bytes, *, is_exact: bool = False) -> bytes:
        if self.is_text:
            text = json_of(string_of(text))
        parsed(text)  # This raises NotJson, which the codec tells apart from other mismatches.
        try:
            written = exact_json.dumps(exact_json.loads_strictly(text))
        except ValueError as error:
            raise Mismatch(str(error)) from None
        problem = self._schema.problem_of(_to_check(written))
        if problem is not None:
            raise Mismatch(problem)
        return written

    def places_of_problems(self, text: bytes) -> set[tuple[str | int, ...]]:
        """Return the names and indexes that lead to each part of this JSON that the schema refuses.

        Raises ValueError.
        """
        return self._schema.places_of_problems(_to_check(text))

    def from_cells(self, cells: Mapping[str, Cell]) -> bytes:
        """Return a row as JSON. Each cell gets the first of its meanings that the schema allows."""
        meanings = {name: _meanings(cell) for name, cell in cells.items()}
        row = {name: next(each) for name, each in meanings.items()}
        reasons: dict[str, Mismatch] = {}
        while True:
            text = exact_json.dumps(
                {name: value for name, value in row.items() if value is not LEFT_OUT}
            )
            problems = self._schema.problems_by_field(_to_check(text))
            if not problems:
                return text
            columns = [name for name in problems if name in row]
            if not columns:  # Such as a field that is missing, because its cell is empty.
                left_out = (
                    reasons[name]
                    for name in row
                    if row[name] is LEFT_OUT and repr(name) in problems.get(None, "")
                )
                raise next(left_out, Mismatch(next(iter(problems.values()))))

            # Try the next meaning of each cell that the schema refuses.
            for name in columns:
                if (
                    name not in reasons
                    or " is not of type " not in problems[name]
                    or row[name] == cells[name]
                ):
                    reasons[name] = Mismatch(problems[name], name)
                try:
                    row[name] = next(meanings[name])
                except StopIteration:
                    raise reasons[name] from None
                except UnclearNumber as problem:
                    raise problem.inside(name) from None


def _meanings(cell: Cell) -> Iterator[Any]:
    """Yield the JSON values that a cell may mean, the most likely first."""
    if cell.is_null:
        yield None
    yield str(cell)
    try:
        number = decimal_of(cell, "number")
        is_whole = number == number.to_integral_value() and number.adjusted() < WHOLE_DIGITS_MAX
        yield int(number) if is_whole else parsed(str(number))
    except UnclearNumber:
        raise
    except Mismatch:
        pass
    if cell.strip().lower() in TRUTH:
        yield TRUTH[cell.strip().lower()]
    if cell.lstrip().startswith(("{", "[")):
        with suppress(ValueError):
            found = exact_json.loads_strictly(cell)
            exact_json.dumps(found)
            yield found
    if cell.may_be_null:
        yield None
    if cell.is_null or cell.may_be_null:
        yield LEFT_OUT


def _to_check(text: bytes) -> Any:
    return json.loads(text, parse_float=_number_to_check)


def _number_to_check(digits: str) -> Any:
    """Parse a number for validation, without rounding a fraction to an integer."""
    found = float(digits)
    with suppress(ArithmeticError):
        return Decimal(digits) if found.is_integer() and found != Decimal(digits) else found
    return found
