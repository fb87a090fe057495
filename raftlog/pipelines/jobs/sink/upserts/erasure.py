"""Removes deleted values from the old files and the bad records of a copy, even of a quiet one."""

from __future__ import annotations

import pyarrow as pa

from raftlog.clients.admin.queries.configs import TOPIC, visible_configs
from raftlog.clients.records.captured.erasure import PERIOD, period_ms_of
from raftlog.pipelines.tables.columns import OFFSET, PARTITION, TIMESTAMP

from ..bad_records.replaced_records import RecordId
from ..output import Output
from ..stores.store import TOPIC_ID, wall_ms


def erase(output: Output, unresolved: set[RecordId]) -> None:
    """Erase what is due, if the topic has an erasure period. Raises Overtaken."""
    topic = output.cursor.topic.name
    configs = visible_configs(output.cursor.client.brokers, TOPIC, [topic], [PERIOD])
    if (period_ms := period_ms_of(configs[topic])) is None:
        return
    if output.layout.origin is not None:  # Other bad records may be the last copy of their data.
        _remove_bad_records(output, unresolved, due_ms=wall_ms() - period_ms)
    for store in (each for each in (output.store, output.errors) if each.state):
        store.erasure_period_ms = period_ms
        store.tidy(output.warn, is_due=True)


def _remove_bad_records(output: Output, unresolved: set[RecordId], *, due_ms: int) -> None:
    """Remove the bad records from before this time whose rows have since changed or are gone."""
    errors = output.errors
    assert output.store.state is not None
    ends = output.store.state.offsets

    def is_needed(topic_id: str, partition: int, offset: int, time_us: int | None) -> bool:
        is_open = (partition, offset) in unresolved or offset >= ends.get(partition, 0)
        return (is_open and topic_id == output.cursor.topic_id) or (time_us or 0) > due_ms * 1000

    def needed(rows: pa.Table) -> pa.Table:
        columns = rows.select([TOPIC_ID, errors.column_name(PARTITION), OFFSET]).to_pydict()
        times_us = rows[TIMESTAMP].cast(pa.int64()).to_pylist()
        return rows.filter(
            pa.array(map(is_needed, *columns.values(), times_us, strict=True), pa.bool_())
        )

    parts = errors.tables([TOPIC_ID, PARTITION, OFFSET, TIMESTAMP])
    if errors.state and any(len(needed(rows)) < len(rows) for rows in parts):
        with output.writing():
            errors.rewrite(errors.state._replace(topic_id=output.cursor.topic_id), needed)
