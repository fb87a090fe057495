"""Restores the topic's columns in the rows of a sink's table, so that `write` can send them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, islice

import pyarrow as pa

from raftlog.clients.connection.errors import ClientError

from .columns import ERROR, OFFSET, PARTITION, TOPIC_PARTITION
from .lake_partitions import BY_DAY, PartitionField, days_of


def as_topic_rows(stream: pa.RecordBatchReader) -> pa.RecordBatchReader:
    """Undo the sink's changes to the columns. Rows from other sources stay as they are.

    This may read the first batch. Reading the result may raise ClientError.
    """
    names = stream.schema.names
    if OFFSET not in names or len(set(names)) < len(names):
        return stream
    return _without_days(_with_partition_column(stream))


def _with_partition_column(stream: pa.RecordBatchReader) -> pa.RecordBatchReader:
    """Restore the name `_partition`, which an Iceberg table can't have.

    Records with keys need this column to stay in their partitions.
    """
    schema = stream.schema
    if PARTITION in schema.names or TOPIC_PARTITION not in schema.names:
        return stream
    renamed = schema.field(TOPIC_PARTITION).with_name(PARTITION)
    schema = schema.set(schema.get_field_index(TOPIC_PARTITION), renamed)
    batches = (pa.record_batch(batch.columns, schema=schema) for batch in stream)
    return pa.RecordBatchReader.from_batches(schema, batches)


def _without_days(stream: pa.RecordBatchReader) -> pa.RecordBatchReader:
    """Drop the columns of days that partition a Delta table.

    A field of the records may have the same name. So a column is dropped only if its values are the
    days of its time column.
    """
    times = [field.name for field in stream.schema if any(test(field.type) for test in BY_DAY)]
    days = [PartitionField(name, is_by_day=True) for name in times]
    days = [day for day in days if day.day_name in times]
    if not days or ERROR in stream.schema.names:  # Only the rows of `read` have that column.
        return stream
    first = list(islice(filter(len, stream), 1))
    days = [day for day in days if all(_has_days(batch, day) for batch in first)]
    day_names = [day.day_name for day in days]
    kept = [field for field in stream.schema if field.name not in day_names]
    fields = [field.with_name(_own_name(field.name, day_names)) for field in kept]
    schema = pa.schema(fields, stream.schema.metadata)

    def batches() -> Iterator[pa.RecordBatch]:
        for batch in chain(first, stream):
            for day in days:
                if not _has_days(batch, day):
                    raise ClientError(
                        f"column {day.day_name}: only the first rows have the day of {day.column}; "
                        "drop the column, or rename it to send it as a field"
                    )
            yield pa.record_batch(batch.drop_columns(day_names).columns, schema=schema)

    return pa.RecordBatchReader.from_batches(schema, batches())


def _has_days(batch: pa.RecordBatch, day: PartitionField) -> bool:
    return bool(days_of(batch[day.day_name]).equals(days_of(batch[day.column])))


def _own_name(column: str, day_names: Sequence[str]) -> str:
    """Remove the underscore that the sink adds to a field with the name of a column of days."""
    is_escaped = column.lower().rstrip("_") in (name.lower().rstrip("_") for name in day_names)
    return column.removesuffix("_") if is_escaped else column
