"""Adds fields to a young table whose first values were text or bytes.

A single test line in a topic must not make its table a table of text for ever. The column `value`
has the exact bytes of each record, so the rows can be decoded again without the topic:

1. `ColumnChoice` surveys the committed rows and the new records, and chooses the fields.
2. One rewrite replaces `value` with these fields and `_whole_value`.

No value is lost: a row either gets all its fields, or keeps its value in `_whole_value`. It can't
become a bad record instead, because no commit covers both tables.
"""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.pipelines.tables.columns import OF_RECORD, RAW_VALUE, distinct
from raftlog.pipelines.tables.decoding import KEPT, Decoder
from raftlog.pipelines.tables.formats.types import UNKNOWN, VALUE
from raftlog.pipelines.tables.origin import has_header

from ..stored_values import with_column
from ..stores.layout import Fields, Layout, column_of, refusals_of
from ..stores.store import Store
from .rewriting import records_in

# The column for values that do not fit the fields. It is not named `value`, because a field may
# have that name.
WHOLE_VALUE_COLUMN: Final = "_whole_value"
# A JSON object begins with "{" or white space. The id of a schema begins with the byte 0 or 1.
FIRST_BYTES: Final = pa.array([b"{", b" ", b"\t", b"\r", b"\n", b"\0", b"\1"])
OBJECT_START: Final = r'^\s*\{\s*"'


def may_have_fields(raw: pa.RecordBatch) -> bool:
    """True if a value may be an object or have a schema. It is cheaper than a survey."""
    first_bytes = pc.binary_slice(raw["value"], 0, 1)
    return bool(pc.is_in(first_bytes, FIRST_BYTES).true_count or has_header(raw, "value").any())


def seem_to_be_objects(raw: pa.RecordBatch) -> bool:
    """True if most values begin like a JSON object."""
    return bool(2 * pc.match_substring_regex(raw["value"], OBJECT_START).true_count > len(raw))


def seem_to_have_schemas(raw: pa.RecordBatch) -> bool:
    """True if most values begin with a zero byte, or name a schema in a header.

    A schema id begins with that byte, and text never does.
    """
    has_prefix = pc.starts_with(raw["value"], "\0").fill_null(False)
    return bool(2 * (np.asarray(has_prefix) | has_header(raw, "value")).sum() > len(raw))


def records_with_values(rows: pa.Table) -> pa.RecordBatch:
    """Turn rows with the column `value` back into records."""
    return records_in(rows[VALUE].combine_chunks(), rows)


def whole_value_as_field(fields: Fields) -> Fields:
    """Return the one field `_whole_value`, with the type of `value`. The new fields follow it."""
    return Fields(
        pa.struct({WHOLE_VALUE_COLUMN: fields.type.field(0).type}), summary=fields.summary
    )


def with_fields(layout: Layout, decoder: Decoder, store: Store, rows: pa.Table) -> pa.Table:
    """Return the rows with the fields of their values.

    A value that does not fit them stays as it is, in WHOLE_VALUE_COLUMN.
    """
    records = records_with_values(rows)
    decoded, reasons = decoder.decode(records)
    names = distinct(layout.values.type.names, reserved=OF_RECORD)
    columns = {
        name: column for name, column in zip(names, decoded, strict=True) if column.type != UNKNOWN
    }
    # A value stays whole if it has a field with the name of that column, if it does not fit the
    # fields, or if the table can't store one of them.
    own_field = columns.pop(WHOLE_VALUE_COLUMN)
    is_unfit = own_field.is_valid().to_numpy(zero_copy_only=False, writable=True)
    is_unfit[[row for row, reason in reasons.items() if reason is not KEPT]] = True
    for column in columns.values():
        is_unfit[list(refusals_of(column))] = True
    indexes = np.arange(len(rows))  # A masked index takes a null.
    whole = rows[VALUE].take(pa.array(indexes, mask=~is_unfit))
    rows = rows.set_column(rows.schema.get_field_index(VALUE), WHOLE_VALUE_COLUMN, whole)
    for name, column in columns.items():
        fitting = column.take(pa.array(indexes, mask=is_unfit))
        rows = rows.append_column(store.column_name(name), column_of(fitting))
    if layout.keeps_bytes:
        is_exact = is_unfit | ~np.isin(indexes, list(reasons))
        rows = with_column(rows, RAW_VALUE, records["value"].take(pa.array(indexes, mask=is_exact)))
    return rows
