"""A query has a gap if a field that it names stops arriving."""

from __future__ import annotations

import json

import pytest

from raftlog import Record
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import Pipeline, at

WARNING = "has stopped arriving"


def test_each_run_warns_until_the_query_is_adapted(pipeline: Pipeline) -> None:
    query = "select sale.amount as paid from {topic}"
    pipeline.send(*[at(0, sale={"amount": 1})] * 700)
    assert WARNING not in pipeline.run(query)
    pipeline.send(*[at(1, sale={"eur": 1})] * 1500)
    assert pipeline.run(query).count(WARNING) == 1

    reports: list[WorkReport] = []
    pipeline.follow(query, lambda: False, reports.append, until_end=True)
    (problem,) = reports[-1].problems
    assert (problem.code, problem.subject) == (Cause.FIELD_MISSING, pipeline.source)
    figures = {"field": "sale.amount", "partition": 0, "offset": 700, "new_fields": "sale.eur"}
    assert problem.figures.items() > figures.items()

    adapted = "select coalesce(sale.eur, 2 * sale.amount) as paid from {topic}"
    assert WARNING not in pipeline.run(adapted, "--accept-change")


def test_a_view_warns(pipeline: Pipeline) -> None:
    names = ["amount"] * 20 + ["eur"] * 20
    pipeline.send(*(Record({name: 1}, key=f"k{n}", partition=0) for n, name in enumerate(names)))
    said = pipeline.run("select sum(amount) total from {topic}", "--latest", pipeline.source)
    assert f"amount {WARNING}" in said


PAID = "select amount from {topic} where amount > 0"


def gaps_of(pipeline: Pipeline) -> tuple[Problem, ...]:
    (job,) = (each for each in pipeline.admin.list_jobs() if each.name == pipeline.target)
    assert job.health == ("problem" if job.problems else "idle")
    assert len(job.warnings) == len(job.problems)
    return job.problems


@pytest.mark.parametrize("end", ["dismissal", "repair"])
def test_a_gap_stays_open_after_the_field_has_returned(pipeline: Pipeline, end: str) -> None:
    for field in ("amount", "eur", "amount"):
        pipeline.send(*[at(0, **{field: 1})] * 100)
        pipeline.run(PAID)
    (gap,) = gaps_of(pipeline)
    assert (gap.code, gap.figures["offset"]) == (Cause.FIELD_MISSING, 100)

    if end == "dismissal":
        dismiss = ("jobs", "dismiss-bad-records", pipeline.target, "-b", pipeline.servers)
        assert json.loads(run_here(*dismiss, "--json", "--yes")[0])["gaps"] == 1
        assert not gaps_of(pipeline)
        pipeline.run(PAID)
    else:
        pipeline.admin.delete_topics([pipeline.target])
        pipeline.run("select coalesce(eur, amount) amount from {topic}")
        assert len(pipeline.rows()) == 300
    assert not gaps_of(pipeline)


def test_a_gap_is_found_inside_a_backlog(pipeline: Pipeline) -> None:
    pipeline.send(*[at(0, amount=1)] * 100)
    pipeline.run(PAID)
    for field in ("amount", "eur", "amount"):
        pipeline.send(*[at(0, **{field: 1})] * 49)
    pipeline.run(PAID)
    (gap,) = gaps_of(pipeline)
    assert gap.figures["offset"] == 149
    assert 198 < int(gap.figures["end_offset"]) <= 208


def test_a_warning_of_the_log_is_in_the_report(pipeline: Pipeline) -> None:
    pipeline.send(at(0, amount=None))
    warning = "amount has had no value yet"
    assert warning in pipeline.run("select amount from {topic}")
    (job,) = (each for each in pipeline.admin.list_jobs() if each.name == pipeline.target)
    assert warning in job.warnings[0]
