"""A query is changed in place with --accept-change."""

from __future__ import annotations

from pathlib import Path

import pytest
from deltalake import DeltaTable

from raftlog import Record
from raftlog.pipelines.jobs.query.target import Target
from raftlog.pipelines.jobs.runtime.work import Stopped
from tests.in_process import run_here
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import BY_MINUTE, BY_PAGE, COUNT, MINUTE_MS, Pipeline, at

CHANGE = "--accept-change"
TOTAL = "select sum(ms) n from {topic}"


def test_whole_windows_are_computed_again_and_older_ones_stay(pipeline: Pipeline) -> None:
    pipeline.send(*(at(minute, ms=10) for minute in (0, 0, 1, 1, 2, 3, 3)))
    pipeline.run(f"{COUNT} having n > 1", *BY_MINUTE)
    pipeline.admin.delete_records({(pipeline.source, 0): 3})
    pipeline.send(at(3, ms=10))
    assert CHANGE in pipeline.run(TOTAL, *BY_MINUTE, status=1)
    said = pipeline.run(TOTAL, *BY_MINUTE, CHANGE)
    assert "the change begins with the window 2026-01-01T10:02" in said
    assert pipeline.counts() == {"10:00": 2, "10:01": 2, "10:02": 10, "10:03": 30}
    assert "change" not in pipeline.run(TOTAL, *BY_MINUTE, CHANGE)


def test_a_part_of_a_window_gets_no_rows(pipeline: Pipeline) -> None:
    pipeline.send(*(at(minute, ms=10) for minute in (0, 0.5, 1, 1, 1)))
    pipeline.run(f"{COUNT} having n > 2", *BY_MINUTE)
    pipeline.admin.delete_records({(pipeline.source, 0): 1})
    pipeline.run(TOTAL, *BY_MINUTE, CHANGE)
    assert pipeline.counts() == {"10:01": 30}


def test_a_filter_continues_at_its_offsets(pipeline: Pipeline) -> None:
    pipeline.send(at(0, id=1, ms=5))
    pipeline.run("select id from {topic}")
    pipeline.send(at(0, id=2, ms=6))
    assert "-0 at offset 1" in pipeline.run("select id, ms from {topic}", CHANGE)
    judge.assert_same_rows(pipeline.rows(), [{"id": 1}, {"id": 2, "ms": 6}])


@pytest.mark.parametrize("commit_count", [1, 2])
def test_an_interrupted_change_is_finished(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, commit_count: int
) -> None:
    monkeypatch.setattr("raftlog.pipelines.jobs.query.redo.WINDOWS_MAX", 1)
    pipeline.send(*(at(minute, minute, ms=10) for minute in range(3)))
    pipeline.run(COUNT, *BY_MINUTE)
    commits = [Target.commit] * commit_count

    def commit(*arguments) -> None:
        if not commits:
            raise Stopped
        commits.pop()(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Target, "commit", commit)
        pipeline.follow(TOTAL, lambda: False, window_ms=MINUTE_MS, accepts_change=True)
    assert pipeline.counts()["10:02"] == 1
    pipeline.run(TOTAL, *BY_MINUTE)
    pipeline.assert_equal(TOTAL, MINUTE_MS)
    assert len(pipeline.read()) == 6


def test_the_advised_key_replaces_the_old_keys(pipeline: Pipeline) -> None:
    query = "select page, count(*) n from {topic} group by page"
    pipeline.send(at(0, page="a"))
    pipeline.run(query, *BY_MINUTE)
    pipeline.send(at(0, page="b"))
    assert "--key" in pipeline.run(query, *BY_MINUTE, status=1)
    pipeline.run(query, *BY_PAGE, CHANGE)
    pipeline.assert_equal(query, MINUTE_MS)


def test_old_records_are_set_aside_and_taken_back(pipeline: Pipeline) -> None:
    pipeline.send(at(0, code="7"), at(0, code="x"))
    pipeline.run(COUNT, *BY_MINUTE)
    pipeline.run("select sum(code::int) n from {topic}", *BY_MINUTE, CHANGE, status=1)
    assert pipeline.counts() == {"10:00": 7}
    assert len(pipeline.reasons()) == 1
    pipeline.run(COUNT, *BY_MINUTE, CHANGE)
    assert pipeline.counts() == {"10:00": 2}


def test_other_windows_and_sources_need_another_target(pipeline: Pipeline) -> None:
    other = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_b").create()
    pipeline.send(at(0, ms=1))
    pipeline.run(COUNT, "--window", "1d")
    for query, *options in (
        (COUNT, *BY_MINUTE),
        (COUNT, "--window", "1d", "--time-zone", "Asia/Tokyo"),
        (COUNT.format(topic=other.source), "--window", "1d"),
        ("select ms from {topic}",),
    ):
        assert "can't be changed in place" in pipeline.run(query, *options, CHANGE, status=1)


def test_a_query_of_an_earlier_release_is_started_once_first(pipeline: Pipeline) -> None:
    pipeline.send(at(0, ms=5))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftlog.pipelines.jobs.query.target.layout_of", lambda *_: None)
        pipeline.run(COUNT, *BY_MINUTE)
    assert "once as it was" in pipeline.run(TOTAL, *BY_MINUTE, CHANGE, status=1)
    pipeline.run(COUNT, *BY_MINUTE)
    pipeline.run(TOTAL, *BY_MINUTE, CHANGE)
    assert pipeline.counts() == {"10:00": 5}


def test_a_view_is_computed_again(pipeline: Pipeline) -> None:
    pipeline.send(*(Record({"page": page, "ms": 5}, key=page) for page in "aab"))
    table = ("--latest", pipeline.source)
    pipeline.run(COUNT, *table)
    query = "select page, sum(ms) n from {topic} group by page"
    assert CHANGE in pipeline.run(query, *table, "--key", "page", status=1)
    pipeline.run(query, *table, "--key", "page", CHANGE)
    assert "change" not in pipeline.run(query, *table, "--key", "page")
    rows = judge.latest_rows_in(pipeline.read())
    judge.assert_same_rows(rows, [{"page": "a", "n": 5}, {"page": "b", "n": 5}])
    assert "as a table" in pipeline.run("select ms from {topic}", CHANGE, status=1)


def test_a_sink_follows_new_columns_and_keys(pipeline: Pipeline, tmp_path: Path) -> None:
    sink = ("sink", pipeline.target, "--delta", str(tmp_path / "t"), "--upsert", "--until-end")
    pipeline.send(at(0, page="a"), at(1, page="a"), at(1, page="b"))
    pipeline.run(COUNT, *BY_MINUTE)
    run_here(*sink, "-b", pipeline.servers)
    pipeline.admin.delete_records({(pipeline.source, 0): 1})
    pipeline.run("select page, count(*) n from {topic} group by page", *BY_PAGE, CHANGE)
    run_here(*sink, "-b", pipeline.servers)
    rows = DeltaTable(tmp_path / "t").to_pyarrow_table(engine="datafusion").to_pylist()
    assert sorted((row["page"] or "", row["n"]) for row in rows) == [("", 1), ("a", 1), ("b", 1)]


def test_a_view_gains_and_loses_a_table(pipeline: Pipeline) -> None:
    """The offsets of the table that sorts first have the facts."""
    other = Pipeline(pipeline.servers, pipeline.admin, f"a_{pipeline.source}").create(1)
    other.send(Record({"factor": 3}, key="a"))
    pipeline.send(Record({"ms": 5}, key="a"))
    joined = (f"select sum(ms * factor) n from {{topic}}, {other.source}", "--latest", other.source)
    for arguments, total in (((TOTAL,), 5), (joined, 15), ((TOTAL,), 5)):
        pipeline.run(*arguments, "--latest", pipeline.source, CHANGE)
        pipeline.run(*arguments, "--latest", pipeline.source)
        assert judge.latest_rows_in(pipeline.read()) == [{"n": total}]
