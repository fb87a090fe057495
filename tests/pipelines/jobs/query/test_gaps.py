"""A result that is wrong although its fields arrive has a gap, and the advice repairs it."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftlog import Record
from raftlog.clients.records.captured.definitions import Definition, Snapshot
from raftlog.ops.doctor.checks.gap_fixes import gap_fixes, gap_sentences
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.jobs.query import steps
from raftlog.pipelines.jobs.query.options import Options
from raftlog.pipelines.jobs.query.query import Query
from raftlog.pipelines.jobs.runtime.work import WorkReport
from raftlog.pipelines.tables.sql.captured.queries import OtherAnswer
from tests.in_process import run_here
from tests.pipelines.jobs.query import judge
from tests.pipelines.jobs.query.runs import BY_MINUTE, COUNT, TEN_MS, Pipeline, at


def follow(
    pipeline: Pipeline, query: str, phases: list[list[Record]], **options: Any
) -> tuple[Problem, ...]:
    """Send each phase when the query has judged the last one, and return the final problems."""
    checks: list[object] = []
    reports: list[WorkReport] = []
    pause_after = steps.ContinuousQuery._pause_after

    def check_and_send(running: steps.ContinuousQuery, began_s: float) -> None:
        pause_after(running, began_s)
        if not pipeline.has_caught_up():
            return
        if phases:
            pipeline.send(*phases.pop(0))
        else:
            checks.append(len(reports))

    pipeline.send(*phases.pop(0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(steps.ContinuousQuery, "_pause_after", check_and_send)
        patch.setattr(steps, "PAUSE_S", 0.02)
        pipeline.follow(
            query, lambda: bool(checks) and checks[0] != len(reports), reports.append, **options
        )
    return reports[-1].problems


def clicks(page: str, count: int = 64) -> list[Record]:
    return [at(0, page=page)] * count


@pytest.mark.parametrize(
    ("query", "window_ms"),
    [
        ("select team from {topic} join TEAMS using (page)", None),
        ("select team from {topic} left join TEAMS using (page)", None),
        ("select page from {topic} where page = '/shop'", None),
        ("select count(*) n from {topic} join TEAMS using (page)", 60_000),
    ],
)
def test_a_query_that_stops_matching_has_no_gap(
    pipeline: Pipeline, tmp_path: Path, query: str, window_ms: int | None
) -> None:
    (teams := tmp_path / "teams.csv").write_text("page,team\n/shop,sales\n")
    pages = ["/", "/shop", "/", "/"]
    query = query.replace("TEAMS", f"'{teams}'")
    assert not follow(pipeline, query, list(map(clicks, pages)), window_ms=window_ms)
    assert pipeline.read()


def use_captured(text: str, captured: Sequence[str], **options: Any) -> None:
    query = Query(Options(text=text, target="out", **options), ["a", "b"], warn=lambda _: None)
    table = Definition(
        capture="shop",
        schema="s",
        table="t",
        columns=(),
        snapshot=Snapshot(number=1),
        time_zone="Asia/Tokyo",
    )
    with closing(query):
        query.use_definitions(dict.fromkeys(captured, table))


@pytest.mark.parametrize("window_ms", [60_000, 86_400_000])
def test_the_advice_for_another_zone_works(pipeline: Pipeline, window_ms: int) -> None:
    text = "select max(_timestamp::date) newest from {topic}"
    with pytest.raises(OtherAnswer, match="give --time-zone UTC") as refusal:
        use_captured(text.format(topic="a"), "a", window_ms=window_ms)
    advice = str(refusal.value)
    pipeline.send(at(0, id=1))
    words = (text, f"--window={window_ms}ms")
    pipeline.run(*words)
    needs_target = "and a new target" in advice
    assert needs_target != ("--time-zone Asia/Tokyo --accept-change" in advice)
    pipeline.run(*words, "--time-zone=Asia/Tokyo", "--accept-change", status=int(needs_target))


@pytest.mark.parametrize("earlier_count", [0, 60])
def test_a_field_that_only_some_producers_rename(pipeline: Pipeline, earlier_count: int) -> None:
    pipeline.send(*[at(0, amount=1)] * earlier_count, *[at(0, amount=1), at(0, eur=1)] * 30)
    pipeline.run("select amount from {topic}")
    offsets = [each.figures["offset"] for each in job_of(pipeline).problems]
    assert offsets == ([61] if earlier_count else [])


def test_rows_keep_their_gap_after_a_lookup_is_corrected(pipeline: Pipeline) -> None:
    table = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_teams").create(1)
    table.send(*(Record({"team": "a"}, key=f"/{n}") for n in range(30)), Record("{", key="/0"))
    query = f"select team from {{topic}} c join {table.source} t on c.page = t._key"
    pipeline.send(at(0, page="/0"))
    pipeline.run(query, "--latest", table.source, status=1)
    table.send(Record({"team": "b"}, key="/0"))
    pipeline.run(query, "--latest", table.source)
    (gap,) = job_of(pipeline).problems
    assert (gap.code, gap.figures["offset"]) == (Cause.NO_MATCH, 0)


def job_of(pipeline: Pipeline) -> JobStatus:
    (job,) = (each for each in pipeline.admin.list_jobs() if each.name == pipeline.target)
    return job


def run_advice(pipeline: Pipeline, command: str, *options: str) -> str:
    return run_here(*shlex.split(command)[1:], *options, "-b", pipeline.servers)[0]


def test_a_table_whose_keys_stop_has_a_gap_that_the_advice_repairs(pipeline: Pipeline) -> None:
    query = "select sum(qty)::int total from {topic}"
    latest = ("--latest", pipeline.source)
    pipeline.send(*(Record({"sku": n, "qty": 1}, key=str(n), partition=0) for n in range(25)))
    pipeline.send(*(Record({"sku": n, "qty": 2}, partition=0) for n in range(25)))
    pipeline.run(query, *latest)
    job = job_of(pipeline)
    (gap,) = job.problems
    assert (gap.code, gap.figures["field"], gap.figures["offset"]) == ("field-missing", "_key", 25)

    (table,) = re.findall(r"read (\(.*\)) in the query", " ".join(gap_sentences(job, gap)))
    pipeline.run(query.format(topic=table.replace("FIELD", "sku")), *latest, "--accept-change")
    assert judge.latest_rows_in(pipeline.read()) == [{"total": 50}]
    run_advice(pipeline, list(gap_fixes(job, gap))[-1].command, "--yes")
    assert not job_of(pipeline).problems


def test_windows_of_1970_stay_a_gap_that_the_advice_repairs(pipeline: Pipeline) -> None:
    for time_ms in (TEN_MS, TEN_MS // 1000, TEN_MS):
        pipeline.send(*[Record({"id": 1}, timestamp_ms=time_ms, partition=0)] * 2)
        pipeline.run(COUNT, *BY_MINUTE)
    job = job_of(pipeline)
    (gap,) = job.problems
    assert (gap.code, gap.figures["records"], gap.figures["offset"]) == (
        Cause.TIME_IN_SECONDS,
        2,
        2,
    )

    run_advice(pipeline, next(gap_fixes(job, gap)).command, "--until-end")
    corrected = Pipeline(pipeline.servers, pipeline.admin, f"{pipeline.source}_ms")
    corrected.run(COUNT, *BY_MINUTE)
    assert corrected.counts() == {"10:00": 6}


def test_the_advice_brings_each_bad_record_back_once(
    pipeline: Pipeline, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    query = "select count(id) n from {topic}"
    pipeline.send(*[at(0, id=1)] * 30)
    pipeline.run(query, *BY_MINUTE)
    for total in (32, 34):
        pipeline.send(*[Record("id=2", timestamp_ms=TEN_MS, partition=1)] * 2)
        pipeline.run(query, *BY_MINUTE, status=1)
        job = job_of(pipeline)
        (problem,) = job.problems
        assert "it is not JSON" in problem.detail
        described = run_advice(pipeline, f"raftlog jobs describe {job.name}")
        show, save, send, dismiss = re.findall(r"\n  (raftlog .*?) +#", described)
        assert "it is not JSON" in run_advice(pipeline, show)

        consume, count, file = re.split(r" \| tail -n | > ", save)
        lines = run_advice(pipeline, consume).splitlines()[-int(count) :]
        corrected = (json.dumps(json.loads(line) | {"value": '{"id": 2}'}) for line in lines)
        Path(file).write_text("\n".join(corrected))
        run_advice(pipeline, send)
        run_advice(pipeline, dismiss, "--yes")
        pipeline.run(query, *BY_MINUTE)
        assert pipeline.counts() == {"10:00": total}
