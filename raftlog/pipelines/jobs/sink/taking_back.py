"""Takes back the rows whose records a failover, a restore or a truncation has removed.

Such a row may be the only copy of its record. So it is first added to the table of bad records, as
JSON. In a lake, a crash before the second commit can leave it there twice. All functions raise
ClientError and Overtaken.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import pyarrow as pa

from raftlog.base.text.display import counted
from raftlog.clients.connection.errors import ClientError
from raftlog.pipelines.jobs.runtime.retries import is_transient
from raftlog.pipelines.tables.columns import ERROR, HEADERS, RAW_VALUE, TOMBSTONE
from raftlog.pipelines.tables.scan import Offsets

from .bad_records.errors_table import REPLACED
from .bad_records.rows import ERRORS
from .output import Output
from .stores.store import BUFFER_BYTES, IDENTITY, TOPIC_ID, joined

COMPARED_OFFSETS_MAX: Final = 200_000  # At a time, to limit the memory.
TAKEN_BACK: Final = f"the topic has lost this record; {RAW_VALUE} has its row as JSON"


def first_replaced(output: Output, partition: int, end: int) -> int | None:
    """Return the offset after the last row before `end` that has the timestamp of its record.

    Return None unless a later row has another timestamp, which proves a replacement.
    """
    cursor = output.cursor
    left = range(cursor.starts().get(partition, end), end)
    is_replaced = False
    last = left.start - 1
    while left and last < left.start:
        window = {partition: left[-COMPARED_OFFSETS_MAX:]}
        left = left[:-COMPARED_OFFSETS_MAX]
        times_ms = {
            offset: time_ms
            for raw, _ in cursor.scanner.chunks(window)
            for offset, time_ms in zip(
                raw["offset"].to_pylist(), raw["timestamp_ms"].to_pylist(), strict=True
            )
        }
        rows = [each for each in _times_us(output, window) if each[0] in times_ms]
        last = max((at for at, time_us in rows if time_us == times_ms[at] * 1000), default=last)
        is_replaced |= any(at > last for at, _ in rows)
    return last + 1 if is_replaced else None


def _times_us(output: Output, offsets: Offsets) -> Iterator[tuple[int, int]]:
    """Yield the offsets and timestamps of these rows, unless the user has dropped a column."""
    for rows in output.store.tables(IDENTITY):
        if rows.num_columns == len(IDENTITY):
            _, found, times = rows.filter(output.store.are_at(offsets, rows)).drop_null().columns
            yield from zip(found.to_pylist(), times.cast(pa.int64()).to_pylist(), strict=True)


def save_rows(output: Output, offsets: Offsets) -> int:
    """Copy the rows at these offsets to the table of bad records, and return their number."""
    shared = {
        HEADERS: [],
        TOMBSTONE: False,
        ERROR: TAKEN_BACK,
        TOPIC_ID: REPLACED + output.cursor.topic_id,
    }
    parts = (
        pa.Table.from_pylist(
            [shared | dict(zip((*IDENTITY, RAW_VALUE), row, strict=True)) for row in rows], ERRORS
        )
        for rows in output.store.rows_at(offsets)
    )
    before = output.bad_count
    for rows in joined(parts, BUFFER_BYTES) if any(offsets.values()) else ():
        output.commit_bad(rows)
    if count := output.bad_count - before:
        output.warn(f"{output.errors.place} keeps {counted(count, 'row')} that the topic has lost")
    return count


def take_back(output: Output, offsets: Offsets) -> str | None:
    """Move these rows, and commit the cursor's position with that. Or return why they stay."""
    if output.store.has_other_topic_at(offsets):
        return "rows of an earlier topic have the same offsets"
    try:
        with output.store.transaction():
            if save_rows(output, offsets):
                output.store.remove_at(output.state(), offsets)
    except ClientError as error:  # The table may allow no deletes, for example.
        if is_transient(error):
            raise
        output.errors.load(output.cursor.topic_id)
        return str(error)
    return None
