"""A job's next process continues the delay of the last one. Time and the backlog are simulated."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftlog.pipelines.job_state import waits
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.problems import Cause
from raftlog.pipelines.job_state.reports import JobStatus, Run
from tests.pipelines.job_state.test_verdict_of_jobs import (
    SALES,
    WAITING,
    codes,
    decoded,
    judged,
    report,
    stored,
)

STEP_S = 10


class Job:
    """A sink, or a mirror that knows its own lag. Its reports go through their stored form."""

    def __init__(self, kind: str, patch: pytest.MonkeyPatch) -> None:
        self.kind = kind
        self.now_s = 0
        self.arrivals_s: list[int] = []  # By offset.
        self.offset = 0
        self.last = report()
        clock = SimpleNamespace(time=lambda: self.now_s, monotonic=lambda: self.now_s - 77)
        patch.setattr(waits, "time", clock)
        patch.setattr(waits, "known_offsets", self._known_offsets)
        patch.setattr(waits, "backlogs_of", lambda _, unread, _at: dict.fromkeys(unread, WAITING))
        self.restart()

    def _known_offsets(self, _brokers: Any, keys: Any, which: int, **_: Any) -> dict[Any, int]:
        return dict.fromkeys(keys, len(self.arrivals_s) if which == waits.LATEST else 0)

    def restart(self) -> None:
        self.watch = waits.WaitWatch(Mock(leaders=lambda _: {SALES: 1}))
        self.watch.continue_from(self.last.run.history)

    def wait(self, time_s: int, written: int = 30) -> None:
        for _ in range(0, time_s, STEP_S):
            self.now_s += STEP_S
            self.arrivals_s += [self.now_s] * written

    def report(self, **fields: Any) -> JobStatus:
        lag = len(self.arrivals_s) - self.offset
        usual: dict[str, Any] = {"kind": self.kind, "lag_records": lag, "run": Run()}
        if self.kind == "mirror":
            usual["links"] = (Link("sales", "sales"),)
            usual["lag_s"] = self.now_s - self.arrivals_s[self.offset] if lag else 0
        else:
            usual["links"] = (Link("sales", "lake", "group", offsets={0: self.offset}),)
        self.last = decoded(stored(self.watch.observed(report(**usual | fields))))
        return self.last

    def is_warned(self, **fields: Any) -> bool:
        job = self.report(**fields)
        return Cause.FALLS_BEHIND in codes(judged(job, WAITING, self.offset))

    def work(self, time_s: int, *, read: int, life_s: int = 10**6) -> list[bool]:
        """Return for each report whether it has the warning. A process lives for `life_s`."""
        warnings = []
        for passed_s in range(STEP_S, time_s + 1, STEP_S):
            self.wait(STEP_S)
            self.offset = min(self.offset + read, len(self.arrivals_s) - 1)
            warnings.append(self.is_warned())
            if passed_s % life_s == 0:
                self.restart()
        return warnings


@pytest.fixture(params=["sink", "mirror"])
def job(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Job:
    return Job(request.param, monkeypatch)


@pytest.mark.parametrize("life_s", [10, 60, 600])
def test_restarts_do_not_hide_the_growth(job: Job, life_s: int) -> None:
    warnings = job.work(1200, read=10, life_s=life_s)
    assert warnings == [False] * 30 + [True] * 90
    age_s = job.now_s - job.arrivals_s[job.offset]
    assert job.last.run.delay.age_s == pytest.approx(age_s, rel=0.1)


@pytest.mark.parametrize("down_s", [0, 3600])
def test_the_warning_outlasts_a_deployment_until_the_backlog_shrinks(job: Job, down_s: int) -> None:
    job.work(600, read=10)
    job.report(state="ended", run=Run(is_terminated=True))
    job.wait(down_s)
    job.restart()
    assert job.is_warned(state="starting", links=(), lag_s=None)
    assert all(job.work(60, read=10))
    job.wait(STEP_S)
    assert job.is_warned(run=Run(busy_sources=("sales",)), **unknown_lag(job))
    assert not any(job.work(400, read=60)[25:])


def test_rare_commits_hide_no_growth_across_restarts(job: Job) -> None:
    interval_s = 600
    warnings = []
    for _ in range(7):
        for _ in range(0, interval_s, STEP_S):
            job.wait(STEP_S, written=2)
            warnings.append(job.is_warned(run=Run(interval_s=interval_s)))
        job.offset += interval_s // STEP_S  # Half of what has arrived.
        job.restart()
    assert not any(warnings[: 4 * interval_s // STEP_S])
    assert all(warnings[6 * interval_s // STEP_S :])


def unknown_lag(job: Job) -> dict[str, Any]:
    """A new sink or query knows its own lag only once it has caught up."""
    return {"lag_s": None} if job.kind == "sink" else {}


@pytest.mark.parametrize("down_s", [60, 120, 230, 3600])
def test_the_backlog_of_an_absence_is_no_warning(job: Job, down_s: int) -> None:
    job.work(300, read=30)
    job.wait(down_s)
    job.restart()
    assert not any(job.work(40, read=0) + job.work(900, read=33))


@pytest.mark.parametrize("life_s", [10, 60])
@pytest.mark.parametrize("read", [31, 40])
def test_a_first_copy_of_old_records_is_no_warning(job: Job, read: int, life_s: int) -> None:
    job.wait(3600)
    assert not any(job.work(1800, read=read, life_s=life_s))


@pytest.mark.parametrize("intent", ["pause", "end"])
def test_the_growth_begins_again_after_an_intended_stop(job: Job, intent: str) -> None:
    assert job.work(600, read=10)[-1]
    if intent == "pause":
        job.watch.note_pause()
    else:
        job.report(state="ended")
        job.restart()
    job.wait(60)
    assert not any(job.work(600, read=40))
