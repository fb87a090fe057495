"""Gives the cells of a CSV their declared types, so that its JSON has numbers, not only strings."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Any, Final

from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.clients.records.formats.avro_logical import RANGES, Date, Timestamp
from raftlog.clients.records.formats.problems import Mismatch, quoted
from raftlog.clients.records.formats.time_digits import is_usual_count
from raftlog.clients.records.formats.values import (
    Cell,
    boolean_of,
    cells_of,
    exact_of,
    float_of,
    integer_of,
    parsed,
    structure_of,
)
from raftlog.clients.records.text.input_formats import Refuse, take_or_raise
from raftlog.clients.records.text.record_types import Record

from .codec import Schema, format_of
from .declared_types import ColumnType, Declaration, text_of_place
from .typed_rows import NullWords, fields_in, key_of

DIGITS: Final = re.compile(r"\s*[+-]?[0-9]{1,19}\s*")
# The digits after the microseconds.
NANOSECONDS: Final = re.compile(r"(?<=:[0-9]{2}\.[0-9]{6})[0-9]{1,3}(?![0-9])")
TEXT_TYPES: Final = ("string", "binary")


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
        words = NullWords(warn)
        for record in records:
            assert record.row is not None
            cells = cells_of(record.row.cells, record.row.marks)
            if missing := self._columns.keys() - cells.keys():
                raise ClientError(
                    f"a type is declared for {min(missing)!r}, "
                    f"but the columns are {', '.join(cells)}; "
                    "if a later line names them, add --header-line"
                )
            try:
                fields = self._fields(cells)
                value = exact_json.dumps(fields)
            except (ValueError, RecursionError) as problem:
                column = ", column" if isinstance(problem, Mismatch) and problem.path else ":"
                take_or_raise(
                    refuse, record.line, ClientError(f"line {record.row.line}{column} {problem}")
                )
                continue
            words.check(record.row, fields)
            key = record.key if record.row.key_column is None else key_of(record.row, fields)
            yield record._replace(key=key, value=value)

    def _fields(self, cells: Mapping[str, Cell]) -> dict[str, Any]:
        fields: dict[str, Any] = {name: str(cell) for name, cell in cells.items()}
        if self._format is not None:
            fields = fields_in(self._format.to_json(self._format.from_cells(cells)), self._format)
        for name, kind in self._columns.items():
            try:
                fields[name] = _value_of(cells[name], kind)
            except Mismatch as problem:
                raise problem.inside(name) from None
        return fields


def fits(text: str, kind: ColumnType) -> bool:
    """True if a cell with this text can be converted to the type."""
    try:
        _value_of(Cell(text), kind)
    except ValueError:
        return False
    return True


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
