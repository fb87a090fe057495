"""A query with --interval leaves new records in its source until the next step is due."""

from __future__ import annotations

import time
from types import SimpleNamespace

import pytest
from raftlog_cli.commands.jobs.tasks import task_of
from raftlog_cli.common_options import Given

from raftlog import Record
from raftlog.pipelines.jobs.query import steps
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.in_process import run_here
from tests.pipelines.jobs.query.runs import Pipeline
from tests.waiting import WAIT_S

HOUR_S = 3600


@pytest.mark.parametrize("is_view", [False, True])
def test_records_wait_as_lag_until_the_interval_is_over(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, is_view: bool
) -> None:
    clock = SimpleNamespace(time=time.time, monotonic=time.monotonic)
    monkeypatch.setattr(steps, "time", clock)
    monkeypatch.setattr(steps, "LOOK_S", 0.01)
    deadline_s = time.monotonic() + WAIT_S
    seen: list[tuple[int | None, int]] = []

    def note(report: WorkReport) -> None:
        assert time.monotonic() < deadline_s, seen
        if not report.is_idle or (seen and report.lag_records == seen[-1][0]):
            return
        seen.append((report.lag_records, len(pipeline.rows())))
        if len(seen) == 1:
            pipeline.send(Record({"id": 2}, key="b"))
        else:
            clock.monotonic = lambda: time.monotonic() + HOUR_S

    pipeline.send(Record({"id": 1}, key="a"))
    view = {"latest": (pipeline.source,), "key": ("id",)} if is_view else {}
    pipeline.follow(
        "select id from {topic}", lambda: len(seen) == 3, note, interval_s=HOUR_S, **view
    )
    assert seen == [(0, 1), (1, 1), (0, 2)]


def test_the_health_of_a_job_knows_its_interval() -> None:
    job = Job("q", "sql", {"sql": ["from a"], "into": ["b"], "interval": ["300"]})
    assert task_of(job, Given("127.0.0.1:1")).interval_s == 300


@pytest.mark.parametrize("options", ["0 --follow", "5", "0 --into b", "nan --into b"])
def test_a_wrong_interval_is_refused(options: str) -> None:
    assert "--interval" in run_here("sql", "from a", "--interval", *options.split(), status=2)[1]
