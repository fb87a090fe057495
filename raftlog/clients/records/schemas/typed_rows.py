"""The keys and the warnings for the rows of a CSV whose cells have got their types."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from typing import Any, Final

from msgspec import Raw

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.problems import BeyondLimit, quoted
from raftlog.clients.records.formats.values import (
    NULL_CELLS,
    is_null_word,
    parsed,
)
from raftlog.clients.records.text.record_types import Record, Row

from .codec import Codec, Unconvertible, frame_of

KEY_DIGITS_MAX: Final = 100  # A longer number keeps its exponent in a key.


def finish_encoded_rows(
    codec: Codec,
    records: Iterable[Record],
    subject: str,
    warn: Callable[[str], None],
    *,
    has_key_schema: bool,
) -> Iterator[Record]:
    """Give the rows that a registry has encoded the same keys and warnings as `TypedCells`."""
    words = NullWords(warn)
    for record in records:
        row = record.row
        needs_key = row is not None and row.key_column is not None and not has_key_schema
        if row is not None and record.value and (needs_key or words.unchecked(row)):
            frame = frame_of(record.value, "value", record.headers, subject)
            with suppress(Unconvertible, BeyondLimit):  # The reader has limits of its own.
                text = codec.decode_frame(frame)
                assert frame is not None
                fields = fields_in(text, codec.format(frame.schema_id))
                words.check(row, fields)
                if needs_key:
                    record = record._replace(key=key_of(row, fields))
        yield record


class NullWords:
    """Warns once for each column in which a word such as `n/a` becomes null."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._warned: set[str] = set()
        self.is_due = False  # A caller that sees such a word may set this. `check` clears it.

    def is_new(self, name: str, cell: str) -> bool:
        """True for such a word in a column that has had no warning."""
        return is_null_word(cell) and cell not in NULL_CELLS and name not in self._warned

    def unchecked(self, row: Row) -> list[str]:
        return [name for name, cell in row.cells.items() if self.is_new(name, cell)]

    def check(self, row: Row, fields: Mapping[str, Any]) -> None:
        self.is_due = False
        for name in self.unchecked(row):
            cell = row.cells[name]
            # A schema may leave out a null, or have another name for the column.
            is_null = fields[name] is None if name in fields else cell not in fields.values()
            if is_null:
                self._warned.add(name)
                self._warn(
                    f"line {row.line}, column {name}: cells such as {quoted(cell)} "
                    "are sent as null; the type string keeps them"
                )


def key_of(row: Row, fields: Mapping[str, Any]) -> bytes:
    """Return one key for equal numbers, without needless zeros.

    Any other key is the text of its cell, so that it matches the keys of earlier imports.
    """
    assert row.key_column is not None
    value = fields.get(row.key_column)
    if type(value) not in (int, float, Raw):
        return row.cells[row.key_column].encode()
    text = exact_json.text_of(value)
    if isinstance(value, float | Raw):
        with suppress(ArithmeticError):  # It is infinite, or has a huge exponent.
            number = Decimal(text)
            if abs(number.adjusted()) < KEY_DIGITS_MAX:
                is_whole = number == number.to_integral_value()
                text = str(int(number)) if is_whole else f"{number:f}".rstrip("0")
    return text.encode()


def fields_in(text: bytes, schema: Any) -> dict[str, Any]:
    """Parse the codec's JSON of a row.

    The codec writes decimals and Protobuf's 64-bit integers as strings. This makes them numbers.
    """
    fields = parsed(text)
    if not isinstance(fields, dict):
        raise BeyondLimit("the schema has no fields")
    for name in _quoted_numbers(fields, schema):
        if isinstance(fields.get(name), str):
            fields[name] = Raw(f"{Decimal(fields[name]):f}".encode())
    return fields


def _quoted_numbers(fields: dict[str, Any], schema: Any) -> Iterator[str]:
    kind = type(schema).__name__  # Importing each format would need all their libraries.
    if kind == "Protobuf":
        message, _ = schema.typed(fields)
        yield from (field.name for field in message.by_number.values() if field.kind.endswith("64"))
    elif kind == "Avro":
        for field in schema.root.fields:
            branches = [each for each in field.type.branches or [field.type] if each.kind != "null"]
            logical = schema.types.logical
            if all(
                logical[each] and each.properties["logicalType"] == "decimal" for each in branches
            ):
                yield field.name
