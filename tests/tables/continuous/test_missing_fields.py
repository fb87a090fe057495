"""A query warns if a field that it names stops arriving."""

from __future__ import annotations

from raftlog import Record
from raftlog.jobs.runtime.work import WorkReport
from raftlog.pipeline.problems import Cause
from tests.tables.continuous.runs import Pipeline, at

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
    assert problem.figures == figures

    adapted = "select coalesce(sale.eur, 2 * sale.amount) as paid from {topic}"
    assert WARNING not in pipeline.run(adapted, "--accept-change")


def test_a_view_warns(pipeline: Pipeline) -> None:
    names = ["amount"] * 20 + ["eur"] * 20
    pipeline.send(*(Record({name: 1}, key=f"k{n}", partition=0) for n, name in enumerate(names)))
    said = pipeline.run("select sum(amount) total from {topic}", "--latest", pipeline.source)
    assert f"amount {WARNING}" in said
