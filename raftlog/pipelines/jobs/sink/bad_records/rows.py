"""The rows of the table of bad records, and a summary of their reasons."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from raftlog.pipelines.tables.columns import (
    ERROR,
    HEADERS,
    OFFSET,
    PARTITION,
    RAW_KEY,
    RAW_VALUE,
    TIMESTAMP,
    UNDECODED,
)
from raftlog.pipelines.tables.table import NO_TIME
from raftlog.pipelines.tables.unpacking import RAW

from ..stores.store import TOPIC_ID
from .stored_reasons import have_odd_times

ERRORS: Final = pa.schema(
    [
        *UNDECODED,
        (ERROR, pa.string()),
        (RAW_KEY, pa.binary()),
        (RAW_VALUE, pa.binary()),
        (TOPIC_ID, pa.string()),
    ]
)
# The maximum number of reasons that are reported for one commit.
REASONS_MAX: Final = 5
# Matches quoted strings and numbers. Reasons that differ only in these count as one.
VALUES: Final = r"""'[^']*['…]|"[^"]*["…]|-?\b[0-9][0-9.eE+-]*"""


# A report keeps the names in a reason, which PostgreSQL quotes too, and the size of a type.
NAME_OR_VALUE: Final = re.compile(
    rf"""((?:column|constraint|relation|table|index|domain) "[^"]*"|[a-z]\([0-9, ]+\))|"""
    rf"""(?<!\w)(?:{VALUES})"""
)


class Reason(NamedTuple):
    """Why some records are bad, with the partition and offset of the first one."""

    record_count: int
    partition: int
    offset: int
    text: str


def bad_rows(rows: pa.RecordBatch, raw: pa.RecordBatch, topic_id: str) -> pa.RecordBatch:
    """Return the rows with an error, with the bytes of their records."""
    columns = [
        *rows.select([*UNDECODED.names, ERROR]).columns,
        raw["key"],
        raw["value"],
        pa.repeat(topic_id, len(raw)),
    ]
    return pa.record_batch(columns, schema=ERRORS).filter(rows[ERROR].is_valid())


def records_of(bad: pa.Table) -> pa.RecordBatch:
    """Return the original records of these rows of bad records.

    A record with a timestamp outside the years 1 to 9999 is left out. Its row has a null timestamp,
    so it would seem to fit, and a repair would add it without its timestamp.
    """
    bad = bad.filter(pc.invert(have_odd_times(bad[ERROR])))
    times_ms = pc.divide(bad[TIMESTAMP].cast(pa.int64()), 1000).fill_null(NO_TIME)
    columns = [bad[PARTITION], bad[OFFSET], times_ms, bad[RAW_KEY], bad[RAW_VALUE], bad[HEADERS]]
    return pa.record_batch(
        [
            column.cast(field.type).combine_chunks()
            for column, field in zip(columns, RAW, strict=True)
        ],
        schema=RAW,
    )


def with_errors(rows: pa.RecordBatch, reasons: Mapping[int, str]) -> pa.RecordBatch:
    """Set the error of each row in `reasons`, unless the row already has one."""
    if not reasons:
        return rows
    errors = [error or reasons.get(row) for row, error in enumerate(rows[ERROR].to_pylist())]
    return rows.set_column(rows.schema.get_field_index(ERROR), ERROR, pa.array(errors, pa.string()))


def reasons_of(bad: pa.Table) -> list[Reason]:
    """Return the most frequent reasons of rows with an error."""
    if not len(bad):
        return []
    patterns = (
        pc.replace_substring_regex(bad[ERROR], VALUES, "").combine_chunks().dictionary_encode()
    )
    _, firsts, counts = np.unique(patterns.indices, return_index=True, return_counts=True)
    chosen = np.argsort(-counts, kind="stable")[:REASONS_MAX]
    examples = bad.select([PARTITION, OFFSET, ERROR]).take(firsts[chosen]).to_pylist()
    return [
        Reason(int(count), row[PARTITION], row[OFFSET], row[ERROR])
        for count, row in zip(counts[chosen], examples, strict=True)
    ]


def without_values(reason: str) -> str:
    """Return a reason for a report, whose readers may have no right to the record."""
    return NAME_OR_VALUE.sub(lambda found: found[1] or "…", reason)
