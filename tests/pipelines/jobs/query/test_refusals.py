"""What is refused at the start. A refusal creates nothing."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from raftlog import Admin
from raftlog.testing import Cluster
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import BY_MINUTE, COUNT, SLOW, Clicks, Pipeline


@pytest.fixture(scope="module")
def source(cluster: Cluster, admin: Admin) -> Pipeline:
    pipeline = Pipeline(cluster.bootstrap_servers, admin, "clicks").create()
    pipeline.send(*Clicks(0).take(10))
    return pipeline


@pytest.fixture
def clicks(source: Pipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Pipeline]:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pages.csv").write_text("page,title\n/1,One\n")
    yield source
    if source.target in [each.name for each in source.admin.list_topics()]:
        source.admin.delete_topic(source.target)
        pytest.fail("it has created the target")


@pytest.mark.parametrize(
    ("query", "cause"),
    [
        ("select count(*) from clicks", "an aggregate"),
        ("select geomean(ms) from clicks", "an aggregate"),  # This is a macro.
        ("select distinct page from clicks", "DISTINCT"),
        ("select distinct on (page) id from clicks", "DISTINCT"),
        ("select lag(ms) over () from clicks", "OVER"),
        ("select id from clicks limit 5", "LIMIT"),
        ("select id from clicks offset 5", "LIMIT"),
        ("select id from clicks order by id", "ORDER BY"),
        ("select id from clicks using sample 5", "SAMPLE"),
        ("select id from clicks union select ms from clicks", ""),
        ("select id from clicks except select ms from clicks", "EXCEPT"),
        ("select id from clicks union all select 1", "UNION"),
        ("select id from clicks where ms > (select avg(ms) from clicks)", "an aggregate"),
        ("select id from clicks where id in (select ms from clicks)", "with each other"),
        ("with c as (from clicks) select a.id from c a join c b using (page)", "with each other"),
        ("select title from 'pages.csv' left join clicks using (page)", "rows of a file"),
        ("select title from clicks right join 'pages.csv' using (page)", "rows of a file"),
        ("select title from clicks full join 'pages.csv' using (page)", "rows of a file"),
        ("select title from 'pages.csv' semi join clicks using (page)", "rows of a file"),
        ("select title from 'pages.csv' where page in (select page from clicks)", "of a file"),
        ("select title from 'pages.csv' p where exists (from clicks where page = p.page)", ""),
        ("select title from clicks positional join 'pages.csv'", "positional"),
    ],
)
def test_an_answer_that_depends_on_the_steps(clicks: Pipeline, query: str, cause: str) -> None:
    printed = clicks.run(query, status=2)
    assert cause in printed
    assert "would depend on how many records of clicks arrive together" in printed


@pytest.mark.parametrize(
    ("query", "options", "message"),
    [
        ("select id, now() from clicks", (), "would depend on when a step runs"),
        ("select id from clicks where _timestamp > current_date", (), "when a step runs"),
        ("select 1", (), "names no topic"),
        ("from absent", (), "names no topic"),
        ("select absent from clicks", (), "declare it with --types"),
        ("selec id from clicks", (), "syntax error"),
        ("select id from clicks; select id from clicks", (), "one"),
        ("from clicks join 'absent.csv' using (page)", (), "absent.csv"),
        (SLOW, ("--key", "ms"), "no column 'ms' for --key; it has: id, page"),
        ("select 1 window_start from clicks", BY_MINUTE, "rename yours"),
        (COUNT, ("--window", "1ms"), "at least 10ms"),
        (COUNT, ("--window", "soon"), "--window"),
        (COUNT, (*BY_MINUTE, "--memory", "much"), "--memory"),
        (SLOW, ("--follow",), "exclude each other"),
        (SLOW, ("--time-zone", "Mars"), "such as Europe/Berlin"),
        (SLOW, ("--output", "a.csv"), "only for a query that runs once"),
        (SLOW, ("--into", "clicks"), "would read its own rows"),
        (SLOW, ("--into", "a b"), "a b"),
    ],
)
def test_a_mistake(clicks: Pipeline, query: str, options: tuple[str, ...], message: str) -> None:
    assert message in clicks.run(query, *options, status=2)


def test_a_window_needs_a_query_that_keeps_running(clicks: Pipeline) -> None:
    assert "needs --into or --follow" in run_here("sql", "from clicks", *BY_MINUTE, status=2)[1]


def test_a_compacted_source_has_no_windows(pipeline: Pipeline) -> None:
    pipeline.send(*Clicks(0).take(10))
    pipeline.admin.alter_configs("topic", pipeline.source, configs={"cleanup.policy": "compact"})
    assert "is compacted" in pipeline.run(COUNT, *BY_MINUTE, status=2)
    pipeline.run(SLOW)
    pipeline.assert_equal(SLOW)


def test_a_target_must_keep_the_times_of_windows(pipeline: Pipeline) -> None:
    pipeline.send(*Clicks(0).take(10))
    configs = {"message.timestamp.type": "LogAppendTime"}
    pipeline.admin.create_topic(pipeline.target, configs=configs)
    assert "rows need their window's time" in pipeline.run(COUNT, *BY_MINUTE, status=2)
