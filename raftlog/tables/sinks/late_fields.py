"""Gives fields to a young table whose first values were text or bytes, such as one line that was sent to try the topic."""

from __future__ import annotations

from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ..columns import HEADERS, OF_RECORD, distinct
from ..decoding import Decoder
from ..formats.types import UNKNOWN, VALUE
from ..unpacking import RAW
from .layout import Fields, column_of, refusals_of
from .store import Store

WHOLE_VALUE_COLUMN: Final = "_whole_value"  # It keeps the values without fields. A field may need the name `value`.
# A JSON object begins with "{". A value with the id of a schema begins with the byte 0 or 1.
FIRST_BYTES: Final = pa.array([b"{", b"\0", b"\1"])


def may_have_fields(raw: pa.RecordBatch) -> bool:
    """True if a value may be an object or have a schema. It is cheaper than a survey."""
    return bool(pc.is_in(pc.binary_slice(raw["value"], 0, 1), FIRST_BYTES).true_count)


def records_in(rows: pa.Table) -> pa.RecordBatch:
    """Return the values and the headers of rows with the column `value`, as records."""
    given = {"value": rows[VALUE], "headers": rows[HEADERS]}
    columns = [given[field.name].combine_chunks().cast(field.type) if field.name in given else pa.nulls(len(rows), field.type) for field in RAW]
    return pa.record_batch(columns, schema=RAW)


def without_whole(fields: Fields) -> Fields:
    """Return the fields to which those of the records are added."""
    return Fields(pa.struct({WHOLE_VALUE_COLUMN: fields.type[0].type}))


def with_fields(fields: Fields, decoder: Decoder, store: Store, rows: pa.Table) -> pa.Table:
    """Return the rows with the fields of their values. A value that does not fit them stays as it is, in WHOLE_VALUE_COLUMN."""
    decoded, reasons = decoder.decode(records_in(rows))
    names = distinct(fields.type.names, reserved=OF_RECORD)
    columns = {name: column for name, column in zip(names, decoded, strict=True) if column.type != UNKNOWN}
    is_unfit = columns.pop(WHOLE_VALUE_COLUMN).is_valid().to_numpy(zero_copy_only=False, writable=True)
    is_unfit[list(reasons)] = True
    for column in columns.values():
        is_unfit[list(refusals_of(column))] = True
    indexes = np.arange(len(rows))
    whole = rows[VALUE].take(pa.array(indexes, mask=~is_unfit))
    rows = rows.set_column(rows.schema.get_field_index(VALUE), WHOLE_VALUE_COLUMN, whole)
    for name, column in columns.items():
        rows = rows.append_column(store.column_name(name), column_of(column.take(pa.array(indexes, mask=is_unfit))))
    return rows
