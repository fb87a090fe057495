"""The verdict on a job's delay and on its end, and how its gaps and logged warnings are kept."""

from __future__ import annotations

from typing import Any

import pytest

from raftlog.base.lateness import Delay
from raftlog.clients.connection.throttling import ThrottledTime
from raftlog.ops.doctor.checks.jobs import job_findings
from raftlog.ops.doctor.facts import Facts
from raftlog.ops.doctor.metrics import JobMetrics
from raftlog.pipelines.job_state.evidence import Evidence, JobEvidence
from raftlog.pipelines.job_state.instances import combined
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.open_gaps import as_gap, in_result, lacking_gaps
from raftlog.pipelines.job_state.positions import Backlog
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus, Run, Throttle, notes_of, without_details
from raftlog.pipelines.job_state.verdict import verdict
from raftlog.pipelines.jobs.runtime import logged
from raftlog.pipelines.jobs.runtime.logged import LogOnly, WarningLog
from raftlog.pipelines.jobs.runtime.work import WorkReport
from tests.pipelines.job_state.test_verdict_of_jobs import (
    CAUGHT_UP,
    NOW_MS,
    WAITING,
    codes,
    decoded,
    judged,
    report,
    stored,
)

GROWING = Delay(400, 310)


def age_metric(job: JobStatus) -> list[float]:
    families = {each.name: each.samples for each in JobMetrics([job]).collect()}
    return [each.value for each in families["raftlog_oldest_due_age_seconds"]]


@pytest.mark.parametrize(
    ("run", "backlog", "said", "age_s"),
    [
        ({"delay": Delay(100, 0)}, WAITING, [], 100),
        ({"delay": Delay(4000, 20)}, WAITING, ["note"], 4000),
        ({"delay": GROWING}, WAITING, [Cause.FALLS_BEHIND], 400),
        ({"delay": GROWING, "interval_s": 300}, WAITING, [], 400),
        ({"delay": GROWING}, CAUGHT_UP, [], 0),
        ({"delay": GROWING, "busy_sources": ("sales",)}, WAITING, ["note"], 400),
    ],
    ids=["in time", "shrinks", "grows", "long interval", "caught up since", "first result"],
)
def test_a_running_job(run: dict[str, Any], backlog: Backlog, said: list[str], age_s: int) -> None:
    job = judged(report(run=Run(waits=(), **run)), backlog)
    assert codes(job) + ["note" for _ in notes_of(job)] == said
    assert job.health == ("warning" if job.problems else "good")
    assert age_metric(job) == [age_s]


@pytest.mark.parametrize("state", ["running", "stuck"])
def test_a_quota_explains_a_slow_job(state: str) -> None:
    quota = Throttle(cluster="old:9092", is_of_source=True, is_reading=True, percent=90, user="me")
    job = judged(report(state=state, run=Run(waits=(), delay=GROWING, throttle=quota)), WAITING)
    (finding,) = job_findings(Facts(), job)
    assert "a quota of the cluster old:9092 throttles its reads for 90%" in finding.meaning
    assert finding.fixes[0].command == "raftlog quotas list -b old:9092"
    assert not any("better machine" in str(fix) for fix in finding.fixes)


def test_throttle_times_count_once_and_expire() -> None:
    time = ThrottledTime()
    for now_s in (0, 0, 30):
        time.note(30, now_s=now_s)
    assert [time.share(now_s=now_s) for now_s in (60, 160, 180)] == [0.5, 0.25, 0]


def ended(ago_s: int, *, is_terminated: bool = True, **fields: Any) -> JobStatus:
    run = Run(is_terminated=is_terminated)
    return report(state="ended", reported_ms=NOW_MS - 1000 * ago_s, run=run, **fields)


@pytest.mark.parametrize(
    ("job", "backlog", "causes"),
    [
        (ended(130), WAITING, [Cause.TERMINATED]),
        (ended(110), WAITING, []),
        (ended(9999), CAUGHT_UP, []),
        (ended(9999), Backlog(5, first_ms=NOW_MS - 1000), []),
        (ended(130), Backlog(5, first_ms=NOW_MS + 10**6), [Cause.TERMINATED]),
        (ended(9999, is_terminated=False), WAITING, []),
    ],
    ids=["no successor", "deployment", "nothing due", "just due", "from the future", "intended"],
)
def test_a_job_that_has_ended(job: JobStatus, backlog: Backlog, causes: list[Cause]) -> None:
    found = judged(job, backlog)
    assert (found.state, codes(found)) == ("ended", causes)
    assert found.health == ("warning" if causes else "idle")


@pytest.mark.parametrize(
    ("kind", "is_promoted", "causes"),
    [
        ("http", False, [Cause.TERMINATED]),
        ("mirror", False, [Cause.TERMINATED]),
        ("mirror", True, []),
        ("capture", False, [Cause.SLOT_UNREAD]),
    ],
)
def test_a_source_outside_the_cluster_is_always_due(
    kind: str, is_promoted: bool, causes: list[Cause]
) -> None:
    links = (Link("outside", "sales"),)
    for ago_s, expected in ((110, []), (130, causes)):
        job = ended(ago_s, kind=kind, links=links)
        own = JobEvidence(job, topic_links=() if is_promoted else links)
        (found,) = verdict(Evidence(now_ms=NOW_MS, jobs=[own]))
        assert codes(found) == expected
        assert all(each.fixes for each in job_findings(Facts(), found))


# --- gaps ---

GAP = as_gap(Problem(Cause.FIELD_MISSING, "sales", "amount is missing"), "amount")


def test_a_gap_outlasts_its_cause_until_the_result_is_built_again() -> None:
    gap = in_result(GAP, "first")
    assert lacking_gaps([gap], [gap], "first") == []
    assert lacking_gaps([], [gap], "first") == [gap]
    assert lacking_gaps([], [gap], None) == [gap]  # The work has not opened its result yet.
    assert lacking_gaps([], [gap], "second") == []
    stale_view = as_gap(Problem(Cause.SOURCE_GONE, "shop"), is_lasting=False)
    assert lacking_gaps([], [in_result(stale_view, "first")], "first") == []


def test_the_gap_of_an_instance_that_has_ended_counts() -> None:
    serving = report(kind="http", run=Run(instance="a", dismissals_end=9))
    gone = report(kind="http", state="ended", problems=(GAP,), run=Run(instance="b"))
    job = combined([serving, gone])
    assert (job.state, job.problems, job.run.dismissals_end) == ("running", (GAP,), 0)


# --- the log ---


def test_each_warning_of_the_log_is_in_the_report(monkeypatch: pytest.MonkeyPatch) -> None:
    printed: list[str] = []
    reports: list[WorkReport] = []
    log = WarningLog(printed.append)
    on_report = log.added_to(reports.append)
    for line in ("row 1 is odd", "row 22 is odd", LogOnly("copied 3 rows"), GAP.detail):
        log.warn(line)
    on_report(WorkReport(problems=(GAP,)))
    on_report(WorkReport())
    assert len(printed) == 4
    for each in reports:
        (note,) = each.logged
        assert note.endswith(": row 22 is odd")
    monkeypatch.setattr(logged, "LOGGED_KEPT_S", -1)
    on_report(WorkReport())
    assert not reports[-1].logged


def test_a_logged_warning_is_only_a_note() -> None:
    """Up to 0.5.0, each warning of a capture was a problem, and readers still take it for one."""
    job = report(kind="capture", links=(), run=Run(logged=("it logged this",)))
    found = judged(decoded(stored(job)))
    assert (found.health, notes_of(found)) == ("good", ["it logged this"])
    assert not notes_of(judged(without_details(job)))
