"""The rows that COPY sends to PostgreSQL, as Arrow tables: first the fields, then the sink's own
columns.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import repeat
from typing import Any, Final

import numpy as np
import pyarrow as pa

from raftlog.pipelines.tables.changes.change import Change
from raftlog.pipelines.tables.changes.kinds import TIMESTAMPTZ
from raftlog.pipelines.tables.changes.layout import EVENT_US, OP, UNAVAILABLE, ChangeLayout
from raftlog.pipelines.tables.changes.whole_rows import WholeRows
from raftlog.pipelines.tables.columns import KEY, OFFSET, PARTITION, RAW_VALUE, TIMESTAMP
from raftlog.pipelines.tables.table import NO_TIME

from .text import Unfit, hex_of, quoted_item, sql_type, texts_of

OWN_COLUMNS: Final = {
    PARTITION: "integer",
    OFFSET: "bigint",
    TIMESTAMP: TIMESTAMPTZ,
    KEY: "text",
    UNAVAILABLE: "text[]",
}


def wanted_columns(layout: ChangeLayout) -> dict[str, str]:
    """Return the SQL types of the columns that the sink writes, in the order of its rows."""
    columns = {column.name: sql_type(column.kind) for column in layout.columns}
    columns |= OWN_COLUMNS | ({EVENT_US: "bigint"} if layout.is_upsert else {OP: "text"})
    return columns | ({RAW_VALUE: "bytea"} if layout.keeps_bytes else {})


def rows_of_changes(
    changes: Sequence[Change], layout: ChangeLayout, types: Mapping[str, str]
) -> pa.Table:
    """Return a row for each change. `types` are those of the table's columns. Raises Unfit."""
    rows = [change.row for change in changes]
    names = {column.field: column.name for column in layout.columns}
    unavailable = [
        f"{{{','.join(quoted_item(names.get(field, field)) for field in each.lacking)}}}"
        if each.unavailable or each.misfits
        else None
        for each in changes
    ]
    columns = [
        *_texts(lambda field: list(map(dict.get, rows, repeat(field))), layout, types),
        pa.array([each.partition for each in changes], pa.int32()),
        pa.array([each.offset for each in changes], pa.int64()),
        _timestamps(np.array([each.timestamp_ms for each in changes], np.int64)),
        pa.array([each.key for each in changes], pa.string()),
        pa.array(unavailable, pa.string()),
        pa.array([each.event_us for each in changes], pa.int64())
        if layout.is_upsert
        else pa.array([each.op for each in changes], pa.string()),
    ]
    if layout.keeps_bytes:
        columns.append(pa.array([hex_of(each.raw_value) for each in changes], pa.string()))
    return pa.table(columns, list(wanted_columns(layout)))


def rows_of_chunk(
    raw: pa.RecordBatch, whole: WholeRows, layout: ChangeLayout, types: Mapping[str, str]
) -> pa.Table:
    """Return what `rows_of_changes` returns for the changes of these records. Raises Unfit."""
    nulls = [None] * len(raw)
    columns = [
        *_texts(lambda field: whole.columns.get(field, nulls), layout, types),
        raw["partition"],
        raw["offset"],
        _timestamps(raw["timestamp_ms"].to_numpy()),
        raw["key"].cast(pa.string()),
        pa.nulls(len(raw), pa.string()),
        pa.array(whole.times_us, pa.int64())
        if layout.is_upsert
        else pa.array(whole.ops, pa.string()),
    ]
    if layout.keeps_bytes:
        columns.append(pa.nulls(len(raw), pa.string()))
    return pa.table(columns, list(wanted_columns(layout)))


def newest_rows(rows: pa.Table) -> pa.Table:
    """Return the last row of each key in each partition. No key may be null.

    As in `NetChanges`, a row has the position of its key's first row. So a trigger sees a parent
    before its child, even if the parent was updated later.
    """
    key_numbers = rows[KEY].combine_chunks().dictionary_encode().indices.to_numpy()
    row_ids = (rows[PARTITION].to_numpy().astype(np.int64) << 32) | key_numbers
    # np.unique finds the first of equal values, so search from the end.
    _, places_from_end = np.unique(row_ids[::-1], return_index=True)
    if len(places_from_end) == len(rows):
        return rows
    last_places = len(rows) - 1 - places_from_end
    _, first_places = np.unique(row_ids, return_index=True)
    return rows.take(last_places[np.argsort(first_places)])


def _texts(
    values_of: Callable[[str], list[Any]], layout: ChangeLayout, types: Mapping[str, str]
) -> list[pa.Array]:
    columns = []
    for field, name, kind, *_ in layout.columns:
        try:
            columns.append(texts_of(values_of(field), kind, types[name]))
        except Unfit as problem:
            raise Unfit(f"the column {name} can't hold the value: {problem}") from None
    return columns


def _timestamps(times_ms: np.ndarray) -> pa.Array:
    return pa.array(times_ms, mask=times_ms == NO_TIME).view(pa.timestamp("ms"))
