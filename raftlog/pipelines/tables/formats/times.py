"""Chooses the column type of each Protobuf Timestamp.

A Timestamp has nanoseconds and covers the years 1 to 9999. No Arrow timestamp does both.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import pyarrow as pa
from pyarrow import types

from raftlog.clients.records.formats.problems import Mismatch

from .json_values import json_shape
from .shapes import Shape
from .types import Type

TIME: Final = pa.timestamp("ns", "UTC")  # It holds the years 1678 to 2261.
# The best type comes first.
TIMES: Final = {
    kind: json_shape(kind).parse for kind in (TIME, pa.timestamp("us", "UTC"), pa.string())
}


class Times:
    """Chooses for each Timestamp field the first of TIMES that holds all its values in a sample.

    A place is the names that lead to a field.
    """

    def __init__(self) -> None:
        self._refused: set[tuple[tuple[str, ...], Type]] = set()

    def add(self, shape: Shape, values: list[Any], place: tuple[str, ...] = ()) -> None:
        """Add sample values, as the codec's JSON for a shape from `protobuf_shape`."""
        kind = shape.type
        if kind == TIME:
            texts = {value for value in values if type(value) is str}
            self._refused.update((place, each) for each in _refusing(texts))
        elif types.is_struct(kind):
            messages = list(map(shape.parse, values))
            for name, field in zip(kind.names, shape.inner, strict=True):
                self.add(
                    field,
                    [message[name] for message in messages if message.get(name)],
                    (*place, name),
                )
        elif types.is_map(kind):
            self.add(shape.inner[-1], [item for value in values for item in value.values()], place)
        elif types.is_list(kind):
            self.add(shape.inner[-1], [item for value in values for item in value], place)

    def type(self, kind: Type, place: tuple[str, ...] = (), *, is_text: bool) -> Type:
        """Return `kind` with the chosen type for each Timestamp, or with strings if `is_text`."""
        if kind == TIME:
            return next(
                (each for each in TIMES if not is_text and (place, each) not in self._refused),
                pa.string(),
            )
        if types.is_struct(kind):
            return pa.struct(
                {
                    field.name: self.type(field.type, (*place, field.name), is_text=is_text)
                    for field in kind
                }
            )
        if types.is_map(kind):
            return pa.map_(kind.key_type, self.type(kind.item_type, place, is_text=is_text))
        if types.is_list(kind):
            return pa.list_(self.type(kind.value_type, place, is_text=is_text))
        return kind


def _refusing(times: set[str]) -> Iterator[Type]:
    """Yield the types of TIMES that can't hold all of these times."""
    for kind, parse in TIMES.items():
        try:
            for time in times:
                parse(time)
        except Mismatch:
            yield kind
