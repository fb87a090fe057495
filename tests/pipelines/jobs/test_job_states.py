"""A job that is stuck or dead never looks healthy, and its secrets are not shown."""

from __future__ import annotations

import json
from contextlib import nullcontext
from dataclasses import replace
from unittest import mock

import pytest
from raftlog_cli import work

from raftlog import Admin, Record
from raftlog.clients.children.kept_process import KeptProcess
from raftlog.clients.connection.brokers import Brokers
from raftlog.pipelines.job_state import status
from raftlog.pipelines.job_state.assessment import list_jobs
from raftlog.pipelines.job_state.links import Link
from raftlog.pipelines.job_state.problems import Cause, Problem
from raftlog.pipelines.job_state.reports import JobStatus
from raftlog.pipelines.job_state.status import StatusWriter, as_seen_at, read_status
from raftlog.pipelines.jobs.runtime import runner
from raftlog.pipelines.jobs.runtime.health import STUCK_AFTER_S, Health
from raftlog.pipelines.jobs.runtime.job_file import Job
from raftlog.pipelines.jobs.runtime.redaction import Redaction
from raftlog.pipelines.jobs.runtime.work import Difference, WorkReport
from raftlog.testing import Cluster

LATE_S = STUCK_AFTER_S + 1
DIFFERS = Problem(Cause.DIFFERS, "orders", "it lacks a row")
LOSS = Problem(Cause.POSSIBLE_LOSS, detail="a gap")
FULL = Problem(Cause.TARGET_FULL, detail="disk full")
RUNNING = JobStatus(name="a", kind="sink", state="running", host="h", reported_ms=0, lag_records=3)


@pytest.mark.parametrize(
    ("report", "state"),
    [
        (WorkReport(lag_records=5), "stuck"),
        (WorkReport(), "stuck"),
        (WorkReport(lag_records=0), "running"),
        (WorkReport(lag_records=5, copied_count=1), "running"),
        (WorkReport(lag_records=5, is_idle=True), "running"),
        (WorkReport(lag_records=0, failure=FULL), "retrying"),
        (WorkReport(lag_records=0, problems=(DIFFERS,)), "differs"),
        (WorkReport(lag_records=5, problems=(DIFFERS,)), "stuck"),
        (WorkReport(lag_records=0, problems=(LOSS,)), "stopped"),
    ],
)
def test_only_progress_is_healthy(report: WorkReport, state: str) -> None:
    health = Health(now_s=0)
    health.note_report(report, now_s=LATE_S)
    assert health.state(now_s=LATE_S)[0] == state


def test_a_stopped_topic_hides_no_outage() -> None:
    health = Health(now_s=0)
    health.note_report(WorkReport(problems=(LOSS,), failure=FULL), now_s=1)
    assert health.state(now_s=1) == ("stopped", "a gap; disk full")


def test_work_that_stops_reporting_is_stuck_with_an_unknown_lag() -> None:
    health = Health(now_s=0)
    health.note_report(WorkReport(lag_records=0, lag_s=0), now_s=0)
    assert health.state(now_s=LATE_S)[0] == "stuck"
    assert health.report(now_s=LATE_S).lag_s is None


def test_a_new_attempt_is_healthy_only_after_progress() -> None:
    health = Health(now_s=0)
    health.note_report(WorkReport(copied_count=100), now_s=0)
    health.note_failure(FULL, now_s=1)
    health.note_report(WorkReport(lag_records=5), now_s=2)
    assert health.state(now_s=2) == ("retrying", "disk full")
    health.note_report(WorkReport(lag_records=4, copied_count=1), now_s=3)
    assert health.state(now_s=3) == ("running", "disk full")


def test_only_progress_ends_a_series_of_failures() -> None:
    health = Health(now_s=0)
    health.note_failure(FULL, now_s=10)
    health.note_report(WorkReport(failure=FULL), now_s=20)
    assert health.failing_s(now_s=30) == 20
    health.note_report(WorkReport(copied_count=1, failure=FULL), now_s=40)
    assert health.failing_s(now_s=41) == 1


def test_staging_before_each_failure_is_no_progress() -> None:
    health = Health(now_s=0)
    for now_s in range(0, 200, 10):
        health.note_report(WorkReport(staged_count=1), now_s=now_s)
        health.note_failure(FULL, now_s=now_s + 1)
    assert health.failing_s(now_s=200) == 190


def test_a_difference_outlasts_a_failure_and_the_end() -> None:
    health = Health(now_s=0)
    health.note_report(WorkReport(problems=(DIFFERS,)), now_s=0)
    health.note_failure(FULL, now_s=1)
    health.note_end()
    assert health.report(now_s=1).differences == (Difference("orders", "it lacks a row"),)


def test_an_earlier_release_reads_a_job_that_differs_as_unhealthy() -> None:
    assert json.loads(status.encode(replace(RUNNING, state="differs")))["state"] == "retrying"


@pytest.mark.parametrize(("now_ms", "age_s"), [(10_000, 13), (60_000, 63), (-60_000, None)])
def test_the_moment_of_a_mirror_ages_with_its_report(now_ms: int, age_s: int | None) -> None:
    assert as_seen_at(replace(RUNNING, moment_age_s=3), now_ms=now_ms).moment_age_s == age_s


@pytest.mark.parametrize("now_ms", [46_000, -46_000])
def test_an_old_report_or_one_from_the_future_is_dead(now_ms: int) -> None:
    seen = as_seen_at(RUNNING, now_ms=now_ms)
    assert (seen.state, seen.lag_records) == ("dead", None)
    assert as_seen_at(replace(RUNNING, state="stopped"), now_ms=now_ms).state == "stopped"


def test_the_status_survives_a_wrong_clock_garbage_and_new_fields(
    cluster: Cluster, brokers: Brokers
) -> None:
    StatusWriter(brokers).write(RUNNING)
    status.ensure_job_topic(brokers, "empty")
    garbage = [b"\xff", b"[]", None, b'{"version": 2, "state": "ended"}', b"[" * 100_000]
    with Admin(cluster.bootstrap_servers, timeout_s=30) as admin:
        admin.produce("_jobs.a", [Record(key=b"status", value=value) for value in garbage])
        found = [(job.name, job.state, job.lag_records) for job in list_jobs(brokers)]
        assert found == [("a", "running", 3), ("empty", "dead", None)]
        newer = {"version": 1, "state": "stuck", "lag_s": "x", "lag_records": 10**400, "new": 1}
        admin.produce("_jobs.a", [Record(key=b"status", value=json.dumps(newer).encode())])
    assert read_status(brokers, "a").state == "stuck"


def test_secrets_are_hidden_in_each_form(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORD", "Se/cr et")
    values = {"registry": ["https://u:literal@host/?token=abcdef"], "group": ["${WORD}"]}
    redact = Redaction(Job("a", "sink", values))
    text = "Se/cr et, se/cr et, Se%2Fcr%20et, literal, abcdef, db://x:other@h"
    assert redact(text) == "${WORD}, ${WORD}, ${WORD}, ***, ***, db://x:***@h"


def test_a_process_is_restarted_for_ever_with_backoff() -> None:
    now_s = 0.0
    starts = []

    def start() -> mock.Mock:
        starts.append(now_s)
        return mock.Mock(poll=lambda: 1)

    kept = KeptProcess(start, clock=lambda: now_s)
    while now_s < 100:
        kept.tick()
        now_s += 0.5
    assert starts == [0, 0.5, 1.5, 3.5, 7.5, 15.5, 31.5, 61.5, 91.5]


def test_a_process_that_ends_within_the_tick_of_its_start_leaves_its_status() -> None:
    kept = KeptProcess(lambda: mock.Mock(poll=lambda: 2))
    assert (kept.tick(), kept.exit_status) == ("ended with status 2", 2)


def test_the_bar_shows_only_the_first_catching_up(monkeypatch: pytest.MonkeyPatch) -> None:
    update = mock.Mock()
    monkeypatch.setattr(work, "BAR_AFTER_S", 0)
    monkeypatch.setattr(work, "progress_bar", lambda total: nullcontext(update))
    bar = work.CatchUpBar()
    for lag in (None, 100, 25, 0, 50):
        bar.show(WorkReport(lag_records=lag))
    assert update.call_args_list == [((0, "100 records behind"),), ((0.75, "25 records behind"),)]


def test_a_staging_table_does_not_excuse_the_others() -> None:
    health = Health(now_s=0)
    links = tuple(Link(name, name) for name in ("queued", "staging", "still"))
    report = WorkReport(
        links=links, staged_count=1, staging_sources=("staging",), busy_sources=("queued",)
    )
    health.note_report(report, now_s=1)
    assert health.report(now_s=2).busy_sources == ("queued", "staging")


def test_a_wait_for_the_first_topic_leaves_no_last_error() -> None:
    health = Health(now_s=0)
    for expected in (None, "no topic"):  # The second failure is one of a job that has run.
        health.note_failure(Problem(Cause.ERROR, detail="no topic"), now_s=1)
        health.note_report(WorkReport(lag_records=0, links=(Link("a", "b"),)), now_s=2)
        assert health.state(now_s=2) == ("running", expected)


def test_a_job_that_is_removed_during_a_diagnosis_is_not_dead(raftlog_cluster: Cluster) -> None:
    def read_after_removal(brokers, names):
        admin.delete_topics("_jobs.removed")
        return status.read_statuses(brokers, names)

    for name in ("removed", "silent"):
        raftlog_cluster.create_topic(status.job_topic(name), partitions=1)
    with (
        Admin(raftlog_cluster.bootstrap_servers) as admin,
        mock.patch("raftlog.pipelines.job_state.owners.read_statuses", read_after_removal),
    ):
        (skipped,) = admin.diagnose().skipped
    assert skipped.reason.startswith("job silent: it has not reported yet")


@pytest.mark.parametrize("is_service", [True, False])
def test_only_a_service_is_reported_as_soon_as_it_has_begun(
    is_service: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "CHANGE_INTERVAL_S", LATE_S)
    task = mock.Mock(service=mock.Mock() if is_service else None, sessions=())
    reporter = runner.Reporter(Job("web", "http", {}), mock.Mock(), None, print, task)
    with mock.patch.object(reporter, "write") as write:
        reporter.tick(mock.Mock(has_begun=True))
    assert write.called == is_service
