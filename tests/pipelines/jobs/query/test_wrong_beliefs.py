"""One thing is not what a query has taken it for: a clock, a record, a topic or a config."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import Any

import pytest

from raftlog import Record
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.clients.records.record_reader.reader import Events
from raftlog.pipelines.jobs.query import window_index
from raftlog.pipelines.jobs.query.grid import Grid
from raftlog.pipelines.jobs.query.window_index import WindowIndex
from raftlog.pipelines.tables.client import TableClient
from raftlog.pipelines.tables.scan import Chunk, Offsets, Scanner, count_of
from tests.pipelines.jobs.query.runs import BY_MINUTE, COUNT, MINUTE_MS, TEN_MS, Pipeline, at


class CountingScanner(Scanner):
    offset_count = 0

    def chunks(self, offsets: Offsets, **limits: Any) -> Iterator[Chunk]:
        self.offset_count += count_of(offsets)
        return super().chunks(offsets, **limits)


@pytest.mark.parametrize("order", ["backwards", "random", "forwards"])
def test_the_index_finds_old_windows_without_reading_all_again(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    monkeypatch.setattr(window_index, "WINDOWS_MAX", 16)
    monkeypatch.setattr(window_index, "GAP_OFFSETS_MAX", 0)
    minutes = list(range(60))
    records = [at(minute, n % 3, n=n) for minute in minutes for n in range(30)]
    pipeline.send(*records, at(5, n=30), Record({"n": 0}, timestamp_ms=1000, partition=1))
    if order == "backwards":
        minutes.reverse()
    elif order == "random":
        Random(1).shuffle(minutes)

    with TableClient(pipeline.servers) as client:
        topic = client.find(pipeline.source)
        with closing(CountingScanner(client.session(), topic, Events())) as scanner:
            index = WindowIndex(client, scanner, Grid(MINUTE_MS))
            covered = 0
            read = 0
            for minute in minutes:
                start_ms = TEN_MS + minute * MINUTE_MS
                scanner.offset_count = 0
                index.cover(topic, start_ms if minute % 20 != 10 else 0)
                covered += scanner.offset_count
                scanner.offset_count = 0
                found = sum(len(raw) for _, raw in index.records([start_ms]))
                assert found == (31 if minute == 5 else 30)
                read += scanner.offset_count
    assert covered == count_of(topic.offsets)
    assert read < 6 * covered  # A period has up to four windows.


def test_any_error_of_a_record_sets_it_aside(pipeline: Pipeline) -> None:
    pipeline.send(at(0, zone="UTC"), at(0, zone="Mars/Olympus"), at(0, zone="CET"))
    pipeline.run("select hour(timezone(zone, _timestamp)) h from {topic}", status=1)
    assert pipeline.rows() == [{"h": 10}, {"h": 11}]
    assert ["Unknown TimeZone" in each for each in pipeline.reasons()] == [True]


@pytest.mark.parametrize(
    ("columns", "row"),
    [
        pytest.param("u.*", {"a": 1, "b": 2}, marks=pytest.mark.soak),
        pytest.param("to_json(u) j", {"j": {"a": 1, "b": 2}}, marks=pytest.mark.soak),
        ("u::varchar t", {"t": "{'a': 1, 'b': 2}"}),
        ("unnest(items) i", {"i": {"a": 1, "b": 2}}),
        ("u.a, items[1].a b, len(items) n", {"a": 1, "b": 1, "n": 1}),
    ],
)
def test_a_later_field_of_an_object_arrives(
    pipeline: Pipeline, columns: str, row: dict[str, Any]
) -> None:
    query = f"select {columns} from {{topic}}"
    pipeline.send(at(0, u={"a": 1}, items=[{"a": 1}]))
    pipeline.run(query)
    pipeline.send(at(1, u={"a": 1, "b": 2}, items=[{"a": 1, "b": 2}]))
    pipeline.run(query)
    assert row in pipeline.rows()


def test_a_topic_of_another_program_is_not_taken_for_bad_records(pipeline: Pipeline) -> None:
    pipeline.send(at(0, n=1))
    pipeline.admin.create_topic(pipeline.errors)
    pipeline.admin.produce(pipeline.errors, ["payment failed"])
    printed = pipeline.run("select n from {topic}", status=2)
    assert "has records of another program" in printed
    assert "delete" not in printed
    assert "would read its own" in pipeline.run(f"select * from {pipeline.errors}", status=2)


def test_a_source_that_becomes_compacted_stops_a_running_query(pipeline: Pipeline) -> None:
    pipeline.send(at(1, n=1))
    changed: list[bool] = []

    def is_stopped() -> bool:
        if not changed and pipeline.has_caught_up():
            changed.append(True)
            pipeline.admin.alter_configs(
                "topic", pipeline.source, configs={"cleanup.policy": "compact"}
            )
            pipeline.send(Record({"n": 2}, key="late", timestamp_ms=TEN_MS))
        return bool(changed) and pipeline.has_caught_up()

    with pytest.raises(InvalidArgument, match="is compacted"):
        pipeline.follow(COUNT, is_stopped, window_ms=MINUTE_MS)


def test_a_target_that_has_lost_its_newest_rows_stops_the_query(pipeline: Pipeline) -> None:
    for minute in range(2):
        pipeline.send(at(minute, n=1))
        pipeline.run(COUNT, *BY_MINUTE)
    first = min(pipeline.read(), key=lambda each: each.key())
    pipeline.admin.delete_topic(pipeline.target)
    pipeline.admin.create_topic(pipeline.target, configs={"cleanup.policy": "compact"})
    kept = Record(first.value(), key=first.key(), headers=first.headers(), timestamp_ms=TEN_MS)
    pipeline.admin.produce(pipeline.target, [kept])

    assert "has lost its newest rows" in pipeline.run(COUNT, *BY_MINUTE, status=1)
    assert "continuing" in pipeline.run(COUNT, *BY_MINUTE, "--accept-loss")
    assert "lost" not in pipeline.run(COUNT, *BY_MINUTE)


def test_rows_that_retention_has_deleted_are_no_loss(pipeline: Pipeline) -> None:
    query = "select n from {topic}"
    pipeline.send(at(0, n=1))
    pipeline.run(query)
    pipeline.read()
    pipeline.admin.delete_records(pipeline.target, before_offset="latest")
    pipeline.send(at(0, n=2))
    pipeline.run(query)
    assert pipeline.rows() == [{"n": 2}]
