"""Decodes Avro to JSON values. Bytes become text in ISO 8859-1, as in Avro's own JSON."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Any, Final

from raftlog.base.text.exact_json import shortest_single
from raftlog.clients.registry.formats.avro_types import AvroType

from .avro_logical import RANGES
from .avro_unions import Types
from .problems import (
    CHARS_PER_VALUE,
    DEPTH_MAX,
    OBJECT_COST,
    Budget,
    Mismatch,
    ends_early,
    too_deep,
)
from .values import string_of, varint_at

FLOAT: Final = struct.Struct("<f")
DOUBLE: Final = struct.Struct("<d")
LOGICAL_COST: Final = 4  # Formatting a logical type takes as long as several simple values.


class Reader:
    """Reads one record. Its methods raise Mismatch and BeyondLimit."""

    def __init__(self, types: Types, data: bytes) -> None:
        self._types = types
        self._data = data
        self._place = 0
        self._budget = Budget(len(data))

    def whole(self, avro: AvroType) -> Any:
        """Return the value of the type `avro`, which must use all the bytes."""
        try:
            value = self._value(avro, 1)
        except IndexError:
            raise ends_early() from None
        if self._place < len(self._data):
            raise Mismatch(
                f"{len(self._data) - self._place:,} of its {len(self._data):,} bytes are left over"
            )
        return value

    def all_of(self, avro: AvroType, count: int) -> Iterator[Any]:
        """Yield the values of a block of a container file. Each has the limits of one record."""
        for _ in range(count):
            self._budget = Budget(len(self._data) - self._place)
            try:
                yield self._value(avro, 1)
            except IndexError:
                raise ends_early() from None
        if self._place < len(self._data):
            raise Mismatch(f"{len(self._data) - self._place:,} bytes of a block are left over")

    def _value(self, avro: AvroType, depth: int) -> Any:
        kind = avro.kind
        if kind == "string":
            return string_of(self._take(self._number()))
        if kind == "union":
            index = self._index(len(avro.branches), "branch")
            if avro.branches[index].kind == "null":
                return None
            return self._in_union(avro, index, self._value(avro.branches[index], depth))
        if kind == "long" or kind == "int":
            number = self._number()
            if number not in RANGES[kind]:
                raise Mismatch(f"{number} is not of type {kind}")
            return self._logical(avro, number)
        if kind == "double":
            return DOUBLE.unpack(self._take(8))[0]
        if kind == "record":
            return self._record(avro, depth)
        if kind == "array" or kind == "map":
            return self._items(avro, depth)
        if kind == "boolean":
            (byte,) = self._take(1)
            if byte > 1:
                raise Mismatch(f"the byte {byte} is not of type boolean")
            return byte == 1
        if kind == "enum":
            symbol = avro.symbols[self._index(len(avro.symbols), "symbol")]
            self._budget.spend(len(symbol) // CHARS_PER_VALUE)
            return symbol
        if kind == "float":
            self._budget.spend(2)  # Finding its shortest digits takes time.
            return shortest_single(FLOAT.unpack(self._take(4))[0])
        if kind == "null":
            return None
        found = self._logical(avro, self._take(avro.size if kind == "fixed" else self._number()))
        return found.decode("latin-1") if isinstance(found, bytes) else found

    def _in_union(self, avro: AvroType, index: int, value: Any) -> Any:
        return self._types.unions[avro].shown(index, value, self._budget)

    def _logical(self, avro: AvroType, stored: Any) -> Any:
        logical = self._types.logical[avro]
        if logical is None:
            return stored
        self._budget.spend(LOGICAL_COST)
        return logical.shown(stored)

    def _record(self, avro: AvroType, depth: int) -> dict[str, Any]:
        if depth > DEPTH_MAX:
            raise too_deep()
        self._budget.spend(self._types.costs[avro])
        found = {}
        try:
            for field in avro.fields:
                found[field.name] = self._value(field.type, depth + 1)
        except Mismatch as problem:
            raise problem.inside(field.name) from None
        return found

    def _items(self, avro: AvroType, depth: int) -> list[Any] | dict[str, Any]:
        if depth > DEPTH_MAX:
            raise too_deep()
        self._budget.spend(OBJECT_COST - 1)
        items = avro.items
        is_map = avro.kind == "map"
        found: Any = {} if is_map else []
        while count := self._number():
            if count < 0:  # The size of the block follows.
                count = -count
                self._number()
            self._budget.spend(2 * count if is_map else count)
            for _ in range(count):
                if is_map:
                    key = string_of(self._take(self._number()))
                    found[key] = self._value(items, depth + 1)
                else:
                    found.append(self._value(items, depth + 1))
        return found  # type: ignore[no-any-return]

    def _number(self) -> int:
        number = self._data[self._place]
        if number < 0x80:
            self._place += 1
        else:
            number, self._place = varint_at(self._data, self._place)
        return (number >> 1) ^ -(number & 1)

    def _index(self, count: int, what: str) -> int:
        index = self._number()
        if not 0 <= index < count:
            raise Mismatch(f"there is no {what} {index}")
        return index

    def _take(self, size: int) -> bytes:
        start = self._place
        if not 0 <= size <= len(self._data) - start:
            raise ends_early() if size > 0 else Mismatch("a length is negative")
        self._place += size
        return self._data[start : self._place]
