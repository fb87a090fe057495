"""Restores the column names and types of the frames that were written to a topic.

`raftlog.read` does this for the schemas that frame_schema.py has derived.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from .columns import ERROR, OF_RECORD, RAW_VALUE
from .formats.types import Type, integers_of
from .frame_schema import CONVERSION_ERRORS, template_of
from .frame_values import avro_names, from_stored, to_stored, with_categories
from .origin import kind_of
from .table import TopicTable

# The prefix of the metadata key of a Polars Enum. Such a column can't get more categories.
POLARS_ENUM: Final = b"_PL_ENUM"


class FrameColumn(NamedTuple):
    """A column of a frame.

    `categories` are stored values, if it is a dictionary. `for_pandas` is its entry in the metadata
    of pandas.
    """

    field: pa.Field
    categories: pa.Array | None
    for_pandas: Any

    def restored(self, array: pa.Array) -> pa.Array:
        """Return the values in the type of the frame. Those that do not fit it are null."""
        with suppress(*CONVERSION_ERRORS):
            return self.converted(array)
        is_wrong = np.array([not self._fits(array.slice(row, 1)) for row in range(len(array))])
        with suppress(*CONVERSION_ERRORS):
            return self.converted(array.take(pa.array(np.arange(len(array)), mask=is_wrong)))
        return pa.nulls(len(array), self.field.type)

    def converted(self, array: pa.Array) -> pa.Array:
        """Return the values in the type of the frame. Raises one of CONVERSION_ERRORS."""
        kind = self.field.type
        categories = self.categories
        if array.type == kind:
            return array
        if categories is None:
            return from_stored(array, kind)
        if not any(key.startswith(POLARS_ENUM) for key in self.field.metadata or ()):
            categories = _united([categories, array.drop_null()])[: _capacity(kind.index_type)]
        return with_categories(array, kind, categories)

    def _fits(self, array: pa.Array) -> bool:
        try:
            self.converted(array)
        except CONVERSION_ERRORS:
            return False
        return True


def as_frame(table: TopicTable) -> TopicTable:
    """Return the table with the types of its derived schemas, if it has any."""
    versions = _versions_by_field(table.value_formats)
    columns = {}
    names = set(table.schema.names)
    for field in table.schema:
        column = _agreed(versions[field.name], field) if field.name in versions else None
        if column is None:
            continue
        is_name_free = column.field.name == field.name or column.field.name not in names
        if is_name_free:
            names.add(column.field.name)
            columns[field.name] = column
    return FrameTable(table, columns) if columns else table


class FrameTable(TopicTable):
    """Another table of the same records, in which some columns are converted."""

    def __init__(self, table: TopicTable, columns: dict[str, FrameColumn]) -> None:
        vars(self).update(vars(table))
        self._table = table
        self._frame_columns = columns
        fields = []
        for field in table.schema:
            own = columns[field.name].field if field.name in columns else field
            # Every column is nullable, because the fields of a tombstone are null.
            fields.append(
                own.with_nullable(True).with_metadata((field.metadata or {}) | (own.metadata or {}))
            )
        for_pandas = [
            column.for_pandas for column in columns.values() if column.for_pandas is not None
        ]
        metadata = None
        if for_pandas:
            metadata = {"pandas": json.dumps({"index_columns": [], "columns": for_pandas})}
        self.schema = pa.schema(fields, metadata)

    def decoded(self, raw: pa.RecordBatch) -> pa.RecordBatch:
        batch = self._table.decoded(raw)
        arrays = dict(zip(batch.schema.names, batch.columns, strict=True))
        for name, column in self._frame_columns.items():
            arrays[name] = column.restored(batch[name])
            is_lost = pc.and_(arrays[name].is_null(), batch[name].is_valid())
            # Another program has written a value that Avro's wider type allows.
            if is_lost.true_count:
                reason = (
                    f"the value does not fit the columns: {name}: "
                    f"it is not of type {column.field.type}, which its frame had"
                )
                arrays[ERROR] = pc.coalesce(arrays[ERROR], pc.if_else(is_lost, reason, None))
                arrays[RAW_VALUE] = pc.if_else(is_lost, raw["value"], arrays[RAW_VALUE])
        return pa.record_batch(list(arrays.values()), schema=self.schema)


def _versions_by_field(schemas: Sequence[Any]) -> dict[str, list[FrameColumn | None]]:
    """Return, for each field, its frame column in each schema that has the field.

    An entry is None if that schema has no template for the field.
    """
    found: dict[str, list[FrameColumn | None]] = defaultdict(list)
    templates = [template_of(schema) for schema in schemas]
    if all(template is None for template in templates):
        return {}
    if any(kind_of(schema) != "Avro" for schema in schemas):
        return {}
    for schema, template in zip(schemas, templates, strict=True):
        columns = {} if template is None else _columns_of(template)
        for field in schema.root.fields:
            found[field.name].append(columns.get(field.name))
    return found


def _columns_of(template: pa.RecordBatch) -> dict[str, FrameColumn]:
    """Return the columns by the names of their fields, or none if the template is damaged."""
    found = {}
    try:
        for_pandas = {
            column["field_name"]: column
            for column in (template.schema.pandas_metadata or {}).get("columns", ())
        }
        names = avro_names(template.schema.names, reserved=OF_RECORD)
        for name, field, array in zip(names, template.schema, template.columns, strict=True):
            categories = to_stored(array.dictionary) if types.is_dictionary(field.type) else None
            found[name] = FrameColumn(field, categories, for_pandas.get(field.name))
    except (*CONVERSION_ERRORS, KeyError, TypeError, AttributeError):
        return {}
    return found


def _agreed(versions: Sequence[FrameColumn | None], read: pa.Field) -> FrameColumn | None:
    """Return the column that holds the values of all versions.

    If the versions have different types, the column keeps the type that it was `read` with.
    """
    known = [column for column in versions if column is not None]
    if len(known) < len(versions):
        return None
    newest = known[0]
    with suppress(*CONVERSION_ERRORS):
        if all(_is_same(column, newest) for column in known) and _is_stored_as(
            to_stored(pa.nulls(0, newest.field.type)).type, read.type
        ):
            column = newest if newest.categories is None else _with_all_categories(known)
            column.converted(pa.nulls(0, read.type))  # Arrow can't build every type.
            return column
    return FrameColumn(read.with_name(newest.field.name), None, None)


def _is_same(column: FrameColumn, other: FrameColumn) -> bool:
    if column.categories is None or other.categories is None:
        return bool(
            column.field.type == other.field.type and column.field.metadata == other.field.metadata
        )
    kind = column.field.type
    other_kind = other.field.type
    if (
        kind.value_type != other_kind.value_type
        or kind.ordered != other_kind.ordered
        or column.field.metadata != other.field.metadata
    ):
        return False
    return not kind.ordered or bool(column.categories.equals(other.categories))


def _with_all_categories(versions: Sequence[FrameColumn]) -> FrameColumn:
    newest = versions[0]
    categories = _united([column.categories for column in versions])
    index_type = max((column.field.type.index_type for column in versions), key=_capacity)
    if len(categories) > _capacity(index_type):
        index_type = pa.int32()
    kind = pa.dictionary(index_type, newest.field.type.value_type, newest.field.type.ordered)
    return newest._replace(field=newest.field.with_type(kind), categories=categories)


def _is_stored_as(stored: Type, read: Type) -> bool:
    """True if a column was read with its stored type, and not with another, such as a declared one.

    A stored column of nulls matches any type.
    """
    if not types.is_nested(stored):
        return bool(types.is_null(stored) or stored == read)
    if stored.id != read.id or stored.num_fields != read.num_fields:
        return False
    return all(
        _is_stored_as(stored.field(index).type, read.field(index).type)
        for index in range(stored.num_fields)
    )


def _united(arrays: Sequence[pa.Array]) -> pa.Array:
    """Return each value once, in the order in which they first occur."""
    return pc.unique(pa.concat_arrays(arrays))


def _capacity(index_type: Type) -> int:
    return min(integers_of(index_type).stop, 2**31 - 1)
