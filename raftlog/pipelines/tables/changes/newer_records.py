"""Finds records that were written after a migration or snapshot of which no definition tells yet.

It looks only at headers, so that the check costs the fast path next to nothing.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.clients.records.captured.definitions import SNAPSHOT_HEADER, Definition
from raftlog.clients.records.captured.values import COLUMNS_HEADER


def has_newer_records(raw: pa.RecordBatch, definition: Definition) -> bool:
    """True if one of these records can be applied only with a later definition."""
    for value, _ in _headers(raw, SNAPSHOT_HEADER):
        if value.isdigit() and int(value[:20]) > definition.snapshot.number:
            return True
    if definition.status != "followed":  # No later definition may come.
        return False
    types = {column.field: column.type for column in definition.columns}
    for value, indexes in _headers(raw, COLUMNS_HEADER):
        if _types_in(value) in (types, None):
            continue
        places = (raw[name].take(indexes).to_pylist() for name in ("partition", "offset"))
        checked = definition.checked_offsets
        if any(offset >= checked.get(number, 0) for number, offset in zip(*places, strict=True)):
            return True
    return False


def has_captured_records(raw: pa.RecordBatch) -> bool:
    """True if `raftlog capture` has written one of these records."""
    return any(_headers(raw, COLUMNS_HEADER))


def records_by_columns(raw: pa.RecordBatch) -> Iterator[tuple[dict[str, str], pa.RecordBatch]]:
    """Yield each set of columns that captured records have, with those records."""
    for value, indexes in _headers(raw, COLUMNS_HEADER):
        if columns := _types_in(value):
            yield columns, raw.take(indexes)


def _headers(raw: pa.RecordBatch, name: str) -> Iterator[tuple[bytes, pa.Array]]:
    """Yield each distinct value of a header, with the indexes of its records."""
    pairs = raw["headers"].flatten()
    is_named = pc.equal(pairs.field("key"), name)
    if not is_named.true_count:
        return
    values = pairs.field("value").filter(is_named).dictionary_encode()
    indexes = pc.list_parent_indices(raw["headers"]).filter(is_named)
    for number, value in enumerate(values.dictionary.to_pylist()):
        yield value, indexes.filter(pc.equal(values.indices, number))


def _types_in(header: bytes) -> dict[str, str] | None:
    """Return None for a header that no capture has written."""
    try:
        return msgspec.json.decode(header, type=dict[str, str])
    except msgspec.DecodeError, UnicodeError:
        return None
