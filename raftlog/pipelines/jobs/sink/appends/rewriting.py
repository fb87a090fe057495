"""Converts the existing rows of a table to the types and names of another layout.

No value is rounded or lost. A column of plain JSON is decoded again from the records that its rows
give back. The cells of any other column are converted as if they were JSON with a declared type.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import types

from raftlog.base.text import exact_json
from raftlog.clients.records.formats.problems import Mismatch
from raftlog.pipelines.tables.columns import HEADERS, KEY, OF_RECORD, RAW_VALUE, distinct
from raftlog.pipelines.tables.decoding import KEPT, Decoder
from raftlog.pipelines.tables.formats.json_values import json_shape
from raftlog.pipelines.tables.formats.misfits import Misfit, name_of
from raftlog.pipelines.tables.formats.places import (
    parts_of,
    simple_types,
    type_at,
    with_simple_types,
)
from raftlog.pipelines.tables.formats.respelling import respeller
from raftlog.pipelines.tables.formats.shapes import NO_SKIPS, Skips, converter
from raftlog.pipelines.tables.formats.types import JSON, MIXED, UNKNOWN, Type, is_number, stored
from raftlog.pipelines.tables.rows import json_values
from raftlog.pipelines.tables.unpacking import RAW

from ..stored_values import kept_bytes, records_of, with_column
from ..stores.layout import Fields, Layout, column_of, column_type


class ColumnChange(NamedTuple):
    """A column whose rows must be written again. Its types are those of the reader."""

    old_name: str
    name: str
    old: Type
    new: Type

    def __str__(self) -> str:
        if self.name != self.old_name:
            return f"the column {self.old_name} becomes {self.name}"
        if types.is_struct(self.old) and types.is_struct(self.new):
            return f"a field of the column {self.name} changes"
        return f"the column {self.name} becomes {name_of(self.new)}"

    def named(self, name_in_table: Callable[[str], str]) -> ColumnChange:
        """Return this change with the names that the table has for its columns."""
        return self._replace(old_name=name_in_table(self.old_name), name=name_in_table(self.name))


def changed_partition_column(old: Layout, new: Layout) -> str | None:
    """Return a partition column that `new` would change, or None. Such a change is not allowed."""
    partition_columns = {field.column for field in new.partition_by}
    changed = (change.old_name for change in changes_between(old, new))
    return next((name for name in changed if name in partition_columns), None)


def changes_between(old: Layout, new: Layout) -> list[ColumnChange]:
    """Return the columns that need a rewrite to get from one layout to the other.

    Fields are paired by position: new ones follow the old ones, and a renamed one keeps its place.
    """
    names = [distinct(each.values.type.names, reserved=OF_RECORD) for each in (old, new)]
    pairs = zip(*names, old.values.type, new.values.type, strict=False)
    changes = [
        ColumnChange(old_name, name, before.type, after.type)
        for old_name, name, before, after in pairs
    ]
    # An UNKNOWN field has no column yet.
    changes = [change for change in changes if change.old != UNKNOWN]
    changes.append(ColumnChange(KEY, KEY, old.key_type, new.key_type))
    return [
        change
        for change in changes
        if change.name != change.old_name or _differs(change.old, change.new)
    ]


def _differs(old: Type, new: Type) -> bool:
    """True if the table stores values of these types differently."""
    if old == new:
        return False
    if _is_same_container(old, new):
        return any(
            old_name != name or _differs(before, after)
            for old_name, name, before, after in _parts(old, new)
        )
    if old == UNKNOWN:
        return bool(column_type(new) != column_type(old))
    return column_type(old) != column_type(new) or JSON in (old, new)


def _is_same_container(old: Type, new: Type) -> bool:
    if types.is_map(old) and types.is_map(new):
        return bool(column_type(old.key_type) == column_type(new.key_type))
    return bool(types.is_nested(old) and old.id == new.id)


def _parts(old: Type, new: Type) -> Iterator[ColumnChange]:
    """Pair the fields or the items of two nested types by position. A pair may be unchanged."""
    for (old_name, before), (name, after) in zip(
        parts_of(old).items(), parts_of(new).items(), strict=False
    ):
        yield ColumnChange(old_name, name, before, after)


class Rewrite:
    """Converts rows from one layout to another. The columns of other programs stay."""

    def __init__(
        self,
        old: Layout,
        new: Layout,
        name_in_table: Callable[[str], str],
        decoder_for: Callable[[Fields, Skips], Decoder],
    ) -> None:
        names = distinct(old.values.type.names, reserved=OF_RECORD)
        fields = dict(zip(names, old.values.type, strict=True))
        self._fields = {
            each.name: (name_in_table(name), each.type) for name, each in fields.items()
        }
        self._converted: list[ColumnChange] = []
        self._decoded: dict[str, ColumnChange] = {}
        self.changes = changes_between(old, new)
        for change in self.changes:
            field = fields[change.old_name].name if change.old_name in fields else None
            if field is not None and change.name == change.old_name and _is_plain(old, new, field):
                self._decoded[field] = change.named(name_in_table)
            else:
                self._converted.append(change.named(name_in_table))
        self._decoder_for = cache(
            lambda kind, skips: decoder_for(new.values._replace(type=kind), skips)
        )
        self._type = new.values.type

    @property
    def columns(self) -> list[str]:
        """The columns that decide whether the rows fit."""
        changed = [change.old_name for change in self.changes]
        return [*changed, RAW_VALUE, HEADERS] if changed else []

    def __call__(self, rows: pa.Table) -> pa.Table:
        """Raises ValueError with the reason if a value does not fit."""
        present = {field: at for field, at in self._fields.items() if at[0] in rows.schema.names}
        if changed := {field: present[field] for field in self._decoded if field in present}:
            rows = self._decoded_again(rows, changed, present)
        return _retyped_rows(self._converted, rows)

    def _decoded_again(
        self,
        rows: pa.Table,
        changed: Mapping[str, tuple[str, Type]],
        fields: Mapping[str, tuple[str, Type]],
    ) -> pa.Table:
        kind = pa.struct({field: type_at(self._type, (field,)) for field in changed})
        decoder = self._decoder_for(kind, Skips(outer=True))
        columns, reasons = decoder.decode(records_in(records_of(rows, changed), rows))
        for reason in reasons.values():
            if reason is not KEPT:
                field = reason.place[0] if isinstance(reason, Misfit) else next(iter(changed))
                raise _unfit(self._decoded[field], f"it {reason}")

        # The other columns may still need the bytes that a row has.
        kept = records_in(kept_bytes(rows), rows)
        _, other_reasons = self._decoder_for(self._type, NO_SKIPS).decode(kept)
        needs_bytes = np.isin(np.arange(len(rows)), [*reasons, *other_reasons])
        records = records_of(rows.filter(needs_bytes), fields)
        rows = with_column(
            rows,
            RAW_VALUE,
            pc.replace_with_mask(pa.nulls(len(rows), pa.binary()), needs_bytes, records),
        )
        for (name, _), column in zip(changed.values(), columns, strict=True):
            rows = with_column(rows, name, column_of(column))
        return rows


def _is_plain(old: Layout, new: Layout, field: str) -> bool:
    """True if a changed column has the values of plain JSON, and they must be decoded again."""
    kind = type_at(old.values.type, (field,))
    if kind == pa.int64() and is_number(type_at(new.values.type, (field,))):
        return False  # A cast has the same result, and large tables mostly need this change.
    is_of_schema = type_at(old.values.of_schemas, (field,)) != UNKNOWN
    leaves = (each for _, each in simple_types(kind))
    has_own_forms = any(types.is_temporal(each) or each == pa.binary() for each in leaves)
    return old.keeps_bytes and not is_of_schema and not has_own_forms


def records_in(values: pa.Array, rows: pa.Table) -> pa.RecordBatch:
    """Return records with these values, and with the rows' headers, which may name schemas."""
    known = {"value": values}
    if HEADERS in rows.schema.names:
        known["headers"] = rows[HEADERS].combine_chunks()
    columns = [known.get(each.name, pa.nulls(len(rows))).cast(each.type) for each in RAW]
    return pa.record_batch(columns, schema=RAW)


def _unfit(change: ColumnChange, problem: object) -> ValueError:
    return ValueError(
        f"the column {change.old_name} can't become {name_of(change.new)}, "
        f"because of a row in the table: {problem}"
    )


def _retyped_rows(changes: Sequence[ColumnChange], rows: pa.Table) -> pa.Table:
    for change in changes:
        if change.old_name in rows.schema.names:
            try:
                column = _retyped(rows[change.old_name].combine_chunks(), change.old, change.new)
            except (ValueError, OverflowError) as problem:
                raise _unfit(change, problem) from None
            rows = rows.set_column(
                rows.schema.get_field_index(change.old_name), change.name, column
            )
    return rows


def _retyped(array: pa.Array, old: Type, new: Type) -> pa.Array:
    if not _differs(old, new):
        return array
    if types.is_list(new) and not types.is_list(old) and old not in (JSON, UNKNOWN):
        # Each value becomes a list with one item, as when Protobuf makes a field repeated.
        offsets = pa.array(np.concatenate(([0], np.cumsum(array.is_valid()))), pa.int32())
        items = _retyped(array.drop_null(), old, new.value_type)
        return pa.ListArray.from_arrays(offsets, items, mask=array.is_null())
    if not _is_same_container(old, new):
        return _converted(array, old, new)
    if types.is_struct(old):
        fields = pa.table(array.flatten(), array.type.names)
        fields = _retyped_rows(list(_parts(old, new)), fields)
        columns = [column.combine_chunks() for column in fields.columns]
        return pa.StructArray.from_arrays(columns, fields.schema.names, mask=array.is_null())
    array = pa.concat_arrays([array])  # Arrow takes no mask for a slice.
    if types.is_map(old):
        items = _retyped(array.items, old.item_type, new.item_type)
        return pa.MapArray.from_arrays(array.offsets, array.keys, items, mask=array.is_null())
    items = _retyped(array.values, old.value_type, new.value_type)
    return pa.ListArray.from_arrays(array.offsets, items, mask=array.is_null())


def _converted(array: pa.Array, old: Type, new: Type) -> pa.Array:
    """Convert the values as if they were JSON in records, and the type were declared."""
    if old == pa.int64() and new == pa.float64():
        # Large tables mostly need this change. The cast refuses integers above 2**53.
        with suppress(pa.ArrowInvalid):
            return array.cast(new)
    if old == pa.bool_() and is_number(new):
        array = array.cast(pa.int64())
    elif types.is_temporal(array.type) and is_number(new):  # Avro stores a time as this number.
        array = array.cast(old).view(pa.int32() if types.is_date(old) else pa.int64())
    elif types.is_nested(old) or old == JSON:
        with_json = with_simple_types(old, lambda each: each if each == JSON else column_type(each))
        array = array.cast(with_json)
    convert = converter(json_shape(new), new, frozenset({()}))
    json_type = pa.string() if new in (pa.string(), MIXED) else UNKNOWN
    values = exact_json.loads(exact_json.dumps(json_values(array, json_type)))
    values = respeller(pa.list_(new), frozenset({()}))(values)
    try:
        converted = [None if value is None else convert(value) for value in values]
    except Mismatch as problem:
        raise ValueError(str(problem)) from None
    return column_of(pa.array(converted, stored(new)))
