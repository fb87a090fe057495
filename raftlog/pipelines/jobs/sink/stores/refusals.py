"""Refuses existing tables that belong to another topic, or were created with other options."""

from __future__ import annotations

from raftlog.clients.connection.errors import ClientError, InvalidArgument
from raftlog.pipelines.tables.lake_partitions import PartitionField

from .layout import Layout
from .store import Store


def refuse_other_tables(main: Store, errors: Store, topic: str) -> None:
    """Raise ClientError unless the loaded tables belong to each other and to this topic."""
    state = main.state
    errors_state = errors.state
    if state is not None and state.layout == Layout():
        raise ClientError(f"{main.place} has the bad records of another table; choose another name")
    if errors_state is not None and errors_state.layout != Layout():
        raise ClientError(
            f"{main.place} needs {errors.place} for bad records, "
            "but that is another sink's table; choose another name"
        )
    if state is None and errors_state is not None:
        raise ClientError(
            f"{errors.place} has the bad records of an earlier table "
            f"{main.place}; delete it, or choose another name"
        )
    if state is not None and state.topic_name not in (None, topic):
        raise ClientError(
            f"{main.place} has the records of the topic {state.topic_name}, "
            f"not {topic}; choose a new table"
        )


def refuse_other_mode(place: str, layout: Layout, *, upserts: bool) -> None:
    """Raise InvalidArgument unless the table was created with the same `--upsert`."""
    has_upserts = layout.changes is not None and layout.changes.is_upsert
    if has_upserts != upserts:
        made, fix = ("with", "add it") if has_upserts else ("without", "leave it out")
        raise InvalidArgument(f"{place} was created {made} --upsert; {fix}, or fill a new table")


def refuse_other_partitions(
    place: str, layout: Layout, partition_by: tuple[PartitionField, ...]
) -> None:
    """Raise InvalidArgument if `--partition-by` is given, and differs from the table's."""
    if partition_by not in ((), layout.partition_by):
        fields = " and ".join(map(str, layout.partition_by))
        made = f"is partitioned by {fields}" if fields else "was created without partitions"
        raise InvalidArgument(
            f"{place} {made}; --partition-by can't change an existing table, "
            "so leave it out or fill a new one"
        )
