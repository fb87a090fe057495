"""What a continuous query reads, and what follows it."""

from __future__ import annotations

import json
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from raftlog import Record
from raftlog.pipelines.jobs.query import steps
from tests.in_process import run_here
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import (
    BY_MINUTE,
    BY_PAGE,
    COUNT,
    MINUTE_MS,
    SLOW,
    TEN_MS,
    TOP_PAGES,
    Clicks,
    Pipeline,
    at,
)
from tests.pipelines.tables.lakes import Lake
from tests.pipelines.tables.test_read import write

ALL = "select * from {topic}"
SCHEMAS = {
    "avsc": '{"type": "record", "name": "Click", "fields": '
    '[{"name": "page", "type": "string"}, {"name": "ms", "type": "long"}]}',
    "proto": 'syntax = "proto3"; message Click { string page = 1; int64 ms = 2; }',
}


def once(query: str, *options: str) -> list[judge.Row]:
    printed, _ = run_here("sql", query, "--json", "--timeout", "30", *options)
    return [json.loads(line) for line in printed.splitlines()]


def test_a_star_keeps_keys_headers_times_and_tombstones(pipeline: Pipeline) -> None:
    value = {"id": 1, "user": {"name": "Zoë"}, "tags": ["a"]}
    headers = [("trace", b"\xff"), ("none", None)]
    pipeline.send(
        Record(value, key="k", headers=headers, timestamp_ms=TEN_MS),
        Record(None, key="k", timestamp_ms=TEN_MS + 1),
    )
    pipeline.run(ALL)
    row, tombstone = pipeline.read()
    assert (row.key(), json.loads(row.value()), row.timestamp()[1]) == (b"k", value, TEN_MS)
    assert row.headers()[:2] == headers
    assert (tombstone.key(), tombstone.value()) == (b"k", None)


def test_a_star_gets_a_later_field(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1))
    pipeline.run(ALL)
    pipeline.send(at(0, id=2, coupon="x"))
    pipeline.run(ALL)
    judge.assert_same_rows(pipeline.rows(), [{"id": 1}, {"id": 2, "coupon": "x"}])


def test_unused_fields_may_come_and_change(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1, other=1))
    pipeline.run("select id from {topic}")
    pipeline.send(at(0, id=2, other="text", coupon="x"))
    pipeline.run("select id from {topic}")
    assert sorted(row["id"] for row in pipeline.rows()) == [1, 2]


def test_the_types_fit_the_whole_backlog(pipeline: Pipeline) -> None:
    query = "select sum(ms) n from {topic}"
    pipeline.send(*(at(0, ms=1.5 if number == 37 else 1) for number in range(100)))
    pipeline.run(query, *BY_MINUTE, "--sample", "4")
    assert pipeline.counts() == {"10:00": 100.5}


@pytest.mark.parametrize("kind", SCHEMAS)
def test_a_source_with_a_schema(pipeline: Pipeline, tmp_path: Path, kind: str) -> None:
    (schema := tmp_path / f"click.{kind}").write_text(SCHEMAS[kind])
    query = "select page, sum(ms) n from {topic} group by page"
    rows = pa.table(
        {
            "page": ["/a", "/b", "/a"],
            "ms": [1, 0, 4],
            "_timestamp": [judge.time_of(TEN_MS)] * 3,
        }
    )
    for _ in range(2):
        write(pipeline.source, rows, registry="local", schema=schema)
        pipeline.run(query, *BY_PAGE)
    found = once(f"select page, n from {pipeline.target} order by 1", "--latest", pipeline.target)
    assert found == [{"page": "/a", "n": 10}, {"page": "/b", "n": 0}]


def test_text_stays_text(pipeline: Pipeline) -> None:
    for lines in (["ERROR disk", "INFO fine"], ["ERROR größe", '{"ERROR": 1}']):
        pipeline.send(*lines)
        pipeline.run("select value from {topic} where value like '%ERROR%'")
    found = {each.value().decode() for each in pipeline.read()}
    assert found == {"ERROR disk", "ERROR größe", '{"ERROR": 1}'}


def test_an_empty_source(pipeline: Pipeline) -> None:
    assert "has no records that tell its columns yet" in pipeline.run(SLOW)
    types = ("--types", "id=long,page=string,ms=double")
    pipeline.run(SLOW, *types)
    assert not pipeline.read()
    pipeline.send(*Clicks(0).take(10))
    pipeline.run(SLOW, *types)
    pipeline.assert_equal(SLOW)


def test_it_waits_for_the_first_record(pipeline: Pipeline) -> None:
    unsent = Clicks(0).take(10)

    def is_stopped() -> bool:
        if pipeline.warnings and unsent:
            pipeline.send(*unsent)
            unsent.clear()
        return pipeline.has_caught_up()

    pipeline.follow(SLOW, is_stopped)
    assert "has no records" in pipeline.warnings[0]
    pipeline.assert_equal(SLOW)


@pytest.mark.parametrize(
    ("query", "window_ms"),
    [
        pytest.param(
            "select id, title from {topic} left join 'pages.csv' using (page)",
            None,
            marks=pytest.mark.soak,
        ),
        pytest.param(
            "select id, title from 'pages.parquet' join {topic} using (page)",
            None,
            marks=pytest.mark.soak,
        ),
        ("select id from {topic} where page not in (select page from 'pages.csv')", None),
        (
            "select title, count(id) n from 'pages.parquet' left join {topic} using (page) "
            "group by title",
            MINUTE_MS,
        ),
    ],
)
def test_a_join_with_a_file(
    pipeline: Pipeline,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    query: str,
    window_ms: int | None,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(steps, "STEP_OFFSETS_MAX", 20)
    pages = {"page": ["/1", "/2", "/2", "/9"], "title": ["One", "Two", "Zwei", "Nine"]}
    pq.write_table(pa.table(pages), "pages.parquet")
    Path("pages.csv").write_text("page,title\n/1,One\n/2,Two\n/2,Zwei\n/9,Nine\n")
    pipeline.send(*Clicks(0).take(50))
    pipeline.run(query, *((*BY_MINUTE, "--key", "title") if window_ms else ()))
    pipeline.assert_equal(query, window_ms)


def test_a_window_is_the_time_and_part_of_the_key(pipeline: Pipeline) -> None:
    pipeline.send(at(1 - 1 / MINUTE_MS, page=None), at(1, page="/a"))
    pipeline.run("select page, count(*) n from {topic} group by page", *BY_PAGE)
    assert {each.timestamp()[1]: json.loads(each.key()) for each in pipeline.read()} == {
        TEN_MS: {"window_start": "2026-01-01T10:00:00Z", "page": None},
        TEN_MS + MINUTE_MS: {"window_start": "2026-01-01T10:01:00Z", "page": "/a"},
    }
    configs = pipeline.admin.describe_configs("topic", pipeline.target)
    assert configs["cleanup.policy"].value == "compact"


def test_only_changed_rows_are_written(pipeline: Pipeline) -> None:
    for pages in ("abc", "b"):
        pipeline.send(*(at(0, page=page) for page in pages))
        pipeline.run("select page, count(*) n from {topic} group by page", *BY_PAGE)
    found = sorted((row["page"], row["n"]) for row in pipeline.rows())
    assert found == [("a", 1), ("b", 1), ("b", 2), ("c", 1)]


def test_a_second_query_follows_the_first(pipeline: Pipeline) -> None:
    pipeline.send(at(0, cents=150), at(0, cents=100))
    pipeline.run("select (cents / 100)::decimal(9, 2) euros, _timestamp from {topic}")
    second = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    second.run("select sum(euros) n from {topic}", *BY_MINUTE)
    assert second.counts() == {"10:00": Decimal("2.50")}
    assert once(f"select typeof(n) kind from {second.target}") == [{"kind": "DECIMAL(38,2)"}]


@pytest.mark.long
@pytest.mark.soak_except(lake="iceberg")
def test_an_upserting_sink_follows_it(pipeline: Pipeline, lake: Lake) -> None:
    for records in (Clicks(0).take(110), [at(0, id=0, page="/new", ms=100_000)]):
        pipeline.send(*records)
        pipeline.run(TOP_PAGES, *BY_PAGE)
        lake.sink(pipeline.target, "--upsert")
    assert any(each.value() is None for each in pipeline.read())
    rows = lake.read().select(["window_start", "page", "n", "total", "m"]).to_pylist()
    judge.assert_same_rows(rows, judge.answer(TOP_PAGES, pipeline.read(pipeline.source), MINUTE_MS))


def test_follow_stores_nothing(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEP_OFFSETS_MAX", 20)
    pipeline.send(*Clicks(0).take(60))
    records = pipeline.read(pipeline.source)
    before = pipeline.admin.list_topics(), pipeline.admin.list_groups()
    follow = ("--follow", "--until-end")

    slow = SLOW.format(topic=pipeline.source)
    judge.assert_same_rows(once(slow, *follow), judge.answer(SLOW, records))
    lines = run_here("sql", slow, *follow, "--format", "csv")[0].replace('"', "").splitlines()
    assert lines.count("id,page") == 1
    assert len(lines) == 1 + len(judge.answer(SLOW, records))

    rows = once(COUNT.format(topic=pipeline.source), *follow, *BY_MINUTE)
    latest = {row["window_start"]: row for row in rows}
    judge.assert_same_rows(latest.values(), judge.answer(COUNT, records, MINUTE_MS))
    assert (pipeline.admin.list_topics(), pipeline.admin.list_groups()) == before
