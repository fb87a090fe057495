"""Converts JSON for columns of given types.

No schema guarantees the type of a value, so each value is checked.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, Final

import msgspec
import numpy as np
import pyarrow as pa
from msgspec import Raw
from pyarrow import types

from .places import Places
from .shapes import Columns, Problems, Shape, list_shape, map_shape, struct_shape
from .simple_values import INT64, instance_of, strict_parser
from .types import UNKNOWN, Type, stored, struct_of

# This many rows fit into the processor's cache, and stay below the 700 new objects that start
# Python's garbage collector.
STEP_ROWS: Final = 640
CHECKED_BY_PARSER: Final = {
    pa.int64(): Annotated[int, msgspec.Meta(ge=INT64[0], le=INT64[-1])],
    pa.string(): str,
    pa.bool_(): bool,
}


def json_shape(kind: Type) -> Shape:
    """Return the shape of JSON that is meant for a column of this type."""
    if types.is_struct(kind):
        return struct_shape(
            {field.name: json_shape(field.type) for field in kind},
            partial(instance_of, dict, "object"),
        )
    if types.is_map(kind):
        return map_shape(
            json_shape(pa.string()),
            json_shape(kind.item_type),
            partial(instance_of, dict, "object"),
        )
    if types.is_list(kind):
        return list_shape(json_shape(kind.value_type), partial(instance_of, list, "list"))
    parse = strict_parser(kind)
    return Shape(UNKNOWN) if parse is None else Shape(kind, parse)


class FastObjects:
    """The fast path for JSON objects: the parser itself checks names and simple types.

    It parses each record alone, so none can affect another.
    """

    def __init__(self, target: Type, declared: Places) -> None:
        """Raises ValueError for names that the parser does not support."""
        self._columns = Columns(json_shape(target), target, declared)
        self._type = stored(target)
        self._checked = [CHECKED_BY_PARSER.get(field.type) for field in target]
        fields: Any = [
            (f"f{index}", Any if kind is None else kind | None, None)  # type: ignore[operator]
            for index, kind in enumerate(self._checked)
        ]
        names = {f"f{index}": field.name for index, field in enumerate(target)}
        row = msgspec.defstruct("Row", fields, rename=names, forbid_unknown_fields=True, gc=False)
        self._decode = msgspec.json.Decoder(
            row, float_hook=lambda digits: Raw(digits.encode())
        ).decode

    def read(self, texts: pa.BinaryArray) -> tuple[np.ndarray, pa.StructArray, Problems]:
        """Return a mask of the texts that were read, and the rows and problems of those texts.

        The caller must read the other texts with the general path.
        """
        problems: Problems = {}
        is_read = np.ones(len(texts), bool)
        parts = []
        count = 0
        decode = self._decode
        as_tuple = msgspec.structs.astuple
        for start in range(0, len(texts), STEP_ROWS):
            rows = []
            for index, text in enumerate(texts[start : start + STEP_ROWS].to_pylist(), start):
                try:
                    rows.append(as_tuple(decode(text)))
                except (ValueError, RecursionError):
                    is_read[index] = False
            own: Problems = {}
            parts.append(self._struct_of(rows, own))
            problems |= {count + index: problem for index, problem in own.items()}
            count += len(rows)
        return is_read, pa.concat_arrays(parts), problems

    def _struct_of(self, rows: list[tuple[Any, ...]], problems: Problems) -> pa.StructArray:
        """Return the rows as an array, and add to the problems.

        If the parser has checked all fields, Arrow takes whole rows. That saves a quarter of the
        time of `read`.
        """
        if not rows or None not in self._checked:
            return pa.array(rows, self._type)
        columns = [
            self._columns.column(field, cells, problems)
            if kind is None
            else pa.array(cells, field.type)
            for field, kind, cells in zip(
                self._type, self._checked, zip(*rows, strict=True), strict=True
            )
        ]
        return struct_of(columns, self._type, len(rows))
