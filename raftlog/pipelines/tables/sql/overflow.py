"""Finds the column at which DuckDB's arithmetic has overflowed, so that a query can run again.

The next attempt computes with a wider type. The column itself keeps its type and its digits.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.clients.connection.errors import ClientError
from raftlog.clients.records.schemas.declared_types import ITEM, Place, text_of_place

from ..columns import KEY, OF_RECORD, OFFSET, PARTITION
from ..formats.places import simple_types, values_at
from ..formats.types import Type, is_number
from ..query_uses import ColumnUses, name_in_query

OVERFLOW: Final = re.compile(
    r"Out of Range Error: (Overflow|Needed scale|\w+ is out of range)"
    r"|Conversion Error: (Could not cast|Casting) value .* DECIMAL\("
)
OF_INTEGERS: Final = re.compile(r"\bU?INT[0-9]+\b|Overflow on abs")
# This much of a result is held back in memory, in case a later row overflows.
HELD_BYTES_MAX: Final = 2 * 2**20
# DuckDB stores a decimal with more digits in its widest type, and has none to compare it in.
NARROW_DIGITS_MAX: Final = 18


@dataclass
class Operand:
    """A numeric field that a query computes with, and its largest absolute value so far."""

    topic: str  # This may also be the name of a CSV file.
    place: Place
    type: Type
    largest: Decimal = Decimal(0)
    record: str = ""  # The partition and offset of that value, for messages.

    @property
    def name(self) -> str:
        return name_in_query(self.place)

    @property
    def may_widen(self) -> bool:
        return not types.is_floating(self.type)

    @property
    def wider_type(self) -> str:
        """An integer never becomes a double, which would change `//`, `=` and its text."""
        return "hugeint" if types.is_integer(self.type) else "double"

    @property
    def is_wide_decimal(self) -> bool:
        return bool(types.is_decimal(self.type) and self.type.precision > NARROW_DIGITS_MAX)

    @property
    def digits(self) -> int:
        scale: int = getattr(self.type, "scale", 0)
        return max(self.largest.adjusted() + 1, 0) + scale

    def add(self, batch: pa.RecordBatch) -> None:
        column, *inner = self.place
        if column not in batch.schema.names:
            return
        values = values_at(batch[column], tuple(inner))
        if not is_number(values.type):  # The query converts this text.
            return
        for extreme in pc.min_max(values).values():
            size = Decimal(extreme.as_py() or 0).copy_abs()
            if not size.is_finite() or size <= self.largest:
                continue
            self.largest = size
            if ITEM not in self.place and {PARTITION, OFFSET} <= set(batch.schema.names):
                row = pc.index(values, extreme).as_py()
                self.record = f"partition {batch[PARTITION][row]}, offset {batch[OFFSET][row]}"

    def __str__(self) -> str:
        text = (
            f"{self.topic}: the query overflows with {text_of_place(self.place)}, "
            f"of type {self.type}"
        )
        return f"{text}, whose largest value is in {self.record}" if self.record else text


class Overflow(ClientError):
    """An arithmetic overflow in DuckDB.

    `operand` is the likely cause, if the query has one that is not yet widened.
    """

    def __init__(self, reason: str, operand: Operand | None) -> None:
        if operand is not None:
            reason += f"\n{operand}; "
            if operand.may_widen:
                reason += f"write {text_of_place(operand.place)}::double"
            else:
                reason += "leave that value out with a condition"
        super().__init__(reason)
        self.operand = operand


class Operands:
    """The fields that may make one attempt overflow."""

    def __init__(self) -> None:
        self._all: list[Operand] = []

    @property
    def has_wide_decimals(self) -> bool:
        return any(operand.is_wide_decimal for operand in self._all)

    @property
    def may_widen(self) -> bool:
        return any(operand.may_widen for operand in self._all)

    def __bool__(self) -> bool:
        return bool(self._all)

    def choose(
        self, topic: str, schema: pa.Schema, uses: ColumnUses, widened: Sequence[Operand]
    ) -> None:
        """Add the fields of one topic or file that the query computes with, unless widened."""
        done = {(operand.topic, operand.name) for operand in widened}
        fields = [field for field in schema if field.name == KEY or field.name not in OF_RECORD]
        for place, kind in simple_types(pa.struct(fields)):
            operand = Operand(topic, place, kind)
            if not is_number(kind) or (topic, operand.name) in done:
                continue
            may_overflow = operand.is_wide_decimal or uses.is_in_arithmetic(operand.name)
            if may_overflow and uses.starts_in_expressions(operand.name, topic):
                self._all.append(operand)

    def columns_of(self, topic: str) -> list[str]:
        return [str(operand.place[0]) for operand in self._all if operand.topic == topic]

    def add(self, topic: str, batch: pa.RecordBatch) -> None:
        for operand in self._all:
            if operand.topic == topic:
                operand.add(batch)

    def most_extreme(self, reason: str) -> Operand | None:
        """Return the likely cause of DuckDB's error.

        Doubles are suspected last, because they have no wider type, and rarely overflow.
        """
        suspects = self._all
        if OF_INTEGERS.search(reason):
            suspects = [each for each in suspects if types.is_integer(each.type)]
        exact = [operand for operand in suspects if operand.may_widen]
        return max(exact or suspects, key=lambda operand: operand.digits, default=None)


def warning_of(operand: Operand) -> str:
    effect = "keeps 15 digits" if operand.wider_type == "double" else "is exact"
    return f"{operand}; so it computes with the type {operand.wider_type}, which {effect}"


def held(batches: Iterator[pa.RecordBatch], *, size_bytes_max: int) -> Iterator[pa.RecordBatch]:
    """Compute at least one batch now, and more until they have this size.

    Return them, and then the rest.
    """
    first = []
    size_bytes = 0
    for batch in batches:
        first.append(batch)
        size_bytes += batch.get_total_buffer_size()
        if size_bytes >= size_bytes_max:
            break
    return chain(first, batches)


@contextmanager
def spooled(
    schema: pa.Schema, batches: Iterator[pa.RecordBatch], path: Path
) -> Iterator[Iterator[pa.RecordBatch]]:
    """Compute all batches now, and return them from a file."""
    with pa.OSFile(str(path), "wb") as file, pa.ipc.new_stream(file, schema) as writer:
        for batch in batches:
            writer.write_batch(batch)
    with pa.OSFile(str(path)) as file:
        yield iter(pa.ipc.open_stream(file))
