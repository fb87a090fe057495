"""Rules for streams do not bind views, and tables have short names."""

from __future__ import annotations

import pytest

from raftlog.pipelines.jobs.query import view as view_module
from raftlog.pipelines.jobs.query.named_topics import with_full_names
from raftlog.pipelines.jobs.query.options import Options
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import Pipeline, at
from tests.pipelines.jobs.query.test_views import row, running, table_of


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("select 'é', Orders.id from Orders", "select 'é', Orders.id from @ as Orders"),
        ("from public.orders o, users", "from @ o, users"),
        ("from o: orders", "from o: @"),
        ("describe orders", "describe @"),
        ("with orders as (from orders o) from orders", "with orders as (from @ o) from orders"),
        ("with recursive orders as (select 1 union from orders) from orders", None),
    ],
)
def test_short_names(text: str, expected: str | None) -> None:
    full = with_full_names(Options(text=text), ["a.public.orders", "a.public.users", "users"])
    assert full.text.replace('"a.public.orders"', "@").split() == (expected or text).split()


def test_a_short_name_never_switches_silently(pipeline: Pipeline) -> None:
    name = f"{pipeline.source}_t"

    def create(topic: str, n: int) -> None:
        Pipeline(pipeline.servers, pipeline.admin, topic).create(1).send(row(1, n=n))

    query = f"select sum({name}.n) n from {name}"
    create(f"a.public.{name}", 71)
    assert "71" in run_here("sql", query, "--latest-rows", name, "-b", pipeline.servers)[0]
    pipeline.run(query, "--latest-rows", name)
    create(f"b.public.{name}", 2)
    assert "give the full name" in pipeline.run(query, "--latest-rows", name, status=2)
    pipeline.run(query, "--latest-rows", f"a.public.{name}")
    create(name, 3)
    assert "another query" in pipeline.run(query, "--latest-rows", name, status=1)
    assert table_of(pipeline) == {(71,)}


def test_a_view_follows_the_clock(pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(view_module, "CLOCK_S", 0)
    pipeline.send(row(1, n=1))
    query = "select n, epoch_ms(now()) ms from {topic}"
    with running(pipeline, query, key=("n",), latest=(pipeline.source,)) as view:
        view.wait_for(lambda: view.reports[-1].lag_s and len(pipeline.read()) > 1)


def test_a_duplicate_key_needs_no_restart(pipeline: Pipeline) -> None:
    pipeline.send(row(1, who="a", n=1))
    query = "select who, n from {topic}"
    with running(pipeline, query, key=("who",), latest=(pipeline.source,)) as view:
        view.expect(("a", 1))
        pipeline.send(row(2, who="a", n=2), row(3, who="c", n=3))
        view.expect_problem("the same key")
        pipeline.send(row(2, who="b", n=2))
        view.expect(("a", 1), ("b", 2), ("c", 3))
        view.wait_for(lambda: not view.reports[-1].differences)


def test_a_view_over_local_days_needs_a_zone(pipeline: Pipeline) -> None:
    zone = "--time-zone Europe/Berlin"
    pipeline.send(at(0, id=1))
    pipeline.run("select count(*) n from {topic}", "--window=1d", *zone.split())
    days = Pipeline(pipeline.servers, pipeline.admin, pipeline.target)
    words = "select window_start::date d, n from {topic}", "--latest", days.source
    assert zone in days.run(*words, status=2)
    days.run("select sum(n) n from {topic}", "--latest", days.source)
    days.run(*words, "--time-zone", "UTC", "--accept-change")
    assert zone not in days.run(*words, *zone.split(), "--accept-change")
