"""PURE: gives back the values of a table's rows, so that they can be decoded for other types.

Either each cell of a row equals its JSON value, or the row has its record's bytes in RAW_VALUE. The
cells do not tell `10` from `10.0`, or a null from a missing field. They give back the shorter form.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import reduce
from typing import Any

import pyarrow as pa
from msgspec import Raw
from msgspec.structs import replace
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.pipelines.tables.columns import RAW_VALUE
from raftlog.pipelines.tables.formats.places import parts_of
from raftlog.pipelines.tables.formats.respelling import corrected, text_of_scalar
from raftlog.pipelines.tables.formats.simple_values import DOUBLE_WHOLE_MAX
from raftlog.pipelines.tables.formats.summary import Summary
from raftlog.pipelines.tables.formats.types import JSON, UNKNOWN, Type, is_number
from raftlog.pipelines.tables.rows import json_values


def records_of(rows: pa.Table, fields: Mapping[str, tuple[str, Type]]) -> pa.BinaryArray:
    """Return a JSON object for each row. `fields` has the column and the type of each field."""
    objects: list[dict[str, Any]] = [{} for _ in range(len(rows))]
    for field, (name, kind) in fields.items():
        cells = json_values(rows[name].combine_chunks())
        is_plain = kind in (pa.string(), pa.int64(), pa.bool_())
        for found, cell in zip(objects, cells, strict=True):
            if cell is not None:
                found[field] = cell if is_plain else _value_of(cell, kind)
    pairs = zip(kept_bytes(rows).to_pylist(), exact_json.dump_all(objects), strict=True)
    records = [row if kept is None else corrected(kept, row) or kept for kept, row in pairs]
    return pa.array(records, pa.binary())


def kept_bytes(rows: pa.Table) -> pa.BinaryArray:
    if RAW_VALUE not in rows.schema.names:  # Another program may also have dropped it.
        return pa.nulls(len(rows), pa.binary())
    return rows[RAW_VALUE].combine_chunks().cast(pa.binary())


def _value_of(cell: Any, kind: Type) -> Any:
    if cell is None:
        return None
    if kind == JSON:
        return Raw(cell.encode())
    if type(cell) is list:
        item = kind.value_type if types.is_list(kind) else UNKNOWN
        return [_value_of(each, item) for each in cell]
    if type(cell) is dict and types.is_map(kind):
        return {name: _value_of(each, kind.item_type) for name, each in cell.items()}
    if type(cell) is dict:
        parts = parts_of(kind)
        present = (name for name, each in cell.items() if each is not None)
        return {name: _value_of(cell[name], parts.get(name, UNKNOWN)) for name in present}
    if type(cell) is float and cell.is_integer() and abs(cell) <= DOUBLE_WHOLE_MAX:
        return int(cell)
    return Raw(text_of_scalar(cell).encode()) if type(cell) is Raw and is_number(kind) else cell


def summary_of_numbers(kind: Type, parts: Iterable[pa.Array]) -> Summary:
    """Summarise a column for which its layout has no summary. It keeps its kind of number."""
    return reduce(Summary.with_cells, parts, replace(Summary.of_type(kind), scale=0))


def with_column(rows: pa.Table, name: str, column: pa.Array) -> pa.Table:
    if name not in rows.schema.names:
        return rows.append_column(name, column)
    return rows.set_column(rows.schema.get_field_index(name), name, column)
