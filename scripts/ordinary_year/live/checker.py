"""Compares results with DuckDB's over the sent clicks. It shares no code with raftlog.

A row is the tuple of its values. That of a window begins with its start, in milliseconds.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

import duckdb
import pyarrow as pa
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition
from deltalake import DeltaTable

type Rows = Counter[tuple[Any, ...]]

WINDOW_START: Final = "window_start"
WINDOW_MS: Final = 60_000
CLICK: Final = pa.schema(
    {"id": pa.int64(), "page": pa.string(), "ms": pa.int64(), "device": pa.string()}
)


class Answer(NamedTuple):
    columns: list[str]
    rows: Rows

    def without_last_column_in(self, windows_ms: set[int]) -> Answer:
        rows = ((*row[:-1], None) if row[0] in windows_ms else row for row in self.rows.elements())
        return self._replace(rows=Counter(rows))

    def difference(self, found: Iterable[Mapping[str, Any]]) -> str | None:
        """Describe how these rows differ from the answer."""
        rows = Counter(tuple(_value(row, name) for name in self.columns) for row in found)
        if rows == self.rows:
            return None
        lacking = self.rows - rows
        extra = rows - self.rows
        return (
            f"lacks {lacking.total()} rows such as {list(lacking)[:1]}, "
            f"and has {extra.total()} others such as {list(extra)[:1]}"
        )


def _value(row: Mapping[str, Any], name: str) -> Any:
    value = row.get(name)
    if name != WINDOW_START:
        return value
    start = datetime.fromisoformat(value) if isinstance(value, str) else value
    return round(start.timestamp() * 1000)


def answer(query: str, clicks: Sequence[Mapping[str, Any]]) -> Answer:
    with duckdb.connect(config={"threads": 1}) as database:
        return _answer(database, query, clicks)


def answer_by_window(query: str, clicks: Iterable[tuple[int, Mapping[str, Any]]]) -> Answer:
    """Run the query for each window. Each click comes with its time."""
    windows: dict[int, list[Mapping[str, Any]]] = {}
    for time_ms, fields in clicks:
        windows.setdefault(time_ms - time_ms % WINDOW_MS, []).append(fields)
    with duckdb.connect(config={"threads": 1}) as database:
        columns = _answer(database, query, []).columns
        rows = Counter(
            (start_ms, *row)
            for start_ms, window in windows.items()
            for row in _answer(database, query, window).rows.elements()
        )
    return Answer([WINDOW_START, *columns], rows)


def _answer(
    database: duckdb.DuckDBPyConnection, query: str, clicks: Sequence[Mapping[str, Any]]
) -> Answer:
    database.register("clicks", pa.Table.from_pylist(clicks, CLICK))
    result = database.sql(query)
    return Answer(result.columns, Counter(result.fetchall()))


def table_rows(path: Path) -> list[dict[str, Any]]:
    if not DeltaTable.is_deltatable(str(path)):
        return []
    return DeltaTable(path).to_pyarrow_table().to_pylist()


class Topics:
    """Reads the committed records of whole topics, with librdkafka."""

    def __init__(self, settings: Mapping[str, str], *, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._settings = {
            **settings,
            "group.id": "checker",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "isolation.level": "read_committed",
            "fetch.wait.max.ms": 10,
            "log_level": 0,  # It logs an error if it is closed in the middle of a login.
        }

    def rows(self, topic: str) -> list[dict[str, Any]]:
        return [json.loads(record.value()) for record in self.records(topic)]

    def latest_rows(self, topic: str) -> list[dict[str, Any]]:
        values = {record.key(): record.value() for record in self.records(topic)}
        return [json.loads(value) for value in values.values() if value is not None]

    def records(self, topic: str) -> list[Message]:
        records = []
        with contextlib.closing(Consumer(self._settings)) as consumer:
            found = consumer.list_topics(timeout=self._timeout_s).topics.get(topic)
            unread = set(found.partitions if found else ())
            consumer.assign([TopicPartition(topic, number, OFFSET_BEGINNING) for number in unread])
            deadline_s = time.monotonic() + self._timeout_s
            while unread:
                assert time.monotonic() < deadline_s, f"can't read to the end of {topic}"
                if (record := consumer.poll(0.1)) is None:
                    continue
                if (error := record.error()) is None:
                    records.append(record)
                else:
                    assert error.code() == KafkaError._PARTITION_EOF, f"can't read {topic}: {error}"
                    unread.discard(record.partition())
        return records
