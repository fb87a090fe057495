"""What a job reports, even while each look at its cluster is slow."""

from __future__ import annotations

import math
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.jobs.runtime import runner
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.standby import LOOK_INTERVAL_S, SESSION_S
from raftlog.pipelines.jobs.runtime.work import WorkReport

pytestmark = pytest.mark.failover

TASK = Mock(sessions=(), destination=None, origin=None, query=None)


def test_slow_polls_do_not_silence_a_job(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 0.0
    monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: now_s, time=lambda: 0))
    monkeypatch.setattr(runner, "StatusWriter", Mock())
    monkeypatch.setattr("raftlog.pipelines.jobs.runtime.gap_memory.stored_status", lambda *_: None)
    logged: list[str] = []
    worker = runner._Worker(Mock(open=Mock(side_effect=OSError("down"))), print, "down")
    worker.stop()
    reporter = runner.Reporter(
        Job("a", "sink", {}), Mock(), Mock(refusal=None), logged.append, TASK
    )
    for _ in range(10):
        now_s += SESSION_S + 1  # `Election.poll` waits for the cluster.
        for _ in range(int(LOOK_INTERVAL_S / runner.POLL_S)):
            reporter.tick(worker)
            now_s += runner.POLL_S
    assert logged


def test_a_status_has_the_alerts_of_the_work() -> None:
    worker = runner.Observed()
    worker.note(
        WorkReport(notes=("a note",), problems=(Problem(Cause.NOT_COPIED, "t", "act now"),))
    )
    reporter = runner.Reporter(Job("a", "sink", {}), Mock(), None, print, TASK)
    status = reporter.status(worker)
    assert (status.warnings, status.alerts) == (("a note", "act now"), ("act now",))


def test_an_error_does_not_reveal_a_string_of_the_query() -> None:
    task = Mock(
        sessions=(), destination=None, origin=None, query="select id + 'pepper', 'x' from t"
    )
    reporter = runner.Reporter(Job("a", "sql", {}), Mock(), None, print, task)
    worker = runner.Observed()
    worker.note(
        WorkReport(failure=Problem(Cause.ERROR, detail="Could not convert 'pepper' or 'n/a'"))
    )
    assert reporter.status(worker).last_error == "Could not convert '***' or 'n/a'"


def test_progress_does_not_clear_a_series_of_crashes() -> None:
    worker = runner.Observed()
    worker.crash = Problem(Cause.CRASHED, detail="killed")
    worker.note(WorkReport(lag_records=0))
    assert worker.look()[0] == "running"
    worker.probation_end_s = math.inf
    assert worker.look()[:2] == ("retrying", "killed")
