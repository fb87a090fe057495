"""Gives the cells of a CSV their declared types, so that its JSON has numbers, not only strings."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from itertools import chain
from operator import getitem
from typing import Any, Final

from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.base.text.decimal_marks import DecimalMarks
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.formats.avro_logical import RANGES, Date, Timestamp
from raftlog.clients.records.formats.problems import Mismatch, quoted
from raftlog.clients.records.formats.time_digits import is_usual_count
from raftlog.clients.records.formats.values import (
    Cell,
    boolean_of,
    cell_of,
    cells_of,
    exact_of,
    float_of,
    integer_of,
    parsed,
    structure_of,
)
from raftlog.clients.records.text.input_formats import Refuse, take_or_raise
from raftlog.clients.records.text.record_types import Chunk, Part, Record, Row, parts_of, records_in

from .codec import Schema, format_of
from .declared_types import ColumnType, Declaration, text_of_place
from .typed_rows import NullWords, fields_in, key_of
from .usual_cells import SHORTCUTS

DIGITS: Final = re.compile(r"\s*[+-]?[0-9]{1,19}\s*")
# The digits after the microseconds.
NANOSECONDS: Final = re.compile(r"(?<=:[0-9]{2}\.[0-9]{6})[0-9]{1,3}(?![0-9])")
TEXT_TYPES: Final = ("string", "binary")
# The converted cells that are kept for all columns together, and the length of each.
KEPT_CELLS_MAX: Final = 100_000
KEPT_CHARS_MAX: Final = 64


class TypedCells:
    """Converts rows. A column without a declared type stays text."""

    def __init__(self, declaration: Declaration, schema: Schema | None) -> None:
        """Raises InvalidArgument if a type is declared for a nested column."""
        for place in declaration.columns:
            if len(place) > 1:
                whole = text_of_place((text_of_place(place),))
                raise InvalidArgument(
                    f"a CSV has no nested columns; if this is the name of one, write {whole}"
                )
        self._columns = {name: kind for (name,), kind in declaration.columns.items()}
        self._format: Any = None if schema is None else format_of(schema)

    def records(
        self, records: Iterable[Record], refuse: Refuse | None, warn: Callable[[str], None]
    ) -> Iterator[Record]:
        """Convert each row and its key. Raises ClientError, unless `refuse` takes the row."""
        return records_in(self._parts(iter(records), refuse, NullWords(warn)))

    def _parts(
        self, records: Iterator[Record], refuse: Refuse | None, words: NullWords
    ) -> Iterator[Part]:
        # The first record goes alone, so that a topic can refuse it before any later warning.
        first = next(records, None)
        if first is None:
            return
        assert first.row is not None
        rows = _Rows(self._columns, self._format, first.row.marks, words)
        for part in chain([first], parts_of(records)):
            if type(part) is Chunk:
                assert refuse is None  # Rows come singly if some may be refused.
                yield from _chunk_of(part, rows)
                continue
            try:
                key, value = rows.converted(part)
            except _Misfit as problem:
                take_or_raise(refuse, part.line, ClientError(str(problem)))
            else:
                yield tuple.__new__(Record, (key, value, *part[2:]))


class _Misfit(ClientError):
    """A row does not fit the types."""


def _chunk_of(chunk: Chunk, rows: _Rows) -> Iterator[Chunk]:
    """Yield the converted chunk. Raises ClientError, after it has yielded the rows before that."""
    given: list[Record] = []
    keys: list[bytes | None] = []
    values: list[bytes] = []

    def rows_from(start: int) -> Iterator[Record]:
        for index in range(start, len(values)):
            yield tuple.__new__(Record, (keys[index], values[index], *given[index][2:]))

    problem = None
    try:
        for record in chunk.records():
            key, value = rows.converted(record)
            given.append(record)
            keys.append(key)
            values.append(value)
    except ClientError as error:
        problem = ClientError(str(error))
    if values:
        yield Chunk(next(rows_from(0)), keys, values, rows_from)
    if problem is not None:
        raise problem


class _Rows:
    """Converts the rows of one file."""

    def __init__(
        self,
        kinds: Mapping[str, ColumnType],
        schema: Any,
        marks: DecimalMarks | None,
        words: NullWords,
    ) -> None:
        self._declared = kinds.keys()
        self._schema = schema
        self._words = words
        # Without a schema, the cell of a text is its value.
        self._names = [
            name
            for name, kind in kinds.items()
            if schema is not None or kind.name not in TEXT_TYPES
        ]
        count_max = KEPT_CELLS_MAX // max(1, len(self._names))
        self._columns = [
            _Column(name, kinds[name], marks, words, count_max) for name in self._names
        ]

    def converted(self, record: Record) -> tuple[bytes | None, bytes]:
        """Return the key and the value. Raises _Misfit, or ClientError for a missing column."""
        row = record.row
        assert row is not None
        cells = row.cells
        if not self._declared <= cells.keys():
            raise ClientError(
                f"a type is declared for {min(self._declared - cells.keys())!r}, "
                f"but the columns are {', '.join(cells)}; "
                "if a later line names them, add --header-line"
            )
        try:
            fields = dict(cells) if self._schema is None else self._fields_of_schema(row)
            typed = map(getitem, self._columns, map(cells.__getitem__, self._names))  # noqa: B912
            fields.update(zip(self._names, typed))  # noqa: B905  `strict` is slower.
            value = exact_json.dumps(fields)
        except (ValueError, RecursionError) as problem:
            column = ", column" if isinstance(problem, Mismatch) and problem.path else ":"
            raise _Misfit(f"line {row.line}{column} {problem}") from None
        if self._words.is_due or self._schema is not None:
            self._words.check(row, fields)
        return record.key if row.key_column is None else key_of(row, fields), value

    def _fields_of_schema(self, row: Row) -> dict[str, Any]:
        schema = self._schema
        return fields_in(schema.to_json(schema.from_cells(cells_of(row.cells, row.marks))), schema)


class _Column(dict[str, Any]):
    """The values of a column's cells by their texts. A lookup raises Mismatch.

    Most columns repeat their cells, so values are kept. That is safe although the decimal marks
    learn from each number: a text that they have accepted keeps its meaning until the import stops.
    """

    def __init__(
        self,
        name: str,
        kind: ColumnType,
        marks: DecimalMarks | None,
        words: NullWords,
        count_max: int,
    ) -> None:
        self._name = name
        self._convert = converter_for(kind, marks)
        self._words = words
        self._count_max = count_max

    def __missing__(self, text: str) -> Any:
        try:
            value = self._convert(text)
        except Mismatch as problem:
            raise problem.inside(self._name) from None
        if value is None and self._words.is_new(self._name, text):
            self._words.is_due = True  # It is not kept, because this row may still be refused.
        elif len(text) <= KEPT_CHARS_MAX:
            if len(self) >= self._count_max:
                self.clear()
            self[text] = value
        return value


def converter_for(kind: ColumnType, marks: DecimalMarks | None = None) -> Callable[[str], Any]:
    """Return a function that converts the text of a cell to a type. It raises ValueError."""
    shortcut = SHORTCUTS.get(kind)

    def convert(text: str) -> Any:
        value = None if shortcut is None else shortcut(text, marks)
        return _value_of(cell_of(text, marks), kind) if value is None else value

    return convert


def _value_of(cell: Cell, kind: ColumnType) -> Any:
    """Return a value for `exact_json.dumps`. Raises Mismatch."""
    if kind.name in TEXT_TYPES:
        return str(cell)
    if cell.is_null or cell.may_be_null:
        return None
    match kind.name:
        case "boolean":
            return boolean_of(cell, kind.name)
        case "long":
            return integer_of(cell, RANGES["long"], kind.name)
        case "double":
            number = float_of(cell, kind.name)
            return number if math.isfinite(number) else json.dumps(number)
        case "decimal":
            return _decimal_of(cell, kind)
        case "date":
            return Date().shown(Date().stored(cell))
        case "timestamp":
            return _timestamp_of(cell, kind)
        case "list":
            items = structure_of(cell, list, kind.name)
            return [_item_of(item, index, kind) for index, item in enumerate(items)]
        case "map":
            entries = structure_of(cell, dict, kind.name)
            return {name: _item_of(item, name, kind) for name, item in entries.items()}
    return parsed(str(cell))


def _item_of(item: Any, step: int | str, container: ColumnType) -> Any:
    """Convert an item of a list or a map as if it were a cell. Raises Mismatch."""
    assert container.item is not None
    if item is None or container.item.name == "json":
        return item
    try:
        return _value_of(Cell(exact_json.text_of(item)), container.item)
    except Mismatch as problem:
        raise problem.inside(step) from None


def _decimal_of(cell: Cell, kind: ColumnType) -> Raw:
    name = f"decimal({kind.precision},{kind.scale})"
    number = exact_of(cell, name)
    if not number or number.adjusted() < kind.precision - kind.scale:
        digits = f"{number:.{kind.scale}f}"
        if Decimal(digits) == number:
            return Raw(digits.encode())
    raise Mismatch(f"{quoted(cell)} has more digits than {name}")


def _count_since_1970(cell: Cell, kind: ColumnType, *, per_second: int) -> int:
    """Raise Mismatch for a number that probably has another unit."""
    count = int(cell)
    if not is_usual_count(count, per_second=per_second):
        problem = f"{count} is not of type timestamp({kind.unit})"
        raise Mismatch(
            f"{problem}: it has another unit, or is an unusual time; declare long to keep it"
        )
    return count


def _timestamp_of(cell: Cell, kind: ColumnType) -> str | int:
    """Convert a time with Avro's logical types, which read the many ways to write one.

    They have no units of seconds and nanoseconds, so those are handled here.
    """
    logical = Timestamp("timestamp-millis" if kind.unit in ("s", "ms") else "timestamp-micros")
    if kind.unit == "s" and DIGITS.fullmatch(cell):
        return logical.shown(_count_since_1970(cell, kind, per_second=1) * 1000)
    if kind.unit == "ns" and DIGITS.fullmatch(cell):
        return _count_since_1970(cell, kind, per_second=10**9)
    if kind.unit == "ns" and (finest := NANOSECONDS.search(cell)):
        coarse = Cell(cell[: finest.start()] + cell[finest.end() :])
        seconds, microseconds = divmod(logical.stored(coarse), 10**6)
        return f"{logical.shown(seconds * 10**6).removesuffix('Z')}.{microseconds:06}{finest[0]}Z"
    stored = logical.stored(cell)
    if kind.unit == "s" and stored % 1000:
        raise Mismatch(f"{quoted(cell)} is not of type timestamp(s): it has a fraction of a second")
    return logical.shown(stored)
