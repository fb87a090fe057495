"""The target of windows is read as a table, and a step costs only as much as has changed."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest

import raftlog
from raftlog import Record
from raftlog.clients.connection.errors import InvalidArgument
from raftlog.pipelines.jobs.query import window_rows, windows
from raftlog.pipelines.jobs.query.checks import problems_of
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.row_records import RowRecords
from raftlog.pipelines.jobs.query.source import Source
from raftlog.pipelines.jobs.runtime.work import PossibleLoss
from raftlog.pipelines.tables.client import TableClient
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import BY_MINUTE, COUNT, KEEPING, MINUTE_MS, Pipeline, at
from tests.pipelines.jobs.sink import sink_runs
from tests.pipelines.tables.lakes import Lake


def write_two_versions(pipeline: Pipeline) -> None:
    for _ in range(2):
        pipeline.send(at(0, id=1))
        pipeline.run(COUNT, *BY_MINUTE)


def total(pipeline: Pipeline, topic: str, *options: str) -> int:
    text = f"select sum(n)::int n from {topic}"
    return json.loads(run_here("sql", text, "--json", "-b", pipeline.servers, *options)[0])["n"]


def follow(pipeline: Pipeline, query: str, bursts: list[list[Record]], **options: Any) -> None:
    """Send each burst when the running query has committed the one before."""

    def is_stopped() -> bool:
        if not pipeline.has_caught_up():
            return False
        if not bursts:
            return True
        pipeline.send(*bursts.pop(0))
        return False

    pipeline.send(*bursts.pop(0))
    pipeline.follow(query, is_stopped, window_ms=MINUTE_MS, **options)


def row_counts(patch: pytest.MonkeyPatch, kind: type, name: str) -> list[int]:
    """Note how many rows each call of a method gets."""
    counts = []
    method = getattr(kind, name)

    def counting(self: object, rows: Any, *others: Any, **named: Any) -> Any:
        counts.append(len(rows))
        return method(self, rows, *others, **named)

    patch.setattr(kind, name, counting)
    return counts


@pytest.mark.parametrize("is_compacted", [True, False])
def test_readers_get_the_latest_rows(pipeline: Pipeline, is_compacted: bool) -> None:
    if not is_compacted:
        pipeline.admin.create_topic(pipeline.target, partitions=5, configs=KEEPING)
    write_two_versions(pipeline)

    assert total(pipeline, pipeline.target) == 2
    assert total(pipeline, pipeline.target, "--all-versions") == 3
    for options, counts in (({}, [2]), ({"latest": False}, [1, 2])):
        rows = raftlog.read(pipeline.target, bootstrap_servers=pipeline.servers, **options)
        assert rows.read_all()["n"].to_pylist() == counts


@pytest.mark.parametrize(("policy", "expected"), [("compact", 12), ("delete", 13)])
def test_rows_of_an_earlier_release_are_recognised_but_not_a_plain_copy(
    pipeline: Pipeline, policy: str, expected: int
) -> None:
    pipeline.admin.create_topic(pipeline.target, partitions=3, configs={"cleanup.policy": policy})
    step = {"raftlog.step": "1"}
    versions = [Record({"n": n}, key="a", partition=0, headers=step) for n in (1, 2)]
    last = Record({"n": 10}, key="b", partition=2, headers=step | {"raftlog.window": "0:0"})
    pipeline.admin.produce(pipeline.target, [*versions, last])

    assert total(pipeline, pipeline.target) == expected


@pytest.mark.parametrize("options", [(), ("--window", "1w")], ids=["copy", "window"])
def test_a_query_reads_all_versions_only_on_request(
    pipeline: Pipeline, options: tuple[str, ...]
) -> None:
    pipeline.admin.create_topic(pipeline.target, partitions=2, configs=KEEPING)
    write_two_versions(pipeline)
    chained = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    query = "select sum(n) n from {topic}" if options else "select n from {topic}"
    assert f"give --latest {pipeline.target}" in chained.run(query, *options, status=2)
    with TableClient(pipeline.servers) as client:
        assert chained.target not in client.topic_names()
        with pytest.raises(InvalidArgument, match="each version"):
            problems_of(client, Options(text=f"from {chained.source}", target=chained.target))

    chained.run(query, *options, "--all-versions")
    assert total(pipeline, chained.target) == 3
    # Now it is like a query that an earlier release has run.
    assert "choose another target" in chained.run(query, *options, status=2)
    chained.run(query, *options, "--all-versions")
    assert total(pipeline, chained.target) == 3

    chained.target += "_latest"
    chained.run(query, "--latest", chained.source)
    assert total(pipeline, chained.target) == 2


def test_a_sink_appends_no_versions(pipeline: Pipeline, lake: Lake) -> None:
    write_two_versions(pipeline)
    assert "--upsert" in lake.refusal(pipeline.target, status=2)
    lake.sink(pipeline.target, "--upsert")
    assert lake.column() == [2]

    chained = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    chained.run("select * from {topic}", "--all-versions")
    history = Lake(lake.form, lake.path.with_name("history"))
    history.sink(chained.target)
    assert sorted(history.column()) == [1, 2]


def test_jobs_refuse_versions_that_arrive_after_their_start(
    pipeline: Pipeline, cluster: Cluster, tmp_path: Path
) -> None:
    pipeline.admin.alter_configs("topic", pipeline.source, configs={"cleanup.policy": "compact"})
    pipeline.send(Record({"n": 1}, key="plain", partition=0))
    version = Record({"n": 2}, key="a", partition=1, headers={"raftlog.window": ""})
    lake = Lake("delta", tmp_path / "table")
    with pytest.raises(InvalidArgument, match="each version"):
        sink_runs.follow(cluster, pipeline.source, lake, lambda: pipeline.send(version))
    assert lake.column() == [1]

    # The first partition's record hides the version from the check at the start.
    with pytest.raises(InvalidArgument, match="each version"):
        pipeline.follow("select n from {topic}", lambda: False, until_end=True)
    assert 2 not in [row["n"] for row in pipeline.rows()]


def test_only_changed_rows_are_encoded(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    encoded = row_counts(monkeypatch, RowRecords, "of_window")
    query = (
        "select id, count(*) n, null::int nothing, 'nan'::double nan, [dict] nested, "
        "map([id], [1.5]) pairs, interval 1 day span, 'a'::enum('a') choice "
        "from (select id, struct_pack(j := to_json(id)) dict from {topic}) "
        "group by id, dict having n < 3"
    )
    ids = [range(300), [7], [7]]
    follow(pipeline, query, [[at(0, id=n) for n in each] for each in ids], key=("id",))

    assert encoded == [300, 1, 0]
    assert total(pipeline, pipeline.target) == 299


@pytest.mark.parametrize("ms", [1, 2])
def test_a_second_row_with_the_key_of_an_unchanged_one_stops_the_query(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, ms: int
) -> None:
    monkeypatch.setattr(window_rows, "COMPARED_ROWS_MIN", 1)
    bursts = [[at(0, id=1, ms=1)], [at(0, id=1, ms=ms)]]
    with pytest.raises(PossibleLoss, match="the same key"):
        follow(pipeline, "select id, ms from {topic}", bursts, key=("id",))


def test_late_and_early_records_do_not_evict_the_open_window(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(windows, "CACHE_BYTES", 0)
    decoded = row_counts(monkeypatch, Source, "decode")
    early = Record({"id": 1}, timestamp_ms=int(time.time() * 1000) + 30 * MINUTE_MS)
    late = [at(minute, id=1) for minute in range(3)]
    follow(pipeline, COUNT, [[at(9, id=1)] * 100, [*late, early], [at(9, id=1)]])

    assert sum(decoded) == total(pipeline, pipeline.target) == 105


def test_records_that_are_set_aside_do_not_expire(pipeline: Pipeline) -> None:
    pipeline.send(at(0, day="never"))
    pipeline.run("select day::date as day from {topic}", status=1)

    with TableClient(pipeline.servers) as client:
        assert client.topic_configs(pipeline.errors)["retention.ms"] == "-1"
