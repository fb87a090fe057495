"""Compares a target with DuckDB's answer. It shares no code with what it checks."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import duckdb
import pyarrow as pa
from confluent_kafka import Consumer, Message, TopicPartition

from tests.waiting import WAIT_S, eventually

Row = dict[str, Any]


def consumer_of(servers: str, isolation: str, group: str = "judge") -> Consumer:
    return Consumer(
        {
            "bootstrap.servers": servers,
            "group.id": group,
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "fetch.wait.max.ms": 5,
            "isolation.level": isolation,
        }
    )


def read(servers: str, topic: str) -> list[Message]:
    """Return the committed records, once the transactions that have begun are over."""
    with closing(consumer_of(servers, "read_uncommitted")) as consumer:
        numbers = consumer.list_topics(topic, WAIT_S).topics[topic].partitions
        partitions = [TopicPartition(topic, number) for number in numbers]
        bounds = {
            each.partition: consumer.get_watermark_offsets(each, WAIT_S) for each in partitions
        }
    found = []
    unread = {number: end for number, (start, end) in bounds.items() if start < end}
    with closing(consumer_of(servers, "read_committed")) as consumer:

        def is_read() -> bool:
            while unread and (message := consumer.poll(0.1)) is not None:
                if message.error() is None:
                    found.append(message)
                elif message.offset() >= unread.get(message.partition(), 0):
                    unread.pop(message.partition(), None)
            return not unread

        consumer.list_topics(topic, WAIT_S)
        consumer.assign([TopicPartition(topic, number, bounds[number][0]) for number in unread])
        eventually(is_read, f"the end of {topic}")
    return sorted(found, key=lambda each: (each.partition(), each.offset()))


def rows_in(messages: Iterable[Message]) -> list[Row]:
    return [json.loads(each.value()) for each in messages]


def latest_rows_in(messages: Iterable[Message]) -> list[Row]:
    latest = {each.key(): each for each in messages}
    return rows_in(each for each in latest.values() if each.value() is not None)


def answer(query: str, records: Sequence[Message], window_ms: int | None = None) -> list[Row]:
    """Return the rows of the ordinary query. It names the topic of these JSON records `{topic}`."""
    if not records:
        return []
    rows = [
        json.loads(each.value())
        | {
            "_partition": each.partition(),
            "_offset": each.offset(),
            "_timestamp": time_of(each.timestamp()[1]),
        }
        for each in records
    ]
    table = pa.Table.from_struct_array(pa.array(rows))
    windows = defaultdict(list)
    for index, each in enumerate(records):
        windows[each.timestamp()[1] // window_ms * window_ms if window_ms else 0].append(index)
    found = []
    with duckdb.connect(config={"threads": 1}) as database:
        database.execute("set TimeZone = 'UTC'")
        for start_ms, indexes in windows.items():
            database.register("records", table.take(indexes))
            result = database.sql(query.format(topic="records")).to_arrow_table().to_pylist()
            start = {"window_start": time_of(start_ms)} if window_ms else {}
            found += [start | row for row in result]
    return found


def assert_equal(
    query: str,
    records: Sequence[Message],
    target: Sequence[Message],
    window_ms: int | None = None,
) -> int:
    """Assert that the target has exactly the query's rows, and return their count."""
    rows = latest_rows_in(target) if window_ms else rows_in(target)
    assert_same_rows(rows, answer(query, records, window_ms))
    return len(rows)


def assert_same_rows(found: Iterable[Row], expected: Iterable[Row]) -> None:
    ours, theirs = (Counter(json.dumps(_plain(row)) for row in rows) for rows in (found, expected))
    assert ours == theirs, f"missing: {[*theirs - ours][:5]}, surplus: {[*ours - theirs][:5]}"


def time_of(time_ms: int) -> datetime:
    return datetime.fromtimestamp(time_ms / 1000, UTC)


def _plain(value: Any) -> Any:
    """Return one form for a value of DuckDB and for its JSON."""
    if isinstance(value, Mapping):
        return {name: _plain(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_plain(each) for each in value]
    if isinstance(value, str) and value.endswith("Z") and value[:4].isdigit():
        value = datetime.fromisoformat(value)
    if isinstance(value, datetime):
        return value.astimezone(UTC).isoformat()
    if type(value) in (int, float, Decimal):
        return round(float(value), 6)  # A sum of floats depends on their order.
    return value
