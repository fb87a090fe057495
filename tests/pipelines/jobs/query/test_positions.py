"""The target is ahead of the offsets, or the source is not what the query has read."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any

import pyarrow as pa
import pytest
from confluent_kafka import TopicPartition

from raftlog.clients.admin.queries.groups import stable_commits_of
from raftlog.clients.records.text import record_types
from raftlog.pipelines.job_state.gaps import gaps_topic, read_gaps
from raftlog.pipelines.jobs.query import steps
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.position import position_in
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.query.rows_ahead import RowsAhead
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.jobs.runtime.work import Link, Stopped
from raftlog.pipelines.tables.client import TableClient
from tests.pipelines.jobs.query.judge import consumer_of
from tests.pipelines.jobs.query.runs import BY_MINUTE, COUNT, Pipeline, at
from tests.pipelines.jobs.query.test_stops import IDS, ids_in
from tests.waiting import WAIT_S, eventually


def saved_offsets(pipeline: Pipeline) -> Callable[..., None]:
    """Return a function that sets the group back to now, and may edit its metadata."""
    with TableClient(pipeline.servers, timeout_s=WAIT_S) as client:
        commits = stable_commits_of(client.brokers, pipeline.group)

    def set_back(edit: Callable[[str], str] = str) -> None:
        offsets = [
            TopicPartition(*key, each.offset, edit(each.metadata.rstrip("\0")))
            for key, each in commits.items()
        ]
        with closing(consumer_of(pipeline.servers, "read_committed", pipeline.group)) as consumer:
            consumer.committed(offsets, WAIT_S)  # This waits for the end of the last transaction.
            consumer.commit(offsets=offsets, asynchronous=False)

    return set_back


def gaps(pipeline: Pipeline) -> list[str]:
    topic = gaps_topic(Link(pipeline.source, pipeline.target, pipeline.group))
    with TableClient(pipeline.servers, timeout_s=WAIT_S) as client:
        found = read_gaps(client.brokers, topic) if client.brokers.leaders([topic]) else []
    return [each.problem for each in found]


def test_rows_ahead_are_skipped_also_after_a_crash(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    query = "select *, unnest([0, 0]) twin from {topic} where id >= 0"
    pipeline.send(at(0, id=0))
    pipeline.run(query)
    set_back = saved_offsets(pipeline)
    pipeline.send(at(0, id=1), at(0, id=1), at(0, id="bad"), at(0, id=2, later=True))
    pipeline.run(query, status=1)
    set_back()
    pipeline.send(at(0, id=1), at(0, 1, id=3))
    write = Target._write

    def crash(target: Target, rows: Any, *rest: Any) -> None:
        write(target, rows, *rest)
        if rows:
            raise Stopped

    with monkeypatch.context() as patch:
        patch.setattr(steps, "STEP_OFFSETS_MAX", 1)
        patch.setattr(Target, "_write", crash)
        pipeline.follow(query, lambda: False)
    assert "it lacks 1 record" in pipeline.run(query, status=1)
    assert ids_in(pipeline) == sorted([0, 1, 1, 1, 2, 3] * 2)
    assert not gaps(pipeline)
    eventually(pipeline.has_caught_up)


def test_rows_ahead_are_skipped_although_a_type_has_widened(pipeline: Pipeline) -> None:
    query = "select id from {topic}"
    pipeline.send(at(0, id=0))
    pipeline.run(query)
    set_back = saved_offsets(pipeline)
    pipeline.send(at(0, id=10))
    pipeline.run(query)
    set_back()
    pipeline.send(at(0, id=10.5))
    pipeline.run(query)
    assert ids_in(pipeline) == [0, 10, 10.5]


def test_rows_that_do_not_come_again_are_a_gap_until_a_rebuild(pipeline: Pipeline) -> None:
    query = "select id, if(id = 2, random(), 0) chance from {topic}"
    pipeline.send(at(0, id=0))
    pipeline.run(query)
    set_back = saved_offsets(pipeline)
    pipeline.send(at(0, id=1), at(0, id=2))
    pipeline.run(query)
    set_back()
    assert "no record was found for 1 of them" in pipeline.run(query, status=1)
    assert ids_in(pipeline) == [0, 1, 2]
    pipeline.run(query, "--accept-loss")
    assert ids_in(pipeline) == [0, 1, 2, 2]
    assert gaps(pipeline)
    pipeline.admin.delete_topic(pipeline.target)
    pipeline.run(query)
    assert not gaps(pipeline)


def test_lost_offsets_repeat_no_row(pipeline: Pipeline) -> None:
    query = IDS
    pipeline.send(at(0, id=1))
    pipeline.run(query)
    pipeline.send(at(0, id=2))
    pipeline.admin.delete_group(pipeline.group)
    pipeline.run(query, "--accept-loss")
    assert ids_in(pipeline) == [1, 2]
    assert not gaps(pipeline)


@pytest.mark.parametrize(("is_compacted", "count"), [(False, 1), (True, 2)])
def test_a_compacted_target_ends_with_the_newest_row(is_compacted: bool, count: int) -> None:
    rows = [record_types.Record(b"k", value, [], 0, 5, b"") for value in (b"old", b"new")]
    written = pa.record_batch({"key": [b"k"], "value": [b"new"], "timestamp_ms": [5]})
    ahead = RowsAhead(is_compacted=is_compacted)
    assert ahead.match([written], rows, bytes_max=1000) == count - 1
    assert ahead.unwritten(rows) == rows[:count]


@pytest.mark.parametrize("partition", [0, 1])
def test_another_last_record_stops_it(pipeline: Pipeline, partition: int) -> None:
    """The other records before the offset are never read, and may belong to new windows."""
    command = (COUNT, *BY_MINUTE) if partition else (IDS,)
    pipeline.send(at(0, partition, id=1))
    pipeline.run(*command)
    saved_offsets(pipeline)(lambda text: re.sub(r'("last":\[0,|sql 0:)\d+', r"\g<1>7", text))
    assert "an earlier copy of its files" in pipeline.run(*command, status=1)
    pipeline.run(*command, "--accept-loss")
    pipeline.run(*command)
    assert len(gaps(pipeline)) == 1


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select * from t", True),
        ("select * from t where _key like 'a%'", True),
        ("select _key, id is null as _tombstone from t", True),
        ("select * from t where id > 0", False),
        ("select * from t where not _tombstone", False),
        ("select id, _key from t", False),
    ],
)
def test_which_queries_pass_deletes_on(text: str, expected: bool) -> None:
    columns = pa.schema({"id": pa.int64(), "_key": pa.string(), "_tombstone": pa.bool_()})
    columns = columns.append(pa.field("_timestamp", pa.timestamp("ms", "UTC")))
    columns = columns.append(pa.field("_offset", pa.int64()))
    with closing(Query(Options(text=text, target="out"), ["t"], warn=print)) as query:
        query.bind(columns)
        assert query.passes_deletes(columns) == expected


def test_a_run_until_the_end_has_caught_up_although_records_keep_coming(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise an hourly run would stop after a day, as if it had missed deletes."""
    pipeline.send(at(0, id=0))
    pipeline.run("from {topic}")
    pipeline.send(at(0, id=1))
    times_ms = [int(time.time() * 1000)]

    def send(*_: object) -> None:
        times_ms.append(int(time.time() * 1000))
        pipeline.send(at(0, id=2))

    monkeypatch.setattr(Target, "skip_written", send)
    pipeline.run("from {topic}")
    with TableClient(pipeline.servers, timeout_s=WAIT_S) as client:
        position = position_in(stable_commits_of(client.brokers, pipeline.group), pipeline.source)
    assert times_ms[0] <= position.facts.caught_up_ms <= times_ms[1]


def test_a_query_that_no_longer_passes_deletes_forgets_its_time(pipeline: Pipeline) -> None:
    """Otherwise the time would grow old, and look like missed deletes."""
    pipeline.send(at(0, id=0))
    pipeline.run("from {topic}")
    pipeline.run("select id from {topic}", "--accept-change")
    with TableClient(pipeline.servers, timeout_s=WAIT_S) as client:
        position = position_in(stable_commits_of(client.brokers, pipeline.group), pipeline.source)
    assert position.facts.caught_up_ms is None


@pytest.mark.parametrize(("start", "status"), [(1, 0), (2, 1)])
def test_a_first_run_skips_only_records_from_before_its_start(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, start: int, status: int
) -> None:
    def overtake(*_: object) -> None:
        pipeline.send(at(0, id=1))
        pipeline.admin.delete_records({(pipeline.source, 0): start})

    pipeline.send(at(0, id=0))
    monkeypatch.setattr(Target, "skip_written", overtake)
    assert "deleted before they were read" in pipeline.run(IDS, status=status)
